"""Polls agents for the load of their engines.

Loads are not part of gossip: a process that routes queries the agents, each at most once in `LOAD_FRESH_S`. A node that
does not respond is not a candidate, and is not queried again for `SILENT_S`, so that prompts do not wait for it. Runs
on the event loop.

An agent names its engines as its own host sees them. The loads returned here have the URLs that this process can use:
a headless rank has that of its server, and the loopback URLs of other hosts are left out.
"""

from __future__ import annotations

import asyncio
import functools
import logging
import time
from collections.abc import Callable, Collection, Mapping
from ipaddress import ip_address
from types import MappingProxyType
from typing import Final, NamedTuple
from urllib.parse import urlsplit

import psutil  # type: ignore[import-untyped]

from kvmesh.base.bounded import BoundedDict
from kvmesh.base.loop_lag import timeout_without_lag
from kvmesh.config.settings import is_loopback
from kvmesh.node.scoring.node_load import NodeLoad
from kvmesh.protocol.queries.base import Query
from kvmesh.protocol.queries.calls import Call, ask_peer
from kvmesh.protocol.queries.views import LoadQuery

LOAD_FRESH_S: Final = 0.5
LOAD_TIMEOUT_S: Final = 0.25
LAGGED_TIMEOUT_S: Final = 60.0
"""The limit of a query while this process is short of CPU."""
SILENT_S: Final = 5.0
AGENTS_KEPT_MAX: Final = 4096


log = logging.getLogger(__name__)


class AgentEndpoints(NamedTuple):
    """The address of an agent, and the URLs and models of its engines."""

    address: str
    engines: Collection[str] = ()
    models: Mapping[str, str] = MappingProxyType({})
    """The namespace of each model that the engines serve, as JSON, by the model's name in requests."""


async def ask_briefly[T](call: Call, address: str, query: Query, answer: type[T]) -> T | None:
    """Query an agent while prompts may wait. None unless it responds within `LOAD_TIMEOUT_S`."""
    try:
        async with timeout_without_lag(LOAD_TIMEOUT_S):
            return await ask_peer(call, address, query, answer, LAGGED_TIMEOUT_S)
    except TimeoutError:
        return None


class AgentLoads:
    """Queries the loads of agents, and caches them."""

    def __init__(
        self,
        call: Call,
        own_name: str,
        own_load: Callable[[], NodeLoad],
        shares_kernel: Callable[[str], bool] = lambda _: False,
    ) -> None:
        """`shares_kernel`: whether the agent of that name has this process's boot id."""
        self._call = call
        self._shares_kernel = shares_kernel
        self._own_name = own_name
        self._own_load = own_load
        self._known: dict[str, tuple[NodeLoad | None, float]] = {}  # agent name → (load, expiry time)
        self._asking = asyncio.Lock()
        self._server_urls: dict[str, str] = {}
        """The URLs of the servers of headless ranks, by `EngineReport.server_id`."""
        self._is_on_this_host = BoundedDict[str, bool](AGENTS_KEPT_MAX)
        """By an agent's address; only for agents that report a loopback URL."""

    async def of(self, agents: Mapping[str, str]) -> dict[str, NodeLoad]:
        """The loads of the agents that respond, by name. `agents`: addresses by name."""
        async with self._asking:  # concurrent callers wait, then reuse the cached responses
            now = time.monotonic()
            self._known = {name: entry for name, entry in self._known.items() if entry[1] > now}
            due = agents.keys() - self._known.keys()
            if due:
                await asyncio.gather(*(self._ask(name, agents[name]) for name in due))
                await self._parse_reports(due)
                self._join_headless_ranks()
            known = self._known

        loads = {name: load for name, (load, _) in known.items() if load is not None}
        return {name: loads[name] for name in agents if name in loads}

    async def _parse_reports(self, names: Collection[str]) -> None:
        """Parse one node's reports at a time: a large fleet's all at once would block the event loop."""
        for name in names:
            load, _ = self._known[name]
            if load is not None:
                load.ranks_at("")
                await asyncio.sleep(0)

    def _join_headless_ranks(self) -> None:
        """Give each headless rank the URL of its server's rank 0. It keeps that URL while rank 0's agent is away."""
        loads = [load for load, _ in self._known.values() if load is not None]
        urls: dict[str, set[str]] = {
            report.server_id: set() for load in loads for _, report in load.decoded_reports if report.is_headless
        }
        if not urls:
            return

        for load in loads:
            for relayed, report in load.decoded_reports:
                if report.server_id in urls and report.rank == 0 and relayed.url in load.engines:
                    urls[report.server_id].add(relayed.url)

        kept = {server: url for server, url in self._server_urls.items() if server in urls and not urls[server]}
        self._server_urls = kept | {server: min(found) for server, found in urls.items() if len(found) == 1}

        for name, (known, expires_at) in self._known.items():
            if known is not None:
                self._known[name] = known.with_servers(self._server_urls), expires_at

    async def _ask(self, name: str, address: str) -> None:
        if name == self._own_name:
            load: NodeLoad | None = self._own_load()
        else:
            load = await ask_briefly(self._call, address, LoadQuery(), NodeLoad)

        if load is None:
            self._known[name] = None, time.monotonic() + SILENT_S
            return

        for part in (load, *load.by_engine.values()):
            part.reported_at = time.monotonic()
        if name != self._own_name:
            load.engines = self._usable_urls(name, address, load.engines)

        self._known[name] = load, time.monotonic() + LOAD_FRESH_S

    def _usable_urls(self, name: str, address: str, urls: tuple[str, ...]) -> tuple[str, ...]:
        """An agent's `urls`, without the loopback ones if it is on another host. Here they would be another server."""
        routable = tuple(url for url in urls if not is_loopback_url(url))
        if routable == urls:
            return urls

        if address not in self._is_on_this_host:
            try:
                self._is_on_this_host.put(address, self._is_local(name, address))
            except OSError:  # out of file descriptors: the next poll tries again
                return routable

            if not self._is_on_this_host[address]:
                log.warning(
                    "%s is on another host, so its engines' loopback URLs are not used here: give --engine or "
                    "engine_url an address that other hosts can reach",
                    name,
                )
        return urls if self._is_on_this_host[address] else routable

    def _is_local(self, name: str, address: str) -> bool:
        """Whether an agent has this process's loopback interface.

        Its IP address tells best, since pods share a kernel but no network. A host name is not resolved: prompts wait
        for this poll.
        """
        host = address.rpartition(":")[0].strip("[]")
        if is_loopback(host):
            return True

        try:
            ip = str(ip_address(host))
        except ValueError:
            return self._shares_kernel(name)
        return any(entry.address == ip for interface in psutil.net_if_addrs().values() for entry in interface)


@functools.lru_cache(AGENTS_KEPT_MAX)
def is_loopback_url(url: str) -> bool:
    """Whether `url` leads each host to itself, as a wildcard address does too."""
    try:
        host = urlsplit(url).hostname or ""
    except ValueError:  # an agent may report any URL
        return False
    return is_loopback(host) or host in ("0.0.0.0", "::")  # noqa: S104 - nothing is bound
