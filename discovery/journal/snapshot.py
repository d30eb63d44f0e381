"""The follower's side of a snapshot: checks and applies its pages, and remembers the seq of each.

Each page covers a range of keys, and is taken at its own journal sequence number (seq). After the last page, the
follower replays the journal from the seq at which it compared fingerprints. A page already reflects the entries for its
keys up to its own seq, so the replay skips those. Replaying them would give the same final state, but long-evicted
copies would temporarily reappear in the index.

No clock, no I/O. Only followers use this module.
"""

from __future__ import annotations

import bisect
from collections.abc import Iterable
from itertools import pairwise

from kvmesh.base.errors import ProtocolError
from kvmesh.discovery.journal.journal import DescriptionTable
from kvmesh.discovery.journal.map import JournalReplica
from kvmesh.discovery.journal.tally import Record
from kvmesh.discovery.limits import NAMESPACE_ID_BYTES
from kvmesh.discovery.messages import Descriptions, SnapshotPage
from kvmesh.discovery.packing import HELD, unpack
from kvmesh.transport.limits import KEY_BYTES

_LAST_KEY = b"\xff" * KEY_BYTES
_PAGE_KINDS = frozenset({HELD})


class Snapshot:
    """The progress of downloading a paginated snapshot of the chunks that a node holds in some key buckets."""

    def __init__(self, buckets: bytes, seq: int, *, is_first: bool = False) -> None:
        """Set `is_first` if the replica is empty: pages then skip the search for old entries to replace."""
        self._is_first = is_first
        self.buckets = buckets
        self.seq = seq
        """The journal sequence number of the newest page; initially that at which the fingerprints were compared."""
        self.after = b""
        """The last key of the newest page. The next page begins after it."""
        self.complete = not buckets
        self._last_keys: list[bytes] = []
        """The end of each page's range."""
        self._seqs: list[int] = []

    def apply(self, page: SnapshotPage, seq: int, replica: JournalReplica) -> int:
        """Write the next page, taken at `seq`, into the replica. Returns its number of chunks. Raises
        `ProtocolError`."""
        headers, index, keys = unpack(page.packed, _PAGE_KINDS)
        if seq < self.seq:
            raise ProtocolError("a snapshot page is older than the previous one")
        if page.resume_after and (not keys or page.resume_after != keys[-1]):
            raise ProtocolError("resume_after of a snapshot page is not its last key")
        _check_ascending(self.after, keys)
        if not {key[0] for key in keys} <= set(self.buckets):
            raise ProtocolError("a snapshot page has keys of buckets that were not requested")

        records = [Record(header.namespace_id, header.size_bytes, header.tiers) for header in headers]
        pairs = [(key, records[number]) for number, key in zip(index, keys, strict=True)]
        replaced_buckets = b"" if self._is_first else self.buckets
        replica.replace(replaced_buckets, self.after, page.resume_after, pairs)

        self._last_keys.append(page.resume_after or _LAST_KEY)
        self._seqs.append(seq)
        self.seq = seq
        self.after = page.resume_after
        self.complete = not page.resume_after
        return len(keys)

    def includes(self, key: bytes, seq: int) -> bool:
        """Whether an applied page already reflects the journal entry number `seq`, which concerns the chunk `key`."""
        if key[0] not in self.buckets:
            return False
        index = bisect.bisect_left(self._last_keys, key)
        return index < len(self._seqs) and seq <= self._seqs[index]


def apply_descriptions(page: Descriptions, after: bytes, table: DescriptionTable) -> None:
    """Replace the descriptions in `table` with those of `page`, within the range of namespace ids that the page covers.
    That range begins after the id `after`. Raises `ProtocolError`."""
    last_id = page.resume_after
    removals = {namespace_id: b"" for namespace_id in table.past(after) if not last_id or namespace_id <= last_id}
    for namespace_id, text in (removals | dict(_unpack_descriptions(page, after))).items():
        table.set(namespace_id, text)


def _unpack_descriptions(page: Descriptions, after: bytes) -> list[tuple[bytes, bytes]]:
    """The pairs (namespace id, description) of a page that begins after the id `after`. Raises `ProtocolError`."""
    blob = page.namespace_ids
    ids = [blob[start : start + NAMESPACE_ID_BYTES] for start in range(0, len(blob), NAMESPACE_ID_BYTES)]
    if len(blob) % NAMESPACE_ID_BYTES or len(ids) != len(page.texts):
        raise ProtocolError("a page of descriptions is incomplete")
    if page.resume_after and (not ids or page.resume_after != ids[-1]):
        raise ProtocolError("resume_after of a page of descriptions is not its last namespace id")
    _check_ascending(after, ids)
    return list(zip(ids, page.texts, strict=True))


def _check_ascending(after: bytes, names: Iterable[bytes]) -> None:
    if any(first >= second for first, second in pairwise((after, *names))):
        raise ProtocolError("a page is not in ascending order")
