"""One disk of a node: which chunks it has, and the threads that read and write them.

The index is a `Store` whose extents lie in the disk's file instead of the arena, so it evicts as memory does. A chunk
that is being read has a lease there. The disk's records (per-chunk metadata) persist the node's `RetentionTable`.

Only the event loop accesses the index. Several threads read. One thread writes, in call order. Each batch syncs the
cleared records before it reuses their extents, and its data before it writes the new records. So a power cut leaves no
record on the wrong bytes. No chunk is written while ranges wait to be erased (`eraser`).
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import time
from collections import Counter
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Sequence
from concurrent.futures import Future
from pathlib import Path
from typing import Any, Final, NamedTuple

from kvmesh.agent.disk import loading
from kvmesh.agent.disk.batches import write_chunks
from kvmesh.agent.disk.eraser import Eraser
from kvmesh.agent.disk.health import DiskHealth, is_hung
from kvmesh.agent.disk.holder import NO_AGENT, Claim, DiskUser
from kvmesh.agent.disk.opening import Opening
from kvmesh.agent.disk.reader import DiskReader, without_thread
from kvmesh.agent.disk.record import RECORD_BYTES, Consistency
from kvmesh.agent.disk.record_writer import RecordWriter
from kvmesh.agent.disk.slots import Members
from kvmesh.agent.disk.spaces import SpaceDescriptions
from kvmesh.agent.disk.spare import SpareChunks
from kvmesh.agent.disk.terms import restore_terms
from kvmesh.agent.disk.threads import DiskThreads
from kvmesh.agent.disk.verifier import Verifier
from kvmesh.agent.disk.volume import Volume
from kvmesh.agent.store.chunk import Chunk
from kvmesh.agent.store.eviction import Eviction
from kvmesh.agent.store.places import Position
from kvmesh.agent.store.quotas import TenantShares
from kvmesh.agent.store.retention import RetentionTable
from kvmesh.agent.store.store import KEEP_SHARE_DEFAULT, Store
from kvmesh.base.errors import SettingsError
from kvmesh.base.limits import EXTENT_ALIGNMENT_BYTES
from kvmesh.base.turns import in_turns
from kvmesh.config.settings import SLOT
from kvmesh.protocol.messages import ReserveRefusal
from kvmesh.protocol.responses.agent_stats import DiskRow
from kvmesh.transport.interface import Outcome, Want
from kvmesh.transport.limits import CHAIN_CHUNKS_MAX

DISK_READ_THREADS: Final = 4
SLOT_READ_THREADS: Final = 16
"""A file server gives one stream only a part of its bandwidth."""
STALL_S: Final = 2.0
"""Other disks take the writes of one whose call has taken this long."""
DISK_END_S: Final = 5.0
"""How long a stopping agent waits for a disk's pending calls."""
LOADED_AT_ONCE: Final = 1000
"""How many chunks to add to the index at startup before yielding to the event loop."""
CLOCK_STEP_S: Final = 1.0
"""If the wall clock jumps by more than this many seconds, records with a TTL or retention deadline are rewritten."""

log = logging.getLogger(__name__)


class _Files(NamedTuple):
    """The parts of a disk that exist once its records are read."""

    volume: Volume
    records: RecordWriter
    eraser: Eraser
    verifier: Verifier
    reader: DiskReader


