"""Searches the recent requests of all agents: for one request's id, or for the latest misses of each model.

Each agent selects from its own records, and the queried node merges the results. Runs on the event loop.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Final

import msgspec

from kvmesh.discovery.driver import Discovery
from kvmesh.discovery.membership import Member, MemberState
from kvmesh.protocol.queries.calls import Call, ask_peer
from kvmesh.protocol.queries.views import REQUESTS_LISTED_MAX, RequestsQuery
from kvmesh.protocol.responses.explain import NodeRequest, RequestsResponse

TIMEOUT_S: Final = 1.0


def first_matches[T](rows: Iterable[T], query: RequestsQuery, model_of: Callable[[T], str]) -> list[T]:
    """The first rows. Misses are counted by model, so that a busy model does not hide those of the others."""
    if not query.only_misses:
        return list(islice(rows, query.count))

    def first_of_each() -> Iterator[T]:
        counts: Counter[str] = Counter()
        for row in rows:
            counts[model_of(row)] += 1
            if counts[model_of(row)] <= query.count:
                yield row

    return list(islice(first_of_each(), REQUESTS_LISTED_MAX))


async def search_cluster(
    discovery: Discovery, call: Call, own: Callable[[RequestsQuery], RequestsResponse] | None, query: RequestsQuery
) -> RequestsResponse:
    """Ask all agents. `own` searches this node, and is None unless it is an agent."""
    for_one = msgspec.structs.replace(query, is_forwarded=True)

    async def ask(agent: Member) -> RequestsResponse | None:
        if agent.name == discovery.identity.name and own is not None:
            return own(for_one)
        if agent.state is MemberState.FAILED:
            return None
        return await ask_peer(call, agent.address, for_one, RequestsResponse, TIMEOUT_S)

    agents = [each for each in discovery.members() if each.role == "agent" and each.state is not MemberState.LEFT]
    answers = await asyncio.gather(*map(ask, agents))
    answered = [answer for answer in answers if answer is not None]

    rows: list[NodeRequest] = [row for answer in answered for row in answer["requests"]]
    # Ages need no common clock. They order the requests of two nodes only up to the time between their answers.
    rows.sort(key=lambda row: row["age_s"])
    gap = discovery.view_gap
    return {
        "requests": first_matches(rows, query, lambda row: row["served_as"] or row["model"]),
        "searched": len(answered),
        "silent": sorted(agent.name for agent, answer in zip(agents, answers, strict=True) if answer is None),
        "covered_s": min((answer["covered_s"] for answer in answered), default=0.0),
        "view_gap": "" if gap is None else gap.reason,
    }
