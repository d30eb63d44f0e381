"""The disk tier: a node's disks as one more source for fetches, and the policy for offloading to them.

A get takes the chunks that are in the arena, and fetches the rest. A fetch treats the disks like a peer: with a
measured bandwidth, a cost and a deadline, alongside the peers that have the same chunks. So `DiskTier` has the methods
of a transport (`start`, `backend`). A chunk that is read goes into the arena, and stays on disk.

With ``--disk-write asked``, a full disk takes only chunks that two requests have needed, on whichever nodes, and those
that are pinned or retained. Other chunks get its free space. ``all`` writes every chunk. Tails are never written: they
are useless after the next turn, and their small extents would fragment a disk. `offloader` does the writing. A node
without a disk has an empty tier.

Runs on the agent's event loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import itertools
import logging
import time
from collections.abc import Awaitable, Callable, Collection, Container, Iterable, Iterator, Sequence
from concurrent.futures import Future
from typing import Any, Final

from kvmesh.agent.disk.asked import PROVING_RUN, AskedKeys, stored_length
from kvmesh.agent.disk.batches import READ_BYTES_MAX, READ_CHUNKS_MAX, batched
from kvmesh.agent.disk.disk import DISK_READ_THREADS, Disk
from kvmesh.agent.disk.offloader import Offloader
from kvmesh.agent.store.chains import lineage
from kvmesh.agent.store.chunk import Chunk
from kvmesh.agent.store.store import Store
from kvmesh.base import syscalls
from kvmesh.base.turns import in_turns
from kvmesh.discovery.journal.map import ClusterMap
from kvmesh.keys.namespace import part_key
from kvmesh.protocol.arena import Arena
from kvmesh.protocol.responses.agent_stats import OWN_DISK, DiskTierStats
from kvmesh.transport.interface import CancelRead, Landing, OnLandings, OnReadEnded, Outcome, Reader, Want

STATES: Final = ("used", "read only", "loading", "waits", "hangs", "out of use")
TOLD_AT_ONCE: Final = 2000
"""The batch size, in chunks per event loop iteration, for publishing a disk's contents to peers or withdrawing them."""
ROOM_WAIT_S: Final = 0.01
"""How long a read for a peer pauses if memory is full of chunks in use. The transport then retries."""

log = logging.getLogger(__name__)


