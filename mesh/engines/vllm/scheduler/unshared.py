"""The reports of an engine whose connector shares nothing, so that routers still send it requests by load.

The cause may be a vLLM release that kvmesh does not know, so this reads as little of vLLM as it can.
"""

from __future__ import annotations

import contextlib
import threading
import time
from typing import Any

import msgspec

from kvmesh.base.errors import KVMeshError
from kvmesh.base.supervisor import supervised_thread
from kvmesh.engines.link import AgentLink
from kvmesh.engines.vllm.purging.engine_purges import EnginePurges
from kvmesh.engines.vllm.scheduler.health import EngineHealth
from kvmesh.engines.vllm.scheduler.reports import ENGINE_LOAD_INTERVAL_S
from kvmesh.protocol.engine_report import EngineReport


class UnsharedReporter:
    """Reports an engine's URL, model, queue and health in a thread. `limits`: the constant fields of its reports."""

    def __init__(
        self, link: AgentLink, url: str, limits: EngineReport, health: EngineHealth, purges: EnginePurges
    ) -> None:
        self._link = link
        self._url = url
        self._limits = limits
        self._health = health
        self._purges = purges
        self._requests: dict[int, Any] = {}
        self._stepped_at = time.monotonic()
        self._closed = threading.Event()
        supervised_thread("kvmesh-reports", self._run).start()

    def add(self, request: Any) -> None:
        """Count a new request."""
        self.stepped()
        self._requests[id(request)] = request

    def remove(self, request: Any) -> None:
        """A request has ended."""
        self._requests.pop(id(request), None)

    def stepped(self) -> None:
        """The scheduler has planned a step."""
        self._stepped_at = time.monotonic()

    def close(self) -> None:
        """Tell the thread to exit."""
        self._closed.set()

    def _run(self) -> None:
        while not self._closed.is_set():
            with contextlib.suppress(KVMeshError, OSError):  # the link logs the loss of the agent
                self._report()
            self._closed.wait(ENGINE_LOAD_INTERVAL_S)

    def _report(self) -> None:
        self._purges.poll()

        requests = list(self._requests.values())
        queue_tokens = 0
        with contextlib.suppress(AttributeError, TypeError):
            queue_tokens = sum(max(request.num_tokens - request.num_computed_tokens, 0) for request in requests)

        since_step_s = max(time.monotonic() - self._stepped_at, 0.0) if requests else 0.0
        report = msgspec.structs.replace(self._limits, since_step_s=since_step_s, purges=self._purges.progress())
        report = self._health.add_to(report)
        with self._link.use(has_reply=False) as mesh:
            mesh.tell_load(int(queue_tokens), url=self._url, open_requests=len(requests), report=report)
