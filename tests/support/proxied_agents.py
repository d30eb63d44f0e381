"""Runs each agent process behind a TCP proxy, to inject network faults into KV transfers between agents.

    with ProxiedAgents(tmp_path) as proxied:
        a, b = proxied.agents("ab")
        proxied.proxies["a"].down.bytes_per_s = 1_000_000    # throttle reads from a
        a.process.kill()

Gossip bypasses the proxies, so a node with a faulty data plane stays a member. All measurements come from the agents'
stats or from /proc.
"""

from __future__ import annotations

import itertools
import os
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Any

import kvmesh
from tests.support import content
from tests.support.cluster import Cluster, Process
from tests.support.ports import free_port
from tests.support.proxy import Proxy
from tests.support.waiting import wait_until

LATE_S = 1.0
"""The seconds by which a fetch may overrun its deadline, since all of a test's processes may share two cores."""
FAR_S = 60.0
"""The deadline for fetches that must not time out. `Node.get` fails the test if such a fetch takes more than a sixth of
this time."""


@dataclass(slots=True)
class Node:
    """An agent process, a client connected to it, and the fault-injecting TCP proxy through which peers reach it."""

    name: str
    process: Process
    mesh: kvmesh.Mesh
    proxy: Proxy
    port: int
    transports: str

    def stats(self, *path: str) -> Any:
        """The agent's statistics, or one nested entry of them, as in ``stats("store", "leases")``."""
        found: Any = self.mesh.stats()
        for name in path:
            found = found[name]
        return found

    def put(self, space: kvmesh.Namespace, chain: Sequence[bytes]) -> list[bytes]:
        """Store a chunk on this node for each key in `chain`, assert that none is refused, and return the keys."""
        assert content.put(self.mesh, space, chain).refused == 0
        return list(chain)

    def get(self, space: kvmesh.Namespace, chain: Sequence[bytes], deadline_s: float) -> GetResult:
        """Fetch the chunks with the keys `chain`. Assert that each is intact and that the call returns in time."""
        began = time.monotonic()
        count, reason = content.get(self.mesh, space, chain, deadline_s)
        took_s = time.monotonic() - began
        hang_s = FAR_S / 6 if deadline_s == FAR_S else deadline_s + LATE_S
        assert took_s <= hang_s, f"{self.name} waited {took_s:.2f} s with a deadline of {deadline_s} s"
        return GetResult(count, reason, took_s)

    def holders(self, chain: Sequence[bytes]) -> dict[str, int]:
        """How many leading chunks of `chain` (a prompt's chunk keys) each node caches, according to this node's cluster
        index."""
        return {holder["node"]: holder["run_chunks"] for holder in self.mesh.locate(chain)["holders"]}

    def quiet(self) -> bool:
        """Whether the node's cache is idle: no chunk is leased to a reader, and no space is reserved for a write."""
        store = self.stats("store")
        return bool(store["leases"] == 0 and store["reserved_chunks"] == 0)

    def wait_quiet(self, timeout_s: float) -> None:
        """Wait until the node's cache has no read leases and no space reserved for writes."""
        wait_until(self.quiet, timeout_s, f"{self.name} leases and reserves nothing")

    def descriptors(self) -> int:
        """The number of file descriptors that the agent has open."""
        return len(os.listdir(f"/proc/{self.process.pid}/fd"))


@dataclass(frozen=True, slots=True)
class GetResult:
    """The result of a fetch: the number of chunks found, why the cache hit ended, and the duration in seconds."""

    count: int
    reason: str
    took_s: float


class ProxiedAgents:
    """Starts a test's agent processes, each behind a fault-injecting TCP proxy. Use it as a context manager."""

    def __init__(self, folder: Path, *, transports: str = "zmq", environment: Mapping[str, str] | None = None) -> None:
        self.cluster = Cluster(folder, environment)
        self.transports = transports
        self.nodes: dict[str, Node] = {}
        self.proxies: dict[str, Proxy] = {}
        self.flags: dict[str, list[str]] = {}
        """Extra command-line flags, by agent name."""
        self._seeds = itertools.count(1)

    def __enter__(self) -> ProxiedAgents:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for node in self.nodes.values():
            node.mesh.close()
        self.cluster.__exit__(kind, error, trace)
        for proxy in self.proxies.values():
            proxy.close()

    def agents(self, names: str, *, memory: str = "64MiB") -> list[Node]:
        """Start one agent named after each letter of `names`, and wait until all agents see each other alive."""
        for name in names:
            self.start(name, memory=memory)
        self.wait_alive()
        return [self.nodes[name] for name in names]

    def start(self, name: str, *, memory: str = "64MiB", transports: str = "") -> Node:
        """Start the agent `name` behind a proxy. A restarted agent keeps its data port and its proxy."""
        before = self.nodes.get(name)
        port = free_port() if before is None else before.port
        if name not in self.proxies:
            self.proxies[name] = Proxy(f"127.0.0.1:{port}", seed=next(self._seeds))
        proxy = self.proxies[name]

        flags = ["--mesh-port", str(port), "--advertise-mesh-port", str(proxy.port)]
        flags += ["--transports", transports or self.transports, *self.flags.get(name, ())]
        join = [node.process.gossip_address for node in self.nodes.values() if node.process.alive]
        process = self.cluster.agent(name, memory=memory, join=join, flags=flags)

        if before is not None:
            before.mesh.close()
        mesh = kvmesh.connect(process.socket)
        self.nodes[name] = Node(name, process, mesh, proxy, port, transports or self.transports)
        return self.nodes[name]

    def wait_alive(self, timeout_s: float = 20.0) -> None:
        """Wait until every running agent lists all running agents as alive."""
        running = {name for name, node in self.nodes.items() if node.process.alive}
        for name in running:
            mesh = self.nodes[name].mesh
            wait_until(lambda mesh=mesh: running <= _alive(mesh), timeout_s, f"{name} sees {running} alive")

    def wait_known(self, chain: Sequence[bytes], holders: dict[str, int], *, to: str = "") -> None:
        """Wait until the cluster index of each node in `to` (one letter per node; default: all) shows `holders`: the
        number of leading chunks that each node caches of `chain`, a prompt's chunk keys."""
        for name in to or self.nodes:
            node = self.nodes[name]
            try:
                wait_until(lambda node=node: node.holders(chain) == holders, 15, f"{name} knows that {holders} hold it")
            except AssertionError as error:
                raise AssertionError(f"{error}: it knows of {node.holders(chain)}; {node.mesh.map()}") from None


def _alive(mesh: kvmesh.Mesh) -> set[str]:
    return {node["name"] for node in mesh.nodes()["nodes"] if node["state"] == "alive"}


@contextmanager
def beside(work: Any, *arguments: Any) -> Iterator[Future[Any]]:
    """Run `work` in a thread during the block, and yield its future. Its exception is raised when the block ends."""
    with ThreadPoolExecutor(1) as pool:
        future = pool.submit(work, *arguments)
        yield future
        future.result()
