"""Searches the recent requests of all agents: for one request's id, or for the latest misses of each model.

Each agent selects from its own records (`select`), and the queried node merges the results. Runs on the event loop.
"""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Final, TypeVar

import msgspec

from kvmesh.discovery import Discovery, Member, MemberState
from kvmesh.protocol.queries import Call, RequestsQuery, ask_peer
from kvmesh.protocol.queries.views import REQUESTS_LISTED_MAX
from kvmesh.protocol.reasons import Reason
from kvmesh.protocol.responses.explain import NodeRequest, RequestsResponse
from kvmesh.queries.usage import GetRecord
from kvmesh.routing.reported_prompts import PrefixLoss

TIMEOUT_S: Final = 1.0
T = TypeVar("T")


def select(
    records: Iterable[GetRecord], query: RequestsQuery, loss_of: Callable[[bytes], PrefixLoss | None]
) -> list[GetRecord]:
    """The records that `query` asks for. Both are in order, the newest first."""
    if query.request_id:
        # Engines add to a client's id: vLLM turns "7" into "chatcmpl-7-a1b2c3d4". That is not the request "17".
        whole_id = re.compile(rf"(?<![A-Za-z0-9]){re.escape(query.request_id)}(?![A-Za-z0-9])")
        records = (each for each in records if query.request_id in each.request_id and whole_id.search(each.request_id))
    if query.model:
        records = (each for each in records if query.model in (each.served_as, each.model))
    if query.only_misses:
        records = (each for each in records if _has_missed(each, loss_of))
    return _limited(records, query, lambda record: record.served_as or record.model)


def _has_missed(record: GetRecord, loss_of: Callable[[bytes], PrefixLoss | None]) -> bool:
    """Nearly every request ends in chunks that nobody has computed yet. Those alone are no miss worth listing."""
    if not record.misses or record.kind == "warm":
        return False
    if not record.found or any(miss.reason is not Reason.ABSENT for miss in record.misses):
        return True

    loss = loss_of(record.last_key)
    return loss is not None and loss.tokens >= record.chunk_tokens


def _limited(rows: Iterable[T], query: RequestsQuery, model_of: Callable[[T], str]) -> list[T]:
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
    rows.sort(key=lambda row: row["age_s"])
    gap = discovery.view_gap
    return {
        "requests": _limited(rows, query, lambda row: row["served_as"] or row["model"]),
        "searched": len(answered),
        "silent": sorted(agent.name for agent, answer in zip(agents, answers, strict=True) if answer is None),
        "covered_s": min((answer["covered_s"] for answer in answered), default=0.0),
        "view_gap": "" if gap is None else gap.reason,
    }
