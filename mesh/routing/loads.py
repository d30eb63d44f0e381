"""Polls agents for the load of their engines.

Loads are not part of gossip: a process that routes queries the agents, each at most once in `LOAD_FRESH_S`. A node that
does not respond is not a candidate, and is not queried again for `SILENT_S`, so that prompts do not wait for it. Runs
on the event loop.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection, Mapping
from types import MappingProxyType
from typing import Final, NamedTuple

from kvmesh.protocol import queries
from kvmesh.routing.node_load import NodeLoad

LOAD_FRESH_S: Final = 0.5
LOAD_TIMEOUT_S: Final = 0.25
SILENT_S: Final = 5.0
MAP_DELAY_S: Final = 1.0
"""The delay from the end of a prefill until its chunks appear in the cluster index. It covers one step of a busy
engine, saving the chunks, and propagating the journal."""


class AgentEndpoints(NamedTuple):
    """The address of an agent, and the URLs and models of its engines."""

    address: str
    engines: Collection[str] = ()
    models: Mapping[str, str] = MappingProxyType({})
    """The namespace of each model that the engines serve, as JSON, by the model's name in requests."""


class AgentLoads:
    """Queries the loads of agents, and caches them."""

    def __init__(self, call: queries.Call, own_name: str, own_load: Callable[[], NodeLoad]) -> None:
        self._call = call
        self._own_name = own_name
        self._own_load = own_load
        self._known: dict[str, tuple[NodeLoad | None, float]] = {}  # agent name → (load, expiry time)
        self._asking = asyncio.Lock()

    async def of(self, agents: Mapping[str, str]) -> dict[str, NodeLoad]:
        """The loads of the agents that respond, by name. `agents`: addresses by name."""
        async with self._asking:  # concurrent callers wait, then reuse the cached responses
            now = time.monotonic()
            self._known = {name: entry for name, entry in self._known.items() if entry[1] > now}
            await asyncio.gather(*(self._ask(name, agents[name]) for name in agents.keys() - self._known.keys()))
            known = self._known

        loads = {name: known[name][0] for name in agents}
        return {name: load for name, load in loads.items() if load is not None}

    async def _ask(self, name: str, address: str) -> None:
        if name == self._own_name:
            load: NodeLoad | None = self._own_load()
        else:
            load = await queries.ask_peer(self._call, address, queries.LoadQuery(), NodeLoad, LOAD_TIMEOUT_S)

        if load is None:
            self._known[name] = None, time.monotonic() + SILENT_S
            return

        for part in (load, *load.by_engine.values()):
            part.reported_at = time.monotonic()
        self._known[name] = load, time.monotonic() + LOAD_FRESH_S
