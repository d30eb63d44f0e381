"""What the scheduler side tells the agent: how busy the engine is, where each prompt came from, and what to keep.

One thread sends all of it, in order: the report of a request ends earlier retention hints for its chunks, so it must
arrive before the request's own hint.
"""

from __future__ import annotations

import itertools
import logging
import queue
import threading
import time
from collections.abc import Callable, Collection, Sequence
from typing import Any, Final, NamedTuple

from kvmesh.client.mesh import Mesh
from kvmesh.engines.hints import Hint
from kvmesh.engines.link import AgentLink
from kvmesh.engines.rate import PrefillRate
from kvmesh.engines.vllm.messages import HeadSlice
from kvmesh.keys.namespace import Namespace
from kvmesh.protocol.handover import PrefillEnd, Role
from kvmesh.transport.errors import KVMeshError
from kvmesh.transport.limits import CHAIN_CHUNKS_MAX

ENGINE_TELL_S: Final = 3.0
"""How often an idle engine reports its models. Its agent forgets engines that report nothing."""
PEERS_RATE_INTERVAL_S: Final = 1.0
"""How often an engine without a prefill rate asks for that of its peers."""

log = logging.getLogger("vllm.kvmesh")


class EngineLoad(NamedTuple):
    """How busy the engine is."""

    queue_tokens: int
    """The tokens of running and waiting requests that are not computed yet."""
    open_requests: int = 0


class Keeping(NamedTuple):
    """A request has ended and said something of its chunks."""

    chains: Sequence[Sequence[bytes]]
    """Their keys in the caches of all workers."""
    hint: Hint


class ScheduledRequest(NamedTuple):
    """The prefill of a request begins. See `Mesh.report_request`."""

    slices: Callable[[], Sequence[HeadSlice]]
    """Its chunks for all workers; none if its namespaces are not known yet."""
    prompt_tokens: int
    engine_tokens: int
    loaded_tokens: int
    load_s: float
    reason: str
    is_warm_up: bool
    is_handover: bool
    label: str = ""


class EndedPrefill(NamedTuple):
    """No more chunks of a handover will be saved. Its decode engine listens to the agents `nodes`."""

    id: str
    nodes: Collection[str]
    end: PrefillEnd


Report = EngineLoad | Keeping | ScheduledRequest | EndedPrefill


class Reporter:
    """Sends the reports of one engine."""

    def __init__(
        self,
        link: AgentLink,
        rate: PrefillRate,
        serves: Callable[[], dict[str, Namespace]],
        url: str,
        role: Role,
        *,
        serves_all: bool,
    ) -> None:
        """For routers: `serves` gives the models of this engine by their names in requests, and `url` is where it takes
        them. `role`, `serves_all`: see `Mesh.tell_load`."""
        self._link = link
        self._rate = rate
        self._serves = serves
        self._about: dict[str, Any] = {"url": url, "role": role, "serves_all": serves_all}
        self._queue: queue.SimpleQueue[Report | None] = queue.SimpleQueue()
        self._load = EngineLoad(0)
        self._ask_peers_at = 0.0
        threading.Thread(target=self._run, name="kvmesh-reports", daemon=True).start()

    def send(self, report: Report) -> None:
        """Have the thread tell the agent."""
        self._queue.put(report)

    def close(self) -> None:
        """End the thread. This does not wait for it, since the agent may hang."""
        self._queue.put(None)

    def _run(self) -> None:
        self._connect()
        while (report := self._next()) is not None:
            try:
                with self._link.use() as mesh:
                    self._send(mesh, report)
            except (KVMeshError, OSError) as error:
                log.debug("a report to the agent failed: %s", error)
            except Exception:
                log.exception("internal error in kvmesh: a report to the agent failed; the engine continues")

    def _next(self) -> Report | None:
        try:
            report = self._queue.get(timeout=ENGINE_TELL_S)
        except queue.Empty:
            return self._load
        if isinstance(report, EngineLoad):
            self._load = report
        return report

    def _send(self, mesh: Mesh, report: Report) -> None:
        if isinstance(report, Keeping):
            hint, chains = report.hint, report.chains
            if hint.keep_s == 0:  # in one call, or a request's own tail would look like another prompt that goes on
                keys = list(dict.fromkeys(itertools.chain(*chains)))
                if len(keys) <= CHAIN_CHUNKS_MAX:
                    mesh.keep(keys, 0)
                    hint, chains = Hint(label=hint.label), chains if hint.label else ()
            for chain in chains:
                mesh.keep(chain, hint.keep_s, until_used=hint.until_used, label=hint.label)
        elif isinstance(report, EndedPrefill):
            for node in report.nodes:
                mesh._end_handover(node, report.id, report.end)  # noqa: SLF001 - no public API
        elif isinstance(report, EngineLoad):
            served = self._serves()
            self._ask_peers(mesh, next(iter(served.values()), None))
            rate = self._rate.measured_tokens_per_s  # routers assume a current mean for an engine without one
            mesh.tell_load(report.queue_tokens, rate, serves=served, open_requests=report.open_requests, **self._about)
        else:
            fields = report._asdict()
            slices = fields.pop("slices")()
            space, part = (slices[0].space, slices[0].part) if slices else (None, None)
            self._ask_peers(mesh, space)
            chains = [one.keys for one in slices]
            mesh.report_request(space, chains, part=part, prefill_tokens_per_s=self._rate.tokens_per_s, **fields)

    def _ask_peers(self, mesh: Mesh, space: Namespace | None) -> None:
        """An engine that has only loaded so far has not measured a prefill."""
        if self._rate.measured_tokens_per_s is None and space is not None and time.monotonic() >= self._ask_peers_at:
            self._rate.assume(mesh.peers_prefill_rate(space))
            self._ask_peers_at = time.monotonic() + PEERS_RATE_INTERVAL_S

    def _connect(self) -> None:
        """Connect before the first request, which should not wait for that, and log the result."""
        try:
            with self._link.use() as mesh:
                node = mesh.stats()["node"]
            log.info("kvmesh shares this engine's KV cache through agent %s at %s", node, mesh.socket)
        except KVMeshError as error:
            log.warning("kvmesh shares nothing until an agent is available; vLLM prefills as usual (%s)", error)
