"""Makes vLLM's own KV events for `events`.

Imported only if vLLM publishes events. So a release that renames these types breaks only the events.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from vllm.distributed.kv_events import MEDIUM_CPU, AllBlocksCleared, BlockRemoved, BlockStored
from vllm.v1.core.kv_cache_utils import generate_block_hash_extra_keys, maybe_convert_block_hash, to_event_extra_keys

from kvmesh.engines.link import AgentLink
from kvmesh.engines.vllm import internals
from kvmesh.engines.vllm.scheduler.events import BlockEvents


def stored(request: Any, first: int, end: int, block_tokens: int) -> list[BlockStored]:
    """The events that announce the blocks from `first` to before `end` of a request as held in this node's memory."""
    hashes = request.block_hashes
    if len(hashes) != request.num_tokens // block_tokens:
        return []  # vLLM hashes blocks of another size

    adapter = request.lora_request
    events = []
    for block in range(first, end):
        start = block * block_tokens
        extra, _ = generate_block_hash_extra_keys(request, start, start + block_tokens, 0)
        events.append(
            BlockStored(
                block_hashes=[maybe_convert_block_hash(hashes[block])],
                parent_block_hash=maybe_convert_block_hash(hashes[block - 1]) if block else None,
                token_ids=request.all_token_ids[start : start + block_tokens],
                block_size=block_tokens,
                lora_id=adapter.adapter_id if adapter else None,
                medium=MEDIUM_CPU,
                lora_name=adapter.name if adapter else None,
                extra_keys=to_event_extra_keys([extra]),
                group_idx=0,
            )
        )
    return events


def removed(name: Any) -> BlockRemoved:
    """The event that announces a block as gone from this node's memory. `name`: its hash."""
    return BlockRemoved([name], MEDIUM_CPU, 0)


def was_emptied(pool: Any) -> bool:
    """Whether vLLM is about to announce that its cache was emptied."""
    return any(isinstance(event, AllBlocksCleared) for event in internals.queued_events(pool))


def block_events(link: AgentLink) -> BlockEvents:
    """Create an engine's `BlockEvents` publisher, with vLLM's event types."""
    return BlockEvents(link, BlockStored, removed)


def candidate_adder(events: BlockEvents, chunk_tokens: int, block_tokens: int) -> Callable[[Any, int, bytes], None]:
    """Return a callback (request, chunk index, chunk key) that has `events` announce the chunk once it is stored."""
    blocks = chunk_tokens // block_tokens

    def add_candidate(request: Any, index: int, key: bytes) -> None:
        first = index * blocks
        events.add_candidate(key, lambda: stored(request, first, first + blocks, block_tokens))

    return add_candidate
