"""The single interface to the chunks of this node, in memory and on disk. Runs on the agent's event loop."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Collection, Sequence
from operator import attrgetter
from typing import Final

from kvmesh.agent.disk.tier import DiskTier
from kvmesh.agent.provenance.facts import Provenance
from kvmesh.agent.provenance.peer_labels import PeerLabels
from kvmesh.agent.store.chunk import Chunk
from kvmesh.agent.store.eviction import DEFERRED_S_MAX
from kvmesh.agent.store.retention import Keep
from kvmesh.agent.store.store import Store
from kvmesh.agent.tiers.handovers import Handovers
from kvmesh.agent.tiers.hints import RetentionHints
from kvmesh.agent.tiers.peer_reads import PeerReads
from kvmesh.base.turns import in_turns
from kvmesh.keys.label_sets import UNREADABLE_LABEL, label_set, mark_in, with_mark
from kvmesh.keys.namespace import ROOT_KEY
from kvmesh.keys.request_chain import RequestChain
from kvmesh.protocol.blobs import unpack_keys
from kvmesh.protocol.messages import KeepRequest

SWEEP_TURNS_MAX: Final = 16
"""The maximum number of `RetentionTable.sweep` calls per second. A pass over a million entries takes half a minute."""
CONFIRM_S: Final = 4.0
"""How long a delete waits for the disks to record it. Shorter than a client's timeout for the reply."""
RETRY_S: Final = 1.0
"""How long a step of a purge waits for a disk to write the records that have failed before."""
LABELS_READ_AT_ONCE: Final = 8192

_NO_PARENT: Final = frozenset({b"", ROOT_KEY})


