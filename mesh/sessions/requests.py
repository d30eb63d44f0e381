"""An engine's report of one request: where the tokens of its prompt came from, and why the rest was not loaded.

The engine knows how many tokens its own cache had, and how many it loaded. The agent knows how the loaded chunks came
here: the first request that uses a chunk after a fetch or a prefetch counts it for the peer or the disk, and later ones
for memory. Runs on the agent's loop.
"""

from __future__ import annotations

import time
from collections.abc import Sequence

from kvmesh.fetch.events import FetchRequest
from kvmesh.fetch.fetcher import Fetcher
from kvmesh.keys.namespace import Namespace, part_key
from kvmesh.protocol.blobs import check_keys
from kvmesh.protocol.messages import PromptReport, RequestReport
from kvmesh.protocol.reasons import SOURCES, Reason
from kvmesh.queries.misses import Miss, MissReasons
from kvmesh.queries.usage import GetRecord
from kvmesh.routing.loads import ProcessId
from kvmesh.sessions.arguments import chain_of, slice_of
from kvmesh.sessions.context import AgentContext
from kvmesh.store.store import Store
from kvmesh.transport.errors import CallerError
from kvmesh.transport.limits import DEADLINE_MAX_S


def count_request(context: AgentContext, engine: ProcessId, space: Namespace | None, report: RequestReport) -> int:
    """Count the report of the process `engine`. Returns how many chunks of the prompt were not computed."""
    now = time.monotonic()
    cached = report.engine_tokens + report.loaded_tokens
    if cached > report.prompt_tokens:
        raise CallerError(f"{cached} cached tokens exceed the prompt length of {report.prompt_tokens}")
    chains = [chain_of(blob) for blob in report.chains]
    rate = context.engines.tell_rate(engine, now, report.prefill_tokens_per_s)
    keys = chains[0] if chains and space is not None else ()
    wanted = FetchRequest(b"", 1, 1, now)
    if space is not None:
        wanted = FetchRequest.of(space, now + DEADLINE_MAX_S, rate, slice_of(space, report.part))
    for chain in chains:
        context.held.requested(chain)
        context.held.label(chain, report.label)
    if report.is_continued:
        return 0

    found = min(cached // wanted.chunk_tokens, len(keys))
    tokens = _tokens_by_source(context.store, report, keys, wanted)
    misses = _misses(context.fetcher, context.misses, keys, found, wanted, report.reason)
    for miss in misses if report.is_handover else ():
        if miss.reason in (Reason.ABSENT, Reason.LATE, Reason.HOLDER_GONE, Reason.OTHER_NAMESPACE):
            miss.reason = Reason.HANDOVER_FAILED
    fetched = -(-tokens["peer"] // wanted.chunk_tokens)
    is_handed_over = report.is_handover and space is not None and not misses
    kind = "warm" if report.is_warm_up else "handover" if is_handed_over else "request"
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
    )
    record.label = context.held.provenance.shown.of_prompt(keys)
    served_as = "" if space is None else context.held.provenance.name_of(space.model, space.revision)
    context.usage.count_request(record, keys, wanted, rate or context.engines.rate(now), served_as)
    if kind == "request":
        context.tenants.count_request(wanted.space_id, tokens)
        evicted = sum(miss.chunks for miss in misses if miss.reason is Reason.EVICTED)
        context.engines.pressure.add(len(keys) - found, evicted)
    return found


def remember_prompt(context: AgentContext, engine: ProcessId, report: PromptReport) -> None:
    """Keep the keys of a tagged request for routers. Raises `ProtocolError` if they are no keys."""
    for _, keys in report.chains:
        check_keys(keys)

    now = time.monotonic()
    context.prompts.add(report, *context.engines.endpoint_of(engine, now), now)


def _tokens_by_source(
    store: Store, report: RequestReport, keys: Sequence[bytes], wanted: FetchRequest
) -> dict[str, int]:
    """The tokens of the prompt, for each of `SOURCES`."""
    size, first, end = wanted.chunk_tokens, report.engine_tokens, report.engine_tokens + report.loaded_tokens
    tokens = dict.fromkeys(SOURCES, 0)
    tokens.update(engine=first, memory=end - first, computed=report.prompt_tokens - end)
    whole = min(len(keys), end // size)
    indexes = range(first // size, whole if end > first else 0)
    part = wanted.part
    chunks = [store.get(keys[at]) or (None if part is None else store.get(part_key(keys[at], part))) for at in indexes]

    # A load that is larger than memory has evicted some of its chunks. These count like the ones next to them.
    source = next((chunk.fetched_from for chunk in chunks if chunk), "")
    for index, chunk in zip(indexes, chunks, strict=True):
        if chunk:
            source, chunk.fetched_from = chunk.fetched_from, ""
        if source:
            # A tail behind the last whole chunk counts as coming from the same source.
            loaded = (end if index + 1 >= whole else (index + 1) * size) - max(first, index * size)
            tokens[source] += loaded
            tokens["memory"] -= loaded
    return tokens


def _misses(
    fetcher: Fetcher, reasons: MissReasons, keys: Sequence[bytes], found: int, wanted: FetchRequest, told: Reason | None
) -> list[Miss]:
    """Why the chunks from `found` on were computed. `told`: the engine's reason, if its load failed, or if it knows of
    other shards and layers."""
    if found >= len(keys):
        return []
    estimate = fetcher.estimate(keys[found:], wanted)
    is_here = not estimate.missing or estimate.missing[0] > 0
    # Nobody has another shard or kind of layers; or the request's own save has overtaken its report.
    if estimate.chunks and (told is Reason.ABSENT or (told is None and is_here)):
        return [Miss(Reason.ABSENT, len(keys) - found)]
    if told is Reason.LATE and not estimate.chunks:  # an answer in time would not have helped
        told = None
    return reasons.find(keys, found, told or (Reason.LATE if estimate.chunks else estimate.reason), wanted.space_id)
