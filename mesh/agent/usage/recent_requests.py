"""Selects from an agent's recent requests, for a search of all nodes (`kvmesh.node.views.request_search`). No I/O."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable

from kvmesh.agent.usage.counters import GetRecord
from kvmesh.agent.usage.reported_prompts import PrefixLoss
from kvmesh.node.views.request_search import first_matches
from kvmesh.protocol.queries.views import RequestsQuery
from kvmesh.protocol.reasons import Reason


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
    return first_matches(records, query, lambda record: record.served_as or record.model)


def _has_missed(record: GetRecord, loss_of: Callable[[bytes], PrefixLoss | None]) -> bool:
    """Nearly every request ends in chunks that nobody has computed yet. Those alone are no miss worth listing."""
    if not record.misses or record.kind == "warm":
        return False
    if not record.found or any(miss.reason is not Reason.ABSENT for miss in record.misses):
        return True

    loss = loss_of(record.last_key)
    return loss is not None and loss.tokens >= record.chunk_tokens
