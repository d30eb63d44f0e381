"""Builds the responses to the peers that replicate this node's journal (its followers).

Each follower pulls with one request at a time, so no backlog builds up here for a slow one.

The node keeps no state for a follower, except while it reads a snapshot. A snapshot is fuzzy: each page is what the
node holds when the page is requested, and contains the seq of that moment. Nothing is frozen for it. Pages go
through the requested buckets in the order of the keys. So a page ends at one key, and a bucket may take several pages.

A large snapshot costs seconds of CPU time, so followers that join together share one (`_SharedSnapshot`).

Sans-IO. `kvmesh.discovery.journal.server` keeps the long polls.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from kvmesh.base.errors import ProtocolError
from kvmesh.base.units import MIB
from kvmesh.discovery.journal.journal import Journal
from kvmesh.discovery.journal.tally import Record
from kvmesh.discovery.limits import SNAPSHOT_PAGE_ENTRIES_MAX, SPACES_MAX
from kvmesh.discovery.messages import (
    Busy,
    Descriptions,
    DescriptionsRequest,
    Entries,
    EntriesRequest,
    Fingerprints,
    FingerprintsRequest,
    JournalRequest,
    SnapshotPage,
    SnapshotRequest,
    Stale,
)
from kvmesh.discovery.packing import DESCRIBE, HELD, NO_ENTRIES, Entry, EntryHeader, pack
from kvmesh.transport.limits import KEY_BYTES

SNAPSHOTS_AT_ONCE_MAX: Final = 8
"""The maximum number of peers that may download this node's snapshot concurrently."""
SNAPSHOT_IDLE_S: Final = 5.0
"""The idle timeout of a snapshot download: a peer that requests no page for this long loses its slot."""
SNAPSHOT_RETRY_S: Final = 0.5
"""How long a follower waits before it retries, if too many others are reading snapshots."""
DESCRIPTIONS_PAGE_BYTES_MAX: Final = 1 * MIB
SHARED_LAG_ENTRIES_MAX: Final = 16_384
"""A cached snapshot that lags the journal by more entries than this is not given to new followers: when a download
ends, the entries written since the snapshot must still be in the journal's ring buffer."""


@dataclass(slots=True)
class _SharedSnapshot:
    """A snapshot that is cached for several followers: a `Fingerprints` response and the pages built after it.

    A follower rejects pages that are older than the fingerprints it received. So a follower that arrives later gets the
    same cached fingerprints as the first one, then the same pages, and catches up from the journal afterwards.
    """

    fingerprints: Fingerprints
    seq: int
    """The journal's sequence number when `fingerprints` was computed."""
    until: float
    """The snapshot is dropped if no page is requested by this time."""
    followers: set[str] = field(default_factory=set)
    pages: dict[tuple[bytes, bytes], SnapshotPage] = field(default_factory=dict)
    """The cached pages, by `buckets` and `after` of their request."""
    key_bytes: int = 0
    """The size of the keys in all pages."""