class _Read:
    """One disk read of a fetch. `ended` is called once, when no thread can write to its buffers any more."""

    def __init__(self, landed: OnLandings, ended: OnReadEnded, on_chunk: Callable[[Want], None]) -> None:
        """`on_chunk` is called after the read of each chunk."""
        self._on_chunk = on_chunk
        self._landed = landed
        self._ended = ended
        self._pending: dict[int, Future[None]] = {}
        """The batches, by the index of their first chunk."""
        self._is_cancelled = False

    def begin(self, disk: Disk, batch: Sequence[tuple[int, Want]]) -> None:
        """Read a batch of chunks, each with its index in the read."""
        self._pending[batch[0][0]] = disk.read([want for _, want in batch], functools.partial(self._land, batch))

    def cancel(self) -> None:
        """Cancel the batches that no thread has begun to read. Running reads finish."""
        self._is_cancelled = True
        for index in [index for index, future in self._pending.items() if future.cancel()]:
            del self._pending[index]
            if not self._pending:
                asyncio.get_running_loop().call_soon(self._ended)

    def _land(self, batch: Sequence[tuple[int, Want]], results: Sequence[tuple[Outcome, int]]) -> None:
        del self._pending[batch[0][0]]
        if not self._is_cancelled:
            self._landed([Landing(index, *result) for (index, _), result in zip(batch, results, strict=True)])
            for _, want in batch:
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
        is_tail: Callable[[bytes], bool],
    ) -> None:
        """`store`: the chunks in `arena`. `on_change` is called with chunks added to a disk or removed from it.
        `is_tail`: whether the namespace with an id has tails."""
        self.disks = disks
        self.is_tail = is_tail
        self.cluster: ClusterMap
        """Set once the node has its discovery."""
        self.opening = list(disks)
        """The disks whose chunks and provenance `load` has yet to read, and that have not failed."""
        self._opening_changed = asyncio.Event()
        self.offloader = Offloader(disks, arena, store, self.is_storable)
        self._on_change = on_change

        self._bringing: dict[bytes, asyncio.Task[None]] = {}
        self._arena = arena
        self._store = store
        self._retention = store.retention
        self._asked = AskedKeys() if disks and not writes_all else None
        self._withheld: set[bytes] = set()
        if disks:
            store.retention.tiers.append(self)

    @property
    def usable(self) -> list[Disk]:
        """The disks that accept writes."""
        return [disk for disk in self.disks if disk.takes_chunks]

    def stats(self) -> DiskTierStats:
        """The offloading backlog, the sums over all disks, and the state of each."""
        disks = [disk.stats() for disk in self.disks]
        return {
            "unwritten_chunks": self.offloader.unwritten,
            "lost_chunks": self.offloader.lost,
            "size_bytes": sum(disk["size_bytes"] for disk in disks),
            "chunk_bytes": sum(disk["chunk_bytes"] for disk in disks),
            "written": sum(disk["written"] for disk in disks),
            "read": sum(disk["read"] for disk in disks),
            "corrupt": sum(disk["corrupt"] for disk in disks),
            "errors": sum(disk["errors"] for disk in disks),
            "pinned_bytes": sum(disk["pinned_bytes"] for disk in disks),
            "states": {state.replace(" ", "_"): sum(disk["state"] == state for disk in disks) for state in STATES},
            "disks": disks,
        }

    # --- what it has -----------------------------------------------------------------------------------------------
    def get(self, key: bytes) -> Chunk | None:
        """A chunk on disk; None if it is on none."""
        disk = self._disk_of(key)
        return None if disk is None else disk.index.get(key)

    def prefix_length(self, keys: Sequence[bytes], start: int) -> int:
        """How many chunks of `keys` are on disk, from `start` on."""
        return sum(1 for _ in itertools.takewhile(self._disk_of, map(keys.__getitem__, range(start, len(keys)))))

    def backend(self, address: str) -> str:
        """See `Transport.backend`."""
        return "disk"

    def start(
        self, address: str, wants: Sequence[Want], *, lease_s: float, landed: OnLandings, ended: OnReadEnded
    ) -> CancelRead:
        """See `Transport.start`."""
        read = _Read(landed, ended, self._copy_origin)
        for disk, batch in self._batches([want.key for want in wants]):
            read.begin(disk, [(index, wants[index]) for index in batch])
        return read.cancel

    def bring(self, keys: Sequence[bytes], *, is_use: bool = True) -> asyncio.Future[Any] | None:
        """Read the chunks of `keys` that are only on disk into memory, for a peer. See `BringingSource.bring`, and
        `Disk.read` for `is_use`."""
        if not self.disks:
            return None

        missing = [key for key in keys if self._store.get(key) is None and self._disk_of(key)]
        if not missing:
            return None

        new = [key for key in dict.fromkeys(missing) if key not in self._bringing]
        for disk, batch in self._batches(new):
            self._bring_soon([new[index] for index in batch], disk, is_use=is_use)

        if is_use:
            self._store.touch_piece(keys)  # so that loading the missing chunks does not evict the others
        return asyncio.gather(*{self._bringing[key] for key in missing}, return_exceptions=True)

    def reread(self, keys: Sequence[bytes]) -> int:
        """Start replacing chunks in memory by their copies on disk, and return how many. Those that are in use, pinned
        or retained stay as they are."""
        in_memory = filter(None, map(self._store.get, dict.fromkeys(keys)))
        replaced = [chunk.key for chunk in in_memory if chunk.is_evictable and self._disk_of(chunk.key)]

        self._store.delete(set(replaced))
        self.bring(replaced)
        return len(replaced)

    def describe(self, space_id: str, description: Any) -> None:
        """Save a namespace's description on each disk, so that it can be published after a restart."""
        for disk in self.disks:
            disk.spaces.add(space_id, description)

    def forget_spaces(self, space_ids: Collection[str]) -> None:
        """Remove the descriptions of namespaces without chunks. A disk that is away may still have some."""
        for disk in self.disks:
            if not disk.may_keep_deleted:
                disk.spaces.remove(space_ids)

    # --- what happens in memory ------------------------------------------------------------------------------------
    def is_storable(self, chunk: Chunk) -> bool:
        """Whether disks take a chunk at all: it is neither a slice nor a tail."""
        return not (chunk.whole or self.is_tail(chunk.space_id))

    def admitted(self, chunk: Chunk) -> None:
        """Queue a chunk that has entered memory for offloading, if it is worth writing."""
        if not self.disks:
            return

        if on_disk := self.get(chunk.key):
            chunk.may_end_prompt |= on_disk.may_end_prompt
        if on_disk or chunk.key in self._withheld or not self.is_storable(chunk):
            return

        if self._is_wanted(chunk.key):
            self.offloader.add(chunk.key)
        elif chunk.key not in self._retention.finished:
            self.offloader.add_spare(chunk)

    @contextlib.contextmanager
    def withholding(self, keys: Collection[bytes]) -> Iterator[None]:
        """Do not offload these chunks as they arrive from a peer: they have yet to get their ages and labels."""
        self._withheld.update(keys)
        try:
            yield
        finally:
            self._withheld.difference_update(keys)

    def evicted(self, chunk: Chunk) -> None:
        """Cancel the write of a chunk that has left memory, and count it if it is lost."""
        if not (self.disks and self.offloader.discard(chunk.key)):
            return
        if not (chunk.doomed or chunk.is_duplicate) and self._disk_of(chunk.key) is None:
            self.offloader.lost += 1

    def asked(
        self,
        chain: Sequence[bytes],
        hit_chunks: int = 0,
        superseded: Container[bytes] = (),
        *,
        is_handover: bool = False,
    ) -> None:
        """Count one request for a chain or a piece of it, and offload the prefix that was requested before.

        `hit_chunks`: how many chunks were a cache hit, which proves an earlier request, on whichever node.
        `is_handover`: the chunks on other nodes were computed for this same request, so they prove nothing.
        """
        if self._asked is None:
            return

        proven_chunks = max(len(self._asked.add(chain)), hit_chunks)
        if not is_handover:
            proven_chunks = stored_length(self.cluster, chain, proven_chunks)

        proven = chain[:proven_chunks]
        if not proven:
            return

        # A long chain is requested in pieces. The previous piece may have ended with too few known keys to be admitted
        # (`PROVING_RUN`), so offload its last chunks too.
        before = itertools.islice(lineage(self._store.order.chunks, proven[0], set()), 1, 2 * PROVING_RUN)
        keys = [*reversed([chunk.key for chunk in before]), *proven]
        self.want([key for key in keys if key not in superseded])

    def want(self, keys: Sequence[bytes]) -> None:
        """Offload chunks that two requests have needed: at once, or when they enter memory."""
        if self._asked is None:
            return

        for disk in self.disks:
            disk.spare.discard(keys)

        unwritten = [key for key in keys if self._disk_of(key) is None]
        self._asked.want(key for key in unwritten if self._store.get(key) is None)
        for key in unwritten:
            self.offloader.add(key)

    def cancel_superseded(self, keys: Iterable[bytes]) -> None:
        """Cancel the queued writes of the superseded checkpoints among `keys`."""
        if self.offloader.unwritten:
            for chunk in filter(self._is_superseded, filter(None, map(self._store.get, keys))):
                self.offloader.discard(chunk.key)

    def touch(self, chain: Sequence[bytes], *, is_hit: bool = False) -> None:
        """Mark chunks as recently used on the disks, even if an engine got them from memory."""
        for disk in self.disks:
            disk.touch(chain, is_hit=is_hit)

    def used_at(self, key: bytes, used_s: float) -> None:
        """See `Disk.used_at`."""
        for disk in self.disks:
            disk.used_at(key, used_s)

    def is_obsolete(self, chunk: Chunk) -> bool:
        """Whether a chunk in memory will not be used again: it is finished, or a superseded checkpoint."""
        return chunk.key in self._retention.finished or self._is_superseded(chunk)

    # --- as a tier of the retention table ----------------------------------------------------------------------------
    def holds(self, key: bytes) -> bool:
        """See `Tier.holds`. A hung disk counts, too."""
        return any(disk.index.holds(key) for disk in self.disks)

    def retain(self, keys: Sequence[bytes], *, pins: bool = False) -> None:
        """See `Tier.retain`."""
        for disk in self.disks:
            disk.retain(keys)
        for key in filter(self._is_wanted, keys):
            self.offloader.add(key)

    def relabel(self, keys: Sequence[bytes]) -> None:
        """See `Tier.relabel`."""
        for disk in self.disks:
            disk.save_records(keys)

    def delete(self, keys: Collection[bytes]) -> set[bytes]:
        """See `Tier.delete`."""
        return set().union(*[disk.delete(keys) for disk in self.disks])

    # --- lifecycle -------------------------------------------------------------------------------------------------
    async def load(self, on_loaded: Callable[[Disk], Awaitable[None]]) -> None:
        """Load the disks, and publish their chunks to peers."""

        async def load(disk: Disk) -> None:
            try:
                chunks = await disk.load()
                if not disk.is_out:
                    await on_loaded(disk)
                    await self._publish(disk, chunks)
            except Exception:
                log.exception("internal error: --disk %s was not loaded", disk.path)

            self.opening.remove(disk)
            self._opening_changed.set()

        await asyncio.gather(*map(load, self.disks))
        if sum(disk.counts["loaded"] for disk in self.disks) > TOLD_AT_ONCE:
            await asyncio.to_thread(syscalls.trim_heap)  # release the memory that resizing the tables has freed

    async def wait_until_open(self, deadline: float, is_needed: Callable[[], bool] = lambda: True) -> None:
        """Wait until `deadline` for the disks that are still opening. `is_needed` is asked again after each disk."""
        with contextlib.suppress(TimeoutError):
            while self.opening and is_needed() and (left_s := deadline - time.monotonic()) > 0:
                paths = ", ".join(str(disk.path) for disk in self.opening)
                log.info("waiting up to %.0f s for --disk %s to open", left_s, paths)

                self._opening_changed.clear()
                async with asyncio.timeout(left_s):
                    await self._opening_changed.wait()

    async def _publish(self, disk: Disk, loaded: Sequence[Chunk]) -> None:
        """Assign the chunks that were loaded from a disk to their tenants, and publish them."""
        async for chunks in in_turns(loaded, TOLD_AT_ONCE):
            if disk.is_out:
                return

            held = [chunk for chunk in chunks if disk.index.get(chunk.key) is chunk]
            disk.index.order.update_tenants(held)
            self._on_change(held, True)

    def withdraw(self, disk: Disk) -> None:
        """Remove the chunks of a disk that is out of use from the peers' indexes."""
        chunks = list(disk.index.order.chunks.values())

        def withdraw_from(start: int) -> None:
            self._on_change(chunks[start : start + TOLD_AT_ONCE], False)
            if start + TOLD_AT_ONCE < len(chunks):
                asyncio.get_running_loop().call_soon(withdraw_from, start + TOLD_AT_ONCE)

        withdraw_from(0)

    async def save_memory(self, within_s: float) -> int:
        """At shutdown, offload the chunks that are only in memory, hottest first, for at most `within_s` seconds.

        Returns how many were not written because the time ran out, or because no disk takes writes.
        """
        order = self._store.order
        chunks = (chunk for chunk in order.hottest() if not chunk.whole)
        reusable = [chunk for chunk in chunks if not self.is_obsolete(chunk)]
        for chunk in reusable:
            self.used_at(chunk.key, chunk.used_s)

        await self.offloader.finish([chunk.key for chunk in reusable], within_s)
        return self.offloader.waiting

    async def close(self) -> None:
        """Close all disks, without waiting for a hung one."""
        self.offloader.stop()  # a later write would wait forever for a thread that has ended
        if all(await asyncio.gather(*(disk.close() for disk in self.disks))):
            await self.offloader.join()
            await asyncio.gather(*self._bringing.values(), return_exceptions=True)

    # --- internals -------------------------------------------------------------------------------------------------
    def _is_wanted(self, key: bytes) -> bool:
        """Whether the admission policy selects this chunk for offloading to disk."""
        table = self._retention
        if key in table.pinned or (key in table.kept and any(disk.index.kept.room_bytes for disk in self.disks)):
            return True
        if key in table.finished or key in self._withheld:
            return False
        return self._asked is None or self._asked.is_wanted(key)

    def _is_superseded(self, chunk: Chunk) -> bool:
        table = self._retention
        return chunk in self._store.order.superseded and chunk.key not in table.pinned and chunk.key not in table.kept

    def _batches(self, keys: Sequence[bytes]) -> Iterator[tuple[Disk, list[int]]]:
        """Group `keys` into read batches, as (disk, indexes into `keys`). Even a few keys are spread over threads."""
        chunks_max = min(READ_CHUNKS_MAX, -(-len(keys) // DISK_READ_THREADS))
        by_disk: dict[Disk, dict[int, int]] = {}
        for index, key in enumerate(keys):
            disk = self._disk_of(key) or self.disks[0]
            chunk = disk.index.get(key)
            by_disk.setdefault(disk, {})[index] = 0 if chunk is None else chunk.size_bytes

        for disk, sizes in by_disk.items():
            for batch in batched(sizes, sizes.__getitem__, chunks_max, READ_BYTES_MAX):
                yield disk, batch

    def _bring_soon(self, keys: Sequence[bytes], disk: Disk, *, is_use: bool) -> None:
        """Read a batch of chunks into memory for a peer."""

        def forget(_task: object) -> None:
            for key in keys:
                del self._bringing[key]

        task = asyncio.create_task(self._bring(keys, disk, is_use=is_use))
        task.add_done_callback(forget)
        self._bringing.update(dict.fromkeys(keys, task))

    async def _bring(self, keys: Sequence[bytes], disk: Disk, *, is_use: bool) -> None:
        owner = object()
        self._store.add_owner(owner)
        try:
            reserved = (self._room_for(owner, disk.index.get(key)) for key in keys)
            wants = [want for want in reserved if want is not None]
            if not wants:
                await asyncio.sleep(ROOM_WAIT_S)
                return

            landed: asyncio.Future[list[tuple[Outcome, int]]] = asyncio.get_running_loop().create_future()
            disk.read(wants, landed.set_result, is_use=is_use)
            for want, (outcome, checksum) in zip(wants, await landed, strict=True):
                if outcome is Outcome.LANDED:
                    on_disk = disk.index.get(want.key)
                    used_s = time.monotonic() if is_use or on_disk is None else on_disk.used_s
                    self._store.commit(owner, want.key, checksum, used_s=used_s)
                    self._copy_origin(want)
        finally:
            self._store.drop_owner(owner)

    def _room_for(self, owner: object, chunk: Chunk | None) -> Want | None:
        """Reserve memory for a chunk on disk. None if the chunk is gone, or memory has no room."""
        if chunk is None:
            return None

        # The peer needs each chunk only while it is sent, so a long prompt's later chunks may evict its prefix.
        key = chunk.key
        size_bytes = chunk.size_bytes
        offset = self._store.reserve_copy(
            owner, key, chunk.space_id, size_bytes, parent=chunk.parent, is_transient=True
        )
        if offset < 0:
            return None
        return Want(key, self._arena.view(offset, size_bytes))

    def _copy_origin(self, want: Want) -> None:
        """Copy a chunk's creation time and creator from its disk copy to the one just read into memory."""
        stored_key = want.key if want.part is None else part_key(want.key, want.part)
        on_disk = self.get(want.key)
        in_memory = self._store.get(stored_key)
        if on_disk is not None and in_memory is not None:
            in_memory.made_s = on_disk.made_s
            in_memory.maker = on_disk.maker

    def _disk_of(self, key: bytes) -> Disk | None:
        for disk in self.disks:
            if disk.has(key):
                return disk
        return None


class WithDisk:
    """Routes the reads of a fetch to this node's disks or to its peers, by their address."""

    def __init__(self, disk: DiskTier, transport: Reader) -> None:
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

    def _at(self, address: str) -> Reader:
        return self._disk if address == OWN_DISK else self._transport
