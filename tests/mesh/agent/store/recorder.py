"""A chunk store with numbered keys that records its admissions and evictions."""

from __future__ import annotations

from collections.abc import Callable

from kvmesh.agent.store.chunk import Chunk
from kvmesh.agent.store.store import Store

PAGE = 4096
SPACE = b"s" * 16


def key(number: int) -> bytes:
    return number.to_bytes(32, "big")


class Recorder:
    """A store that records its admissions and evictions."""

    def __init__(self, pages: int) -> None:
        self.events: list[tuple[str, int]] = []
        self.store = Store(pages * PAGE, on_admit=self._note("admit"), on_evict=self._note("evict"))
        self.store.add_owner("me")
        self.store.add_owner("you")

    def _note(self, what: str) -> Callable[[Chunk], None]:
        return lambda chunk: self.events.append((what, int.from_bytes(chunk.key, "big")))

    def put(self, number: int, *, pages: int = 1, owner: str = "me", pinned: bool = False) -> int:
        offset = self.store.reserve(owner, key(number), SPACE, pages * PAGE, pinned=pinned)
        if offset >= 0:
            assert self.store.commit(owner, key(number), 7) is not None
        return offset

    def held(self) -> list[int]:
        return [n for n in range(100) if self.store.get(key(n)) is not None]
