"""Passes a fuzz input to its decoder, and checks the result.

    outcome       ok, waiting (an incomplete stream), or the cause of a `WireError`. Anything else is a bug.
    consistency   an accepted message survives a round trip; fragmenting a stream does not change its outcome
    memory        a sampled input allocates at most a base amount plus `MEMORY_FACTOR` times its length

A bug (a "finding") surfaces as an `AssertionError`, or as any unexpected exception of the decoder.
"""

from __future__ import annotations

import random
import tracemalloc

from kvmesh.base.units import MIB
from kvmesh.discovery.gossip.wire.codec import decode, encode
from kvmesh.discovery.gossip.wire.compression import decompress
from kvmesh.discovery.gossip.wire.errors import WireError
from kvmesh.discovery.gossip.wire.messages import Message, PushPull
from kvmesh.discovery.gossip.wire.packet_codec import PacketCodec
from kvmesh.discovery.gossip.wire.stream_codec import STREAM_BYTES_MAX, StreamCodec
from kvmesh.discovery.limits import PACKET_BYTES_MAX

from .inputs import LABEL, Input, Inputs, Target

OK = "ok"
WAITING = "waiting"
MEMORY_BASE_BYTES = 1 * MIB
"""The fixed part of the memory limit for decoding a non-stream input: decoder tables and a decompressed packet."""
MEMORY_FACTOR = 64
"""The bytes that a decoder may allocate per input byte: an empty msgpack map takes 1 on the wire and 64 in memory."""
STREAM_MEMORY_BASE_BYTES = 3 * STREAM_BYTES_MAX
"""The fixed part of the memory limit for decoding a TCP stream: a growing decompression buffer, and one copy of it."""
LZW_OUTPUT_BYTES_MAX = PACKET_BYTES_MAX


class Checks:
    """Runs fuzz inputs through the gossip decoders, with and without an encryption key and a memberlist label."""

    def __init__(self, inputs: Inputs) -> None:
        configurations = [(keyed, labelled) for keyed in (False, True) for labelled in (False, True)]
        self._packets = {
            (keyed, labelled): PacketCodec(inputs.keyring if keyed else None, LABEL if labelled else "")
            for keyed, labelled in configurations
        }
        self._streams = {
            (keyed, labelled): StreamCodec(inputs.keyring if keyed else None, LABEL if labelled else "")
            for keyed, labelled in configurations
        }
        self._plain = StreamCodec(None)

    def outcome(self, given: Input) -> str:
        """Decode a fuzz input. Return `OK`, `WAITING` (an incomplete stream) or the cause of the `WireError`.

        Any exception that escapes indicates a bug in the codec.
        """
        try:
            if given.target is Target.DECODE:
                self._check_round_trip(decode(given.data))
            elif given.target is Target.PACKET:
                messages = self._packets[given.keyed, given.labelled].open(given.data)
                assert messages
                for message in messages:
                    self._check_round_trip(message)
            elif given.target is Target.STREAM:
                message_or_none = self._decode_stream(given, [given.data])
                if message_or_none is None:
                    return WAITING
                self._check_stream_round_trip(message_or_none)
            else:
                assert len(decompress(given.data, LZW_OUTPUT_BYTES_MAX)) <= LZW_OUTPUT_BYTES_MAX
        except WireError as error:
            return error.cause
        return OK

    def in_pieces(self, given: Input, rng: random.Random, outcome: str) -> None:
        """Check that decoding a stream in random fragments gives the same `outcome` as decoding it in one piece.

        If the stream is rejected both ways, the two error causes may differ.
        """
        cuts = sorted(rng.randrange(len(given.data) + 1) for _ in range(rng.choice((1, 3, 20))))
        pieces = [given.data[begins:ends] for begins, ends in zip([0, *cuts], [*cuts, len(given.data)], strict=True)]
        try:
            fragmented = OK if self._decode_stream(given, pieces) is not None else WAITING
        except WireError as error:
            fragmented = error.cause
        not_rejected = {OK, WAITING}
        assert fragmented == outcome or not {fragmented, outcome} & not_rejected, (
            f"whole: {outcome}, in pieces: {fragmented}"
        )

    def memory(self, given: Input) -> int:
        """Return the peak bytes allocated to decode an input, and assert that they are within the memory limit."""
        tracemalloc.start()
        try:
            self.outcome(given)
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        base = STREAM_MEMORY_BASE_BYTES if given.target is Target.STREAM else MEMORY_BASE_BYTES
        allowed_bytes = base + MEMORY_FACTOR * len(given.data)
        assert peak <= allowed_bytes, (
            f"{peak} bytes of memory for {len(given.data)} bytes of input: at most {allowed_bytes} may be taken"
        )
        return peak

    def _decode_stream(self, given: Input, pieces: list[bytes]) -> Message | None:
        reader = self._streams[given.keyed, given.labelled].reader(answer=given.answer)
        message = None
        for piece in pieces:
            if message is None:
                message = reader.feed(piece)
        return message

    def _check_round_trip(self, message: Message) -> None:
        assert decode(encode(message)) == message

    def _check_stream_round_trip(self, message: Message) -> None:
        if type(message) is PushPull and len(message.nodes) > 4:
            message = PushPull(message.join, message.nodes[:4], message.user_state)
        assert self._plain.reader(answer=True).feed(self._plain.seal(message, answer=True)) == message
