"""Records an engine's reports: its load, its tagged prompts, and each request.

A request's report says where the tokens of its prompt came from, and why the rest was not loaded. The engine knows how
many tokens its own cache had, and how many it loaded. The agent knows where the loaded chunks came from. The first
request that uses a fetched or prefetched chunk counts it as a peer or disk hit; later ones count it as a memory hit.
Runs on the agent's event loop.
"""

from __future__ import annotations

import time
from collections.abc import Sequence

from kvmesh.agent.fetch.fetcher import Fetcher
from kvmesh.agent.sessions.arguments import reported_chains, served_space, slice_of
from kvmesh.agent.sessions.context import AgentContext
from kvmesh.agent.store.store import Store
from kvmesh.agent.usage.counters import GetRecord
from kvmesh.agent.usage.engine_loads import ProcessId
from kvmesh.base.errors import CallerError
from kvmesh.cost.estimates import FetchRequest
from kvmesh.keys.namespace import Namespace, part_key
from kvmesh.keys.request_chain import repeated_chunks
from kvmesh.node.views.misses import Miss, MissReasons
from kvmesh.protocol.blobs import check_keys
from kvmesh.protocol.messages import LoadReport, PromptReport, RequestReport
from kvmesh.protocol.reasons import SOURCES, Reason
from kvmesh.transport.limits import DEADLINE_MAX_S


