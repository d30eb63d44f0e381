"""Leases of chunks to readers that copy the bytes themselves: the holder's `LeaseTable`, and the reader's
`LeaseReleaser`.

A *lease* is one batch of chunks. The reader numbers it. It ends when the reader releases it or exits, or when it
expires by this node's monotonic clock. Then all of its loans are released at once. The holder cannot see whether a
reader is still copying; if a reader copies too late, the checksums reveal it.

A batch is refused if it would exceed a per-reader or a global limit. Then none of its chunks is leased, and the caller
counts the refusal. The table does no I/O: it reads no clock, handles no messages and computes no hashes.

A reader collects its releases for a few milliseconds, and sends them in one call. Nobody waits for the call, and
cancelling a read does not cancel it. If it fails, the leases expire. All of this runs on the event loop.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

from kvmesh.base.errors import PeerError
from kvmesh.base.tasks import spawn
from kvmesh.base.units import GIB
from kvmesh.transport.frames import HELD, NOT_HELD, WRONG_SIZE
from kvmesh.transport.interface import ChunkSource, Loan, Slice
from kvmesh.transport.limits import LEASES_PER_READER_MAX
from kvmesh.transport.loans import lend
from kvmesh.transport.onesided.messages import LeasedChunk, ReleasedLease, ReleaseRequest, encode_request

LEASES_MAX: Final = 4096
LEASED_BYTES_PER_READER_MAX: Final = 8 * GIB
LEASED_CHUNKS_MAX: Final = 1 << 18
"""The most chunks on lease at once, across all readers."""
RELEASE_GATHER_S: Final = 0.02
"""How long a reader batches lease releases before it sends them in one call."""
RELEASES_GATHERED_MAX: Final = LEASES_PER_READER_MAX // 4
"""The holder's limit counts these leases, and also those in use and those whose release is on its way."""
RELEASE_TIMEOUT_S: Final = 1.0
"""The timeout of the call that releases leases. If it fails, they expire."""


type WantedEntry = tuple[bytes, int, Slice | None]
"""A requested chunk: (key, expected size of the whole chunk, requested slice or None for the whole chunk)."""
type HolderCall = Callable[[bytes, float], Awaitable[bytes]]
"""A function that makes an RPC to a holder: it takes the request and a timeout in seconds, and returns the response."""


@dataclass(slots=True, eq=False)
class Lease:
    """One batch of chunks, leased to one reader."""

    reader: bytes
    number: int
    ends_s: float
    keys: list[bytes] = field(default_factory=list)
    """The keys of the requested chunks, in request order."""
    loans: list[Loan | None] = field(default_factory=list)
    """The loan for each entry of `keys`; None if it was not lent. Adjacent parts of one chunk share a loan."""
    items: list[LeasedChunk] = field(default_factory=list)
    """The response item for each entry of `keys`. It has the whole chunk's checksum even if only a part is wanted."""
    bytes: int = 0
    """The size of all chunks on loan."""
    live: bool = True
    """Whether the lease still holds its loans."""


