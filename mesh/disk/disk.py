"""One disk of a node: which chunks it has, and the threads that read and write them.

The index is a `Store` whose extents lie in the disk's file instead of the arena, so it evicts as memory does. A chunk
that is being read has a lease there. Its records are the saved copy of the node's `RetentionTable`.

The index belongs to the loop. One thread writes, in call order: a record is cleared before its chunk's extent is
reused. The record of a deleted chunk is first marked expired, and cleared once the bytes are erased; so after a crash
the next start erases them. No chunk is written while ranges wait to be erased.

Several threads read. After an I/O error the disk is read-only for a while. While it hangs, it is not used. Repeated
checksum errors put it out of use.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
import logging
import time
from collections import Counter, deque
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import Future
from pathlib import Path
from typing import Any, Final

from kvmesh.disk import loading
from kvmesh.disk.batches import Found, read_chunks, write_chunks
from kvmesh.disk.eraser import Eraser
from kvmesh.disk.record import Record, pack
from kvmesh.disk.spaces import SpaceDescriptions
from kvmesh.disk.terms import record_of, restore_terms
from kvmesh.disk.threads import DiskThreads
from kvmesh.disk.volume import DiskInUseError, Volume
from kvmesh.limits import EXTENT_ALIGNMENT_BYTES
from kvmesh.store.chunk import Chunk, ReserveRefusal
from kvmesh.store.eviction import Eviction
from kvmesh.store.quotas import TenantShares
from kvmesh.store.retention import RetentionTable
from kvmesh.store.store import KEEP_SHARE_DEFAULT, Store
from kvmesh.transport.errors import SettingsError
from kvmesh.transport.interface import Outcome, Want
from kvmesh.transport.limits import CHAIN_CHUNKS_MAX

DISK_READ_THREADS: Final = 4
DISK_REST_S: Final = 60.0
"""How long a disk takes no chunks after an error."""
DISK_HANG_S: Final = 30.0
"""A disk with a call pending for this long counts as hung, and is not used until the call returns."""
RECORDS_AT_ONCE: Final = 2000
"""How many records are rewritten per second to save their chunks' last use."""
DISK_WAIT_S: Final = 0.5
"""The retry interval for opening a disk that another process has locked."""
DISK_END_S: Final = 5.0
"""How long a stopping agent waits for a disk's pending calls."""
DISK_CORRUPT_MAX: Final = 3
"""After so many wrong checksums within `DISK_REST_S` a disk is not used until the next start."""
CLOCK_STEP_S: Final = 1.0
"""After a larger step of the wall clock, the records that have times are written again."""
DELETED_S: Final = 1.0
"""The expiry in the record of a deleted chunk: long ago."""

log = logging.getLogger(__name__)


