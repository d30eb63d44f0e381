"""The disks of a node as one more holder of chunks, and what is written to them.

A get takes from the arena what is there, and fetches the rest. To a fetch, the disks are a holder like a peer: with a
measured rate, a price and a deadline, and beside the peers that have the same chunks. `DiskTier` is to it what a
transport is to a peer (`start`, `backend`). A chunk that is read goes into the arena, and stays on disk.

An eviction from memory cannot wait for a disk. So chunks are written ahead of it, the coldest first, until all that is
to be written is written. What is evicted before is lost, and counted. With ``--disk-write asked`` only chunks that two
requests have asked for are written, and those that are pinned or kept for a time; with ``all`` all of them.

Runs on the agent's loop.
"""

from __future__ import annotations

import asyncio
import functools
import itertools
import logging
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future
from typing import Any, Final

from kvmesh.disk import OWN_DISK
from kvmesh.disk.asked import AskedKeys
from kvmesh.disk.disk import DISK_END_S, Disk
from kvmesh.keys.namespace import part_key
from kvmesh.store.arena import Arena
from kvmesh.store.chunk import Chunk
from kvmesh.store.keeps import Keep
from kvmesh.store.store import Store
from kvmesh.transport.interface import CancelRead, Landing, OnLandings, OnReadEnded, Outcome, Transport, Want

COLDEST_LOOKED_AT: Final = 64
SUMS: Final = ("size_bytes", "chunk_bytes", "written", "read", "corrupt", "errors")
"""The counters of a disk that are also summed up."""
TOLD_AT_ONCE: Final = 2000
"""Chunks that peers are told in one turn of the loop, after a start."""

log = logging.getLogger(__name__)


class _Read:
    """One read of a fetch. `ended` is called once, when nothing of it can write any more."""

    def __init__(self, landed: OnLandings, ended: OnReadEnded, on_chunk: Callable[[Want], None]) -> None:
        """`on_chunk` is called after each chunk that has landed."""
        self._on_chunk = on_chunk
        self._landed = landed
        self._ended = ended
        self._pending: dict[int, Future[None]] = {}
        self._is_cancelled = False

    def begin(self, index: int, want: Want, disk: Disk) -> None:
        """Read one chunk."""
        self._pending[index] = disk.read(want, functools.partial(self._land, index, want))

    def cancel(self) -> None:
        """Nobody wants the rest. What a thread has begun goes on to its end."""
        self._is_cancelled = True
        for index in [index for index, future in self._pending.items() if future.cancel()]:
            del self._pending[index]
            if not self._pending:
                asyncio.get_running_loop().call_soon(self._ended)

    def _land(self, index: int, want: Want, outcome: Outcome, sum_: int) -> None:
        del self._pending[index]
        if not self._is_cancelled:
            self._landed([Landing(index, outcome, sum_)])
            self._on_chunk(want)
        if not self._pending:
            self._ended()


