"""In-process agents with real stores and unix sockets, on one background event loop and an in-memory network."""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from pathlib import Path
from typing import Any

from kvmesh.agent.agent import Agent, open_agent
from kvmesh.agent.prefault import prefault
from kvmesh.client.mesh import Mesh, connect
from kvmesh.config.settings import AgentSettings, ControllerSettings
from kvmesh.discovery.limits import MAP_ENTRIES_MAX
from kvmesh.node.controller import open_controller
from kvmesh.node.process import MeshProcess, OpenTransport
from kvmesh.transport.interface import CallHandler, ChunkSource, Transport
from kvmesh.transport.memory import MemoryNetwork
from tests.support.virtual_time import VirtualClock
from tests.support.waiting import wait_until_async

MIB = 1 << 20


async def _no_such_host(*_: object, **__: object) -> Any:
    """Replaces ``getaddrinfo``, so that host names of the in-memory network never reach DNS."""
    raise OSError("no such host")


class LocalAgents:
    """A context manager that starts agents (`start`) and clients (`mesh`), and closes them all on exit."""

    def __init__(self, directory: Path, clock: VirtualClock | None = None) -> None:
        self.clock = clock
        self.directory = directory
        self.network = MemoryNetwork()
        self._loop = asyncio.new_event_loop()
        self._loop.getaddrinfo = _no_such_host  # type: ignore[method-assign]
        self._thread = threading.Thread(target=self._loop.run_forever, name="agents")
        self._stacks: dict[str, AsyncExitStack] = {}
        self.entered: dict[str, Any] = {}
        """The agents and controllers that were started, by name."""
        self._meshes: list[Mesh] = []

    def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run the coroutine `work` on the agents' background event loop, and return its result."""
        future: Future[T] = asyncio.run_coroutine_threadsafe(work, self._loop)
        return future.result(timeout=20)

    def do[T](self, work: Callable[[], T]) -> T:
        """Call `work()` on the agents' background event loop, and return its result."""

        async def call() -> T:
            return work()

        return self.run(call())

    def advance(self, seconds: float) -> None:
        """Advance virtual time, firing the agents' timers."""
        assert self.clock, "mark the test with pytest.mark.virtual_time"
        self.run(self.clock.skip(asyncio.sleep(seconds)))

    def start(
        self,
        name: str,
        *,
        memory: int = 16 * MIB,
        join: tuple[str, ...] = (),
        map_entries: int = MAP_ENTRIES_MAX,
        allocated: bool = False,
        **more: Any,
    ) -> Agent:
        """Start an agent that joins the agents named in `join`.

        `allocated` prefaults the agent's cache memory, as ``kvmesh agent`` does soon after startup. Other keyword
        arguments are `AgentSettings` fields.
        """
        settings = AgentSettings(
            name=name,
            mesh_port=0,
            membership="static",
            join=tuple(f"{peer}:1" for peer in join),
            memory_bytes=memory,
            socket=self.directory / f"{name}.sock",
            map_entries=map_entries,
            **{"http_port": "off", "state_dir": self.directory, **more},
        )
        agent = self._enter(name, open_agent(settings, self._opens(name)))
        assert not allocated or prefault(agent.arena.fileno(), agent.arena.size_bytes, os.getppid())
        return agent

    def start_controller(self, name: str, *, join: tuple[str, ...]) -> MeshProcess:
        """Start a controller that joins the agents named in `join`."""
        peers = tuple(f"{peer}:1" for peer in join)
        settings = ControllerSettings(
            name=name, mesh_port=0, http_port="off", membership="static", join=peers, state_dir=self.directory
        )
        return self._enter(name, open_controller(settings, self._opens(name)))

    def _opens(self, name: str) -> OpenTransport:
        async def open_transport(
            _host: str, _port: int, source: ChunkSource | None, handler: CallHandler, **_: Any
        ) -> Transport:
            return self.network.open(name, source, handler)

        return open_transport

    def _enter[T](self, name: str, process: AbstractAsyncContextManager[T]) -> T:
        async def enter() -> T:
            stack = AsyncExitStack()
            entered = await stack.enter_async_context(process)
            self._stacks[name] = stack
            self.entered[name] = entered
            return entered

        return self.run(enter())

    def stop(self, name: str) -> None:
        """Shut an agent down gracefully."""
        self.run(self._stacks.pop(name).aclose())

    def mesh(self, name: str) -> Mesh:
        """A client of the agent `name`."""
        mesh = connect(self.directory / f"{name}.sock")
        self._meshes.append(mesh)
        return mesh

    def wait(self, agent: Agent, seen: Callable[[], bool]) -> None:
        """Wait up to 10 s until `seen()`, a condition on the member list or cluster index of `agent`, is true."""
        assert self.run(agent.node.discovery.wait_for(seen, timeout_s=10)), "not seen within 10 s"

    def wait_for(self, seen: Callable[[], bool]) -> None:
        """Poll `seen()` on the agents' loop until it is true, for up to 10 s."""
        self.run(wait_until_async(seen, 10, "it is seen"))

    def wait_alive(self, agent: Agent, *names: str) -> None:
        """Wait until `agent` sees all of `names` alive."""
        self.wait(agent, lambda: set(names) <= {m.name for m in agent.node.discovery.members() if m.state == "alive"})

    def __enter__(self) -> LocalAgents:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        for mesh in self._meshes:
            mesh.close()
        for name in list(self._stacks):
            self.stop(name)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()