class LeaseTable:
    """All leases of one holder."""

    def __init__(self, source: ChunkSource | None) -> None:
        self._source = source
        self._leases: dict[bytes, dict[int, Lease]] = {}
        """The leases by reader and number."""
        self._chunks = 0

    @property
    def next_end_s(self) -> float | None:
        """When the next lease expires, unless it is renewed."""
        return min((lease.ends_s for lease in self._all()), default=None)

    def lease(
        self, reader: bytes, number: int, wanted: Sequence[WantedEntry], lease_s: float, now: float
    ) -> Lease | str:
        """Lease what this node has of `wanted`. If that is refused, lease nothing and return the reason."""
        self.expire(now)
        refusal = self._refusal(reader, number, len(wanted))
        if refusal is not None:
            return refusal

        left_bytes = LEASED_BYTES_PER_READER_MAX - sum(lease.bytes for lease in self._leases.get(reader, {}).values())
        lease = Lease(reader, number, now + lease_s)
        loan: Loan | None
        previous: Loan | None = None

        for key, whole_bytes, part in wanted:
            if (
                part is not None
                and previous is not None
                and (key, whole_bytes) == (lease.keys[-1], previous.buffer.nbytes)
            ):
                loan = previous
            else:
                loan = lend(self._source, key)
                if loan is not None and loan.buffer.nbytes == whole_bytes:
                    lease.bytes += whole_bytes

            lease.keys.append(key)
            previous = self._add(lease, loan, whole_bytes)
            if lease.bytes > left_bytes:
                self._release_loans(lease)
                return "too many bytes are lent to this reader"

        self._leases.setdefault(reader, {})[number] = lease
        self._chunks += len(lease.keys)
        return lease

    def renew(self, reader: bytes, number: int, lease_s: float, now: float) -> bool:
        """Extend a lease until `lease_s` from now. Returns False if it has ended already."""
        self.expire(now)
        lease = self.find(reader, number)
        if lease is None:
            return False
        lease.ends_s = now + lease_s
        return True

    def find(self, reader: bytes, number: int) -> Lease | None:
        """A lease that has not ended."""
        return self._leases.get(reader, {}).get(number)

    def release(self, reader: bytes, number: int) -> bool:
        """End one lease. Returns False if it has ended already."""
        lease = self.find(reader, number)
        if lease is None:
            return False

        del self._leases[reader][number]
        if not self._leases[reader]:
            del self._leases[reader]
        self._chunks -= len(lease.keys)
        self._release_loans(lease)
        return True

    def expire(self, now: float) -> int:
        """End the leases that have expired. Returns their number."""
        return self._end([lease for lease in self._all() if lease.ends_s <= now])

    def drop(self, reader: bytes) -> None:
        """End all leases of a reader that has exited."""
        self._end(list(self._leases.get(reader, {}).values()))

    def clear(self) -> None:
        """End all leases."""
        self._end(self._all())

    # --- internals -------------------------------------------------------------------------------------------------
    def _all(self) -> list[Lease]:
        return [lease for leases in self._leases.values() for lease in leases.values()]

    def _refusal(self, reader: bytes, number: int, count: int) -> str | None:
        leases = self._leases.get(reader, {})
        if number in leases:
            return "this reader has a lease of that number already"
        if len(leases) >= LEASES_PER_READER_MAX or sum(map(len, self._leases.values())) >= LEASES_MAX:
            return "too many leases at once"
        if self._chunks + count > LEASED_CHUNKS_MAX:
            return "too many chunks are lent"
        return None

    def _add(self, lease: Lease, loan: Loan | None, whole_bytes: int) -> Loan | None:
        """Record the response item for one requested chunk. Returns the loan if it is kept."""
        if loan is None:
            lease.items.append(LeasedChunk(NOT_HELD, 0, 0))
        elif loan.buffer.nbytes != whole_bytes:
            lease.items.append(LeasedChunk(WRONG_SIZE, loan.checksum, 0))
            loan.release()
            loan = None
        else:
            lease.items.append(LeasedChunk(HELD, loan.checksum, loan.offset))
        lease.loans.append(loan)
        return loan

    def _end(self, leases: list[Lease]) -> int:
        for lease in leases:
            self.release(lease.reader, lease.number)
        return len(leases)

    def _release_loans(self, lease: Lease) -> None:
        lease.live = False
        for loan in lease.loans:
            if loan is not None:
                loan.release()
        lease.loans.clear()


class LeaseReleaser:
    """Releases the leases that one transport has at its holders."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._waiting: dict[bytes, tuple[HolderCall, list[ReleasedLease]]] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._calls: set[asyncio.Task[None]] = set()

    def add(self, call: HolderCall, reader: bytes, released: ReleasedLease) -> None:
        """Queue a lease for the next batched release. `call` sends an RPC to the holder, and `reader` is the id by
        which that holder knows us."""
        _, leases = self._waiting.setdefault(reader, (call, []))
        leases.append(released)
        if len(leases) == RELEASES_GATHERED_MAX:
            self._release_all()
        elif self._timer is None:
            self._timer = self._loop.call_later(RELEASE_GATHER_S, self._release_all)

    async def close(self) -> None:
        """Send all pending releases immediately, and wait briefly for the calls."""
        self._release_all()
        if self._calls:
            _, late = await asyncio.wait(self._calls, timeout=RELEASE_TIMEOUT_S)
            for task in late:
                task.cancel()
            await asyncio.gather(*late, return_exceptions=True)

    def _release_all(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

        gathered = self._waiting
        self._waiting = {}
        for reader, (call, leases) in gathered.items():
            spawn(_send_releases(call, ReleaseRequest(reader, leases)), self._calls)


async def _send_releases(call: HolderCall, message: ReleaseRequest) -> None:
    with contextlib.suppress(PeerError):
        await call(encode_request(message), RELEASE_TIMEOUT_S)