class Publisher:
    """Builds the responses to the peers that replicate this journal. `JournalServer` keeps their long polls open."""

    def __init__(self, journal: Journal, *, page_entries: int = SNAPSHOT_PAGE_ENTRIES_MAX) -> None:
        self._journal = journal
        self._page_entries = page_entries
        self._readers: dict[str, float] = {}
        """The peers that are downloading a snapshot, and when each one's download slot expires."""
        self._last: tuple[tuple[int, int, int], Entries] | None = None
        """A one-item cache of the latest `Entries` response, as (key, response). The key is (journal seq, requested
        seq, limit)."""
        self._shared: _SharedSnapshot | None = None
        self.snapshots_served = 0
        self.snapshots_refused = 0

    def answer(
        self, request: JournalRequest, now: float
    ) -> Entries | Stale | Busy | Fingerprints | Descriptions | SnapshotPage | None:
        """The current response to `request`; None when the follower has all entries."""
        journal = self._journal
        if request.epoch != journal.epoch:
            return Stale(journal.head.to_bytes())
        if self._shared is not None and self._shared.until <= now:
            self._shared = None

        match request:
            case EntriesRequest():
                return self._entries(request)
            case FingerprintsRequest():
                return self._fingerprints(request.follower, now)
            case DescriptionsRequest():
                return self._descriptions(request)
            case SnapshotRequest():
                return self._page(request, now)

    def nothing_new(self) -> Entries:
        """The empty response to a long poll that ends without new entries."""
        head = self._journal.head
        return Entries(head.to_bytes(), head.seq + 1, NO_ENTRIES, [])

    def _entries(self, request: EntriesRequest) -> Entries | Stale | None:
        journal = self._journal
        if not journal.reaches(request.seq):
            return Stale(journal.head.to_bytes())

        cache_key = (journal.seq, request.seq, request.limit)
        if self._last is not None and self._last[0] == cache_key:
            return self._last[1]  # followers are answered together, and most of them need the same entries

        entries = _within_bytes(journal.since(request.seq, request.limit))
        if not entries:
            return None
        answer = Entries(
            journal.head.to_bytes(),
            request.seq + 1,
            pack((entry.header, entry.key) for entry in entries),
            [entry.description for entry in entries if entry.header.kind == DESCRIBE],
        )
        self._last = cache_key, answer
        return answer

    def _fingerprints(self, follower: str, now: float) -> Fingerprints:
        journal = self._journal
        current = Fingerprints(journal.head.to_bytes(), journal.fingerprints(), journal.descriptions.fingerprint)
        if len(journal.holdings) <= self._page_entries:
            self._shared = None
            return current

        # A follower that compares again has fallen behind the shared snapshot, or has found a mismatch.
        shared = self._shared
        if shared is not None and shared.pages and follower in shared.followers:
            shared.followers.remove(follower)
            return current

        if shared is None or not shared.pages or journal.seq - shared.seq > SHARED_LAG_ENTRIES_MAX:
            waiting = set() if shared is None or shared.pages else shared.followers
            shared = self._shared = _SharedSnapshot(current, journal.seq, now + SNAPSHOT_IDLE_S, waiting)

        shared.followers.add(follower)
        return shared.fingerprints

    def _descriptions(self, request: DescriptionsRequest) -> Descriptions:
        table = self._journal.descriptions
        ids: list[bytes] = []
        texts: list[bytes] = []
        size_bytes = 0

        remaining_ids = table.past(request.after)
        for namespace_id in remaining_ids[:SPACES_MAX]:
            text = table.get(namespace_id) or b""
            size_bytes += len(text)
            if ids and size_bytes > DESCRIPTIONS_PAGE_BYTES_MAX:
                break
            ids.append(namespace_id)
            texts.append(text)

        resume_after = ids[-1] if len(ids) < len(remaining_ids) else b""
        return Descriptions(self._journal.head.to_bytes(), resume_after, b"".join(ids), texts)

    def _page(self, request: SnapshotRequest, now: float) -> SnapshotPage | Busy:
        if list(request.buckets) != sorted(set(request.buckets)):
            raise ProtocolError("the buckets of a snapshot request must be in ascending order")
        if not self._admit_reader(request.follower, now):
            self.snapshots_refused += 1
            return Busy(self._journal.head.to_bytes(), int(SNAPSHOT_RETRY_S * 1000))

        page = self._shared_page(request, now) or self._build_page(request)
        if not page.resume_after:
            del self._readers[request.follower]
            self.snapshots_served += 1
        return page

    def _shared_page(self, request: SnapshotRequest, now: float) -> SnapshotPage | None:
        """The requested page of the shared snapshot; None if the follower does not use that snapshot."""
        shared = self._shared
        if shared is None or request.follower not in shared.followers:
            return None

        shared.until = now + SNAPSHOT_IDLE_S
        page = shared.pages.get((request.buckets, request.after))
        if page is not None:
            return page

        # Cap the page cache at twice the size of a full snapshot: repairs of differing bucket sets each add pages.
        if shared.key_bytes > 2 * KEY_BYTES * len(self._journal.holdings):
            shared.followers.remove(request.follower)
            return None

        page = shared.pages[request.buckets, request.after] = self._build_page(request)
        shared.key_bytes += len(page.packed.keys)
        return page

    def _build_page(self, request: SnapshotRequest) -> SnapshotPage:
        pairs: list[tuple[EntryHeader, bytes]] = []
        headers: dict[Record, EntryHeader] = {}
        spaces: set[bytes] = set()
        resume_after = b""
        room = self._page_entries

        for number in request.buckets:
            if request.after and number < request.after[0]:
                continue

            bucket = self._journal.bucket(number)
            keys = sorted(key for key in bucket if key > request.after)
            if len(keys) > room:
                resume_after = keys[room - 1] if room else pairs[-1][1]
                keys = keys[:room]

            for key in keys:
                record = bucket[key]
                if record not in headers:
                    headers[record] = EntryHeader(HELD, record.tiers, record.namespace_id, record.size_bytes)
                    spaces.add(record.namespace_id)
                pairs.append((headers[record], key))

            # Also cap the namespaces per page: each one blocks the follower's event loop several times as long as a
            # chunk does.
            if len(spaces) < SPACES_MAX:
                room -= len(keys)
            else:
                room = 0
            if resume_after:
                break
        return SnapshotPage(self._journal.head.to_bytes(), resume_after, pack(pairs))

    def _admit_reader(self, follower: str, now: float) -> bool:
        """Give the follower a slot for reading a snapshot, or renew its slot. False if none is free."""
        for reader in [reader for reader, until in self._readers.items() if until <= now]:
            del self._readers[reader]
        if follower not in self._readers and len(self._readers) >= SNAPSHOTS_AT_ONCE_MAX:
            return False
        self._readers[follower] = now + SNAPSHOT_IDLE_S
        return True


def _within_bytes(entries: list[Entry]) -> list[Entry]:
    """The longest prefix of `entries` whose descriptions fit into one message."""
    size_bytes = 0
    for number, entry in enumerate(entries):
        size_bytes += len(entry.description)
        if size_bytes > DESCRIPTIONS_PAGE_BYTES_MAX:
            return entries[:number]
    return entries