class Disk:
    """One disk. Until it is loaded, it serves no chunks and takes none."""

    def __init__(
        self,
        path: Path,
        size_bytes: int,
        retention: RetentionTable,
        keep_share: float = KEEP_SHARE_DEFAULT,
        shares: TenantShares | None = None,
        agent: DiskUser = NO_AGENT,
        *,
        on_change: Callable[[Sequence[Chunk], bool], None] = lambda _chunks, _admitted: None,
        before_eviction: Callable[[Chunk, bytes], None] = lambda _victim, _key: None,
        on_out: Callable[[Disk], None] = lambda _disk: None,
        members: Callable[[], Members] = Members,
    ) -> None:
        """`on_change` gets the chunks that were added to the disk (True) or removed from it (False). `before_eviction`:
        see `Store`. `on_out`: the disk is taken out of service. `members`: what the agent knows of the cluster, to
        find a slot."""
        self.path = path
        """For a slot, this ends with ``{slot}`` until one is taken."""
        self.is_slot = path.name == SLOT
        self.size_bytes = size_bytes // EXTENT_ALIGNMENT_BYTES * EXTENT_ALIGNMENT_BYTES
        self.loaded_bytes = 0
        self.counts: Counter[str] = Counter()
        self._on_change = on_change
        self._before_eviction = before_eviction
        self._members = members
        self.is_held_back = False
        """The disk neither serves nor takes chunks, because it has yet to apply the purge log."""
        self.is_new = False
        """Whether this agent has found the disk without a byte of any chunk."""

        self._agent = agent
        self._retention = retention
        self._keep_share = keep_share
        self._shares = shares
        self.index = self._new_index()
        self.spare = SpareChunks()
        self.health = DiskHealth(lambda: self.path, lambda: on_out(self), self._why_taken)
        self.spaces = SpaceDescriptions(lambda spaces: self.writer.submit(self._save_spaces, spaces))

        self.writer = DiskThreads(1, "kvmesh-disk-writes")
        self._readers = DiskThreads(SLOT_READ_THREADS if self.is_slot else DISK_READ_THREADS, "kvmesh-disk-reads")
        self._checker = DiskThreads(1, "kvmesh-disk-checks")
        """Apart from the others, so that the agent's claim is renewed however many reads and writes wait."""
        self._volume: Volume | None = None
        self._opened: _Files | None = None
        self._is_closed = False

        self._deleted: set[bytes] = set()
        self._unpinned: set[bytes] = set()
        """Deletes and unpins that came before the disk was loaded, and are applied then."""
        self._removed: list[Chunk] | None = None
        """See `_removing`."""

        self._checking: Future[bool] | None = None
        self._errors_at_lock = 0
        self._verifying: asyncio.Task[None] | None = None
        self._has_failed_verification = False
        self._has_refused = False
        self._has_remains = True
        """Whether the disk's free ranges may still contain data of evicted chunks."""
        self._began_s = time.monotonic()
        self._clock_offset_s = time.time() - self._began_s

    # --- state -----------------------------------------------------------------------------------------------------
    @property
    def state(self) -> str:
        """See `DiskHealth.state`."""
        return "loading" if self.is_held_back and self.health.state == "used" else self.health.state

    @property
    def claim(self) -> Claim | None:
        """None until the agent has the disk's lock."""
        return None if self._volume is None else self._volume.claim

    @property
    def is_out(self) -> bool:
        """Whether the disk is out of service until the agent restarts. `DiskHealth.reason` says why."""
        return bool(self.health.reason)

    @property
    def is_taken(self) -> bool:
        """Whether another agent has opened the disk after this one."""
        return self.claim is not None and self.claim.taken_by is not None

    @property
    def is_loading(self) -> bool:
        """Whether the disk is loading and not hung, so that its chunks will soon be known."""
        return self.state == "loading" and not is_hung(self.writer.busy_s())

    @property
    def is_stalled(self) -> bool:
        """Whether a call has taken so long that other disks should not wait for this one."""
        return self.writer.busy_s() > STALL_S

    @property
    def may_keep_deleted(self) -> bool:
        """Whether deleted chunks may survive on this disk: it is unavailable, or a delete or erasure has failed."""
        if self.is_slot and self.is_taken:  # its new agent answers for it
            return False
        if self.state not in ("used", "read only"):
            return True
        return self._files.records.has_failed or self._files.eraser.has_failed or self._has_failed_verification

    @property
    def has_deferred_changes(self) -> bool:
        """Whether deletes or unpins wait for the disk to load."""
        return bool(self._deleted or self._unpinned)

    @property
    def is_erasing(self) -> bool:
        """Whether the disk is still overwriting bytes of deleted chunks, or searching for them. A disk that hangs or is
        out of service is not worth waiting for: a purge fails for it, or it is another agent's."""
        if self.health.hangs or self.is_out:
            return False
        return self._verifying is not None or (self._opened is not None and self._opened.eraser.task is not None)

    @property
    def takes_chunks(self) -> bool:
        """Whether the disk currently accepts writes."""
        return self.state == "used"

    def has(self, key: bytes) -> bool:
        """Whether the disk holds the chunk `key` and can currently serve it."""
        health = self.health
        return (
            key in self.index.order.chunks
            and health.is_loaded
            and not (health.reason or health.hangs or self.is_held_back)
        )

    def stats(self) -> DiskRow:
        """The disk's state, and its counters since the agent started."""
        held = self.index.stats()
        return {
            "path": str(self.path),
            "size_bytes": self.size_bytes,
            "chunks": held.chunks,
            "chunk_bytes": held.chunk_bytes,
            "evicted": held.evicted,
            "pinned_chunks": held.pinned_chunks,
            "pinned_bytes": held.pinned_bytes,
            "kept_bytes": held.kept_bytes,
            "reason": self.health.reason,
            "writes_a_day": self._writes_a_day(),
            "state": self.state,
            "loaded": 0 if self.is_held_back else self.counts["loaded"],
            "written": self.counts["written"],
            "written_bytes": self.counts["written_bytes"],
            "read": self.counts["read"],
            "read_bytes": self.counts["read_bytes"],
            "corrupt": self.health.corrupt_chunks,
            "errors": self.health.errors,
            "is_slot": self.is_slot,
        }

    # --- start and end ---------------------------------------------------------------------------------------------
    async def load(self) -> list[Chunk]:
        """Open the disk and load its chunks. Returns them, the coldest first. Waits for the lock, which an exiting
        agent may still hold."""
        index = self._new_index()
        try:
            volume, contents, spaces = await self._open_and_read(index)
        except SettingsError as error:
            if not self.is_out:
                self.health.put_out(self._why_taken() or str(error))
            return []

        self.index = index
        self.is_new = contents.is_new
        self._opened = self._new_files(volume, contents)
        self._files.eraser.add(contents.to_erase)

        async for chunks in in_turns(contents.chunks, LOADED_AT_ONCE):
            self._restore(contents, chunks)

        self._mark_in_use()
        self.health.is_loaded = True
        self.counts["loaded"] = len(contents.chunks)
        self.loaded_bytes = sum(index.space_bytes.values())
        self._deleted = set()
        self._unpinned = set()
        self.spaces.loaded(spaces)
        return contents.chunks

    async def close(self) -> bool:
        """Wait a limited time for pending reads and writes, and close. False if the disk does not respond."""
        if self.has_deferred_changes:
            log.warning("--disk %s did not open: repeat the deletes and unpins since this agent's start", self.path)

        if self._verifying is not None:
            self._verifying.cancel()

        if self._opened is not None:
            await self._opened.eraser.close(DISK_END_S)
            self.touch(())

            records = self._opened.records
            records.save(list(records.outdated))
            self.spaces.flush()
            records.flush(syncs=True)
            if self.health.is_loaded:
                records.mark(self._opened.verifier.consistency)

        self._is_closed = True
        if not all(await asyncio.gather(*(threads.end(DISK_END_S) for threads in self._threads))):
            log.error("--disk %s does not respond; the agent exits without it", self.path)
            return False

        if self._volume is not None:
            self._volume.close()
        return True

    # --- chunks ----------------------------------------------------------------------------------------------------
    async def write(self, writes: Sequence[tuple[Chunk, memoryview]], spare: Container[bytes] = ()) -> set[bytes]:
        """Store a batch of chunks, whose bytes are in their views until this returns. Returns the keys of those that
        are on the disk. Do not cancel it: the thread would still use the views.

        `spare`: the keys of the chunks that take only free space.
        """
        volume, records, *_ = self._files
        if not await self._wait_for_eraser():
            return set()

        places: set[int] = set()
        with self._removing():
            offsets = [
                (chunk, view, self._reserve(chunk, places, is_spare=chunk.key in spare))
                for chunk, view in writes
                if not chunk.doomed
            ]
        existing = {chunk.key for chunk, _, offset in offsets if offset == ReserveRefusal.EXISTS}
        reserved = [(chunk, view, offset) for chunk, view, offset in offsets if offset >= 0]
        if not reserved:
            return existing

        records.flush_pending()
        ranges = [(offset, view) for _, view, offset in reserved]
        error = await asyncio.get_running_loop().run_in_executor(self.writer, write_chunks, volume, records, ranges)
        if error is not None:
            self.health.note_error(error)
        if self._is_closed:  # the disk was hanging when the agent stopped
            return set()

        written = []
        for chunk, _, offset in reserved:
            if (copy := self._commit(chunk, offset, is_written=error is None)) is not None:
                written.append(copy)

        self.spare.add(copy.key for copy in written if copy.key in spare)
        self._on_change(written, True)
        records.save(written)
        await asyncio.wrap_future(records.flush())

        self.counts["written"] += len(written)
        self.counts["written_bytes"] += sum(chunk.size_bytes for chunk in written)
        return existing | {chunk.key for chunk in written}

    def read(
        self, wants: Sequence[Want], done: Callable[[list[tuple[Outcome, int]]], None], *, is_use: bool = True
    ) -> Future[None]:
        """See `DiskReader.read`."""
        if self._opened is None:
            return without_thread(lambda: done([(Outcome.NOT_HELD, 0)] * len(wants)))
        return self._opened.reader.read(wants, done, is_use=is_use)

    def evict(self, victims: Iterable[Chunk], key: bytes) -> None:
        """See `Store.evict`."""
        with self._removing():
            self.index.evict(victims, key)

    def touch(self, keys: Sequence[bytes], *, is_hit: bool = False) -> None:
        """Mark `keys`, and the chunks read since the last call, as recently used (`Store.touch_piece`).

        Later calls of `sweep` persist the new last-use times in the records.
        """
        if self._opened is None:
            return

        finished = self._retention.finished
        read = [key for key in reversed(self._opened.reader.take_used()) if key not in finished]

        for used, are_hits in ((read, True), (keys, is_hit)):
            if used:
                self.spare.discard(used)
                self.index.touch_piece(used, is_hit=are_hits)
                self._opened.records.save_later(self._held(reversed(used)))

    def used_at(self, key: bytes, used_s: float) -> None:
        """See `Eviction.used_at`. A later `sweep` persists the time."""
        self.spare.discard([key])
        chunk = self.index.get(key)
        if chunk is not None and chunk.used_s < used_s and self.health.is_loaded:
            self.index.order.used_at(key, used_s)
            self._files.records.save_later([chunk])

    # --- as a tier of the retention table ----------------------------------------------------------------------------
    def retain(self, keys: Sequence[bytes]) -> None:
        """See `Tier.retain`. The records are written again."""
        self.index.retain(keys, pins=True)
        self.save_records(keys)

    def save_records(self, keys: Sequence[bytes]) -> None:
        """Rewrite the records of these chunks. Deferred to `sweep` if there are very many, or the disk is hung."""
        if self._opened is None:
            return

        if self.health.hangs or len(keys) > CHAIN_CHUNKS_MAX:
            self._opened.records.save_later(self._held(keys))
        else:
            self._opened.records.save(self._held(keys))

    def unpin_later(self, keys: Collection[bytes]) -> None:
        """If the disk is not loaded yet, remove the pins and retention of these chunks once it is."""
        if not (self.health.is_loaded or self.is_out):
            self._unpinned.update(keys)

    def delete(self, keys: Collection[bytes]) -> set[bytes]:
        """See `Tier.delete`. If the disk is not loaded yet, the chunks are deleted once it is."""
        if not (self.health.is_loaded or self.is_out):
            self._deleted.update(keys)

        with self._removing():
            return self.index.delete(keys)

    def flush(self, *, syncs: bool) -> Future[Any]:
        """A future that completes once all record changes so far are written and, if `syncs`, synced to the device."""
        return self._files.records.flush(syncs=syncs)

    def erase_free(self) -> None:
        """Zero all bytes that belong to no chunk: the free ranges, which may still contain the data of evicted chunks,
        and the extents of stale records (`verifier`)."""
        if self.may_keep_deleted or self._verifying is not None:
            return

        if self._files.verifier.consistency is Consistency.UNORDERED:
            self._verifying = asyncio.create_task(self._verify_and_erase())
        else:
            self._erase_holes()

    def retry_failed(self) -> Future[None] | None:
        """Take up the deletes and erasures that an I/O error has left.

        Returns a future if `may_keep_deleted` depends on it.
        """
        if self.state not in ("used", "read only"):
            return None

        if self._has_failed_verification:
            self._has_failed_verification = False
            self._verifying = asyncio.create_task(self._verify_and_erase())

        self._files.eraser.resume()
        return self.flush(syncs=True) if self._files.records.has_failed else None

    def sweep(self) -> None:
        """Periodic maintenance: detect a hung disk, lost files and clock jumps, rewrite outdated records, sync the
        changed ones, and retry what has failed."""
        self._check_files()
        if not self.health.is_loaded:
            return

        self.health.note_busy(max(threads.busy_s() for threads in self._threads))

        offset_s = time.time() - time.monotonic()
        if abs(offset_s - self._clock_offset_s) > CLOCK_STEP_S:
            self._clock_offset_s = offset_s
            self.save_records([*self._retention.expiring, *self._retention.kept])

        self.touch(())
        if not self.health.hangs:
            self._files.records.save_some()
        if self.takes_chunks:
            self.retry_failed()
            self._mark_in_use()

    # --- internals -------------------------------------------------------------------------------------------------
    @property
    def _files(self) -> _Files:
        assert self._opened is not None
        return self._opened

    @property
    def _threads(self) -> tuple[DiskThreads, ...]:
        return self._readers, self.writer, self._checker

    def _new_index(self) -> Store:
        order = Eviction(time.monotonic)
        order.set_quotas(self._shares, self.size_bytes)

        index = Store(
            self.size_bytes,
            on_admit=lambda _chunk: None,  # `write` reports its whole batch
            on_evict=self._evicted,
            keep_share=self._keep_share,
            retention=self._retention,
            order=order,
            before_eviction=self._before_eviction,
        )
        index.add_owner(self)
        return index

    def _new_files(self, volume: Volume, contents: loading.Contents) -> _Files:
        table_length = len(contents.table) // RECORD_BYTES
        records = RecordWriter(
            volume,
            self.writer,
            self._retention,
            self.health.note_error,
            free=contents.free_records,
            table_length=table_length,
            marker=contents.marker,
        )
        eraser = Eraser(volume, self.writer, records, self.health.note_error)
        verifier = Verifier(volume, self._readers, contents.consistency, table_length)
        reader = DiskReader(self.index, volume, self._readers, verifier, self.health, self.counts)
        return _Files(volume, records, eraser, verifier, reader)

    async def _open_and_read(self, index: Store) -> tuple[Volume, loading.Contents, dict[str, Any]]:
        """The disk's files, their contents, and the descriptions of their namespaces."""
        opening = Opening(self.path, self.size_bytes, self._agent, self.writer, self._members, self.health.note_locked)
        volume = self._volume = await opening.run()
        self.path = volume.path
        self.is_slot = volume.is_slot
        self.health.waits_for_lock = False

        def read() -> tuple[Volume, loading.Contents, dict[str, Any]]:
            contents = loading.load(volume, index.extents)
            index.prepare_restore(contents.chunks)
            return volume, contents, volume.load_spaces()

        return await asyncio.get_running_loop().run_in_executor(self.writer, read)

    def _restore(self, contents: loading.Contents, chunks: Sequence[Chunk]) -> None:
        """Enter loaded chunks into the index. Their pins, hints and TTLs are merged with those set meanwhile."""
        table = self._retention
        deleted = {chunk.key for chunk in chunks if chunk.key in self._deleted}
        staying = [chunk for chunk in chunks if chunk.key not in deleted]
        outdated = restore_terms(loading.records_of(contents, staying), table, self._unpinned)

        self._files.verifier.loaded(chunks)
        self.index.restore(chunks)
        self.index.delete(deleted)

        hottest_first = (chunk.key for chunk in reversed(staying))
        self.index.retain([key for key in hottest_first if key in table.pinned or key in table.kept], pins=True)
        self.save_records(outdated)

    async def _wait_for_eraser(self) -> bool:
        """Returns whether chunks may be written then: the erasure has not failed, and the disk is still open."""
        eraser = self._files.eraser
        eraser.resume()
        while eraser.task is not None:
            await asyncio.wait([eraser.task])
        return not (eraser.has_failed or self._is_closed)

    def _mark_in_use(self) -> None:
        self._files.records.mark(min(self._files.verifier.consistency, Consistency.ORDERED))

    async def _verify_and_erase(self) -> None:
        log.info("--disk %s has chunks of an earlier release: the purge reads them once to verify them", self.path)
        verifier = self._files.verifier
        try:
            await verifier.verify(list(self.index.order.chunks.values()), self._files.reader.check)
            self._erase_holes()
        finally:
            self._verifying = None
            self._has_failed_verification = verifier.consistency is Consistency.UNORDERED

    def _erase_holes(self) -> None:
        if self._has_remains:
            self._has_remains = False
            self._files.eraser.add((offset, size_bytes, None) for offset, size_bytes in self.index.extents.holes())

    def _check_files(self) -> None:
        """Take the disk out of service if the last background check found its files lost. Start the next check."""
        checking = self._checking
        volume = self._volume
        if volume is None or self.is_out or (checking is not None and not checking.done()):
            return

        if self.health.put_out_if_taken():
            return
        if checking is not None and checking.exception() is None and not checking.result():
            self.health.put_out(f"--disk {self.path}: its files were removed; restart the agent to create them again")
            return

        self._checking = self._checker.submit(volume.check)
        if self._errors_at_lock != self.health.errors:
            self._errors_at_lock = self.health.errors
            self.writer.submit(volume.lock_again)

    def _why_taken(self) -> str:
        taken_by = None if self.claim is None else self.claim.taken_by
        if taken_by is None:
            return ""

        remedy = "restart this agent, which then takes another slot" if self.is_slot else "give each its own directory"
        return (
            f"--disk {self.path}: the agent {taken_by.name!r} has opened it too, so this host has lost its lock in a "
            f"partition, or the file system locks only within a host; {remedy}"
        )

    def _held(self, keys: Iterable[bytes]) -> list[Chunk]:
        return [chunk for chunk in map(self.index.order.chunks.get, keys) if chunk is not None]

    def _writes_a_day(self) -> float:
        """Drive writes per day (DWPD), the unit of endurance ratings. On the first day, the writes so far."""
        days = max(1.0, (time.monotonic() - self._began_s) / 86_400)
        return round(self.counts["written_bytes"] / days / self.size_bytes, 3)

    def _reserve(self, chunk: Chunk, places: set[int], *, is_spare: bool) -> int:
        """Reserve a disk extent for `chunk`. Returns its offset, or a `ReserveRefusal`.

        `places`: the prompt positions (`Chunk.place`) of this write batch so far. This call adds the one of `chunk`.
        """
        is_retained = chunk.key in self._retention.pinned or chunk.key in self._retention.kept
        if not (is_spare or self.has(chunk.key)):
            self.spare.make_room(self.index, chunk)

        places.add(chunk.place)
        self.index.order.used_at(chunk.parent, chunk.used_s)
        offset = self.index.reserve_copy(
            self,
            chunk.key,
            chunk.space_id,
            chunk.size_bytes,
            parent=chunk.parent,
            evicts_kept=is_retained,
            position=Position(chunk.place, places),
        )

        if offset == ReserveRefusal.FULL and not self._has_refused:
            self._has_refused = True
            held = self.index.stats()
            warning = "--disk %s has no room for a chunk of %d bytes; %d of its %d chunks are pinned"
            log.warning(warning, self.path, chunk.size_bytes, held.pinned_chunks, held.chunks)
        return offset

    def _commit(self, chunk: Chunk, offset: int, *, is_written: bool) -> Chunk | None:
        """Commit the disk extent that was reserved for the in-memory `chunk`, or abandon it if the write failed.

        Returns the index entry of the disk copy, whose record is not written yet; None if the extent was abandoned.
        """
        key = chunk.key
        if not is_written or chunk.doomed:  # it was deleted meanwhile, or is corrupt
            self.index.abandon(self, key)

        used_s = chunk.used_s if math.isfinite(chunk.used_s) else time.monotonic()  # a demoted chunk has no age
        copy = self.index.commit(self, key, chunk.checksum, chunk.made_s, chunk.maker, used_s)
        if copy is None:
            self._files.eraser.add([(offset, chunk.size_bytes, None)])
            return None

        copy.may_end_prompt = chunk.may_end_prompt
        self._files.records.add(copy)
        self.index.retain([key], pins=True)
        if key in self._retention.finished:
            self.index.order.demote([key])
        return copy

    def _evicted(self, chunk: Chunk) -> None:
        self._files.verifier.discard(chunk)
        self.spare.discard([chunk.key])
        if chunk.doomed:
            self._files.records.deleted(chunk)
            self._files.eraser.add([(chunk.offset, chunk.size_bytes, chunk.record)])
        else:
            self._has_remains = True
            self._files.records.evicted(chunk)

        if self._removed is None:
            self._on_change([chunk], False)
        else:
            self._removed.append(chunk)

    @contextlib.contextmanager
    def _removing(self) -> Iterator[None]:
        """Report all chunks that the block removes in one call of `on_change`."""
        outer = self._removed
        removed = self._removed = []
        try:
            yield
        finally:
            self._removed = outer
            self._on_change(removed, False)

    def _save_spaces(self, spaces: dict[str, Any]) -> None:
        """Save the namespace descriptions, in the writer thread. Errors are only logged: they are just for display."""
        try:
            self._files.volume.save_spaces(spaces)
        except OSError as error:
            log.debug("--disk %s: %s", self.path, error.strerror)
