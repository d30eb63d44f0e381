"""After `Store.erase_free`, the arena has no byte that belongs to no chunk."""

import asyncio
import os
import threading
from contextlib import asynccontextmanager

import pytest

from kvmesh.agent.store import arena_eraser
from kvmesh.agent.store.arena_eraser import ArenaEraser
from kvmesh.agent.store.store import Store
from kvmesh.protocol.arena import Arena
from tests.support.chunks import SPACE, chain_of, put

PAGE = 4096


class Memory:
    """A store on a real arena. The chunk of a number has that number in each byte."""

    def __init__(self, pages):
        self.arena = Arena.create(pages * PAGE)
        self.eraser = ArenaEraser(self.arena)
        callbacks = {"on_admit": lambda _: None, "on_evict": lambda _: None}
        self.store = Store(pages * PAGE, copy=self.arena.copy, eraser=self.eraser, **callbacks)
        self.store.add_owner("client")

    def write(self, number, size_bytes=PAGE):
        offset = self.store.reserve("client", bytes([number]), b"space", size_bytes)
        assert offset >= 0
        self.arena.view(offset, size_bytes)[:] = bytes([number]) * size_bytes

    def put(self, number, size_bytes=PAGE):
        self.write(number, size_bytes)
        return self.store.commit("client", bytes([number]), 0)

    def delete(self, *numbers):
        self.store.delete({bytes([number]) for number in numbers})

    def numbers(self):
        return set(bytes(self.arena.view(0, self.arena.size_bytes))) - {0}

    def is_whole(self, chunk):
        return self.arena.view(chunk.offset, chunk.size_bytes) == chunk.key * chunk.size_bytes

    async def erase(self):
        self.store.erase_free()
        await until(lambda: not self.store.is_erasing)


@asynccontextmanager
async def memory_of(pages):
    memory = Memory(pages)
    try:
        yield memory
    finally:
        await memory.eraser.close()
        memory.arena.close()


async def until(condition):
    async with asyncio.timeout(10):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.001)


def test_deleted_evicted_and_corrupt_chunks_are_erased_and_others_stay():
    async def main():
        async with memory_of(32) as memory:
            memory.put(1, 29 * PAGE)
            kept = memory.put(2, 2 * PAGE + 1)
            small = memory.put(3, 100)  # evicts 1, and takes only a part of a page
            corrupt = memory.put(4)
            memory.put(5)
            memory.store.quarantine(corrupt)
            memory.delete(5)
            assert memory.numbers() == {1, 2, 3, 4, 5}

            await memory.erase()
            assert memory.numbers() == {2, 3}
            assert memory.is_whole(kept)
            assert memory.is_whole(small)

    asyncio.run(main())


def test_leased_and_reserved_extents_are_erased_when_they_end_and_hold_up_nothing():
    async def main():
        async with memory_of(8) as memory:
            leased = memory.put(1)
            memory.store.lease("client", leased.key, 0)
            for number in (2, 3, 4):
                memory.write(number)
            memory.delete(1, 2)

            await memory.erase()
            assert memory.is_whole(leased)

            assert memory.store.commit("client", b"\2", 0) is None
            memory.store.commit("client", b"\4", 0)
            memory.store.drop_owner("client")
            await until(lambda: memory.numbers() == {4})

    asyncio.run(main())


def test_extent_that_is_reserved_before_its_turn_and_then_abandoned_is_erased():
    async def main():
        async with memory_of(1) as memory:
            memory.put(1)
            memory.delete(1)
            memory.store.erase_free()
            memory.store.reserve("client", b"other", b"space", PAGE)
            await until(lambda: not memory.store.is_erasing)

            memory.store.abandon("client", b"other")
            await until(lambda: not memory.numbers())

    asyncio.run(main())


def test_no_page_is_touched_that_is_unused_or_erased_already(monkeypatch):
    async def main():
        async with memory_of(1024) as memory:
            memory.put(1, 3 * PAGE)
            memory.delete(1)
            await memory.erase()
            assert os.lseek(memory.arena.fileno(), 0, os.SEEK_HOLE) == 3 * PAGE

            monkeypatch.setattr(Arena, "zero", lambda *arguments: zeroed.append(arguments))
            await memory.erase()

    zeroed = []
    asyncio.run(main())
    assert not zeroed


def test_put_takes_the_extent_that_the_thread_is_erasing_and_evicts_nothing(monkeypatch):
    async def main():
        async with memory_of(2) as memory:
            memory.put(1)
            memory.put(2)
            memory.delete(1)
            memory.store.erase_free()
            await until(begun.is_set)

            timer = threading.Timer(0.02, resume.set)
            timer.start()
            chunk = memory.put(3)
            timer.join()

            await until(lambda: not memory.store.is_erasing)
            assert memory.is_whole(chunk)
            assert memory.store.stats().evicted == 0

    def late_zero(*arguments):
        begun.set()
        assert resume.wait(10)
        zero(*arguments)

    begun, resume = threading.Event(), threading.Event()
    zero = Arena.zero
    monkeypatch.setattr(Arena, "zero", late_zero)
    asyncio.run(main())


@pytest.mark.slow(reason="thousands of puts")
def test_erasing_beside_puts_of_mixed_sizes_harms_no_chunk_and_leaves_nothing(rng, monkeypatch):
    async def main():
        async with memory_of(64) as memory:
            for turn in range(3000):
                number = 1 + turn % 255
                memory.delete(number, rng.randint(1, 255))
                memory.put(number, rng.randint(1, 6 * PAGE))
                if turn % 20 == 0:
                    memory.store.erase_free()
                await asyncio.sleep(0)
                assert all(map(memory.is_whole, memory.store.hottest()))

            await memory.erase()
            zeros = bytes(memory.arena.view(0, 64 * PAGE)).count(0)
            assert zeros == 64 * PAGE - memory.store.stats().chunk_bytes

    monkeypatch.setattr(arena_eraser, "BATCH_PAGES_MAX", 3)
    monkeypatch.setattr(arena_eraser, "SEARCHED_PAGES_MAX", 16)
    asyncio.run(main())


def test_purge_leaves_only_zeros_in_an_agents_memory(agents):
    arena = agents.start("a", memory=1 << 20).arena
    mesh = agents.mesh("a")
    put(mesh, SPACE, chain_of(SPACE, 8))

    assert mesh.purge(model=SPACE.model)["complete"]
    assert bytes(arena.view(0, arena.size_bytes)).count(0) == arena.size_bytes
