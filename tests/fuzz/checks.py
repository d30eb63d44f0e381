"""Passes a fuzz input to its decoder, and checks the result.

    outcome       ok, waiting (an incomplete stream), or the cause of a `WireError`. Anything else is a finding.
    consistency   an accepted message survives a round trip; fragmenting a stream does not change its outcome
    memory        a sampled input allocates at most a base amount plus `MEMORY_FACTOR` times its length

A finding is an `AssertionError`, or any unexpected exception of the decoder.
"""

from __future__ import annotations

import random
import tracemalloc

from kvmesh.discovery.gossip.wire.codec import decode, encode
from kvmesh.discovery.gossip.wire.errors import WireError
from kvmesh.discovery.gossip.wire.lzw import decompress
from kvmesh.discovery.gossip.wire.messages import Message, PushPull
from kvmesh.discovery.gossip.wire.packet_codec import PacketCodec
from kvmesh.discovery.gossip.wire.stream_codec import STREAM_BYTES_MAX, StreamCodec
from kvmesh.discovery.limits import PACKET_BYTES_MAX
from kvmesh.transport.limits import MIB

from .inputs import LABEL, Input, Inputs, Target

OK = "ok"
WAITING = "waiting"
MEMORY_BASE_BYTES = 1 * MIB
"""The base memory allowance of all inputs but streams. It covers the decoder's tables and a decompressed packet."""
MEMORY_FACTOR = 64
"""The memory allowance per input byte: an empty msgpack map takes 1 byte on the wire and 64 in memory."""
STREAM_MEMORY_BASE_BYTES = 3 * STREAM_BYTES_MAX
"""The base memory allowance of a stream. It covers the growing buffer of decompressed data, and one copy."""
LZW_OUTPUT_BYTES_MAX = PACKET_BYTES_MAX


class Checks:
    """Checks inputs against the codecs, with and without a cluster key and a label."""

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
        """Decode an input, and return `OK`, `WAITING` or the cause of its rejection. A finding raises an exception."""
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
        """Check that a fragmented stream has the same outcome as the whole. Only a rejection's cause may differ."""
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
        """Return the peak memory of decoding an input, in bytes, and assert that it is within the allowance."""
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
