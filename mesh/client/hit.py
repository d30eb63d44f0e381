"""A hit: the chunks that a get found, as views into the arena, and their leases.

The agent reports the chunks of a chain from the front, as they land. A hit reads these reports in the caller's thread:
`for chunk in hit` gives each chunk as soon as it is there, `hit.count` waits for the end (limited by the deadline).

When a chunk is first used, it is verified against the checksum of its put. So an engine never gets bytes that a fault
of memory has changed. The agent is told, and removes the copy.

A view never outlives its lease. At the end of the ``with`` block the hit becomes unusable (`LeaseError`), and returns
the leases of all chunks without a view. If a tensor still uses a chunk, the lease is returned with the last such
tensor. Leases are renewed meanwhile (`kvmesh.client.leases`). If this process was stopped for longer than a lease
lasts, the chunks may be gone. Then both using a chunk and leaving the block raise `LeaseError`.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from types import TracebackType
from typing import TYPE_CHECKING, Any

from kvmesh.client.checksums import checksum_threads, start_checksum
from kvmesh.client.connection import AgentSocket
from kvmesh.client.leases import HitLeases
from kvmesh.keys.namespace import Namespace, part_key
from kvmesh.keys.parts import Part
from kvmesh.limits import CLIENT_REPLY_GRACE_S
from kvmesh.protocol import messages as protocol
from kvmesh.protocol.blobs import unpack_checksums
from kvmesh.protocol.reasons import older
from kvmesh.store.arena import Arena
from kvmesh.transport.checksum import checksum
from kvmesh.transport.errors import CorruptChunkError, KVMeshError, LeaseError, ProtocolError

if TYPE_CHECKING:
    from kvmesh.client.tensors import Views


class Hit:
    """The result of `Mesh.get`: the cached prefix of a chain. Iterate over it or index it for read-only, zero-copy
    views of its chunks. Use it in a `with` block, in one thread. `wanted` is the number of chunks requested."""

    def __init__(
        self,
        connection: AgentSocket,
        arena: Arena,
        space: Namespace,
        chain: Sequence[bytes],
        report_s: float,
        on_settled: Callable[[AgentSocket], None],
        leases: HitLeases,
        *,
        part: Part | None = None,
        verify: bool = True,
    ) -> None:
        """Made by `Mesh.get`. `report_s`: the longest time between two reports. `on_settled` takes the connection back
        after the last report."""
        self.space = space
        self.part = part
        """The requested part of each chunk, or None for whole chunks."""
        self.wanted = len(chain)
        self._connection = connection
        self._arena, self._pinned = arena, connection.arenas.pinned
        self._chunk_bytes = space.chunk_bytes
        self._wait_s = report_s + CLIENT_REPLY_GRACE_S
        self._on_settled = on_settled
        self._chain = chain
        self._offsets: list[int] = []
        self._checksums: list[int] = []
        self._wholes: set[int] = set()
        self._verify_all = verify
        self._watched = False
        self._verified: set[int] = set()  # offsets
        self._started: dict[int, Callable[[], int]] = {}
        """Checksums that other threads compute, by offset."""
        self._leases = leases
        self._final: protocol.GetProgress | None = None
        self._failed: KVMeshError | None = None
        self._closed = False

    # --- what was found --------------------------------------------------------------------------------------------
    @property
    def count(self) -> int:
        """The number of chunks in the hit. Blocks until the get has finished, at most about its deadline."""
        self._settle()
        return len(self._offsets)

    @property
    def tokens(self) -> int:
        """The number of tokens that these chunks cover."""
        return self.count * self.space.chunk_tokens

    @property
    def fetched(self) -> int:
        """How many of the chunks were fetched from peers for this get."""
        return self._settle().fetched

    @property
    def bytes_moved(self) -> int:
        """How many bytes were fetched from peers for this get."""
        return self._settle().bytes_moved

    @property
    def reason(self) -> str:
        """Why the hit ends here: "complete", "miss", "deadline", "arena full" or "computing is faster" (only with
        `prefill_tokens_per_s`). "deadline" includes chunks that were not requested because, at the measured bandwidth,
        they could not arrive in time. `missing` has more detail."""
        missing = self.missing
        return older(missing[0] if missing else None)

    @property
    def missing(self) -> tuple[str, ...]:
        """The miss reason of each chunk from `count` on: "absent", "evicted", "other_namespace", "holder_gone" (the
        peer is down), "slower_than_computing", "deadline", "no_room" (the host memory cache is full) or "damaged"
        (corrupt). A chunk that a peer has is useless after a missing one, and has the reason of the first miss."""
        return tuple(reason for reason, chunks in self._settle().misses for _ in range(chunks))

    def __len__(self) -> int:
        return self.count

    def __getitem__(self, index: int) -> Views:
        """Chunk `index`, or its requested part, as a read-only, zero-copy view: a tensor, or a dict of named tensors.
        Writing to it crashes the process.

        Raises `CorruptChunkError` on a checksum mismatch, and `LeaseError` if the hit was released or has expired.
        """
        if self._final is None:
            self._wait_for(index)
        if self._closed:
            raise LeaseError("this hit was released: use its chunks inside the `with` block, or copy them there")
        offset = self._offsets[index]
        end = self._leases.look_at(offset)
        try:
            self._leases.check()
            self._verify(index % len(self._offsets), offset)

            from kvmesh.client import tensors

            if self.part is None:
                return tensors.views(self._arena, offset, self.space, end)
            return tensors.part_view(self._arena, offset, self.space, self.part, offset in self._wholes, end)
        except BaseException:
            end()
            raise

    def __iter__(self) -> Iterator[Views]:
        """Yield the chunks in prompt order, each as soon as it has arrived."""
        index = 0
        while True:
            self._wait_for(index)
            if index >= len(self._offsets):
                return
            self._start_verifying(index + 1)
            yield self[index]
            index += 1

    # --- its end ---------------------------------------------------------------------------------------------------
    def close(self) -> None:
        """Release the chunks. A chunk that a tensor still references is released with that tensor. Idempotent."""
        if self._closed:
            return
        self._closed = True
        if self._final is None and self._failed is None:
            # The agent still works for this get, and its next reports would be taken for other replies. So this closes
            # the connection. Its socket stays open only for the chunks that views still use.
            self._connection.notify(protocol.StopGetRequest(0, self._leases.get, len(self._offsets)))
            self._abort(LeaseError("this hit was released while its chunks were in transit"))
        self._leases.end(self._offsets)

    def __del__(self) -> None:
        # For a caller that forgot the `with` block: otherwise the leases would last until the process ends.
        if not self._closed:
            with contextlib.suppress(KVMeshError):
                self.close()

    def __enter__(self) -> Hit:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()
        # Also after another failure of the mesh: the chunks that were copied before it are valid only if this is.
        if self._offsets and (kind is None or (issubclass(kind, KVMeshError) and not issubclass(kind, LeaseError))):
            self._leases.check()

    def __repr__(self) -> str:
        state = "released" if self._closed else "open" if self._final else "receiving"
        return f"<Hit {len(self._offsets)} of {self.wanted} chunks, {state}>"

    # --- inside ----------------------------------------------------------------------------------------------------
    def _batches(self, chunks_max: int) -> Iterator[list[Any]]:
        """The verified bytes of the chunks that have arrived, as flat tensors that are valid only until `close`. A part
        must be contiguous."""
        from kvmesh.client import cuda

        memory, first, cut = cuda.flat_bytes(self._arena), 0, self.part and self.part.slice
        size_bytes, inner = (cut.bytes, cut.offset_bytes) if cut else (self._chunk_bytes, 0)
        assert not cut or cut.end - inner == size_bytes
        while True:
            self._wait_for(first)
            if not (offsets := self._offsets[first : first + chunks_max]):
                return
            self._start_verifying(first + 1, 2 * chunks_max)
            self._leases.check()
            batch = [memory[offset + inner * (offset in self._wholes) :][:size_bytes] for offset in offsets]
            for good, offset in enumerate(offsets):
                try:
                    self._verify(first + good, offset)
                except CorruptChunkError:
                    yield from [batch[:good]] if good else ()
                    raise
            yield batch
            first += len(batch)

    def _wait_for(self, index: int) -> None:
        """Wait until the chunk `index` is there, or until the last report."""
        while self._final is None and (index < 0 or index >= len(self._offsets)):
            # The first report comes anyway. Without this message the agent would then report only the end.
            if self._offsets and index >= 0 and not self._watched:
                self._watched = True
                self._connection.notify(protocol.WatchRequest(0, self._leases.get))
            self._receive()

    def _receive(self) -> None:
        """Read the next report."""
        if self._failed is not None:
            raise self._failed
        try:
            report = self._connection.receive(self._wait_s)
            if not isinstance(report, protocol.GetProgress) or len(report.checksums) != 8 * len(report.offsets):
                raise ProtocolError("unexpected reply to a get: the agent runs another version of kvmesh")
        except KVMeshError as error:
            self._abort(error)
            raise
        except BaseException:  # Ctrl-C in the middle of a wait
            self._abort(LeaseError("this hit was interrupted while its chunks were in transit"))
            raise
        self._leases.begun = True
        self._offsets.extend(report.offsets)
        self._checksums += unpack_checksums(report.checksums, len(report.offsets))
        if report.wholes:
            self._wholes.update(report.wholes)
        if report.final:
            self._final = report
            self._on_settled(self._connection)

    def _abort(self, why: KVMeshError) -> None:
        """Close the connection: further reports would be taken for the reply to another request."""
        self._failed = why
        self._connection.close()
        self._on_settled(self._connection)

    def _start_verifying(self, first: int, chunks_min: int = 0) -> None:
        """Have other threads verify the next chunks that are there, while the caller uses the one before them."""
        if self._verify_all and (
            threads := checksum_threads(self.part.slice.bytes if self.part else self._chunk_bytes)
        ):
            for offset in self._offsets[first : first + max(threads, chunks_min)]:
                if offset not in self._started:
                    self._started[offset] = start_checksum(self._stored(offset))

    def _stored(self, offset: int) -> memoryview:
        """The bytes that are stored at `offset`: a whole chunk, or only the part of it."""
        size_bytes = self._chunk_bytes if self.part is None or offset in self._wholes else self.part.slice.bytes
        is_mapped = offset + size_bytes <= self._pinned.registered_bytes  # else each 64 KiB take a page fault
        return (self._pinned if is_mapped else self._arena).view(offset, size_bytes)

    def _verify(self, index: int, offset: int) -> None:
        if not self._verify_all or offset in self._verified:
            return
        value = self._started[offset]() if offset in self._started else checksum(self._stored(offset))
        if value != self._checksums[index]:
            self._leases.check()  # if the leases are over, these are the bytes of another chunk
            part = self.part if offset not in self._wholes else None  # None: the whole chunk is stored here
            key = self._chain[index] if part is None else part_key(self._chain[index], part.slice)
            self._connection.notify(protocol.SuspectRequest(0, key))
            raise CorruptChunkError(
                f"chunk {index} of this hit is corrupt (checksum mismatch): use the chunks before it, and "
                "recompute the rest; the agent was notified and drops its copy"
            )
        self._verified.add(offset)

    def _settle(self) -> protocol.GetProgress:
        while self._final is None:
            self._receive()
        return self._final
