"""``kvmesh explain --last``, ``--misses`` and ``--id``: the hits and misses of past requests."""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING, Any

from kvmesh.base.wording import listed, short_hashes
from kvmesh.cli.output.printing import (
    NOTHING,
    Column,
    counted,
    human_age,
    human_count,
    human_duration,
    print_json,
    print_note,
    print_table,
    print_wrapped,
)
from kvmesh.protocol.reasons import SOURCES
from kvmesh.protocol.responses.explain import (
    ExplainedChunk,
    LastGetsResponse,
    MissedChunks,
    NodeRequest,
    RecentGet,
    RequestsResponse,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

SOURCE_WORDS = {
    "engine": "from the engine's own cache",
    "memory": "from host memory",
    "disk": "from disk",
    "peer": "from a peer",
    "computed": "prefilled",
}


def show_node(document: LastGetsResponse, *, as_json: bool) -> int:
    """Print the last requests of one node, and return the exit code."""
    if as_json:
        print_json(document)
    elif document["gets"]:
        print_table(_columns(document["gets"]), document["gets"])
        print_note(f"these are the requests of the engines on {document['node']}; each agent has its own")
    else:
        print_note(f"no engine of {document['node']} has made a request yet")
    return 0 if document["gets"] else 1


def show_search(document: RequestsResponse, *, is_by_id: bool, is_by_model: bool, as_json: bool) -> int:
    """Print the result of a search of all nodes, and return the exit code."""
    requests = document["requests"]
    if as_json:
        print_json(document)
    elif not requests:
        period = f" in at least the last {human_age(document['covered_s'])}" if document["searched"] else ""
        print_note(
            f"no {'misses' if is_by_model else 'such request'} on {counted(document['searched'], 'agent')}{period}"
        )
    elif is_by_id:
        for request in requests:
            _describe(request)
    else:
        print_table(_search_columns(), sorted(requests, key=_model) if is_by_model else requests)

    if document["silent"]:
        print_note(f"not searched, since they do not respond: {listed(document['silent'])}")
    if document["view_gap"]:
        print_note(document["view_gap"])
    return 0 if requests else 1


def _describe(request: NodeRequest) -> None:
    name = request["request_id"] or "the request"
    print_wrapped(f"{name} began {human_age(request['age_s'])} ago on {request['node']}, with {_model(request)}")

    tokens = request["prompt_tokens"] or {}
    sources = [f"{tokens[source]:,} {SOURCE_WORDS[source]}" for source in SOURCES if tokens.get(source)]
    print_wrapped(f"- {counted(sum(tokens.values()), 'prompt token')}: {', '.join(sources)}")

    times = []
    if request["wait_s"] is not None:
        times.append(f"waited {human_duration(request['wait_s'])} in the engine before its prefill")
    if request["took_s"]:
        times.append(f"its load took {human_duration(request['took_s'])}")
    if times:
        print_wrapped(f"- {'; '.join(times)}")

    reasons = _miss_reasons(request)
    print_wrapped("- no chunk was missed" if reasons == NOTHING else f"- missed chunks: {reasons}")


def _model(get: RecentGet) -> str:
    return get["served_as"] or get["model"]


def _columns(gets: Sequence[RecentGet]) -> tuple[Column[RecentGet], ...]:
    return REQUEST_COLUMNS if all(get["prompt_tokens"] for get in gets) else GET_COLUMNS


def _search_columns() -> list[Column[Any]]:
    """Many nodes' rows. The id leads to the details of one."""
    return [
        Column("model", _model, name=True),
        GET_COLUMNS[0],
        Column("node", lambda request: request["node"], name=True),
        Column("id", lambda request: request["request_id"] or NOTHING, name=True, spare=True),
        Column("chunks", lambda request: human_count(request["chunks"]), number=True),
        Column("found", lambda request: human_count(request["found"]), number=True),
        Column("waited", lambda request: human_duration(request["wait_s"]), number=True, wide=True),
        GET_COLUMNS[-1],
    ]


def miss_reason(miss: ExplainedChunk | MissedChunks, chunks: str = "") -> str:
    """Format a miss reason with its details. `chunks` is an optional suffix with the chunk count, such as ":12"."""
    details = [f"{name} is {short_hashes(str(value))} there" for name, value in miss["differs"].items()]
    if miss["node"] is not None:
        details.append(miss["node"])
        if miss["age_s"] is not None:
            details.append(f"{human_age(miss['age_s'])} ago")

    reason = f"{miss['reason']}{chunks}"
    return f"{reason} ({', '.join(details)})" if details else reason


GET_COLUMNS: tuple[Column[RecentGet], ...] = (
    Column("ago", lambda get: human_age(get["age_s"]), number=True),
    Column("pid", lambda get: str(get["engine_pid"]), number=True, wide=True),
    Column("call", lambda get: get["kind"]),
    Column("model", _model, name=True, wide=True),
    Column("chunks", lambda get: human_count(get["chunks"]), number=True),
    Column("found", lambda get: human_count(get["found"]), number=True),
    Column("fetched", lambda get: human_count(get["fetched"]), number=True),
    Column("took", lambda get: human_duration(get["took_s"]), number=True),
    Column("miss reason", lambda get: _miss_reasons(get), listing=True, repeats_cut=True),
)


def _tokens(source: str, request: RecentGet) -> str:
    return human_count((request["prompt_tokens"] or {}).get(source))


REQUEST_COLUMNS: tuple[Column[RecentGet], ...] = (
    GET_COLUMNS[0],
    Column("pid", lambda request: str(request["engine_pid"]), number=True, wide=True),
    Column("call", lambda request: request["kind"], wide=True),
    Column("label", lambda request: request.get("label", ""), name=True, spare=True),
    *(Column(source, functools.partial(_tokens, source), number=True) for source in SOURCES),
    Column("load", lambda request: human_duration(request["took_s"] or None), number=True),
    GET_COLUMNS[-1],
)
"""The columns of ``explain --last`` for requests: each request's prompt tokens, split by where their KV came from."""


def _miss_reasons(get: RecentGet) -> str:
    if not get["model"]:
        return "the engine has no namespace yet: see its log"
    if not get["chunks"]:
        return f"shorter than a chunk of {get['chunk_tokens']} tokens"

    is_divided = get["new_chunks"] is not None
    misses = [miss for miss in get["misses"] if not (is_divided and miss["reason"] == "absent")]
    reasons = [miss_reason(miss, f":{human_count(miss['chunks'])}") for miss in misses]
    if is_divided and get["lost_chunks"]:
        reasons.append(f"{get['break']}:{human_count(get['lost_chunks'])}")
    if is_divided and get["new_chunks"]:
        reasons.append(f"new:{human_count(get['new_chunks'])}")
    return ", ".join(reasons) or NOTHING