class HeldChunks:
    """The chunks of one node."""

    def __init__(
        self, store: Store, disk: DiskTier, provenance: Provenance, on_delete: Callable[[Collection[bytes]], None]
    ) -> None:
        """`on_delete` cancels the fetches of deleted chunks."""
        self.provenance = provenance
        self.peers: PeerLabels
        """Exchanges labels with peers. Set once the node has its discovery."""
        self.retention = store.retention
        self.room_bytes = store.room_bytes
        self._on_delete = on_delete
        self._store = store
        self._disk = disk
        self._hints = RetentionHints(self.indexes, self.get, disk.offloader.discard)
        self.handovers = Handovers(self.get)
        self.peer_reads = PeerReads(store)

    # --- what is here ----------------------------------------------------------------------------------------------
    def get(self, key: bytes) -> Chunk | None:
        """A chunk in memory, or else on a responsive disk."""
        return self._store.get(key) or self._disk.get(key)

    def prefix_length(self, keys: Sequence[bytes], start: int = 0) -> int:
        """The index of the first chunk from `start` on that is not here."""
        return next((index for index in range(start, len(keys)) if not self.get(keys[index])), len(keys))

    async def wait_for(self, keys: Sequence[bytes], known: int, wait_s: float) -> list[int] | None:
        """See `Handovers.wait_for`."""
        self.peer_reads.expect(keys, "handover")
        return await self.handovers.wait_for(keys, known, wait_s)

    def indexes(self) -> list[Store]:
        """The store of the memory, then that of each disk that no other agent has taken."""
        return [self._store, *(disk.index for disk in self._disk.disks if not disk.is_taken)]

    @property
    def disk_bytes(self) -> int:
        """The size of the disks that take chunks."""
        return sum(disk.size_bytes for disk in self._disk.usable)

    def hottest(self) -> list[Chunk]:
        """The chunks in memory and on the disks, by their last use. A chunk may be listed once for each."""
        chunks = [chunk for store in self.indexes() for chunk in store.hottest()]
        return sorted(chunks, key=attrgetter("used_s"), reverse=True)

    def is_in_memory(self, key: bytes) -> bool:
        """Whether a get needs no disk for this chunk."""
        return self._store.get(key) is not None

    def is_kept(self, key: bytes) -> bool:
        """Whether a retention hint is in effect for the chunk: some tier has a copy within its retention budget."""
        return any(store.get(key) in store.kept.chunks for store in self.indexes())

    def has_own_pin(self, key: bytes) -> bool:
        """Whether a local client has pinned the chunk, and no drain is about to hand the pin to a peer."""
        return key in self.retention.pinned and key not in self.retention.adopted and not self._store.is_draining

    def is_unwritten(self, key: bytes) -> bool:
        """Whether the chunk is queued for offloading, and some disk is writable."""
        return key in self._disk.offloader and any(disk.takes_chunks for disk in self._disk.disks)

    def reread(self, keys: Sequence[bytes]) -> int:
        """See `DiskTier.reread`."""
        return self._disk.reread(keys)

    def keep_room_bytes(self) -> int:
        """The number of bytes that retention hints may still protect.

        If there are usable disks, their budget applies instead of the memory's, since they hold what memory evicts.
        """
        stores = [disk.index for disk in self._disk.usable] or [self._store]
        return min(store.kept.room_bytes - store.kept.kept_bytes for store in stores)

    # --- labels ----------------------------------------------------------------------------------------------------
    def label(self, chain: Sequence[bytes], label: str, *, may_come: bool = True) -> None:
        """Label all copies of these chunks. `may_come`: missing chunks may be about to be saved on this node."""
        if not label:
            return

        table = self.retention.labels
        holds = self.retention.holds
        labels = label_set(label)
        table.expect(chain, time.monotonic())
        changed = table.add(chain, labels)

        absent = [] if may_come else [key for key in chain if not holds(key)]
        self.peers.tell(list(dict.fromkeys([*changed, *absent])), labels)

    async def label_copies(self, chain: Sequence[bytes], label: str) -> bool:
        """Label these chunks here and on all their holders, and wait for those. Returns whether one lacked it here."""
        labels = label_set(label)
        table = self.retention.labels
        was_unlabelled = any(table.sets.get(key, 0) & labels != labels for key in chain)

        table.add(chain, labels)
        self.peers.tell(chain, labels)
        await self.peers.settle()
        return was_unlabelled

    def mark(self, keys: Sequence[bytes], mark: int) -> None:
        """Give all copies of these pages a salt mark, and those that are about to be saved on this node."""
        table = self.retention.labels
        unmarked = [key for key in keys if not mark_in(table.sets.get(key, 0))]
        labels = with_mark(0, mark)

        table.expect(unmarked, time.monotonic())
        table.add(unmarked, labels)
        self.peers.tell(unmarked, labels)

    async def labelled(self, label: str, *, for_purge: bool = False) -> list[bytes]:
        """The keys that have `label` on this node, plus those whose copies on peers may lack it (see `provenance`).

        `for_purge`: keep them under the label until its purge is complete, also once this node has deleted them.
        """
        sets = self.retention.labels.sets
        wanted = label_set(label)
        found: dict[bytes, None] = {}
        async for keys in in_turns(list(self.provenance.unconfirmed.get(label, ())), LABELS_READ_AT_ONCE):
            found.update(dict.fromkeys(keys))

        async for keys in in_turns(list(sets), LABELS_READ_AT_ONCE):
            labelled = [key for key in keys if sets.get(key, 0) & wanted == wanted]
            found.update(dict.fromkeys(labelled))
            if for_purge:
                self.provenance.add_unconfirmed(label, labelled)
        return list(found)

    # --- use -------------------------------------------------------------------------------------------------------
    def requested(self, chain: RequestChain, *, hit_chunks: int, repeated_chunks: int, is_handover: bool) -> None:
        """Count a request as an access to its chunks, even if the engine's own prefix cache supplies them.

        `hit_chunks`, `is_handover`: see `DiskTier.asked`. `repeated_chunks`: see `kvmesh.keys.request_chain`.
        """
        self._hints.next_turn(chain.keys)
        self.retention.used(chain.keys)
        self._link(chain)
        self._note_prompt(chain.keys[:repeated_chunks] if chain.checkpoints is None else ())

        superseded = chain.superseded()
        self._store.touch(chain.needed(), is_hit=True)
        self._store.order.supersede(superseded)
        self._disk.cancel_superseded(superseded)
        self._disk.asked(chain.keys, hit_chunks, superseded, is_handover=is_handover)

    def awaited(self, chain: RequestChain) -> None:
        """Keep the chunks of a queued request recent. A lease instead would let a long queue block all saves."""
        if chain.checkpoints is not None:
            self._link(chain)
        for store in self.indexes():
            store.touch(chain.needed())

    def read_by_peer(self, key: bytes) -> None:
        """Record that a peer begins to read a chunk."""
        purpose = self.peer_reads.purpose_of(key)
        if purpose not in ("copy", "probe"):
            self._store.order.duplicates.read_by_peer(key)
        if purpose == "request":
            self._hints.next_turn([key])
            self._disk.want([key])  # a second request (the first saved it) qualifies the chunk for disk

    def served(self, asked: Sequence[bytes], found: Sequence[bytes]) -> None:
        """After a lookup or get: count `asked` for ``--disk-write asked``, and mark `found` as used on the disks."""
        self._note_prompt(asked)
        self._disk.asked(asked)
        self._disk.touch(found, is_hit=True)

    def last_use(self, key: bytes) -> float:
        """When a chunk was last used, in any tier."""
        copies = filter(None, (store.get(key) for store in self.indexes()))
        return max((chunk.used_s for chunk in copies), default=-math.inf)

    # --- retention -------------------------------------------------------------------------------------------------
    def keep(self, chain: RequestChain, request: KeepRequest) -> int:
        """Apply the label and retention hint of `request`. Returns how many chunks of the chain are here."""
        if request.label:
            self.label(self._maybe_stored(chain), request.label, may_come=False)
        if request.label not in ("", UNREADABLE_LABEL):
            self.provenance.name(chain.needed(), request.label)

        if request.keep_s:
            keep = Keep(time.monotonic() + request.keep_s, request.until_used, request.label)
            self._hints.keep(chain, keep, request.prompt_end)
        elif request.keep_s is not None:
            self._hints.finish(chain.keys, unpack_keys(request.beside))
        return sum(self.get(key) is not None for key in chain.keys)

    def admitted(self, chunk: Chunk) -> None:
        """Pass a chunk that has entered memory on to pending hints, the offloader and waiting handovers."""
        self._hints.admitted(chunk.key)
        self._disk.admitted(chunk)
        self.handovers.admitted(chunk.key)

    def unpin(self, keys: Sequence[bytes]) -> int:
        """Let chunks be evicted again. Returns how many of them are here."""
        self._hints.forget(keys)
        for disk in self._disk.disks:
            disk.unpin_later(keys)
        return self.retention.unpin(keys)

    async def sweep_retention(self) -> None:
        """Continue the pass over a large retention table that `sweep` began, yielding to the event loop as it goes."""
        for _ in range(SWEEP_TURNS_MAX):
            await asyncio.sleep(0)
            if not self.retention.unswept:
                return
            self.retention.sweep(time.monotonic())

    def sweep(self, now: float) -> None:
        """Expire pending hints, retention, TTLs and pending labels, and run each disk's periodic checks."""
        self._hints.awaited.expire(now)
        self.retention.sweep(now)
        self.retention.labels.sweep(now, self._store.is_written)

        for store in self.indexes():
            store.order.settle(DEFERRED_S_MAX)
        for disk in self._disk.disks:
            disk.sweep()

    # --- deleting --------------------------------------------------------------------------------------------------
    def delete(self, keys: Collection[bytes]) -> int:
        """Remove chunks from all tiers, with their slices and transfers in flight. Returns how many were here. The
        delete survives a crash once `confirm` has returned."""
        keys = set(keys)
        self._hints.forget(keys)
        count = self.retention.delete(keys)
        self._on_delete(keys)
        return count

    def disks_away(self) -> list[str]:
        """The paths of the disks that are unavailable, so that a delete cannot remove chunks from them."""
        return [str(disk.path) for disk in self._disk.disks if disk.may_keep_deleted]

    async def confirm(self, *, syncs: bool = False, is_patient: bool = False) -> list[str]:
        """Wait until the disks have recorded all deletes. Returns the paths of those that may still have the chunks.

        `syncs`: also sync the devices, so that the deletes survive a power loss.
        `is_patient`: wait for a busy disk for as long as it does not hang.
        """
        away = self.disks_away()
        flushes = {
            str(disk.path): asyncio.wrap_future(disk.flush(syncs=syncs))
            for disk in self._disk.disks
            if not (disk.may_keep_deleted or disk.is_out)
        }
        unconfirmed = set(flushes)
        while unconfirmed.difference(self.disks_away()):
            await asyncio.wait(flushes.values(), timeout=CONFIRM_S)
            unconfirmed = {path for path, flush in flushes.items() if not flush.done()}
            if not is_patient:
                break
        return sorted({*away, *self.disks_away(), *unconfirmed})

    async def retry_failed(self) -> None:
        """Take up the deletes and erasures that I/O errors have left, so that a disk that is back is not away."""
        retries = filter(None, (disk.retry_failed() for disk in self._disk.disks))
        if flushes := [asyncio.wrap_future(retry) for retry in retries]:
            await asyncio.wait(flushes, timeout=RETRY_S)

    def erase_free(self) -> None:
        """Overwrite the free ranges of memory and disks, which may still have the bytes of earlier chunks."""
        self._store.erase_free()
        for disk in self._disk.disks:
            disk.erase_free()

    @property
    def is_erasing(self) -> bool:
        """Whether memory or a disk still has bytes of deleted chunks, other than those that are still being read."""
        return self._store.is_erasing or any(disk.is_erasing for disk in self._disk.disks)

    # --- internals -------------------------------------------------------------------------------------------------
    def _note_prompt(self, keys: Sequence[bytes]) -> None:
        """A chunk that is saved later enters memory first, and its copies inherit the note."""
        if keys:
            for store in [store for store in self.indexes() if store.get(keys[-1])] or [self._store]:
                store.order.chains.note_prompt_end(keys[-1])

    def _link(self, chain: RequestChain) -> None:
        """Correct the parents of a request's chunks in all tiers."""
        _correct_parents(self._store, chain)
        for disk in self._disk.disks:
            if changed := _correct_parents(disk.index, chain):
                disk.save_records(changed)

    def _maybe_stored(self, chain: RequestChain) -> Sequence[bytes]:
        """The keys of a chain, without the windows and states that no node has."""
        superseded = chain.superseded()
        holds = self.retention.holds
        return [key for key in chain.keys if key not in superseded or holds(key) or self.peers.is_held(key)]


def _correct_parents(store: Store, chain: RequestChain) -> list[bytes]:
    """Make each chunk's parent the chunk that it is useless without. Returns the keys that have changed.

    A chunk that was loaded as the first of a transient piece has no parent, so its prefix could be evicted before it.
    The first chunk of a checkpoint must have none, or it would keep a superseded checkpoint recent.
    """
    keys = chain.keys
    get = store.order.chunks.get
    if chain.checkpoints is None:
        links = zip(map(get, keys[1:]), keys, strict=False)
        wrong = [(chunk, parent) for chunk, parent in links if chunk is not None and chunk.parent in _NO_PARENT]
    else:
        needed = set(chain.checkpoints)
        firsts = filter(None, (get(keys[index]) for index in needed if index - 1 not in needed))
        wrong = [(chunk, ROOT_KEY) for chunk in firsts if chunk.parent not in _NO_PARENT]

    for chunk, parent in wrong:
        store.order.set_parent(chunk, parent)
    return [chunk.key for chunk, _ in wrong]
