"""The reports and queries of the vLLM and SGLang connectors, for scheduling and handovers."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

import msgspec

from kvmesh.client.pool import Pool
from kvmesh.keys.namespace import Namespace
from kvmesh.keys.request_chain import RequestChain
from kvmesh.protocol import messages as protocol
from kvmesh.protocol.blobs import pack_keys
from kvmesh.protocol.handover import PrefillEnd
from kvmesh.protocol.prompt_tags import CHAINS_BYTES_MAX, PromptTag
from kvmesh.protocol.queries.handovers import EndHandoverQuery, Signals, SignalsQuery
from kvmesh.protocol.queries.views import ModelSpacesQuery, PeersRateQuery
from kvmesh.transport.limits import CHAIN_CHUNKS_MAX, KEY_BYTES

REPORT_KEYS_MAX: Final = 120_000
"""The maximum number of chunk keys in one `RequestReport` message; slightly below the frame size limit."""


class ConnectorCalls:
    """The calls that only kvmesh's own connectors make: `Mesh.connector`. They are not part of the public API."""

    def __init__(self, pool: Pool) -> None:
        self._pool = pool

    def report_waiting(self, chains: Iterable[RequestChain]) -> None:
        """Send a `WaitingReport`."""
        with self._pool.borrow() as connection:
            for frame in in_frames(chains):
                self._pool.call(connection, protocol.WaitingReport(connection.next_id(), *frame), protocol.CountReply)

    def keep_chain(
        self,
        chain: RequestChain,
        keep_s: float | None,
        *,
        until_used: bool = False,
        label: str = "",
        beside: Sequence[bytes] = (),
        prompt_end: bytes = b"",
    ) -> None:
        """`Mesh.keep` with all fields of `KeepRequest`."""
        with self._pool.borrow() as connection:
            request = protocol.KeepRequest(
                connection.next_id(),
                pack_keys(chain.keys),
                keep_s,
                until_used,
                label,
                chain.checkpoints,
                pack_keys(beside),
                prompt_end,
            )
            self._pool.call(connection, request, protocol.CountReply)

    def mark_pages(self, keys: Sequence[bytes], mark: int) -> None:
        """Send a `MarkRequest`, unless the mark is unknown."""
        if not (keys and mark):
            return

        with self._pool.borrow() as connection:
            request = protocol.MarkRequest(connection.next_id(), pack_keys(keys), mark)
            self._pool.call(connection, request, protocol.CountReply)

    @property
    def agent_epoch(self) -> int:
        """Changes when the agent has restarted."""
        return self._pool.epoch

    def report_prompt(
        self, tag: PromptTag, tokens: int, chains: Mapping[bytes, Sequence[bytes]], *, is_prefill: bool = False
    ) -> None:
        """Send a `PromptReport`. `chains` maps namespace ids to chunk keys."""
        chunks_max = min(CHAINS_BYTES_MAX // KEY_BYTES // len(chains), CHAIN_CHUNKS_MAX)
        packed = [(space_id, pack_keys(keys[:chunks_max])) for space_id, keys in chains.items()]

        with self._pool.borrow() as connection:
            connection.send(protocol.PromptReport(0, tag.prompt, tag.previous, tokens, packed, is_prefill))

    def peers_prefill_cost(self, space: Namespace) -> tuple[float | None, float]:
        """The peers' prefill throughput at the start of a prompt, and its slowdown with position (`PrefillCost`)."""
        document = self._pool.ask(PeersRateQuery(space.id_bytes))
        return document["start_tokens_per_s"], document["prefill_slowdown"]

    def end_handover(self, node: str, handover_id: str, end: PrefillEnd) -> None:
        """Tell the agent `node` that a prefill has ended."""
        self._pool.ask(EndHandoverQuery(node, handover_id, end))

    def handover_signals(self, node: str, cursor: int, wait_s: float) -> Signals:
        """Long-poll the agent `node` for the handovers whose prefill has ended since `cursor` (see `SignalsQuery`)."""
        return msgspec.convert(self._pool.ask(SignalsQuery(node, cursor, wait_s)), Signals)

    def model_spaces(self, model: str, revision: str) -> list[dict[str, Any]]:
        """The namespaces of one model (`ModelSpacesQuery`)."""
        return list(self._pool.ask(ModelSpacesQuery(model, revision))["namespaces"])


class Frame(NamedTuple):
    """The chains of one report message."""

    chains: list[bytes]
    checkpoints: list[protocol.Checkpoints]


def in_frames(chains: Iterable[RequestChain]) -> list[Frame]:
    """Split chains into batches that each fit in one message. Returns at least one batch."""
    frames = [Frame([], [])]
    room = REPORT_KEYS_MAX
    for chain in chains:
        size = len(chain.keys) + len(chain.checkpoints or ()) // 8  # an index takes less than an eighth of a key
        if size > room:
            frames.append(Frame([], []))
            room = REPORT_KEYS_MAX

        room -= size
        frames[-1].chains.append(pack_keys(chain.keys))
        frames[-1].checkpoints.append(chain.checkpoints)
    return frames
