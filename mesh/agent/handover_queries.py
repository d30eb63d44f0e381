"""The queries with which a decode engine follows a prefill engine's handover (`kvmesh.agent.tiers.handovers`).

An agent forwards them to the prefill engine's agent only for a local client, so that a peer cannot use them to make it
call a third node. Runs on the event loop.
"""

from __future__ import annotations

from kvmesh.agent.fetch.directory import Directory
from kvmesh.agent.tiers.held_chunks import HeldChunks
from kvmesh.discovery.driver import Discovery
from kvmesh.node.views.signals import ask_prefill_node
from kvmesh.protocol.blobs import unpack_keys
from kvmesh.protocol.queries.calls import Call
from kvmesh.protocol.queries.handovers import Awaited, AwaitQuery, EndHandoverQuery, Signals, SignalsQuery
from kvmesh.protocol.queries.table import Access, QueryTable


class HandoverQueries:
    """One agent's part in handovers."""

    def __init__(self, discovery: Discovery, call: Call, held: HeldChunks, directory: Directory) -> None:
        self._discovery = discovery
        self._call = call
        self._held = held
        self._directory = directory

    def add_queries(self, table: QueryTable) -> None:
        """Have `table` answer them."""
        table.add(AwaitQuery, Access.MEMBER, self._await_here)
        table.add(AwaitQuery, Access.LOCAL, self._await_anywhere)
        table.add(SignalsQuery, Access.MEMBER, self._signals_here)
        table.add(SignalsQuery, Access.LOCAL, self._signals_anywhere)
        table.add(EndHandoverQuery, Access.MEMBER, self._signals_here)
        table.add(EndHandoverQuery, Access.LOCAL, self._signals_anywhere)

    async def _await_here(self, query: AwaitQuery) -> Awaited:
        if query.node != self._discovery.identity.name:
            return Awaited()
        return Awaited(await self._held.wait_for(unpack_keys(query.keys), query.known, query.wait_s))

    async def _await_anywhere(self, query: AwaitQuery) -> Awaited:
        if query.node == self._discovery.identity.name:
            return await self._await_here(query)
        return await self._directory.await_peer(query)

    async def _signals_here(self, query: EndHandoverQuery | SignalsQuery) -> Signals:
        if query.node not in ("", self._discovery.identity.name):
            return Signals("lost")
        if isinstance(query, SignalsQuery):
            return await self._held.handovers.signals(query.cursor, query.wait_s)

        self._held.handovers.end(query.id, query.end)
        return Signals("up")

    async def _signals_anywhere(self, query: EndHandoverQuery | SignalsQuery) -> Signals:
        if query.node in ("", self._discovery.identity.name):
            return await self._signals_here(query)
        return await ask_prefill_node(self._discovery, self._call, query)
