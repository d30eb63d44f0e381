"""A cluster whose hosts come and go, as an operator runs it: start an agent and its engine, drain it, stop it."""

import asyncio
import contextlib
import itertools

from tests.mesh.agent.tiers.support import held_keys
from tests.steady.hosts import DISK_MEMORIES, EngineHost, have_equal_indexes

VOLUME_MEMORIES = 12 * DISK_MEMORIES
SHUTDOWN_S = 15.0
TOKENS_MAX = 16_000
STEP_TOKENS = 1024
"""As on a real host, one step of a prefill is a small part of memory, so spills can keep up."""


class ChangingCluster:
    def __init__(self, agents, setup):
        self.hosts = {}
        """The hosts that take requests, by their place behind the load balancer."""
        self._agents = agents
        self._setup = setup
        self._running = {}
        self._engines = {}
        self._numbers = itertools.count()

        if setup.has_cache_node:
            self._start_agent("cache", VOLUME_MEMORIES, is_cache_node=True)

    def close(self):
        for engine in self._engines.values():
            engine.close()

    def start(self, name=""):
        """Start a new host, or the one that has had this name, with its disk."""
        setup = self._setup
        name = name or f"host{next(self._numbers)}"
        if setup.disk_write:
            settings = {"disk_write": setup.disk_write, "has_ephemeral_disks": setup.has_ephemeral_disks}
            agent = self._start_agent(name, setup.disk_memories, **settings)
        else:
            agent = self._start_agent(name)

        host = EngineHost(agent, setup, TOKENS_MAX, step_tokens=STEP_TOKENS)
        self._engines[name] = host.engine
        return host

    def drain(self, host, timeout_s):
        """The report of ``kvmesh drain``."""
        with contextlib.closing(self._agents.mesh(host.name)) as mesh:
            return mesh.drain(timeout_s=timeout_s)

    def stop(self, host):
        """Stop a host as SIGTERM does."""
        self._engines.pop(host.name).close()
        self._agents.run(host.agent.leave())
        self._agents.stop(host.name)
        del self._running[host.name]

        self._wait_until(self._have_all_met)

    def keys(self, *, only=None, without=None):
        """The keys of the chunks that the cluster has, in any tier."""
        names = [only.name] if only else self._running.keys() - {without and without.name}
        tiers = [self._running[name].held for name in names]
        return self._agents.do(lambda: set().union(*map(held_keys, tiers)))

    def expiries(self):
        """When the chunks that have a TTL, such as tails, expire."""
        tables = [agent.held.retention.expiring for agent in self._running.values()]
        return self._agents.do(lambda: [item for table in tables for item in table.items()])

    def settle(self):
        """Wait until nothing is in flight, and all cluster indexes agree."""
        agents = self._running.values()

        def is_settled():
            has_writes = any(agent.disk.offloader.unwritten for agent in agents)
            return (
                not has_writes and all(host.is_quiet() for host in self.hosts.values()) and have_equal_indexes(agents)
            )

        self._wait_until(is_settled)

    def wait_for_engine(self, host):
        self._wait_until(host.has_quiet_engine)

    def _start_agent(self, name, disk_memories=0, **settings):
        memory_bytes = self._setup.memory_bytes
        if disk_memories:
            folder = self._agents.directory / f"{name}-disk"
            folder.mkdir(exist_ok=True)
            settings["disks"] = (f"{folder}:{disk_memories * memory_bytes}",)

        peers = tuple(self._running)
        agent = self._agents.start(name, memory=memory_bytes, join=peers, shutdown_s=SHUTDOWN_S, **settings)
        self._running[name] = agent

        self._wait_until(lambda: not agent.disk.opening and self._have_all_met())
        self.settle()
        return agent

    def _have_all_met(self):
        views = (agent.node.discovery.members() for agent in self._running.values())
        return all({node.name for node in view if node.state == "alive"} == self._running.keys() for view in views)

    def _wait_until(self, is_done):
        async def wait():
            while not is_done():  # noqa: ASYNC110 - polls state that other threads change
                await asyncio.sleep(0.002)

        self._agents.run(wait())
