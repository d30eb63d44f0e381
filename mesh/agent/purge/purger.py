"""Applies the purge log to one agent's memory and disks: rules 1 and 2 of `log`.

A tombstone goes through three stages:

    pending    The agent serves no match. It deletes them when nothing can bring one any more: its engines have stopped
               saving them, and its earlier reads from peers have ended. If that takes long, it deletes them twice.
    applied    The matches are deleted, and new ones are stored as usual.
    erased     Their bytes are overwritten, and each disk has recorded that.

Runs on the agent's event loop, and yields between batches so that engines are still served.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections import ChainMap
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, Protocol

from kvmesh.agent.disk.disk import Disk
from kvmesh.agent.purge.matching import Matcher
from kvmesh.agent.store.chunk import Chunk
from kvmesh.agent.store.store import Store
from kvmesh.agent.tiers.held_chunks import HeldChunks
from kvmesh.base.bounded import BoundedDict
from kvmesh.base.turns import in_turns
from kvmesh.base.wording import counted
from kvmesh.keys.label_sets import PENDING, SATURATED_BITS, mark_in, with_mark, without_mark
from kvmesh.node.purges.log import PurgeLog
from kvmesh.node.purges.log_file import LogFile
from kvmesh.protocol.queries.purge_log import LogEntry, Tombstone

log = logging.getLogger(__name__)

READ_AT_ONCE: Final = 8192
DELETED_AT_ONCE: Final = 512
"""How many chunks to delete before yielding to the event loop: a few milliseconds of work."""
QUIET_WAIT_S: Final = 3.0
"""How long the first deletion waits for engines and reads."""
POLL_S: Final = 0.02
SAVE_S: Final = 2.0
RETRY_S: Final = 10.0
"""The pause before an erasure that a disk has failed is tried again."""
TALLIES_MAX: Final = 256
UNKNOWN_ENGINE_S: Final = 60.0
"""How long an engine's workers may have saved chunks before its report arrives."""


class TaggedPrompts(Protocol):
    """The keys that the agent keeps for routers: see `kvmesh.agent.usage.reported_prompts`."""

    def tags(self) -> list[bytes]: ...

    def forget_if(self, tag: bytes, is_purged: Callable[[bytes, Sequence[bytes]], bool]) -> None: ...


@dataclass(slots=True)
class Tally:
    """What a purge that is still running knows on this agent."""

    listed: dict[bytes, Tombstone] = field(default_factory=dict)
    """The chunks that match on some agent. The copies here may lack the label or the mark."""
    chunks: int = 0
    size_bytes: int = 0
    shared: int = 0
    """How many of `chunks` have too many labels to tell apart, so that any label may match them."""


@dataclass(slots=True)
class _Pending:
    tombstone: Tombstone
    listed: dict[bytes, Tombstone]
    have_reads_ended: Callable[[], bool]
    delete_at_s: float | None
    """None after the first deletion."""
    made_since_s: float
    """If it is taken up again, it covers only the chunks in memory that were saved from this Unix time on."""


