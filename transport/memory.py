"""An in-process transport on a simulated network, for tests and simulations of code that uses a transport.

The transport follows every rule of interface.py: it copies one frame at a time and yields to the event loop in between,
verifies checksums, counts loans, and has the same limits. The reader verifies whole chunks; the holder verifies a chunk
before it extracts a part. On a checksum mismatch, the holder's source is asked to verify its copy. A single task acts
as both ends of a read, so a holder keeps no state after the reader's deadline. `MemoryNetwork` can inject these faults:

| call | simulates |
|---|---|
| `stop(name)` | the process was killed: nothing listens there, and all reads from it and by it end |
| `stall(name)`, `resume(name)` | SIGSTOP, SIGCONT: nothing is refused and nothing answers |
| `cut(a, b)`, `heal(a, b)` | a partition: no byte passes between the two, and neither gets an error |

The simulation is deterministic: its only clock is the event loop's. All transports run on one event loop.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import Sequence

import numpy as np

from kvmesh.base.errors import KVMeshError, ProtocolError, SettingsError, UnreachableError
from kvmesh.base.tasks import spawn
from kvmesh.transport.checksum import checksum
from kvmesh.transport.counters import Counters, total
from kvmesh.transport.interface import (
    CallHandler,
    CancelRead,
    ChunkSource,
    Landing,
    Loan,
    OnLandings,
    OnReadEnded,
    Outcome,
    Reading,
    Transport,
    Want,
)
from kvmesh.transport.limits import CALLS_SERVED_MAX, FRAME_BYTES_DEFAULT, MESSAGE_BYTES_MAX, READS_SERVED_MAX
from kvmesh.transport.loans import bring, lend, suspect
from kvmesh.transport.read_iterator import check_wants, iterated
from kvmesh.transport.slices import extract_slice

log = logging.getLogger(__name__)


class MemoryNetwork:
    """A network of memory transports."""

    def __init__(self) -> None:
        self._ends: dict[str, MemoryTransport] = {}
        self._stalled: set[str] = set()
        self._cut: set[frozenset[str]] = set()
        self._changed = asyncio.Event()

    def open(self, name: str, source: ChunkSource | None, handler: CallHandler, *, port: int = 1) -> MemoryTransport:
        """Open a transport at the address ``NAME:PORT``. Raises `SettingsError` if that address is in use."""
        address = f"{name}:{port}"
        if address in self._ends:
            raise SettingsError(f"port {port} on {name} is in use: another transport of this network has it")
        self._ends[address] = MemoryTransport(self, name, address, source, handler)
        return self._ends[address]

    async def stop(self, name: str) -> None:
        """Kill every transport of `name`, without notifying its peers."""
        for transport in [end for end in self._ends.values() if end.name == name]:
            await transport.close()

    def stall(self, name: str) -> None:
        """Stop everything to and from `name` until `resume`."""
        self._stalled.add(name)

    def resume(self, name: str) -> None:
        """Undo `stall`. Blocked calls and reads continue."""
        self._stalled.discard(name)
        self._wake()

    def cut(self, a: str, b: str) -> None:
        """Partition `a` from `b`: block all traffic between them until `heal`."""
        self._cut.add(frozenset((a, b)))

    def heal(self, a: str, b: str) -> None:
        """Undo `cut`. Blocked calls and reads continue."""
        self._cut.discard(frozenset((a, b)))
        self._wake()

    async def reach(self, caller: MemoryTransport, address: str) -> MemoryTransport:
        """Wait until no stall or partition separates `caller` from `address`, and return the transport there. Raises
        `UnreachableError` if there is none, or if `caller` is closed."""
        while True:
            if self._ends.get(caller.address) is not caller:
                raise UnreachableError("this transport is closed")
            peer = self._ends.get(address)
            if peer is None:
                raise UnreachableError(f"nothing listens at {address}")

            names = frozenset((caller.name, peer.name))
            if names.isdisjoint(self._stalled) and names not in self._cut:
                return peer
            await self._changed.wait()

    def leave(self, transport: MemoryTransport) -> None:
        """The transport is closed: remove it from the network."""
        if self._ends.get(transport.address) is transport:
            del self._ends[transport.address]
        self._wake()

    def _wake(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()


class MemoryTransport(Transport):
    """One node's transport on a `MemoryNetwork`."""

    def __init__(
        self, network: MemoryNetwork, name: str, address: str, source: ChunkSource | None, handler: CallHandler
    ) -> None:
        self.name = name
        self._address = address
        self._network = network
        self._source = source
        self._handler = handler
        self.counters = Counters()
        self._answering: set[asyncio.Task[bytes | ProtocolError]] = set()
        self._asking: set[asyncio.Task[bytes | ProtocolError]] = set()
        """The handler tasks that peers run for this node's calls."""
        self._reads: set[asyncio.Task[None]] = set()
        self._served: set[asyncio.Task[None]] = set()

    @property
    def address(self) -> str:
        """``NAME:PORT``."""
        return self._address

    async def close(self) -> None:
        self._network.leave(self)  # this ends its reads, at both ends
        tasks = {*self._answering, *self._asking, *self._reads, *self._served}
        for task in (*self._answering, *self._asking):
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)

    def backend(self, address: str) -> str:
        return "memory"

    came_by = backend

    def stats(self) -> Counters:
        return total([self.counters])

    # --- calls -----------------------------------------------------------------------------------------------------
    async def call(self, address: str, request: bytes, *, timeout_s: float) -> bytes:
        if len(request) > MESSAGE_BYTES_MAX:
            raise ProtocolError(f"the request has {len(request)} bytes: the limit is {MESSAGE_BYTES_MAX}")
        try:
            async with asyncio.timeout(timeout_s):
                return await self._call(address, bytes(request))
        except TimeoutError:
            raise UnreachableError(f"{address} did not respond within {timeout_s:g} s") from None

    async def _call(self, address: str, request: bytes) -> bytes:
        peer = await self._network.reach(self, address)
        answering = peer.answer(request)
        self._asking.add(answering)
        try:
            await asyncio.wait([answering])
        finally:
            answering.cancel()
            self._asking.discard(answering)

        await self._network.reach(self, address)  # a stall or a partition also blocks the response
        if answering.cancelled():
            raise UnreachableError(f"{address} went away")

        answer = answering.result()
        if isinstance(answer, ProtocolError):
            raise answer
        return answer

    def answer(self, request: bytes) -> asyncio.Task[bytes | ProtocolError]:
        """Start the handler for a peer's request. The calling peer invokes this directly."""
        if len(self._answering) >= CALLS_SERVED_MAX:
            self.counters.refused += 1
            raise ProtocolError(f"{self.address} refused: too many calls at once")
        return spawn(self._answer(request), self._answering)

    async def _answer(self, request: bytes) -> bytes | ProtocolError:
        try:
            answer = await self._handler(request)
        except KVMeshError as error:
            return ProtocolError(f"{self.address} refused: {error}")
        except Exception:
            log.exception("internal error in the RPC handler")
        else:
            if len(answer) <= MESSAGE_BYTES_MAX:
                return answer
            log.error("a response of %d bytes exceeds the limit of %d", len(answer), MESSAGE_BYTES_MAX)
        return ProtocolError(f"{self.address} refused: internal error")

    # --- reads: each is one task, which copies from the holder's loans ---------------------------------------------
    def start(
        self, address: str, wants: Sequence[Want], *, lease_s: float, landed: OnLandings, ended: OnReadEnded
    ) -> CancelRead:
        check_wants(wants)
        task = asyncio.create_task(self._read(address, list(wants), landed))

        def done(_: object) -> None:
            self._reads.discard(task)
            ended()

        def cancel() -> None:
            task.cancel()

        self._reads.add(task)
        task.add_done_callback(done)
        return cancel

    def read(self, address: str, wants: Sequence[Want], *, deadline_s: float) -> Reading:
        return iterated(self, address, wants, deadline_s)

    async def _read(self, address: str, wants: list[Want], landed: OnLandings) -> None:
        try:
            peer = await self._network.reach(self, address)
            if not peer.serve():
                return
            for key, group in itertools.groupby(enumerate(wants), lambda numbered: numbered[1].key):
                await self._wait_until_reachable(peer)
                await self._read_chunk(peer, key, list(group), landed)
        except UnreachableError:
            self.counters.peers_lost += 1

    async def _wait_until_reachable(self, peer: MemoryTransport) -> None:
        if await self._network.reach(self, peer.address) is not peer:
            raise UnreachableError(f"{peer.address} has restarted")

    def serve(self) -> bool:
        """Admit the current task's read; False if this node serves too many. The reader invokes this directly."""
        task = asyncio.current_task()
        assert task is not None
        if len(self._served) >= READS_SERVED_MAX:
            self.counters.refused += 1
            return False

        self._served.add(task)
        task.add_done_callback(self._served.discard)
        return True

    async def _read_chunk(
        self, peer: MemoryTransport, key: bytes, wants: Sequence[tuple[int, Want]], landed: OnLandings
    ) -> None:
        bringing = bring(peer._source, [key])
        if bringing is not None:
            await asyncio.shield(bringing)

        loan = lend(peer._source, key)
        if loan is None:
            for counters in (peer.counters, self.counters):
                counters.not_held += len(wants)
            landed([Landing(index, Outcome.NOT_HELD, 0) for index, _ in wants])
            return

        try:
            is_intact = all(want.part is None for _, want in wants) or checksum(loan.buffer) == loan.checksum
            if not is_intact:
                peer.counters.corrupt += 1
                suspect(peer._source, key)
            for index, want in wants:
                landed([await self._copy(peer, loan, is_intact, index, want)])
        finally:
            loan.release()

    async def _copy(self, peer: MemoryTransport, loan: Loan, is_intact: bool, index: int, want: Want) -> Landing:
        if loan.buffer.nbytes != want.whole_bytes:
            return Landing(index, Outcome.WRONG_SIZE, loan.checksum)
        if not is_intact:
            self.counters.corrupt += 1
            return Landing(index, Outcome.CORRUPT, 0)

        if want.part is None:
            origin = loan.buffer
            expected = loan.checksum
        else:
            origin = extract_slice(loan.buffer, want.part)
            expected = checksum(origin)

        for start in range(0, want.into.nbytes, FRAME_BYTES_DEFAULT):
            frame = slice(start, start + FRAME_BYTES_DEFAULT)
            np.copyto(np.frombuffer(want.into, np.uint8)[frame], np.frombuffer(origin, np.uint8)[frame])
            await asyncio.sleep(0)
            await self._wait_until_reachable(peer)

        peer.counters.chunks_served += 1
        peer.counters.bytes_served += want.into.nbytes

        if checksum(want.into) != expected:
            self.counters.corrupt += 1
            suspect(peer._source, want.key)
            return Landing(index, Outcome.CORRUPT, expected)

        self.counters.chunks_read += 1
        self.counters.bytes_read += want.into.nbytes
        return Landing(index, Outcome.LANDED, expected)
