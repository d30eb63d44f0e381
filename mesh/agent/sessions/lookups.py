"""Lookups and prefetches, which lease nothing, and the fetch parameters that they share with gets.

Runs on the agent's event loop.
"""

from __future__ import annotations

import time
from typing import Final

from msgspec.structs import replace

from kvmesh.agent.sessions.arguments import chain_of, slice_of
from kvmesh.agent.sessions.context import AgentContext
from kvmesh.agent.sessions.gets import get_record
from kvmesh.agent.usage.engine_loads import ProcessId, valid_rate
from kvmesh.cost.estimates import FetchRequest
from kvmesh.keys.namespace import Namespace
from kvmesh.protocol import messages as protocol
from kvmesh.transport.interface import Slice
from kvmesh.transport.limits import DEADLINE_MAX_S

STALL_S_MIN: Final = 0.01
"""The lower bound on a client's stall timeout, since a get wakes up once per timeout interval."""

ChainRequest = protocol.GetRequest | protocol.LookupRequest | protocol.PrefetchRequest


def fetch_request(
    context: AgentContext,
    engine: ProcessId,
    request: ChainRequest,
    space: Namespace,
    now: float,
    part: Slice | None = None,
) -> FetchRequest:
    """The fetch parameters of a request. Also records the engine's prefill throughput, which the request carries."""
    # A connector's per-chunk lookup carries the prefill rate at those chunks' position in the prompt. That rate must
    # not be recorded as the engine's overall rate.
    is_positional = isinstance(request, protocol.LookupRequest) and request.shards > 0
    rate = valid_rate(request.prefill_tokens_per_s)
    context.engines.tell(engine, now, rate=None if is_positional else rate)

    # Clamp the deadline, since a client may send any number.
    within_s = min(request.deadline_s, DEADLINE_MAX_S) if request.deadline_s > 0 else 0.0
    wanted = FetchRequest.of(space, now + within_s, rate, part)
    if isinstance(request, protocol.LookupRequest) or request.stall_s is None:
        return wanted
    return replace(wanted, stall_s=max(request.stall_s, STALL_S_MIN))


def prefetch(context: AgentContext, engine: ProcessId, space: Namespace, request: protocol.PrefetchRequest) -> int:
    """Start to fetch a chain. Returns how many chunks are in transit."""
    wanted = fetch_request(context, engine, request, space, time.monotonic())
    return context.fetcher.prefetch(chain_of(request.keys), wanted, request.parent)


def lookup(
    context: AgentContext, engine: ProcessId, space: Namespace, request: protocol.LookupRequest
) -> protocol.LookupReply:
    """Estimate the result of a get."""
    keys = chain_of(request.keys)
    now = time.monotonic()
    wanted = fetch_request(context, engine, request, space, now, slice_of(space, request.part))
    if request.each:
        wanted = replace(wanted, shards=request.shards or space.shard[1])

    other_node = "" if request.node == context.node else request.node
    estimate = context.fetcher.estimate(keys, wanted, other_node)
    if request.decides:
        context.held.retention.used(keys)
        context.held.served(keys[estimate.chunks :], ())  # the hits are counted by the get that follows
        misses = context.misses.find(keys, estimate.chunks, estimate.reason, wanted.space_id)
        record = get_record("lookup", engine.pid, space, now, chunks=len(keys), found=estimate.chunks, misses=misses)
        context.usage.count_lookup(record)

    local = in_memory = estimate.missing[0] if estimate.missing else len(keys)
    if not other_node:
        local = context.held.prefix_length(keys, local)  # also counts chunks on the local disks

    fetch_s: list[float] = []
    if request.each:
        fetch_s = context.fetcher.fetch_times(keys, estimate.missing, wanted, other_node)
    return protocol.LookupReply(request.id, local, estimate.chunks, fetch_s, in_memory)