class NodePurger:
    """Deletes what `log` says.

    `fenced_version`: returns the version of the log up to which this agent's engines save no more matches.
    `open_reads`: returns a function that tells whether the reads that are open now have ended.
    """

    def __init__(
        self,
        log: PurgeLog,
        held: HeldChunks,
        prompts: TaggedPrompts,
        fenced_version: Callable[[], float],
        open_reads: Callable[[], Callable[[], bool]],
    ) -> None:
        self.tallies: BoundedDict[str, Tally] = BoundedDict(TALLIES_MAX)
        """By a tombstone's id."""
        self.unerased_files: list[str] = []
        """The disks and files that the last erasure has not reached."""
        self._log = log
        self._held = held
        self._memory = held.indexes()[0]
        self._prompts = prompts
        self._fenced_version = fenced_version
        self._open_reads = open_reads

        self._disks: dict[Disk, tuple[LogFile, set[str]]] = {}
        """The open disks, each with its file and the ids of the tombstones that it has applied."""
        self._pending: dict[str, _Pending] = {}
        self._matchers: dict[float, Matcher] = {}
        self._listed: Mapping[bytes, Tombstone] = {}
        """Both for the pending tombstones; the matchers by `_Pending.made_since_s`."""
        self._unerased: set[str] = set()
        self._erasing: set[str] = set()
        self._has_pending = asyncio.Event()
        self._has_unerased = asyncio.Event()
        log.listeners.append(self._on_entries)

    def is_busy(self, tombstone: Tombstone) -> bool:
        """Whether the agent has more to delete or to erase, unless it waits only for engines."""
        pending = self._pending.get(tombstone.id)
        is_deleting = pending is not None and (pending.delete_at_s is not None or self._is_fenced(pending))
        return is_deleting or tombstone.id in self._unerased or tombstone.id in self._erasing

    def may_lend(self, chunk: Chunk) -> bool:
        """False for a chunk that was just fetched, if a pending purge needs its labels: they have yet to arrive."""
        if not (self._pending and self._labels_of(chunk) & PENDING):
            return True
        return not any(matcher.needs_labels(chunk.space_id) for matcher in self._matchers.values())

    def note_engine(self, fenced_version: int) -> None:
        """Take up the tombstones again that were applied while this engine was unknown: it may have saved matches."""
        if fenced_version < self._log.tombstone_version:
            entries = [entry for _, entry in self._log.since(fenced_version)]
            self._on_entries(entries, made_since_s=time.time() - UNKNOWN_ENGINE_S)

    async def open_disk(self, disk: Disk, file: LogFile) -> None:
        """Apply what a disk has missed, and only then let it serve."""
        applied = set(file.erased)
        # A new disk has nothing to erase. It records that first, or a crash would expose its chunks to past purges.
        if disk.is_new and (past := self._log.tombstones.keys() - self._pending.keys()):
            file.note_erased(past)
            await file.flush(SAVE_S)

        while missed := [tombstone for id_, tombstone in self._log.tombstones.items() if id_ not in applied]:
            await self._delete(missed, [disk.index])
            applied.update(tombstone.id for tombstone in missed)
            self._unerased.update(tombstone.id for tombstone in missed)

        self._disks[disk] = file, applied - (self._pending.keys() - file.erased)
        disk.is_held_back = False
        self._has_unerased.set()

    async def apply(self) -> None:
        """Delete the matches of the pending tombstones. Never returns."""
        while True:
            await self._has_pending.wait()
            now = time.monotonic()
            quiet = [each for each in self._pending.values() if self._is_fenced(each) and each.have_reads_ended()]
            late = [each for each in self._pending.values() if each.delete_at_s is not None and now > each.delete_at_s]
            if not (quiet or late):
                await asyncio.sleep(POLL_S)
                continue

            due = {each.tombstone.id: each for each in (*quiet, *late)}
            await self._held.peers.settle()  # the chunks that were just fetched get their labels
            for made_since_s, tombstones in _by_age(due.values()).items():
                if made_since_s:
                    await self._delete(tombstones, [self._memory], made_since_s)
                else:
                    await self._delete_everywhere({tombstone.id: tombstone for tombstone in tombstones})

            for each in late:
                each.delete_at_s = None
            for each in quiet:
                del self._pending[each.tombstone.id]
                for _, applied in self._disks.values():
                    applied.add(each.tombstone.id)

            self._withhold()
            self._unerased.update(due)
            self._has_unerased.set()

    async def erase(self) -> None:
        """Overwrite what the deletes have freed, and record that on the disks. Never returns."""
        held = self._held
        while True:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._has_unerased.wait(), RETRY_S if self.unerased_files else None)
            self._has_unerased.clear()

            self._erasing |= self._unerased
            self._unerased = set()
            behind = {disk: applied - file.erased for disk, (file, applied) in self._disks.items() if not disk.is_out}
            if not (self._erasing or any(behind.values()) or self.unerased_files):
                continue

            await held.retry_failed()
            away = await held.confirm(is_patient=True)
            held.erase_free()
            while held.is_erasing:  # noqa: ASYNC110 - the disks have no event for this
                await asyncio.sleep(POLL_S)
            await held.provenance.flush(SAVE_S)  # a busy disk finishes these writes before it confirms
            away += await held.confirm(syncs=True, is_patient=True)

            self.unerased_files = [str(disk.path) for disk in behind if str(disk.path) in away]
            self.unerased_files += await held.provenance.flush(SAVE_S)
            for disk, erased in behind.items():
                if erased and str(disk.path) not in away:
                    file, applied = self._disks[disk]
                    file.note_erased(erased)
                    applied.intersection_update(self._log.tombstones)
            self._erasing = set()

    async def scan(
        self, matcher: Matcher, listed: Mapping[bytes, Tombstone], stores: Iterable[Store], made_since_s: float = 0.0
    ) -> tuple[dict[bytes, tuple[Tombstone, int]], int]:
        """The matches in `stores` by key, with their tombstones and sizes; and how many chunks are of unknown owner."""
        sets = self._held.retention.labels.sets
        matches = {}
        unknown = set()
        for chunks, flags in [candidates for store in stores for candidates in _candidates(matcher, store)]:
            async for some in in_turns(chunks, READ_AT_ONCE):
                for chunk in some:
                    key = chunk.whole or chunk.key
                    tombstone, unsure = matcher.verdict(chunk.space_id, sets.get(key, 0) | flags)
                    if (match := tombstone or listed.get(key)) and (flags or chunk.made_s >= made_since_s):
                        matches[key] = match, chunk.size_bytes
                    elif unsure:
                        unknown.add(key)
        return matches, len(unknown)

    def add_up(self, tally: Tally, key: bytes, tombstone: Tombstone, size_bytes: int) -> None:
        """Count a match, before it is deleted."""
        tally.chunks += 1
        tally.size_bytes += size_bytes
        if tombstone.by == "label":
            tally.shared += without_mark(self._held.retention.labels.sets.get(key, 0)).bit_count() > SATURATED_BITS

    def _on_entries(self, entries: Sequence[LogEntry], made_since_s: float = 0.0) -> None:
        new = [entry for entry in entries if isinstance(entry, Tombstone) and entry.id not in self._pending]
        if not new:
            return

        have_reads_ended = self._open_reads()
        delete_at_s = time.monotonic() + QUIET_WAIT_S
        for tombstone in new:
            tally = self.tallies.get(tombstone.id) or Tally()
            self._pending[tombstone.id] = _Pending(tombstone, tally.listed, have_reads_ended, delete_at_s, made_since_s)
        self._withhold()

    def _withhold(self) -> None:
        tombstones = [each.tombstone for each in self._pending.values()]
        groups = _by_age(self._pending.values())
        self._matchers = {since_s: Matcher(group, self._held.provenance) for since_s, group in groups.items()}
        self._listed = self._listed_for(tombstones)
        self._memory.is_withheld = self._is_covered if tombstones else None
        if tombstones:
            self._has_pending.set()
        else:
            self._has_pending.clear()

    def _is_covered(self, chunk: Chunk) -> bool:
        labels = self._labels_of(chunk)
        matchers = (matcher for since_s, matcher in self._matchers.items() if chunk.made_s >= since_s)
        is_match = any(matcher.verdict(chunk.space_id, labels)[0] for matcher in matchers)
        return is_match or (chunk.whole or chunk.key) in self._listed

    def _labels_of(self, chunk: Chunk) -> int:
        return self._held.retention.labels.sets.get(chunk.whole or chunk.key, 0)

    def _is_fenced(self, pending: _Pending) -> bool:
        return self._log.version_of(pending.tombstone) <= self._fenced_version()

    def _listed_for(self, tombstones: Iterable[Tombstone]) -> ChainMap[bytes, Tombstone]:
        """A view, since a label may have a million keys."""
        pending = filter(None, (self._pending.get(tombstone.id) for tombstone in tombstones))
        return ChainMap(*(each.listed for each in pending if each.listed))

    async def _delete_everywhere(self, due: Mapping[str, Tombstone]) -> None:
        """A disk has applied a tombstone already if its file has told it to this agent."""
        disks = {disk: applied for disk, (_, applied) in self._disks.items() if not disk.is_taken}
        lacking_all = [disk for disk, applied in disks.items() if applied.isdisjoint(due)]
        await self._delete(due.values(), [self._memory, *(disk.index for disk in lacking_all)])

        for disk, applied in disks.items():
            if disk not in lacking_all and (missed := [due[id_] for id_ in due.keys() - applied]):
                await self._delete(missed, [disk.index])

    async def _delete(
        self, tombstones: Collection[Tombstone], stores: Sequence[Store], made_since_s: float = 0.0
    ) -> None:
        """Delete what matches in `stores`, with its copies in the other tiers, its tags and its display names."""
        facts = self._held.provenance
        matcher = Matcher(tombstones, facts)
        listed = self._listed_for(tombstones)
        matches, _ = await self.scan(matcher, listed, stores, made_since_s)
        await self._forget_prompts(matcher, [matches, *listed.maps])

        async for keys in in_turns(list(matches), DELETED_AT_ONCE):
            for key in keys:
                tombstone, size_bytes = matches[key]
                if tally := self.tallies.get(tombstone.id):
                    self.add_up(tally, key, tombstone, size_bytes)
            self._held.delete(keys)

        for of_one_purge in listed.maps:  # a chunk that is not held may still have a label, or be on its way
            async for keys in in_turns(list(of_one_purge), DELETED_AT_ONCE):
                if others := [key for key in keys if key not in matches]:
                    self._held.delete(others)

        if matches:
            log.info("deleted %s for %s", counted(len(matches), "chunk"), counted(len(tombstones), "purge"))

        tags = {tombstone.value for tombstone in tombstones if tombstone.by in ("label", "all")}
        if tags:
            facts.forget_names(None if "" in tags else tags, self._held.retention.holds)

    async def _forget_prompts(self, matcher: Matcher, purged: Sequence[Mapping[bytes, object]]) -> None:
        """Delete the tags (content hashes) of all prompts that may match, even if their chunks are gone: a leftover tag
        would let someone confirm a guessed prompt. Deleting a tag needlessly only costs a router one tokenization."""
        sets = self._held.retention.labels.sets

        def is_purged(space_id: bytes, keys: Sequence[bytes]) -> bool:
            mark = mark_in(sets.get(keys[0], 0)) if keys else 0
            may_match = any(matcher.verdict(space_id, with_mark(0, mark)))
            return may_match or not all(chunks.keys().isdisjoint(keys) for chunks in purged)

        async for tags in in_turns(self._prompts.tags(), DELETED_AT_ONCE):
            for tag in tags:
                self._prompts.forget_if(tag, is_purged)


def _by_age(pending: Iterable[_Pending]) -> dict[float, list[Tombstone]]:
    groups: dict[float, list[Tombstone]] = {}
    for each in pending:
        groups.setdefault(each.made_since_s, []).append(each.tombstone)
    return groups


def _candidates(matcher: Matcher, store: Store) -> list[tuple[list[Chunk], int]]:
    """The held and the arriving chunks that are worth a test, each list with the flag that its labels lack."""
    has_candidates = any(map(matcher.may_match, store.space_bytes))
    arriving = [chunk for chunk in store.arriving() if chunk.space_id]  # the others are clients' scratch memory
    return [(list(store.order.chunks.values()) if has_candidates else [], 0), (arriving, PENDING)]