def count_request(context: AgentContext, engine: ProcessId, space: Namespace | None, report: RequestReport) -> int:
    """Record a request report from the process `engine`. Returns how many chunks of the prompt were cache hits."""
    now = time.monotonic()
    cached = report.engine_tokens + report.loaded_tokens
    if cached > report.prompt_tokens:
        raise CallerError(f"{cached} cached tokens exceed the prompt length of {report.prompt_tokens}")

    chains = reported_chains(report)
    rate = context.engines.tell_rate(engine, now, report.prefill_tokens_per_s)
    keys = chains[0].keys if chains and space is not None else ()
    wanted = FetchRequest(b"", 1, 1, now)
    if space is not None:
        wanted = FetchRequest.of(space, now + DEADLINE_MAX_S, rate, slice_of(space, report.part))

    # What a prefill engine has handed over was computed for this same request.
    reused_tokens = report.engine_tokens if report.is_handover else cached
    repeated = repeated_chunks(report.prompt_tokens, wanted.chunk_tokens)
    hit_chunks = reused_tokens // wanted.chunk_tokens
    for chain in chains:
        context.held.requested(chain, hit_chunks=hit_chunks, repeated_chunks=repeated, is_handover=report.is_handover)
        context.held.label(chain.keys, report.label)
    if report.is_continued:
        return 0

    found = min(cached // wanted.chunk_tokens, len(keys))
    tokens = _tokens_by_source(context.store, report, keys, wanted)
    misses = _misses(context.fetcher, context.misses, keys, found, wanted, report.reason)
    if report.is_handover:
        _blame_handover(misses)

    kind = _kind(report, is_complete=space is not None and not misses)
    fetched = -(-tokens["peer"] // wanted.chunk_tokens)
    record = GetRecord(
        kind=kind,
        engine=engine.pid,
        model="" if space is None else space.model,
        at=now,
        took_s=report.load_s,
        chunks=len(keys),
        found=found,
        fetched=fetched,
        bytes_moved=fetched * wanted.size_bytes,
        misses=misses,
        chunk_tokens=wanted.chunk_tokens,
        prompt_tokens=tokens,
        last_key=keys[-1] if keys else b"",
        request_id=report.request_id,
        wait_s=report.wait_s,
    )
    record.label = context.held.provenance.shown.of_prompt(keys)

    served_as = "" if space is None else context.held.provenance.name_of(space.model, space.revision)
    record.served_as = served_as
    context.usage.count_request(record, keys, wanted, rate or context.engines.rate(now), served_as)
    if kind == "request":
        context.tenants.count_request(wanted.space_id, tokens)
        context.engines.pressure.add(len(keys) - found, _evicted_chunks(misses), now)
    return found


def record_load(context: AgentContext, engine: ProcessId, report: LoadReport) -> None:
    """Record the load of the process `engine`, and the models that it serves."""
    earlier = context.engines.report_of(engine).purges
    context.engines.tell(
        engine,
        time.monotonic(),
        queue_tokens=report.queue_tokens,
        open_requests=report.open_requests,
        rate=report.prefill_tokens_per_s,
        serves={name: served_space(context.held, name, space) for name, space in report.serves.items()},
        url=report.url,
        serves_all=report.serves_all,
        role=report.role,
        namespaces=report.namespaces,
        report=report.report,
    )

    # An engine that was silent may have saved matches before it followed, and only its earlier report shows that.
    for progress in (earlier, context.engines.report_of(engine).purges):
        if progress is not None and progress.epoch == context.epoch:
            context.purger.note_engine(progress.fenced)


def remember_prompt(context: AgentContext, engine: ProcessId, report: PromptReport) -> None:
    """Keep the keys of a tagged request for routers. Raises `ProtocolError` if they are malformed."""
    for _, keys in report.chains:
        check_keys(keys)

    now = time.monotonic()
    context.prompts.add(report, *context.engines.endpoint_of(engine, now), now)


def _blame_handover(misses: Sequence[Miss]) -> None:
    """Give the chunks that a prefill engine should have handed over the reason `HANDOVER_FAILED`."""
    for miss in misses:
        if miss.reason in (Reason.ABSENT, Reason.LATE, Reason.HOLDER_GONE, Reason.OTHER_NAMESPACE, Reason.OTHER_ZONE):
            miss.reason = Reason.HANDOVER_FAILED


def _kind(report: RequestReport, *, is_complete: bool) -> str:
    """The `GetRecord.kind` of a report. A handover that lacks chunks counts as an ordinary request."""
    if report.is_warm_up:
        return "warm"
    if report.is_handover and is_complete:
        return "handover"
    return "request"


def _evicted_chunks(misses: Sequence[Miss]) -> int:
    return sum(miss.chunks for miss in misses if miss.reason is Reason.EVICTED)


def _tokens_by_source(
    store: Store, report: RequestReport, keys: Sequence[bytes], wanted: FetchRequest
) -> dict[str, int]:
    """The tokens of the prompt, for each of `SOURCES`."""
    chunk_tokens = wanted.chunk_tokens
    first = report.engine_tokens
    end = first + report.loaded_tokens
    tokens = dict.fromkeys(SOURCES, 0)
    tokens.update(engine=first, memory=end - first, computed=report.prompt_tokens - end)
    if not report.loaded_tokens:
        return tokens

    whole_chunks = min(len(keys), end // chunk_tokens)
    indexes = range(first // chunk_tokens, whole_chunks)
    part = wanted.part
    if part is None:
        chunks = [store.get(keys[index]) for index in indexes]
    else:
        chunks = [store.get(keys[index]) or store.get(part_key(keys[index], part)) for index in indexes]

    # A load that is larger than the arena evicts some of its own chunks. Attribute those to their neighbours' source.
    source = next((chunk.fetched_from for chunk in chunks if chunk), "")
    for index, chunk in zip(indexes, chunks, strict=True):
        if chunk:
            source = chunk.fetched_from
            chunk.fetched_from = ""
        if source:
            # A tail behind the last whole chunk counts as coming from the same source.
            chunk_end = end if index + 1 >= whole_chunks else (index + 1) * chunk_tokens
            loaded = chunk_end - max(first, index * chunk_tokens)
            tokens[source] += loaded
            tokens["memory"] -= loaded
    return tokens


def _misses(
    fetcher: Fetcher,
    reasons: MissReasons,
    keys: Sequence[bytes],
    found: int,
    wanted: FetchRequest,
    reported: Reason | None,
) -> list[Miss]:
    """The miss reasons of the chunks from index `found` on, which the engine had to prefill.

    `reported`: the engine's own miss reason. It is set if the load failed, or if the cause lies in another shard or
    layer type, which only the engine knows about.
    """
    if found >= len(keys):
        return []

    estimate = fetcher.estimate(keys[found:], wanted)
    is_here = not estimate.missing or estimate.missing[0] > 0
    # The chunks are available but were not loaded. Either no node has the matching chunks of another shard or layer
    # type, or this request saved the chunks itself before its report arrived.
    if estimate.chunks and (reported is Reason.ABSENT or (reported is None and is_here)):
        return [Miss(Reason.ABSENT, len(keys) - found)]
    if reported is Reason.LATE and not estimate.chunks:  # a timely lookup reply would also have been a miss
        reported = None

    estimated = Reason.LATE if estimate.chunks else estimate.reason
    return reasons.find(keys, found, reported or estimated, wanted.space_id)
