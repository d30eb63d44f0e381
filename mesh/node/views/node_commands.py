"""The commands that any node takes for the cluster: the steps of a key rotation, and the drain of a named agent.

Runs on the event loop.
"""

from __future__ import annotations

from collections import Counter
from typing import Any

import msgspec

from kvmesh.base.errors import CallerError, PeerError
from kvmesh.base.wording import listed
from kvmesh.discovery.driver import Discovery
from kvmesh.discovery.gossip.keys import KeysResult
from kvmesh.discovery.membership import MemberState
from kvmesh.protocol.queries import calls
from kvmesh.protocol.queries.calls import Call
from kvmesh.protocol.queries.migration import DrainNodeQuery, DrainQuery
from kvmesh.protocol.queries.table import Access, QueryTable
from kvmesh.protocol.queries.views import KeysQuery
from kvmesh.transport.limits import CALL_TIMEOUT_S

LIVE_STATES = (MemberState.ALIVE, MemberState.SUSPECT)


class NodeCommands:
    """Carries them out, or forwards them. `table`: this node's own."""

    def __init__(self, table: QueryTable, discovery: Discovery, call: Call) -> None:
        self._table = table
        self._discovery = discovery
        self._call = call

    def add_queries(self, table: QueryTable) -> None:
        """Have `table` answer the commands."""
        table.add(KeysQuery, Access.MEMBER, self._keys)
        table.add(DrainNodeQuery, Access.MEMBER, self._drain_node)

    async def _keys(self, query: KeysQuery) -> dict[str, Any]:
        return keys_document(await self._discovery.keys(query.operation, query.key))

    async def _drain_node(self, query: DrainNodeQuery) -> object:
        if query.node == self._discovery.identity.name:
            return await self._table.ask(DrainQuery(query.timeout_s))

        live = (member for member in self._discovery.members() if member.state in LIVE_STATES)
        agents = {member.name: member.address for member in live if member.role == "agent"}
        if query.is_forwarded or query.node not in agents:  # the first: another node has taken that one's address
            raise CallerError(f"no live agent is named {query.node!r}; there are {listed(agents) or 'none'}")

        request = calls.CALL_PREFIX + calls.encode(msgspec.structs.replace(query, is_forwarded=True))
        try:
            return msgspec.Raw(await self._call(agents[query.node], request, timeout_s=CALL_TIMEOUT_S))
        except PeerError as error:
            raise CallerError(f"{query.node}: {error}") from None


def keys_document(result: KeysResult) -> dict[str, Any]:
    """The result of an operation on the gossip keys: by node, and by key over all nodes that responded."""
    held = Counter(key for node in result.nodes for key in node.fingerprints)
    primary = Counter(node.fingerprints[0] for node in result.nodes if node.fingerprints)
    return {
        "operation": result.operation,
        "fingerprint": result.fingerprint or None,
        "done": result.is_done,
        "error": result.error or None,
        "keys": [
            {"fingerprint": key, "nodes": nodes, "primary_nodes": primary[key]} for key, nodes in held.most_common()
        ],
        "nodes": [
            {
                "name": node.name,
                "status": node.status,
                "error": node.error or None,
                "fingerprints": list(node.fingerprints),
            }
            for node in result.nodes
        ],
    }
