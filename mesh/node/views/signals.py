"""Forwards handover status queries to the prefill engine's agent (`kvmesh.agent.tiers.handovers`)."""

from __future__ import annotations

from kvmesh.discovery.driver import Discovery
from kvmesh.protocol.queries.calls import ASK_TIMEOUT_S, Call, ask_peer
from kvmesh.protocol.queries.handovers import ANSWER_S, EndHandoverQuery, Signals, SignalsQuery


async def ask_prefill_node(discovery: Discovery, call: Call, query: EndHandoverQuery | SignalsQuery) -> Signals:
    """Forward the query to `query.node`. Returns its response, or else the state "lost"."""
    reached = discovery.reach(query.node)
    if reached is None:
        return Signals("lost")

    timeout_s = ASK_TIMEOUT_S
    if isinstance(query, SignalsQuery):
        timeout_s = max(query.wait_s + ANSWER_S, ASK_TIMEOUT_S)
    return await ask_peer(call, reached[0], query, Signals, timeout_s) or Signals("lost")
