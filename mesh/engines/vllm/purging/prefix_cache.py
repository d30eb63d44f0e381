"""Remembers who has used each block of vLLM's prefix cache, drops those of a purge, and keeps purged requests out.

vLLM's hooks tell a connector neither which blocks are cached nor which are hit, so this wraps the methods that do it.
Only a block's hash is dropped: a request that uses the block goes on. Runs in the scheduler's thread.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable
from typing import Any, Final

from kvmesh.engines.vllm.purging.usage import Selection, Usage

LOOKUPS: Final = ("get_computed_blocks", "get_computed_blocks_for_connector")
"""The KV cache manager's methods that take a request, and return its hit first."""
POOL_METHODS: Final = {
    "cache_full_blocks": ("request", "blocks", "num_cached_blocks", "num_full_blocks"),
    "cache_partial_block": ("request", "block"),
    "move_block_hashes": ("src_block", "dst_block"),
}
"""The pool's methods that give a block a hash, with their first parameters."""


class PrefixCache:
    """The prefix cache of a `KVCacheManager` that has cached nothing yet. Raises an exception for an unknown release.

    `usage_of`: that of a request; None if it is purged. `on_error`: something may have gone unrecorded.
    """

    def __init__(
        self,
        manager: Any,
        usage_of: Callable[[Any], Usage | None],
        before_lookup: Callable[[], None],
        on_error: Callable[[Exception], None],
    ) -> None:
        self._usage_of = usage_of
        self._before_lookup = before_lookup
        self._on_error = on_error
        self._usages: dict[int, Usage] = {}
        """By the `id()` of a block, which lives as long as its pool. It is stale while the block has no hash."""

        # With HiSparse, one group has a pool of its own in host memory.
        pools = [manager.block_pool, *(group.block_pool for group in manager.coordinator.single_type_managers)]
        self._pools = list({id(pool): pool for pool in pools}.values())
        for pool in self._pools:
            self._wrap_pool(pool, "cache_full_blocks", self._note_full_blocks)
            self._wrap_pool(pool, "cache_partial_block", self._note_partial_block)
            self._wrap_pool(pool, "move_block_hashes", self._note_move)
        for name in LOOKUPS:
            self._wrap_lookup(manager, name)

    def drop(self, selection: Selection) -> None:
        """Evict the blocks that a request of `selection` has used."""
        covered = {key for key, usage in self._usages.items() if usage in selection}
        if not covered:
            return

        for pool in self._pools:
            pool.evict_blocks({block.block_id for block in pool.blocks if id(block) in covered})
        for key in covered:
            del self._usages[key]

    def _wrap_pool(self, pool: Any, name: str, note: Callable[..., bool]) -> None:
        """`note` gets the method's first arguments, and returns whether the method may run."""
        original = getattr(pool, name)
        parameters = POOL_METHODS[name]
        if tuple(inspect.signature(original).parameters)[: len(parameters)] != parameters:
            raise TypeError(f"the block pool's {name} has other parameters")

        def wrapped(*args: Any, **kwargs: Any) -> Any:
            try:
                if not note(*args[: len(parameters)], *(kwargs[key] for key in parameters[len(args) :])):
                    return None
            except Exception as error:  # noqa: BLE001 - it would end the engine
                self._on_error(error)
            return original(*args, **kwargs)

        setattr(pool, name, wrapped)

    def _wrap_lookup(self, manager: Any, name: str) -> None:
        original = getattr(manager, name)

        def wrapped(request: Any, *args: Any, **kwargs: Any) -> Any:
            self._before_lookup()
            found = original(request, *args, **kwargs)
            try:
                self._note_hit(request, found[0].blocks)
            except Exception as error:  # noqa: BLE001 - it would end the engine
                self._on_error(error)
            return found

        setattr(manager, name, wrapped)

    def _note_hit(self, request: Any, groups: Iterable[Iterable[Any]]) -> None:
        """A block's hash covers the salt and the adapter, so only a label can be new to it."""
        usage = self._usage_of(request)
        if usage is not None and usage.labels:
            for blocks in groups:
                self._note(usage, blocks)

    def _note_full_blocks(self, request: Any, blocks: list[Any], first: int, end: int) -> bool:
        usage = self._usage_of(request)
        if usage is not None:
            self._note(usage, blocks[first:end])
        return usage is not None

    def _note_partial_block(self, request: Any, block: Any) -> bool:
        return self._note_full_blocks(request, [block], 0, 1)

    def _note_move(self, source: Any, target: Any) -> bool:
        if (usage := self._usages.get(id(source))) is not None:
            self._usages[id(target)] = usage
        return True

    def _note(self, usage: Usage, blocks: Iterable[Any]) -> None:
        usages = self._usages
        earlier = None
        joined = usage
        for block in blocks:
            if block.block_hash is None:
                usages[id(block)] = usage
                continue

            if (known := usages.get(id(block))) is not earlier:  # the blocks of a prefix share one object
                earlier = known
                joined = usage.joined(known)
            usages[id(block)] = joined
