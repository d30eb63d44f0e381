"""The calls of a `Mesh` that only engines make: what they report to their agent, and pinning the arena for a GPU."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import TYPE_CHECKING, Any, TypeVar, cast

from kvmesh.client.cluster import ClusterClient
from kvmesh.client.connection import AgentSocket, Mappings
from kvmesh.keys import descriptions as spaces
from kvmesh.keys.namespace import Namespace
from kvmesh.keys.parts import Part
from kvmesh.protocol import messages as protocol
from kvmesh.protocol import queries
from kvmesh.transport.errors import (
    AgentUnavailableError,
    CallerError,
    KVMeshError,
)
from kvmesh.transport.interface import Slice
from kvmesh.transport.limits import DEADLINE_MAX_S

if TYPE_CHECKING:
    from kvmesh.client.cuda import CopyPath
    from kvmesh.protocol.reasons import Reason

ReplyT = TypeVar("ReplyT", bound=protocol.Message)


class EngineClient(ClusterClient):
    """A client of the agent on this host, without its connections."""

    # --- reports ---------------------------------------------------------------------------------------------------
    def tell_load(
        self,
        queue_tokens: int,
        prefill_tokens_per_s: float | None = None,
        *,
        serves: Mapping[str, Namespace] | None = None,
        url: str = "",
        open_requests: int = 0,
    ) -> None:
        """Report how busy this engine is, for `route`: the tokens that it has yet to compute, of running and waiting
        prompts. Call it after large changes, and every few seconds: a report counts for 10 s.

        The agent also learns the rate from each `get`. `serves`: the models that the engine serves, by the names in
        requests, so that a router can find the chunks of a request's prompt. `url`: where the engine takes requests, if
        the agent was not started with it (``--engine``). `open_requests`: those that wait, prefill or decode.
        """
        if not isinstance(open_requests, int) or open_requests < 0:
            raise CallerError(f"open_requests is {open_requests!r}: use an integer, 0 or more")
        if not isinstance(queue_tokens, int) or queue_tokens < 0:
            raise CallerError(f"queue_tokens is {queue_tokens!r}: use an integer, 0 or more")
        check_terms(0.0, prefill_tokens_per_s)
        known = {name: spaces.namespace_to_json(space) for name, space in (serves or {}).items()}
        with self._connection() as connection:
            connection.send(protocol.LoadReport(0, queue_tokens, prefill_tokens_per_s, known, url, open_requests))

    def report_request(
        self,
        space: Namespace | None,
        chains: Sequence[Sequence[bytes]],
        *,
        prompt_tokens: int,
        engine_tokens: int = 0,
        loaded_tokens: int = 0,
        load_s: float = 0.0,
        reason: str = "",
        part: Part | None = None,
        is_warm_up: bool = False,
        prefill_tokens_per_s: float | None = None,
    ) -> None:
        """For engines, once for each request, when its prefill begins. ``kvmesh top``, ``explain --last`` and the
        metrics show it, and it ends retention hints that last until the next use.

        `chains`: the prompt's keys in `space`, then those of other shards and kinds of layers. The engine's own cache
        had the first `engine_tokens`, and the next `loaded_tokens` were loaded in `load_s` seconds, as this `part` of
        their chunks. `reason`: why no more was loaded, as in `Hit.missing`; empty: the agent finds out.
        `is_warm_up`: nobody waits for the request, so it is listed and not counted.
        """
        with self._connection(space) as connection:
            report = protocol.RequestReport(
                connection.next_id(), space.id_bytes if space else b"", [protocol.pack_keys(one) for one in chains],
                None if part is None else slice_numbers(part.slice), prompt_tokens, engine_tokens, loaded_tokens,
                min(load_s, DEADLINE_MAX_S), cast("Reason | None", reason or None), is_warm_up, prefill_tokens_per_s,
            )  # fmt: skip
            self._call(connection, report, protocol.CountReply)

    def peers_prefill_rate(self, space: Namespace) -> float | None:
        """The prefill rate, in tokens a second, of other nodes that hold chunks of `space`; None if none is known."""
        rate: float | None = self._ask(queries.PeersRateQuery(space.id_bytes))["prefill_tokens_per_s"]
        return rate

    def changes(self, keys: Sequence[bytes], since: tuple[int, int] = (0, 0)) -> dict[str, Any]:
        """Which of `keys` this node holds, by their indexes, and what it has evicted since: ``{"epoch", "seq", "held",
        "evicted"}``. `since`: the epoch and seq of the last answer. `evicted` is None if too much has changed, or if
        the agent was restarted."""
        return self._ask(queries.ChangesQuery(protocol.pack_keys(keys), *since))

    # --- GPUs ------------------------------------------------------------------------------------------------------
    def pin_memory(self) -> bool:
        """Register the arena with CUDA, so that copies between it and a GPU need no bounce buffer. An engine on a GPU
        calls this once. It locks the whole arena into memory. Returns whether the arena is registered, for writing and
        for reading.

        From then on a copy with ``non_blocking=True`` is asynchronous: wait for it before the hit's block ends.
        """
        from kvmesh.client import cuda

        with self._connection() as connection:
            mappings = connection.arenas
        return cuda.register_views(mappings)

    def start_pinning(self, *paths: CopyPath, wait: bool = False) -> None:
        """Begin to register the arena with CUDA and to self-test these ways to copy (by default that of `put`, on the
        current GPU), for an engine that goes on meanwhile and copies with `kvmesh.client.cuda`. Costs little if that
        has begun. Do not call it while a CUDA graph is captured. `wait`: return when it has ended."""
        import torch

        from kvmesh.client import cuda

        with self._connection() as connection:
            mappings = connection.arenas
        if not paths and torch.cuda.is_available():
            paths = (cuda.default_path(torch.device("cuda", torch.cuda.current_device())),)
        for path in paths:
            thread = path.start(mappings, self._scratch, self._report_fallback)
            if wait and thread is not None:
                thread.join()
        self._report_fallback()

    @contextmanager
    def _scratch(self, mappings: Mappings, size_bytes: int) -> Iterator[int]:
        """See `kvmesh.client.cuda.Reserve`."""
        with self._connection() as connection:
            if connection.arenas is not mappings:
                raise AgentUnavailableError("the agent was restarted")
            request = protocol.ScratchRequest(connection.next_id(), size_bytes)
            [offset] = self._call(connection, request, protocol.ReserveReply).offsets
            if offset < 0:
                raise KVMeshError(f"the host memory cache has no free space for {size_bytes} bytes")
            try:
                yield offset
            finally:
                connection.notify(protocol.ScratchRequest(0, 0))

    def _report_fallback(self) -> None:
        """Tell the agent if a GPU of this process copies as pageable, for its metrics and for `kvmesh doctor`."""
        from kvmesh.client import cuda

        if error := cuda.fallback_error():
            with suppress(KVMeshError), self._connection() as connection:
                connection.send(protocol.FallbackReport(0, error[: protocol.ERROR_CHARS_MAX]))

    # --- from `Mesh` -----------------------------------------------------------------------------------------------
    @abstractmethod
    def _connection(self, space: Namespace | None = None) -> AbstractContextManager[AgentSocket]:
        """A connection for one call, on which `space` is open."""

    @abstractmethod
    def _call(self, connection: AgentSocket, request: protocol.Message, kind: type[ReplyT]) -> ReplyT:
        """The agent's reply."""


def check_terms(deadline_s: float, prefill_tokens_per_s: float | None) -> None:
    """Raises `CallerError` if these are no terms of a get."""
    if not isinstance(deadline_s, (int, float)) or not 0 <= deadline_s <= DEADLINE_MAX_S:
        raise CallerError(f"deadline_s is {deadline_s!r}: use seconds, from 0 to {DEADLINE_MAX_S:g}")
    rate = prefill_tokens_per_s
    if rate is not None and (not isinstance(rate, (int, float)) or not rate > 0):
        raise CallerError(f"prefill_tokens_per_s is {rate!r}: use tokens per second, more than 0")


def slice_numbers(part: Slice) -> tuple[int, int, int, int]:
    """A slice as messages have it."""
    return part.offset_bytes, part.run_bytes, part.stride_bytes, part.count