class Disk:
    """One disk. Until it is loaded, it holds no chunks and takes none."""

    def __init__(
        self,
        path: Path,
        size_bytes: int,
        retention: RetentionTable,
        keep_share: float = KEEP_SHARE_DEFAULT,
        shares: TenantShares | None = None,
    ) -> None:
        self.path = path
        self.loaded_bytes = 0
        self.reason = ""
        """Why the disk is out of use, and what to do; empty otherwise."""
        self.writer = DiskThreads(1, "kvmesh-disk-writes")
        self._retention, self._keep_share, self._shares = retention, keep_share, shares
        self.size_bytes = size_bytes // EXTENT_ALIGNMENT_BYTES * EXTENT_ALIGNMENT_BYTES
        self._opened: Volume | None = None
        self.index = self._new_index()
        self.counts: Counter[str] = Counter()
        self.on_change: Callable[[Sequence[Chunk], bool], None] = lambda _chunks, _admitted: None
        """Called with chunks that were added to the disk (True) or removed from it (False)."""
        self.spaces = SpaceDescriptions(lambda spaces: self.writer.submit(self._try, self.volume.save_spaces, spaces))
        self._is_loaded = self._is_closed = self._waits = False
        self._deleted: set[bytes] = set()
        self._unpinned: set[bytes] = set()
        """Deletes and unpins that came before the disk was loaded, and are applied then."""
        self._used: list[bytes] = []
        """Chunks read or written since the last `touch`."""
        self._unsaved: dict[bytes, None] = {}
        """Chunks whose records on disk are out of date."""
        self._hangs = False
        self._readers = DiskThreads(DISK_READ_THREADS, "kvmesh-disk-reads")
        self._records: dict[bytes, int] = {}
        self._free: list[int] = []
        """Numbers of free records; those from `_next` on are free as well."""
        self._next = 0
        self.eraser = Eraser(self.writer, lambda *where: self.volume.erase(*where), self._clear_record, self._failed)
        self._checking: Future[bool] | None = None
        self._has_failed_delete = self._has_refused = False
        self._has_remains = True
        """Free ranges may have bytes of evicted chunks."""
        self._began_s = time.monotonic()
        self._clock_offset_s = time.time() - self._began_s
        self._rests_until_s = 0.0
        self._corrupt_s: deque[float] = deque(maxlen=DISK_CORRUPT_MAX)

    async def load(self) -> None:
        """Open the disk and load its chunks. Waits for the lock, which an exiting agent may still hold."""
        loop = asyncio.get_running_loop()
        while True:
            try:
                index, contents, tables, spaces = await loop.run_in_executor(self.writer, self._load)
                break
            except DiskInUseError as error:
                if not self._waits:
                    log.warning("%s; waiting until it is free", error)
                self._waits = True
                await asyncio.sleep(DISK_WAIT_S)
            except SettingsError as error:
                self._put_out(str(error))
                return
        self._adopt(index, contents, tables)
        self.spaces.loaded(spaces)

    @property
    def volume(self) -> Volume:
        """The disk's files; available once it is loaded."""
        assert self._opened is not None
        return self._opened

    @property
    def state(self) -> str:
        """What `kvmesh top` shows."""
        if self.is_out:
            return "out of use"
        if not self._is_loaded:
            return "waits" if self._waits else "loading"
        if self._hangs:
            return "hangs"
        return "used" if time.monotonic() >= self._rests_until_s else "read only"

    @property
    def is_out(self) -> bool:
        """The disk could not be loaded, was removed, or returned corrupt chunks too often."""
        return bool(self.reason)

    @property
    def is_loading(self) -> bool:
        """The disk is loading and not hung, so its chunks will soon be known."""
        return self.state == "loading" and self.writer.busy_s() < DISK_HANG_S

    @property
    def is_away(self) -> bool:
        """Whether the disk may have chunks that a delete does not reach."""
        return self.state not in ("used", "read only") or self._has_failed_delete or self.eraser.has_failed

    def has(self, key: bytes) -> bool:
        """Whether a chunk can be read from it."""
        return key in self.index.order.chunks and not (self.reason or self._hangs)

    @property
    def takes_chunks(self) -> bool:
        """Whether it may be written to."""
        return self.state == "used"

    def stats(self) -> dict[str, Any]:
        """Its state, and its counters since the start."""
        held = self.index.stats()
        names = ("loaded", "written", "written_bytes", "read", "read_bytes", "corrupt", "errors")
        return {
            "path": str(self.path),
            "size_bytes": self.size_bytes,
            "chunks": held.chunks,
            "chunk_bytes": held.chunk_bytes,
            "evicted": held.evicted,
            "pinned_chunks": held.pinned_chunks,
            "pinned_bytes": held.pinned_bytes,
            "kept_bytes": held.kept_bytes,
            "reason": self.reason,
            "writes_a_day": self._writes_a_day(),
            "state": self.state,
            **{name: self.counts[name] for name in names},
        }

    def _writes_a_day(self) -> float:
        """Drive writes per day (DWPD), the unit of endurance ratings. On the first day, the writes so far."""
        days = max(1.0, (time.monotonic() - self._began_s) / 86_400)
        return round(self.counts["written_bytes"] / days / self.size_bytes, 3)

    async def write(self, writes: Sequence[tuple[Chunk, memoryview]]) -> set[bytes]:
        """Store a batch of chunks, whose bytes are in their views until this returns. Returns the keys of those that
        are on the disk. Do not cancel it: the thread would still use the views."""
        while self.eraser.task is not None:
            await asyncio.wait([self.eraser.task])

        places: set[int] = set()
        offsets = [(chunk, view, self._reserve(chunk, places)) for chunk, view in writes if not chunk.doomed]
        existing = {chunk.key for chunk, _, offset in offsets if offset == ReserveRefusal.EXISTS}
        reserved = [(chunk, view, offset) for chunk, view, offset in offsets if offset >= 0]
        if not reserved:
            return existing

        loop, ranges = asyncio.get_running_loop(), [(offset, view) for _, view, offset in reserved]
        count, error = await loop.run_in_executor(self.writer, write_chunks, self.volume, ranges)
        if error is not None:
            self._failed(error)
        if self._is_closed:  # the disk was hanging when the agent stopped
            return set()

        committed = [
            self._commit(chunk, offset, is_written=index < count) for index, (chunk, _, offset) in enumerate(reserved)
        ]
        written = [chunk for chunk in committed if chunk is not None]
        records = [(self._records[one.key], record_of(one, self._retention)) for one in written]
        if (error := await loop.run_in_executor(self.writer, self._write_records, records)) is not None:
            self._failed(error)

        self.counts["written"] += len(written)
        self.counts["written_bytes"] += sum(chunk.size_bytes for chunk in written)
        return existing | {chunk.key for chunk in written}

    def read(self, wants: Sequence[Want], done: Callable[[list[tuple[Outcome, int]]], None]) -> Future[None]:
        """Read a batch of chunks, or parts of them, in a thread. Then `done` is called on the loop, with the outcome of
        each and the checksum of what was read. The result can be cancelled until a thread begins; `done` is not called
        then."""
        loop = asyncio.get_running_loop()
        leased = [self._lease(want) for want in wants]
        reads = [(chunk, want) for chunk, want in zip(leased, wants, strict=True) if isinstance(chunk, Chunk)]

        def read() -> None:
            loop.call_soon_threadsafe(end, read_chunks(self.volume, reads))

        def end(found: list[Found]) -> None:
            results = iter(found)
            done([self._end_read(one, next(results)) if isinstance(one, Chunk) else (one, 0) for one in leased])

        def release() -> None:
            for chunk, _ in reads:
                self.index.release(self, chunk)

        def forget(future: Future[None]) -> None:
            if future.cancelled():
                loop.call_soon_threadsafe(release)

        if not reads:  # the threads may hang
            future = Future[None]()
            future.set_result(None)
            loop.call_soon(end, [])
            return future

        future = self._readers.submit(read)
        future.add_done_callback(forget)
        return future

    def retain(self, keys: Sequence[bytes]) -> None:
        """See `Tier.retain`. The records are written again."""
        self.index.retain(keys, pins=True)
        self._save_records(keys)

    def relabel(self, keys: Sequence[bytes]) -> None:
        """See `Tier.relabel`. The records are written again; a migration's many are spread over the next sweeps."""
        if len(keys) <= CHAIN_CHUNKS_MAX:
            self._save_records(keys)
        else:
            self._unsaved.update(dict.fromkeys(keys))

    def unpin_later(self, keys: Collection[bytes]) -> None:
        """If the disk is not loaded yet, remove the pins and retention of these chunks once it is."""
        if not (self._is_loaded or self.is_out):
            self._unpinned.update(keys)

    def touch(self, keys: Sequence[bytes]) -> None:
        """As `Store.touch_piece`. The next sweeps save the new times in the records."""
        used, self._used = self._used, []
        keys = [*keys, *(key for key in reversed(used) if key not in self._retention.finished)]
        self.index.touch_piece(keys)
        self._unsaved.update(dict.fromkeys(key for key in keys if self.index.get(key) is not None))

    def delete(self, keys: Collection[bytes]) -> set[bytes]:
        """See `Tier.delete`. If the disk is not loaded yet, the chunks are deleted once it is."""
        if not (self._is_loaded or self.is_out):
            self._deleted.update(keys)
        return self.index.delete(keys)

    def flush(self, *, syncs: bool) -> Future[Any]:
        """A future that is done when all record changes so far are written. `syncs`: and synced to the device."""
        return self.writer.submit(self._record_delete, self.volume.sync if syncs else int)

    def erase_free(self) -> None:
        """Erase all ranges that no chunk has: evicted chunks have left their bytes there."""
        if self._has_remains and not self.is_away:
            self._has_remains = False
            self.eraser.add_free(self.index.extents.holes())

    def sweep(self) -> None:
        """Check that the disk responds, still has its files, and has the right times in its records."""
        if self._is_loaded and not self.is_out and (self._checking is None or self._checking.done()):
            if self._checking is not None and self._checking.exception() is None and self._checking.result():
                self._put_out(f"--disk {self.path}: its files were removed; restart the agent to create them again")
            self._checking = self._readers.submit(self.volume.is_removed)
        offset_s = time.time() - time.monotonic()
        if abs(offset_s - self._clock_offset_s) > CLOCK_STEP_S:
            self._clock_offset_s = offset_s
            self._save_records([*self._retention.expiring, *self._retention.kept])
        hangs = self._is_loaded and max(self.writer.busy_s(), self._readers.busy_s()) > DISK_HANG_S
        if hangs and not self._hangs:
            self.counts["errors"] += 1
            log.error(
                "--disk %s has not responded for %d s, and is not used until it does; check the kernel log",
                self.path,
                DISK_HANG_S,
            )
        elif self._hangs and not hangs:
            log.warning("--disk %s responds again", self.path)
        self._hangs = hangs
        self.touch(())
        if self._is_loaded and not hangs:
            self._save_records(list(itertools.islice(self._unsaved, RECORDS_AT_ONCE)))

    async def close(self) -> bool:
        """Wait a limited time for pending reads and writes, and close. False if the disk does not respond."""
        await self.eraser.close(DISK_END_S)
        if self._is_loaded:
            self.touch(())
            unsaved = [chunk.key for chunk in reversed(self.index.hottest()) if chunk.key in self._unsaved]
            self._save_records(unsaved)  # coldest first, since a record's last use is the time of its creation
            self.spaces.flush()
            self.writer.submit(self._try, self.volume.sync)
        self._is_closed = True
        if all(await asyncio.gather(self._readers.end(DISK_END_S), self.writer.end(DISK_END_S))):
            if self._opened is not None:
                self._opened.close()
            return True
        log.error("--disk %s does not respond; the agent exits without it", self.path)
        return False

    # --- inside ----------------------------------------------------------------------------------------------------
    def _new_index(self) -> Store:
        index = Store(
            self.size_bytes,
            on_admit=lambda chunk: self.on_change([chunk], True),
            on_evict=self._evicted,
            keep_share=self._keep_share,
            retention=self._retention,
            order=Eviction(time.monotonic).limit(self._shares, self.size_bytes),
        )
        index.add_owner(self)
        return index

    def _load(self) -> tuple[Store, loading.Contents, loading.Tables, dict[str, Any]]:
        """In the writer's thread: the index, the records, and the namespaces."""
        self._opened = Volume(self.path, self.size_bytes)
        contents, index = loading.load(self.volume), self._new_index()
        loading.restore(index, contents)
        return index, contents, loading.tables_of(index, contents), self.volume.load_spaces()

    def _adopt(self, index: Store, contents: loading.Contents, tables: loading.Tables) -> None:
        """Use the loaded index. The records' pins, hints and TTLs are merged with those set during loading."""
        table, numbers = self._retention, tables.numbers
        changed_meanwhile = (*table.pinned, *table.kept, *table.expiring, *table.labels.sets, *self._unpinned)
        records = {one.key: one for one in tables.with_terms}
        records |= {key: contents.live[numbers[key]] for key in changed_meanwhile if key in numbers}
        changed = restore_terms(
            (one for key, one in records.items() if key not in self._deleted), table, self._unpinned
        )

        self.index, self._next, self._is_loaded = index, contents.table_length, True
        self._records, self._free = numbers, tables.free
        self.counts["loaded"], self.loaded_bytes = len(numbers), sum(index.space_bytes.values())
        index.delete(self._deleted)

        index.retain([key for key in records if key in table.pinned or key in table.kept], pins=True)
        self._save_records(changed)
        for offset, size_bytes, number in loading.to_erase(contents, index.extents):
            self.eraser.add(offset, size_bytes, number)
        self._deleted, self._unpinned = set(), set()

    def _put_out(self, reason: str) -> None:
        self.reason = reason
        self.counts["errors"] += 1
        log.error("%s; the agent runs without this disk", reason)
        self.on_change(self.index.hottest(), False)

    def _reserve(self, chunk: Chunk, places: set[int]) -> int:
        """An extent for a chunk, or a `ReserveRefusal`. `places`: those of its batch so far."""
        key, table = chunk.key, self._retention
        places.add(chunk.place)
        offset = self.index.reserve(
            self,
            key,
            chunk.space_id,
            chunk.size_bytes,
            parent=chunk.parent,
            speculative=True,
            evicts_kept=key in table.pinned or key in table.kept,  # only such a chunk may displace retained ones
            place=chunk.place,
            places=places,
        )

        if offset == ReserveRefusal.FULL and not self._has_refused:
            self._has_refused, held = True, self.index.stats()
            warning = "--disk %s has no room for a chunk of %d bytes; %d of its %d chunks are pinned"
            log.warning(warning, self.path, chunk.size_bytes, held.pinned_chunks, held.chunks)
        return offset

    def _commit(self, chunk: Chunk, offset: int, *, is_written: bool) -> Chunk | None:
        """End the reservation of a chunk in memory. Returns its copy on the disk, which still needs its record."""
        key = chunk.key
        if not is_written or chunk.doomed:  # it was deleted meanwhile, or is corrupt
            self.index.abandon(self, key)
        if (copy := self.index.commit(self, key, chunk.checksum, chunk.made_s, chunk.maker)) is None:
            self.eraser.add(offset, chunk.size_bytes)
            return None

        number = self._records[key] = heapq.heappop(self._free) if self._free else self._next
        self._next = max(self._next, number + 1)

        self.index.retain([key], pins=True)
        if key in self._retention.finished:
            self.index.order.demote([key])
        else:
            self._used.append(key)  # a prompt's prefix is written first, but must be evicted last
        return copy

    def _lease(self, want: Want) -> Chunk | Outcome:
        """Lease the chunk that is wanted, or say why it cannot be read."""
        chunk = self.index.lease(self, want.key, time.monotonic())
        if chunk is None:
            return Outcome.NOT_HELD
        if chunk.size_bytes != want.whole_bytes:
            self.index.release(self, chunk)
            return Outcome.WRONG_SIZE
        return chunk

    def _evicted(self, chunk: Chunk) -> None:
        number = self._records.pop(chunk.key)
        if chunk.doomed:
            deleted = Record(b"", b"", b"", chunk.offset, chunk.size_bytes, 0, 0.0, DELETED_S, 0)
            self.writer.submit(self._record_delete, self.volume.write_record, number, pack(deleted))
            self.eraser.add(chunk.offset, chunk.size_bytes, number)
        else:
            self._has_remains = True
            self._clear_record(number)
        self.on_change([chunk], False)

    def _record_delete(self, write: Callable[..., None], *arguments: Any) -> None:
        """In the writer's thread."""
        if self._try(write, *arguments) is not None:
            self._has_failed_delete = True

    def _clear_record(self, number: int) -> None:
        heapq.heappush(self._free, number)
        self.writer.submit(self._try, self.volume.clear_record, number)

    def _save_records(self, keys: Sequence[bytes]) -> None:
        """Rewrite the records of these chunks. While the disk hangs, they are only marked as out of date."""
        chunks = [chunk for chunk in map(self.index.get, keys) if chunk is not None]
        if self._hangs:
            self._unsaved.update(dict.fromkeys(chunk.key for chunk in chunks))
            return
        for key in keys:
            self._unsaved.pop(key, None)
        records = [(self._records[one.key], record_of(one, self._retention)) for one in chunks]
        if records:
            self.writer.submit(self._write_records, records)

    def _write_records(self, records: Sequence[tuple[int, Record]]) -> OSError | None:
        """In the writer's thread. Returns the first error."""
        errors = [self._try(self.volume.write_record, number, pack(record)) for number, record in records]
        return next(filter(None, errors), None)

    def _try(self, write: Callable[..., None], *arguments: Any) -> OSError | None:
        """In the writer's thread: a record that cannot be written costs a chunk at most."""
        try:
            write(*arguments)
        except OSError as error:
            log.debug("--disk %s: %s", self.path, error.strerror)
            return error.with_traceback(None)  # the traceback would keep a view of the arena alive
        return None

    def _end_read(self, chunk: Chunk, found: Found) -> tuple[Outcome, int]:
        self.index.release(self, chunk)
        if isinstance(found, int):
            self.counts["read"] += 1
            self.counts["read_bytes"] += chunk.size_bytes
            self._used.append(chunk.key)
            return Outcome.LANDED, found

        if found is not None:
            self._failed(found)
        if self.index.quarantine(chunk) and found is None:
            self.counts["corrupt"] += 1
            log.warning("--disk %s: dropped a corrupt chunk", self.path)
            now = time.monotonic()
            self._corrupt_s.append(now)
            if len(self._corrupt_s) == DISK_CORRUPT_MAX and now - self._corrupt_s[0] < DISK_REST_S and not self.is_out:
                self._put_out(
                    f"--disk {self.path} returned {DISK_CORRUPT_MAX} corrupt chunks within a minute: check the disk, "
                    "then restart the agent"
                )
        return Outcome.CORRUPT if found is None and chunk.corrupt else Outcome.NOT_HELD, 0

    def _failed(self, error: OSError) -> None:
        self.counts["errors"] += 1
        now = time.monotonic()
        if now >= self._rests_until_s:
            log.warning("--disk %s: %s; writes are paused for %d s", self.path, error.strerror or error, DISK_REST_S)
        self._rests_until_s = now + DISK_REST_S
