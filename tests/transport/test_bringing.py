"""On every transport, a holder loads requested chunks that are not in its memory cache before it sends them."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

import pytest

from kvmesh.base.units import MIB
from kvmesh.transport.interface import Outcome, Slice
from tests.transport.ends import LONG_S, Chunks, collect, key, outcomes, part_of, two, wants


class Shelved(Chunks):
    """A chunk source whose chunks are not in memory until `bring` loads them."""

    def __init__(self) -> None:
        super().__init__()
        self.here: set[bytes] = set()
        self.asked: list[bytes] = []

    def bring(self, keys: Sequence[bytes]) -> asyncio.Future[Any] | None:
        missing = [key for key in keys if key not in self.here and key in self.held]
        self.asked += missing
        return asyncio.ensure_future(self._bring(missing)) if missing else None

    async def _bring(self, keys: Sequence[bytes]) -> None:
        await asyncio.sleep(0.002)
        self.here.update(keys)

    def lend(self, key: bytes) -> Any:
        return super().lend(key) if key in self.here else None


@pytest.mark.parametrize("size_bytes", [1000, 3 * MIB])
def test_chunks_outside_the_arena_are_loaded_and_served(backend: str, size_bytes: int) -> None:
    async def main() -> None:
        source = Shelved()
        source.fill(12, size_bytes)
        source.here.update([key(3), key(4)])
        async with two(backend, source) as (holder, reader):
            wanted = [*wants([*range(12), 99], size_bytes), part_of(5, size_bytes, Slice(10, 500))]
            landings = await collect(reader.read(holder.address, wanted, deadline_s=LONG_S))
            found = outcomes(landings)
            assert found.pop(12) is Outcome.NOT_HELD
            assert set(found.values()) == {Outcome.LANDED}
            assert all(bytes(want.into) == source.held[want.key] for want in wanted[:12])
            assert len(set(source.asked)) == 10

    asyncio.run(main())
