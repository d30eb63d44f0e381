"""The retention hint of a finished request: which chunks it covers, and how it is sent to the agent."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from kvmesh.client.mesh import Mesh
from kvmesh.engines.hints import Hint
from kvmesh.engines.vllm.messages import WorkerCacheSpec
from kvmesh.engines.vllm.scheduler.request_tracker import RequestTracker, hint_of
from kvmesh.engines.vllm.scheduler.saving.checkpoints import Checkpoints
from kvmesh.keys.request_chain import RequestChain, repeated_chunks
from kvmesh.transport.limits import CHAIN_CHUNKS_MAX


class KeptChain(NamedTuple):
    """A request's chunks in one worker's cache."""

    whole: RequestChain
    tails: Sequence[Sequence[bytes]]


class Keeping(NamedTuple):
    """The retention hint of a finished request."""

    chains: Sequence[KeptChain]
    """Full attention comes first."""
    hint: Hint
    prompt_end: bytes
    """See `KeepRequest`."""


def keeping_report(
    tracker: RequestTracker, caches: Sequence[WorkerCacheSpec], checkpoints: Checkpoints
) -> Keeping | None:
    """None if the request has no hint, or if its chunk keys are not known. `caches`: one for each namespace."""
    hint = hint_of(tracker.request)
    lookup = tracker.lookup
    if hint is None or lookup is None or not lookup.done.is_set() or not lookup.by_cache:
        return None

    if tracker.hands_over and hint.keep_s == 0:
        # The decode engine has yet to read the chunks. After that they are evicted first anyway.
        hint = Hint(label=hint.label)

    live = checkpoints.live(tracker)
    chains = []
    for cache in caches:
        keys = tracker.keys.get(cache.id) or lookup.chains[lookup.by_cache[cache.id].digest]
        chains.append(KeptChain(checkpoints.chain(cache, keys, live), tracker.tail_keys.get(cache.id, ())))

    # The hint ends when `prompt_end` is used, so only the next turn may use that chunk. It must be one that this
    # request has prefilled: a chunk that was a hit may be a system prompt, which other conversations use too.
    size = lookup.by_cache[caches[0].id].chunk_tokens
    own = chains[0].whole.keys[tracker.cached_tokens // size : repeated_chunks(tracker.request.num_prompt_tokens, size)]
    return Keeping(chains, hint, own[-1] if own else b"")


def send_keeping(mesh: Mesh, report: Keeping) -> None:
    """Send a hint for each chain."""
    hint = report.hint
    if hint.keep_s == 0:
        _release(mesh, report.chains)
        if not hint.label:
            return
        hint = Hint(label=hint.label)

    for kept in report.chains:
        for chain in (kept.whole, *map(RequestChain, kept.tails)):
            if chain.keys:
                mesh.connector.keep_chain(
                    chain, hint.keep_s, until_used=hint.until_used, label=hint.label, prompt_end=report.prompt_end
                )


def _release(mesh: Mesh, chains: Sequence[KeptChain]) -> None:
    """Release each chain in one call with its tails. They may be saved later, which makes the chain recent again."""
    for whole, tails in chains:
        keys = list(dict.fromkeys(key for chain in (whole.keys, *tails) for key in chain))[:CHAIN_CHUNKS_MAX]
        beside = () if whole.checkpoints is None else chains[0].whole.keys
        if keys:
            mesh.connector.keep_chain(RequestChain(keys, whole.checkpoints), 0, beside=beside)
