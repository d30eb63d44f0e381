"""One disk of a node: which chunks it has, and the threads that read and write them.

The index is a `Store` whose extents lie in the disk's file instead of the arena, so it evicts as memory does: the least
recently used chunk first, and of one prompt the end first. A chunk that is being read has a lease there.

The index belongs to the loop. One thread writes, in the order of the calls: a record is cleared before the place of its
chunk is used again. Some threads read. If the disk fails, it takes nothing for a while, and what it has can still be
read. While it does not answer, it is not used. Chunks that come back wrong too often put it out of use.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
import logging
import mmap
import time
from collections import Counter, deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from pathlib import Path
from typing import Any, Final

from kvmesh.discovery.limits import SPACES_MAX
from kvmesh.disk.record import RECORD_BYTES, Record, pack, unpack_all
from kvmesh.disk.threads import DiskThreads
from kvmesh.disk.volume import DiskInUseError, Volume
from kvmesh.limits import EXTENT_ALIGNMENT_BYTES
from kvmesh.store.chunk import Chunk, ReserveRefusal
from kvmesh.store.extents import page_aligned
from kvmesh.store.keeps import Keep
from kvmesh.store.store import Store
from kvmesh.transport.checksum import checksum
from kvmesh.transport.errors import SettingsError
from kvmesh.transport.interface import Outcome, Want
from kvmesh.transport.slices import extract_slice

DISK_READ_THREADS: Final = 4
DISK_REST_S: Final = 60.0
"""How long a disk takes no chunks after an error."""
DISK_HANG_S: Final = 30.0
"""After so long without an answer a disk is not used, until it gives one."""
RECORDS_AT_ONCE: Final = 2000
"""Records that are written again in a second, because their chunks were used."""
DISK_WAIT_S: Final = 0.5
"""How often it is tried again to open a disk that another process has."""
DISK_END_S: Final = 5.0
"""How long an agent that ends waits for calls that a disk has not answered."""
DISK_CORRUPT_MAX: Final = 3
"""After so many wrong checksums within `DISK_REST_S` a disk is not used until the next start."""

log = logging.getLogger(__name__)


class Disk:
    """One disk. It can be used when it is loaded, and has nothing before that."""

    def __init__(self, path: Path, size_bytes: int) -> None:
        self.path = path
        self.size_bytes = size_bytes // EXTENT_ALIGNMENT_BYTES * EXTENT_ALIGNMENT_BYTES
        self._opened: Volume | None = None
        self.index = self._new_index()
        self.counts: Counter[str] = Counter()
        self.on_change: Callable[[Sequence[Chunk], bool], None] = lambda _chunks, _admitted: None
        """Called for each chunk that the disk has from now on, or no longer has."""
        self.spaces: dict[str, Any] = {}
        """The descriptions of namespaces, by id."""
        self._is_loaded = self._waits = False
        self._deleted: set[bytes] = set()
        self._unpinned: set[bytes] = set()
        """What was done before it was loaded."""
        self._used: list[bytes] = []
        """Chunks that were read or written. All of them are touched at once: that walks the chain of each."""
        self._unsaved: dict[bytes, None] = {}
        """Chunks whose records are older than what is known of them."""
        self._is_out = False
        """It could not be loaded, or gave back wrong bytes too often."""
        self._hangs = False
        self._writer = DiskThreads(1, "kvmesh-disk-writes")
        self._readers = DiskThreads(DISK_READ_THREADS, "kvmesh-disk-reads")
        self._records: dict[bytes, int] = {}
        self._free: list[int] = []
        """Numbers of free records; those from `_next` on are free as well."""
        self._next = 0
        self._began_s = time.monotonic()
        self._rests_until_s = 0.0
        self._corrupt_s: deque[float] = deque(maxlen=DISK_CORRUPT_MAX)

    async def load(self) -> None:
        """Open the disk, and read what it has from before. An agent that is about to end may still have it."""
        loop = asyncio.get_running_loop()
        while True:
            try:
                self.index, self._records, self._next, spaces = await loop.run_in_executor(self._writer, self._load)
                break
            except DiskInUseError as error:
                if not self._waits:
                    log.warning("%s; waiting until it is free", error)
                self._waits = True
                await asyncio.sleep(DISK_WAIT_S)
            except SettingsError as error:
                self._is_out = True
                log.error("%s; the agent runs without this disk", error)
                return
        taken = set(self._records.values())
        self._free = [number for number in range(self._next) if number not in taken]
        self.counts["loaded"] = len(self._records)
        self._is_loaded = True
        for key in self._unpinned:
            self.unpin(key)
        for key in self._deleted:
            self.index.delete(key)
        described, self.spaces = self.spaces, spaces
        for space_id, description in described.items():
            self.describe(space_id, description)

    @property
    def volume(self) -> Volume:
        """Its files, when it is loaded."""
        assert self._opened is not None
        return self._opened

    @property
    def state(self) -> str:
        """What `kvmesh top` shows."""
        if self._is_out:
            return "out of use"
        if not self._is_loaded:
            return "waits" if self._waits else "loading"
        if self._hangs:
            return "hangs"
        return "used" if time.monotonic() >= self._rests_until_s else "read only"

    @property
    def gives_chunks(self) -> bool:
        """Whether it may be read from."""
        return not self._is_out and not self._hangs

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
            "writes_a_day": self._writes_a_day(),
            "state": self.state,
            **{name: self.counts[name] for name in names},
        }

    def _writes_a_day(self) -> float:
        """How often the disk is written full in a day: drives are rated by that. On the first day, so far."""
        days = max(1.0, (time.monotonic() - self._began_s) / 86_400)
        return round(self.counts["written_bytes"] / days / self.size_bytes, 3)

    async def write(self, chunk: Chunk, view: memoryview) -> bool:
        """Store a chunk, whose bytes are in `view` until this returns. Returns whether it is on the disk. Do not cancel
        it: the thread would still use `view`."""
        now = time.monotonic()
        offset = self.index.reserve(
            self, chunk.key, chunk.space_id, chunk.size_bytes, parent=chunk.parent, pinned=chunk.pinned,
            expires_s=chunk.expires_s, now=now,
        )  # fmt: skip
        if offset < 0:
            return offset == ReserveRefusal.EXISTS
        number = heapq.heappop(self._free) if self._free else self._next
        self._next = max(self._next, number + 1)
        packed = pack(_record(chunk, offset, None))

        def write() -> OSError | None:
            try:
                self.volume.write(offset, view)
                self.volume.write_record(number, packed)
            except OSError as error:
                return error.with_traceback(None)  # that would keep `view`, and with it the arena
            return None

        error = await asyncio.get_running_loop().run_in_executor(self._writer, write)
        if error is not None:
            self.index.abandon(self, chunk.key)
            heapq.heappush(self._free, number)
            self._failed(error)
            return False
        self._records[chunk.key] = number
        if (held := self.index.commit(self, chunk.key, chunk.checksum)) is not None:
            held.made_s, held.maker = chunk.made_s, chunk.maker
        self._used.append(chunk.key)  # the front of a prompt may be written first, and is to be evicted last
        self.counts["written"] += 1
        self.counts["written_bytes"] += chunk.size_bytes
        return True

    def read(self, want: Want, done: Callable[[Outcome, int], None]) -> Future[None]:
        """Read a chunk, or a part of it, in a thread. Then `done` is called on the loop, with the checksum of what was
        read. The result can be cancelled until a thread begins; `done` is not called then."""
        loop = asyncio.get_running_loop()
        chunk = self.index.lease(self, want.key, time.monotonic())
        if chunk is None or chunk.size_bytes != want.whole_bytes:
            if chunk is not None:
                self.index.release(self, chunk)
            future = Future[None]()
            future.set_result(None)
            loop.call_soon(done, Outcome.NOT_HELD if chunk is None else Outcome.WRONG_SIZE, 0)
            return future

        def read() -> None:
            try:
                found: int | OSError | None = self._read(chunk, want)
            except OSError as error:
                found = error.with_traceback(None)
            loop.call_soon_threadsafe(end, found)

        def end(found: int | OSError | None) -> None:
            self._end_read(chunk, found)
            if isinstance(found, int):
                done(Outcome.LANDED, found)
            else:
                done(Outcome.NOT_HELD if found is not None else Outcome.CORRUPT, 0)

        def forget(future: Future[None]) -> None:
            if future.cancelled():
                loop.call_soon_threadsafe(self.index.release, self, chunk)

        future = self._readers.submit(read)
        future.add_done_callback(forget)
        return future

    def describe(self, space_id: str, description: Any) -> None:
        """Remember what peers are told of a namespace."""
        if self.spaces.get(space_id) != description:
            if len(self.spaces) >= 2 * SPACES_MAX:  # there may be one for each user
                held = {chunk.space_id.hex() for chunk in self.index.hottest()}
                kept = [known for known in self.spaces if known in held][-SPACES_MAX:]
                self.spaces = {known: self.spaces[known] for known in kept}
            self.spaces = self.spaces | {space_id: description}
            if self._is_loaded:
                self._writer.submit(self._try, self.volume.save_spaces, self.spaces)

    def unpin(self, key: bytes) -> bool:
        """Let a chunk be evicted again. False if it is not here."""
        if not (self._is_loaded or self._is_out):
            self._unpinned.add(key)
        self.index.end_keep(key)
        if not self.index.pin(key, pinned=False):
            return False
        self._save_records([key])
        return True

    def prolong(self, key: bytes, *, pinned: bool, expires_s: float | None) -> bool:
        """As `Store.prolong`, and for after a restart, too."""
        chunk = self.index.get(key)
        if chunk is None:
            return False
        before = chunk.pinned, chunk.expires_s
        self.index.prolong(key, pinned=pinned, expires_s=expires_s)
        if (chunk.pinned, chunk.expires_s) != before:
            self._save_records([key])
        return True

    def follow(self, chunk: Chunk) -> None:
        """The chunk of memory that was written may have been pinned, unpinned or prolonged meanwhile."""
        held = self.index.get(chunk.key)
        if held is not None and (held.pinned, held.expires_s) != (chunk.pinned, chunk.expires_s):
            self.index.pin(chunk.key, chunk.pinned)
            self.index.prolong(chunk.key, pinned=chunk.pinned, expires_s=chunk.expires_s)
            self._save_records([chunk.key])

    def keep(self, keys: Sequence[bytes], keep: Keep) -> None:
        """As `Store.keep`, and for after a restart, too."""
        self.index.keep(keys, keep)
        self._save_records(keys)

    def got(self, chain: Sequence[bytes]) -> None:
        """As `Store.got`, and for after a restart, too."""
        ended = [key for key in chain if (keep := self.index.keep_of(key)) is not None and keep.until_used]
        self.index.got(chain)
        self._save_records(ended)

    def touch(self, keys: Sequence[bytes]) -> None:
        """As `Store.touch`. The records learn of it soon."""
        used, self._used = self._used, []
        keys = [*keys, *reversed(used)]
        self.index.touch(keys)
        self._unsaved.update(dict.fromkeys(key for key in keys if self.index.get(key) is not None))

    def delete(self, key: bytes) -> bool:
        """As `Store.delete`. What is not loaded yet is deleted then."""
        if not (self._is_loaded or self._is_out):
            self._deleted.add(key)
        return self.index.delete(key)

    def sweep(self, now: float) -> None:
        """Remove chunks that have expired, and see whether the disk still answers."""
        self.index.sweep(now)
        hangs = self._is_loaded and max(self._writer.busy_s(), self._readers.busy_s()) > DISK_HANG_S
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
        """Wait for the writes and reads that have begun, but not for ever: False if the disk does not answer."""
        if self._is_loaded:
            self.touch(())
            unsaved = [chunk.key for chunk in reversed(self.index.hottest()) if chunk.key in self._unsaved]
            self._save_records(unsaved)  # a record has the time at which it is made
            self._writer.submit(self._try, self.volume.sync)
        if all(await asyncio.gather(self._readers.end(DISK_END_S), self._writer.end(DISK_END_S))):
            if self._opened is not None:
                self._opened.close()
            return True
        log.error("--disk %s does not respond; the agent exits without it", self.path)
        return False

    # --- inside ----------------------------------------------------------------------------------------------------
    def _new_index(self) -> Store:
        index = Store(self.size_bytes, on_admit=lambda chunk: self.on_change([chunk], True), on_evict=self._evicted)
        index.add_owner(self)
        return index

    def _load(self) -> tuple[Store, dict[bytes, int], int, dict[str, Any]]:
        """The index of what is on the disk, the numbers of its records, the end of their table, and the namespaces."""
        self._opened = Volume(self.path, self.size_bytes)
        table = self.volume.load()
        found = list(unpack_all(table))
        now, wall = time.monotonic(), time.time()
        numbers: dict[bytes, int] = {}
        chunks: list[Chunk] = []
        end = 0
        for number, one in sorted(found, key=lambda each: (each[1].offset, -each[1].used_s)):
            overlaps = one.offset < end or one.offset % EXTENT_ALIGNMENT_BYTES
            expired = 0 < one.expires_s <= wall
            if overlaps or expired or not one.size_bytes or one.key in numbers:
                continue
            if one.offset + page_aligned(one.size_bytes) > self.size_bytes:
                continue  # the disk was larger
            end = one.offset + page_aligned(one.size_bytes)
            numbers[one.key] = number
            chunks.append(
                Chunk(
                    one.key, one.space_id, one.offset, one.size_bytes, one.checksum, bool(one.is_pinned),
                    now + one.expires_s - wall if one.expires_s else None, one.parent, made_s=one.made_s,
                )
            )  # fmt: skip
        for number, one in found:
            if numbers.get(one.key) != number:  # else it would be believed once its place has other bytes
                self._try(self.volume.clear_record, number)
        used_s = {one.key: one.used_s for _, one in found}
        index = self._new_index()
        index.restore(chunks, sorted((chunk.key for chunk in chunks), key=lambda key: -used_s[key]))
        for _, one in found:
            if one.kept_until_s > wall:
                index.keep([one.key], Keep(now + one.kept_until_s - wall, bool(one.is_kept_until_used)))
        return index, numbers, len(table) // RECORD_BYTES, self.volume.load_spaces()

    def _read(self, chunk: Chunk, want: Want) -> int | None:
        """In a reader's thread: the checksum of what was read; None if the disk has other bytes than were written."""
        part = want.part
        whole = want.into if part is None else memoryview(mmap.mmap(-1, chunk.size_bytes))
        for _ in range(2):  # the second time shows whether the disk has it wrong, or the way from there
            self.volume.read(chunk.offset, whole)
            if checksum(whole) != chunk.checksum:
                continue
            if part is None:
                return chunk.checksum
            want.into[:] = extract_slice(whole, part)
            return checksum(want.into)
        return None

    def _evicted(self, chunk: Chunk) -> None:
        number = self._records.pop(chunk.key)
        heapq.heappush(self._free, number)
        self._writer.submit(self._try, self.volume.clear_record, number)
        self.on_change([chunk], False)

    def _save_records(self, keys: Sequence[bytes]) -> None:
        """Write the records of these chunks once more, with what has changed. While the disk hangs, that waits."""
        chunks = [chunk for chunk in map(self.index.get, keys) if chunk is not None]
        if self._hangs:
            self._unsaved.update(dict.fromkeys(chunk.key for chunk in chunks))
            return
        for key in keys:
            self._unsaved.pop(key, None)
        keep_of = self.index.keep_of
        records = [(self._records[one.key], _record(one, one.offset, keep_of(one.key))) for one in chunks]
        if records:
            self._writer.submit(self._try, self._write_records, records)

    def _write_records(self, records: Sequence[tuple[int, Record]]) -> None:
        """In the writer's thread."""
        for number, record in records:
            self._try(self.volume.write_record, number, pack(record))

    def _try(self, write: Callable[..., None], *arguments: Any) -> None:
        """In the writer's thread: a record that cannot be written costs a chunk at most."""
        try:
            write(*arguments)
        except OSError as error:
            log.debug("--disk %s: %s", self.path, error)

    def _end_read(self, chunk: Chunk, found: int | OSError | None) -> None:
        self.index.release(self, chunk)
        if isinstance(found, int):
            self.counts["read"] += 1
            self.counts["read_bytes"] += chunk.size_bytes
            self._used.append(chunk.key)
            return
        if found is not None:
            self._failed(found)
        if self.index.quarantine(chunk) and found is None:
            self.counts["corrupt"] += 1
            log.warning("--disk %s: dropped a corrupt chunk", self.path)
            now = time.monotonic()
            self._corrupt_s.append(now)
            if len(self._corrupt_s) == DISK_CORRUPT_MAX and now - self._corrupt_s[0] < DISK_REST_S:
                self._is_out = True
                log.error(
                    "--disk %s returned %d corrupt chunks within a minute, and is disabled until the agent restarts: "
                    "check the disk",
                    self.path,
                    DISK_CORRUPT_MAX,
                )

    def _failed(self, error: OSError) -> None:
        self.counts["errors"] += 1
        now = time.monotonic()
        if now >= self._rests_until_s:
            log.warning("--disk %s: %s; writes are paused for %d s", self.path, error.strerror or error, DISK_REST_S)
        self._rests_until_s = now + DISK_REST_S


def _record(chunk: Chunk, offset: int, keep: Keep | None) -> Record:
    wall, now = time.time(), time.monotonic()
    expires_s = 0.0 if chunk.expires_s is None else wall + chunk.expires_s - now
    kept_until_s = 0.0 if keep is None else wall + keep.until_s - now
    return Record(
        chunk.key, chunk.parent, chunk.space_id, offset, chunk.size_bytes, chunk.checksum, wall, expires_s,
        int(chunk.pinned), kept_until_s, chunk.made_s, int(keep is not None and keep.until_used),
    )  # fmt: skip
