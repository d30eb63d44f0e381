"""Moves a document's KV cache to the reader's agent ahead of its request: a fast GPU would rather prefill than wait."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from kvmesh.client.cluster import ClusterClient
from kvmesh.keys.descriptions import namespace_to_json
from kvmesh.keys.namespace import Namespace
from kvmesh.keys.namespace_set import AttentionWindow
from kvmesh.keys.prompts import prompt_chain
from kvmesh.protocol.blobs import pack_keys
from kvmesh.protocol.queries.fetches import PrefetchSetQuery, RereadQuery
from kvmesh.protocol.queries.views import ChangesQuery
from kvmesh.protocol.responses.explain import InspectedChunk
from kvmesh.tools.answers.errors import NoHitError
from kvmesh.tools.answers.replicas import Replica, ask

STALL_S = 20.0
"""How long to wait for the next chunk to be saved, or to arrive."""
SETTLE_S: Final = 3.0
"""A hybrid model may not save all that a hit could use. Its saves have ended if no chunk appears for this long."""
POLL_S: Final = 0.01
PREFETCH_AGAIN_S: Final = 1.0
SLOW_TOKENS_PER_S: Final = 10.0
"""The prefill throughput that a prefetch names, so that the agent's cost model accepts a slow link."""

type Chains = list[tuple[Namespace, list[bytes]]]


class Transfer(NamedTuple):
    """What a prefetch has moved."""

    size_bytes: int
    seconds: float


def saved_chains(agent: ClusterClient, writer: Replica, document: Sequence[int], salt: str) -> Chains:
    """Wait for the writer's saves. Returns the chunks of `document` that its agent holds, in each namespace."""
    chains: Chains = []
    needed: set[bytes] = set()
    for unsalted, window in writer.spaces.spaces(writer.space):
        space, keys = prompt_chain(unsalted, document, salt)
        chains.append((space, keys))
        needed.update(keys[index] for index in window.needed_chunks(len(keys), space.chunk_tokens))

    saved: set[bytes] = set()
    until = time.monotonic() + STALL_S
    while not needed <= saved and time.monotonic() < until:
        time.sleep(POLL_S)
        if new := _held(agent, chains) - saved:
            saved |= new
            until = time.monotonic() + SETTLE_S

    if not saved:
        raise NoHitError(
            f"{writer} has saved nothing: see its log, check its kv_role or write policy, and that no proxy before it "
            "drops cache_salt"
        )
    return [(space, [key for key in keys if key in saved]) for space, keys in chains if not saved.isdisjoint(keys)]


def pass_through_disk(agent: ClusterClient, chains: Chains) -> bool:
    """Have the writer's agent replace these chunks by their copies on disk. False if its disks lack most of them.

    This requests no write, which could evict others' chunks. The questions have made the document a prompt that was
    asked for twice, which an agent writes anyway.
    """
    _wait_while(agent, chains, lambda chunk: chunk.get("unwritten", False))
    reread: int = sum(ask(agent, RereadQuery(pack_keys(keys)))["chunks"] for _, keys in chains)
    _wait_while(agent, chains, lambda chunk: chunk["tier"] == "disk")
    return 2 * reread > sum(len(keys) for _, keys in chains)


def prefetch(agent: ClusterClient, chains: Chains) -> Transfer:
    """Have the reader's agent fetch these chunks, and wait until it holds them all."""
    _wait_for_index(agent, chains)

    wanted = sum(len(keys) for _, keys in chains)
    arrived = 0
    began_at = progress_at = ask_at = time.monotonic()
    while True:
        if time.monotonic() >= ask_at:  # a busy agent declines prefetches
            _start_prefetch(agent, chains)
            ask_at = time.monotonic() + PREFETCH_AGAIN_S

        held = len(_held(agent, chains))
        if held == wanted:
            return Transfer(sum(space.chunk_bytes * len(keys) for space, keys in chains), time.monotonic() - began_at)

        if held > arrived:
            arrived = held
            progress_at = time.monotonic()
        elif time.monotonic() - progress_at > STALL_S:
            raise NoHitError(f"only {held} of {wanted} chunks reached the reader's agent: run kvmesh doctor there")
        time.sleep(POLL_S)


def _wait_while(agent: ClusterClient, chains: Chains, is_pending: Callable[[InspectedChunk], bool]) -> None:
    until = time.monotonic() + STALL_S
    for _, keys in chains:
        while any(map(is_pending, agent.inspect(keys)["chunks"])) and time.monotonic() < until:
            time.sleep(POLL_S)


def _wait_for_index(agent: ClusterClient, chains: Chains) -> None:
    """Wait until the agent has heard of the chunks, so that this delay does not count as transfer time."""
    until = time.monotonic() + SETTLE_S
    for _, keys in chains:
        while not agent.locate(keys[-1:])["holders"] and time.monotonic() < until:
            time.sleep(POLL_S)


def _start_prefetch(agent: ClusterClient, chains: Chains) -> None:
    for space, keys in chains:
        chain = (namespace_to_json(space), pack_keys(keys), AttentionWindow())
        ask(agent, PrefetchSetQuery([chain], SLOW_TOKENS_PER_S, crosses_zones=True))


def _held(agent: ClusterClient, chains: Chains) -> set[bytes]:
    keys = [key for _, chain in chains for key in chain]
    return {keys[index] for index in ask(agent, ChangesQuery(pack_keys(keys), epoch=0, seq=0))["held"]}
