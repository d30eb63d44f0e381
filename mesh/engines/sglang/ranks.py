"""What the ranks of one engine tell each other about their weights.

A rank's KV cache depends on the weights of the others too, so all must stop sharing if the shard of one changes. They
cannot vote in a collective: pipeline stages, and some data-parallel groups, handle the same call in different steps.
So they use the key-value store through which ``torch.distributed`` has connected them. A rank writes there before its
next forward pass, and so before any rank has a page that depends on its new weights.

Thread-safe. With several ranks each method is a round trip to the first, and raises `RuntimeError` if that has ended.
"""

from __future__ import annotations

import itertools
from typing import Any, Final, Protocol

import torch
from torch._C._distributed_c10d import PrefixStore, Store

_OBJECTIONS: Final = "objections"
_backend_numbers = itertools.count()


class Ranks(Protocol):
    """All ranks of an engine, as one of them sees them."""

    def count_objections(self, change: int = 0) -> int:
        """Add `change` to the number of ranks that object to sharing, and return that number."""

    def first_checksum(self, key: str, checksum: str) -> str:
        """The checksum that any rank has first given for `key`."""


class SingleRank:
    """It uses no store, each call of which would release the GIL."""

    def __init__(self) -> None:
        self._objections = 0
        self._checksums: dict[str, str] = {}

    def count_objections(self, change: int = 0) -> int:
        """See `Ranks`. Only one thread may pass a `change`."""
        if change:
            self._objections += change
        return self._objections

    def first_checksum(self, key: str, checksum: str) -> str:
        """See `Ranks`."""
        return self._checksums.setdefault(key, checksum)


class SeveralRanks:
    """Ranks that have `store` in common."""

    def __init__(self, store: Store) -> None:
        # A connection of its own: another user of the store may block on a key.
        self._store = PrefixStore("kvmesh", store.clone())

    def count_objections(self, change: int = 0) -> int:
        """See `Ranks`."""
        return self._store.add(_OBJECTIONS, change)

    def first_checksum(self, key: str, checksum: str) -> str:
        """See `Ranks`."""
        return self._store.compare_set(key, "", checksum).decode()


def ranks_of_process() -> Ranks:
    """The ranks of this process's engine. Each replica of ``--dp-size`` is an engine of its own."""
    store = _store_of_process()
    return SingleRank() if store is None else SeveralRanks(store)


def store_of_backend(config: Any) -> Store | None:
    """A store that a new backend has in common with those of the other ranks that share its queue, if there are any.

    All ranks create their backends in the same order, so a backend's number is the same on each.
    """
    store = _store_of_process()
    if store is None:
        return None
    return PrefixStore(f"kvmesh backend {next(_backend_numbers)} of {config.dp_rank}", store.clone())


def _store_of_process() -> Store | None:
    world = torch.distributed.group.WORLD
    return None if world is None or world.size() == 1 else world.get_group_store()