class DiskTier:
    """All disks of a node."""

    def __init__(
        self,
        disks: Sequence[Disk],
        arena: Arena,
        store: Store,
        *,
        writes_all: bool,
        on_change: Callable[[Sequence[Chunk], bool], None],
        on_space: Callable[[str, Any], object],
    ) -> None:
        """`store`: what is in memory, in `arena`. `on_change` is called for chunks that are on disk from now on, or no
        longer, and `on_space` for each namespace that was there at the start."""
        self._on_change = on_change
        self._on_space = on_space
        for disk in disks:
            disk.on_change = on_change
        self._bringing: dict[bytes, asyncio.Task[None]] = {}
        self._disks = disks
        self._arena = arena
        self._store = store
        self._asked = None if writes_all else AskedKeys()
        self._to_write: dict[bytes, None] = {}
        """Chunks in memory that are to be written, the oldest first."""
        self._wake = asyncio.Event()
        self._writing: set[asyncio.Task[bool]] = set()
        self._lost = 0

    def stats(self) -> dict[str, Any]:
        """What is not written yet, the sums over all disks, and the state of each."""
        disks = [disk.stats() for disk in self._disks]
        return {
            "unwritten_chunks": len(self._to_write),
            "lost_chunks": self._lost,
            **{name: sum(disk[name] for disk in disks) for name in SUMS},
            "disks": disks,
        }

    # --- what it has -----------------------------------------------------------------------------------------------
    def get(self, key: bytes) -> Chunk | None:
        """A chunk on disk; None if it is on none."""
        disk = self._disk_of(key)
        return None if disk is None else disk.index.get(key)

    def prefix_length(self, keys: Sequence[bytes], start: int) -> int:
        """How many chunks of `keys` are on disk, from `start` on."""
        return sum(1 for _ in itertools.takewhile(self._disk_of, itertools.islice(keys, start, None)))

    def backend(self, address: str) -> str:
        """See `Transport.backend`."""
        return "disk"

    def start(
        self, address: str, wants: Sequence[Want], *, lease_s: float, landed: OnLandings, ended: OnReadEnded
    ) -> CancelRead:
        """See `Transport.start`."""
        read = _Read(landed, ended, self._take_over)
        for index, want in enumerate(wants):
            read.begin(index, want, self._disk_of(want.key) or self._disks[0])
        return read.cancel

    def bring(self, keys: Sequence[bytes]) -> asyncio.Future[Any] | None:
        """See `BringingSource.bring`."""
        tasks = [task for key in keys if (task := self._bring_soon(key)) is not None]
        return asyncio.gather(*tasks, return_exceptions=True) if tasks else None

    def describe(self, space_id: str, description: Any) -> None:
        """A namespace whose chunks may come: nodes are told its fields, after a restart, too."""
        for disk in self._disks:
            disk.describe(space_id, description)

    # --- what happens in memory ------------------------------------------------------------------------------------
    def admitted(self, chunk: Chunk) -> None:
        """A chunk is in memory."""
        if not chunk.is_part and (self._asked is None or chunk.pinned or self._asked.is_wanted(chunk.key)):
            self._write_soon(chunk.key)

    def evicted(self, chunk: Chunk) -> None:
        """A chunk is not in memory any more."""
        if chunk.key in self._to_write:
            del self._to_write[chunk.key]
            self._lost += 1

    def asked(self, keys: Iterable[bytes]) -> None:
        """An engine has asked for these chunks, for one request."""
        if self._asked is not None:
            for key in self._asked.add(keys):
                if self._store.get(key) is not None:
                    self._write_soon(key)

    def keep(self, keys: Iterable[bytes], keep: Keep) -> None:
        """Somebody will come back for these chunks: those in memory are written, and all are evicted after others."""
        keys = list(keys)
        for disk in self._disks:
            disk.keep([key for key in keys if disk.index.get(key) is not None], keep)
        for key in keys:
            if self._store.get(key) is not None:
                self._write_soon(key)

    def keep_of(self, key: bytes) -> Keep | None:
        """For how long a chunk is kept on disk, if it is kept for a time."""
        disk = self._disk_of(key)
        return None if disk is None else disk.index.keep_of(key)

    def got(self, chain: Sequence[bytes]) -> None:
        """As `Store.got`."""
        for disk in self._disks:
            disk.got(chain)

    def touch(self, chain: Sequence[bytes]) -> None:
        """An engine has got these chunks, perhaps from memory: they are in use on disk, too."""
        for disk in self._disks:
            disk.touch(chain)

    def prolong(self, key: bytes, *, pinned: bool, expires_s: float | None) -> bool:
        """As `Store.prolong`. Pinned chunks of memory are written."""
        if pinned and self._store.get(key) is not None:
            self._write_soon(key)
        return sum(disk.prolong(key, pinned=pinned, expires_s=expires_s) for disk in self._disks) > 0

    def unpin(self, key: bytes) -> bool:
        """Let a chunk be evicted from its disk again. False if no disk has it."""
        return sum(disk.unpin(key) for disk in self._disks) > 0

    def delete(self, key: bytes) -> bool:
        """Remove a chunk from its disk, before it is removed from memory. False if no disk has it. Two have it if one
        did not answer for a while."""
        self._to_write.pop(key, None)
        return sum(disk.delete(key) for disk in self._disks) > 0

    def sweep(self, now: float) -> None:
        """Remove chunks that have expired."""
        for disk in self._disks:
            disk.sweep(now)

    # --- its life --------------------------------------------------------------------------------------------------
    async def run(self) -> None:
        """Load what the disks have, then write. Does not end."""
        await asyncio.gather(*map(self._run, self._disks))

    async def _run(self, disk: Disk) -> None:
        try:
            await disk.load()
            await self._tell(disk)
            for key in [key for key in self._to_write if disk.index.get(key) is not None]:
                del self._to_write[key]  # what was said of it meanwhile counts there, too
                if (chunk := self._store.get(key)) is not None:
                    disk.prolong(key, pinned=chunk.pinned, expires_s=chunk.expires_s)
                if (keep := self._store.keep_of(key)) is not None:
                    disk.keep([key], keep)
            await self._write_all(disk)
        except Exception:
            log.exception("internal error: offloading to disk has stopped")

    async def _tell(self, disk: Disk) -> None:
        """Tell peers what a disk has from before."""
        for space_id, description in disk.spaces.items():
            self._on_space(space_id, description)
        chunks = disk.index.hottest()
        for start in range(0, len(chunks), TOLD_AT_ONCE):
            here = [one for one in chunks[start : start + TOLD_AT_ONCE] if disk.index.get(one.key) is one]
            self._on_change(here, True)
            await asyncio.sleep(0)

    async def close(self, within_s: float) -> None:
        """Write what was used last and is in memory alone, for at most `within_s` seconds, and end. Nobody waits for a
        disk that does not answer."""
        saving = asyncio.create_task(self._save_memory(within_s))
        await asyncio.wait([saving], timeout=within_s + DISK_END_S)
        saving.cancel()
        self._touch_memory()  # the hottest were written first, and are to be evicted last after the next start
        have_ended = await asyncio.gather(*(disk.close() for disk in self._disks))
        if all(have_ended):
            await asyncio.gather(*self._bringing.values(), *self._writing, return_exceptions=True)

    async def _save_memory(self, within_s: float) -> None:
        self._touch_memory()
        until = time.monotonic() + within_s
        chunks = deque(chunk.key for chunk in self._store.hottest() if not chunk.is_part)
        refused: list[bytes] = []

        async def save(disk: Disk) -> None:
            while disk.takes_chunks and time.monotonic() < until and chunks:
                key = chunks.popleft()
                there = self._disk_of(key)
                if there is None and await self._write(key, disk):
                    there = disk
                if there is None:
                    refused.append(key)
                else:  # the chunks after it are colder, and are not to evict it
                    there.index.begin_copy(key)

        await asyncio.gather(*map(save, self._disks))
        for key, disk in itertools.product(refused, self._disks):  # another one may have room
            if disk.takes_chunks and time.monotonic() < until and self._disk_of(key) is None:
                await self._write(key, disk)
                disk.index.begin_copy(key)
        if time.monotonic() >= until and chunks:
            log.warning("some chunks are lost: writing them to disk takes longer than --shutdown-s %g", within_s)

    # --- inside ----------------------------------------------------------------------------------------------------
    def _touch_memory(self) -> None:
        """What was used last in memory was used last on disk."""
        self.touch([chunk.key for chunk in self._store.hottest()])

    def _bring_soon(self, key: bytes) -> asyncio.Task[None] | None:
        """Read a chunk into memory for a peer. None if it is there, or on no disk."""
        disk = self._disk_of(key) if self._store.get(key) is None else None
        if disk is None:
            return None
        task = self._bringing.get(key)
        if task is None:
            task = self._bringing[key] = asyncio.create_task(self._bring(key, disk))
            task.add_done_callback(lambda _: self._bringing.pop(key))
        return task

    async def _bring(self, key: bytes, disk: Disk) -> None:
        chunk, owner = disk.index.get(key), object()
        if chunk is None:
            return
        self._store.add_owner(owner)
        try:
            offset = self._store.reserve(
                owner, key, chunk.space_id, chunk.size_bytes, parent=chunk.parent, speculative=True
            )
            if offset < 0:
                return
            landed: asyncio.Future[tuple[Outcome, int]] = asyncio.get_running_loop().create_future()
            want = Want(key, self._arena.view(offset, chunk.size_bytes))
            disk.read(want, lambda outcome, sum_: landed.set_result((outcome, sum_)))
            outcome, sum_ = await landed
            if outcome is Outcome.LANDED:
                self._store.commit(owner, key, sum_)
                self._take_over(want)
        finally:
            self._store.drop_owner(owner)

    def _take_over(self, want: Want) -> None:
        """In memory, a chunk that was read is as old as on disk, expires with it, and is kept for as long."""
        disk = self._disk_of(want.key)
        held = disk.index.get(want.key) if disk is not None else None
        chunk = self._store.get(want.key if want.part is None else part_key(want.key, want.part))
        if disk is None or held is None or chunk is None:
            return
        chunk.made_s, chunk.maker = held.made_s, held.maker
        if held.expires_s is not None:
            self._store.expire(chunk.key, held.expires_s)
        if want.part is None and (keep := disk.index.keep_of(want.key)) is not None:
            self._store.keep([want.key], keep)

    def _disk_of(self, key: bytes) -> Disk | None:
        return next((disk for disk in self._disks if disk.index.get(key) is not None and disk.gives_chunks), None)

    def _write_soon(self, key: bytes) -> None:
        if self._disk_of(key) is None:
            self._to_write[key] = None
            self._wake.set()

    async def _write_all(self, disk: Disk) -> None:
        refused = b""
        while True:
            if not self._to_write:
                self._wake.clear()
                await self._wake.wait()
                continue
            if not disk.takes_chunks:
                await asyncio.sleep(0.1)
                continue
            coldest = (chunk.key for chunk in self._store.coldest(COLDEST_LOOKED_AT) if chunk.key != refused)
            key = next((key for key in coldest if key in self._to_write), None) or next(iter(self._to_write))
            del self._to_write[key]
            refused = b""
            if self._disk_of(key) is not None:
                continue
            if not await self._write(key, disk) and self._store.get(key) is not None:
                self._to_write[key], refused = None, key  # others first
                await asyncio.sleep(0.1)

    async def _write(self, key: bytes, disk: Disk) -> bool:
        """Write a chunk of memory to a disk. It goes on when this is cancelled: the disk's thread uses the chunk."""
        task = asyncio.create_task(self._copy(key, disk))
        self._writing.add(task)
        task.add_done_callback(self._writing.discard)
        return await asyncio.shield(task)

    async def _copy(self, key: bytes, disk: Disk) -> bool:
        """False if the disk did not take the chunk."""
        chunk = self._store.begin_copy(key)
        if chunk is None:
            return True
        try:
            is_written = await disk.write(chunk, self._arena.view(chunk.offset, chunk.size_bytes))
            if chunk.doomed:  # somebody has deleted it meanwhile
                disk.delete(key)
                return is_written
            disk.follow(chunk)
            if (keep := self._store.keep_of(key)) is not None:
                disk.keep([key], keep)
            return is_written
        finally:
            self._store.end_copy(chunk)


class WithDisk:
    """What a fetch reads from: this node's disks, or its peers."""

    def __init__(self, disk: DiskTier, transport: Transport) -> None:
        self._disk = disk
        self._transport = transport

    def backend(self, address: str) -> str:
        """See `Transport.backend`."""
        return self._at(address).backend(address)

    def start(
        self, address: str, wants: Sequence[Want], *, lease_s: float, landed: OnLandings, ended: OnReadEnded
    ) -> CancelRead:
        """See `Transport.start`."""
        return self._at(address).start(address, wants, lease_s=lease_s, landed=landed, ended=ended)

    def _at(self, address: str) -> DiskTier | Transport:
        return self._disk if address == OWN_DISK else self._transport
