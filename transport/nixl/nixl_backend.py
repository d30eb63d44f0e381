"""Reads through NIXL: from the holder's registered arena into ours, by the path that UCX finds between the two
machines.

    NixlBackend       this node's side: a serving process, which registers the arena and is named in the offer; and a
                      reading process, which registers it as well and copies from all peers
    NixlPeer          one peer, as one offer describes it; each reading process connects to it once
    NixlRemoteArena   one peer's arena, to copy from
    NixlTransfer      a list of runs in flight; it exists until it can no longer write to our arena

Runs on the event loop. NIXL itself runs in the two child processes; process_supervisor.py says why.

The design relies on one fact: a process that has exited and was reaped can no longer write to the arena.

Three kinds of transfer can only be ended by the exit of the reading process: one that was stopped but did not end
within NIXL_STOP_GRACE_S, because its peer hangs; one whose peer has sent nothing for NIXL_STALL_S, because verbs retry
in silence on a dead link; and one that failed, because NIXL does not say which bytes may still arrive.

The next process may take minutes to register the arena. Meanwhile, transfers from other peers fail and fall back to
zmq. A process connects to a peer once and does not forget it, because UCX keeps the connection. After
NIXL_CONNECTIONS_MAX peers, a new process without connections replaces it.

An offer is untrusted input. Its size is checked before it is parsed, then its fields, and reads stay within the size
that it states. The metadata in it is NIXL's own binary format, which we cannot check. So it goes to the reading process
alone, and a peer whose metadata crashes that process is lost. Descriptors are not sent, so the pickle of NIXL's Python
API never runs.

UCX does not authenticate peers. On a host that others reach (not loopback), the ports of both processes must be closed
to all but the nodes of the mesh. Those can read and write this arena as they like (`--transports` without nixl opens no
ports). Checksums detect corruption, as for any other backend.

The arena is host memory, and is registered as such. A node with an arena on a GPU would pass the processes a CUDA IPC
handle instead of a memfd, register its address as VRAM_SEG with the number of the device, and put that number into its
offers.

The package is optional, and `NIXL_INSTALL` installs it. Its dependencies are torch, which kvmesh has, and, with the
package ``nixl``, a second build for another CUDA.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import Sequence
from typing import Final

import msgspec
import numpy as np

from kvmesh.base.errors import UnreachableError
from kvmesh.transport.interface import Region
from kvmesh.transport.limits import NIXL_START_S
from kvmesh.transport.nixl.offer import OFFER_VERSION, NixlOffer, parse_offer
from kvmesh.transport.nixl.process_supervisor import (
    READ,
    SERVE,
    ChildReady,
    ConnectPeer,
    ForgetPeer,
    FromChild,
    PeerConnected,
    PeerProgressed,
    PeerUnreachable,
    ProcessSupervisor,
    QueueRuns,
    StopTransfer,
    TransferEnded,
    installed,
)
from kvmesh.transport.nixl.settings import NIXL_DEFAULTS, NIXL_INSTALL, NixlSettings
from kvmesh.transport.nixl.status import RdmaStatus
from kvmesh.transport.onesided.contract import CopyRun, OneSidedBackend, RemoteArena, Transfer

NIXL_RUNS_PER_MESSAGE: Final = 4096
"""The most byte ranges (runs) in one `QueueRuns` message. Each takes at most 27 bytes when encoded."""
NIXL_CONNECTIONS_MAX: Final = 256
"""The most peers that one reading process connects to. UCX never closes a connection, so at this limit the process is
replaced by a fresh one."""
NIXL_CONNECT_S: Final = 2.0
NIXL_STOP_GRACE_S: Final = 1.0
"""How long a stopped transfer may take to end. After that, the reading process is killed, and its other transfers fail
too."""
NIXL_STALL_S: Final = 1.5
"""If no bytes arrive from a peer for this long, the reading process is killed, and its reads fall back to zmq."""
NIXL_STALL_CHECKS: Final = 6
"""The number of checks in that time. Checks are counted instead of seconds, so that a pause of the agent itself is not
taken for a stall."""
NIXL_OPEN_S: Final = 3.0
"""The longest that agent startup waits for NIXL's serving process to become ready."""


log = logging.getLogger(__name__)


def nixl_missing_reason() -> str | None:
    """Why reads through NIXL are not possible here; None if they may be."""
    if installed() is not None:
        return None
    return f"no package with NIXL's bindings is installed ({NIXL_INSTALL})"


async def open_nixl(region: Region, host: str, settings: NixlSettings = NIXL_DEFAULTS) -> NixlBackend | None:
    """This node's backend, which serves `region`; None if NIXL is not installed, which is logged. NIXL's processes are
    restarted until they work. They listen on loopback if `host`, the node's address, is loopback."""
    reason = nixl_missing_reason()
    if reason is not None:
        log.warning("NIXL is unavailable: %s", reason)
        return None

    backend = NixlBackend(region, host, settings)
    await backend.open()
    backend.reading.start()  # early: registering a large arena takes minutes, and no read waits for it
    return backend


class NixlBackend(OneSidedBackend):
    """The `OneSidedBackend` that reads through NIXL. Create it with `open_nixl`."""

    def __init__(self, region: Region, host: str, settings: NixlSettings = NIXL_DEFAULTS) -> None:
        self.region = region
        self._offer = b""
        self._peers: dict[NixlOffer, NixlPeer] = {}
        self._transfers: dict[int, NixlTransfer] = {}
        self._numbers = itertools.count(1)
        self._up = asyncio.Event()
        """Set while a reading process accepts messages. It stays set until all transfers of the process have ended."""
        self._connections = 0
        self._stall_timer: asyncio.TimerHandle | None = None

        self.serving = ProcessSupervisor(SERVE, region, host, self._serve, _ignore, self._stop_serving, settings)
        self.reading = ProcessSupervisor(
            READ, region, host, self._reading_starts, self._handle, self._reading_died, settings
        )

    async def open(self) -> bool:
        """Start the serving process, and wait up to `NIXL_OPEN_S` for it to produce this node's offer (its connection
        details for peers). Returns False if the process failed to start."""
        self.serving.start()
        try:
            async with asyncio.timeout(NIXL_OPEN_S):
                await self.serving.first.wait()
        except TimeoutError:
            return True  # the arena is large or the machine is busy: the offer comes later
        return bool(self._offer)

    def status(self) -> RdmaStatus:
        """The status of the process that is worse off."""
        ranks = {"ready": 3, "tcp": 2, "starting": 1}
        return min(self.serving.status, self.reading.status, key=lambda status: ranks.get(status.state, 0))

    def offer(self) -> bytes:
        """As `OneSidedBackend.offer`: empty while the serving process restarts."""
        return self._offer

    async def open_arena(self, peer_offer: bytes, peer_address: str, reader: bytes) -> NixlRemoteArena:
        """As `OneSidedBackend.open_arena`. Returns only after a probe read from the peer has succeeded."""
        offer = parse_offer(peer_offer)
        installation = installed()
        if offer.version != OFFER_VERSION or installation is None or offer.package != installation[1]:
            raise UnreachableError(
                f"{peer_address} has an incompatible NIXL ({offer.package}, offer version {offer.version}): "
                "install the same releases of NIXL and kvmesh on both nodes"
            )

        await self._wait_for_reading_process(known=offer in self._peers)
        peer = self._peer(offer)
        try:
            async with asyncio.timeout(NIXL_CONNECT_S):
                await peer.known.wait()
        except TimeoutError:
            self._lose(peer, f"no response within {NIXL_CONNECT_S} s")

        if peer.lost is not None:
            raise UnreachableError(f"cannot read from {peer_address} over NIXL: {peer.lost}")
        return NixlRemoteArena(self, peer, peer_address)

    async def close(self) -> None:
        self._offer = b""
        for peer in list(self._peers.values()):
            self._lose(peer, "this node is shutting down")
        await self.reading.close()
        await self.serving.close()
        if self._stall_timer is not None:
            self._stall_timer.cancel()

    def begin(self, arena: NixlRemoteArena, runs: list[tuple[int, int, int]]) -> NixlTransfer:
        """Start to copy. Raises `UnreachableError` while no reading process is ready."""
        if not self._up.is_set() or self.reading.killed == self.reading.pid:
            raise UnreachableError("the NIXL reader process is restarting")

        transfer = NixlTransfer(self, next(self._numbers), arena, runs)
        self._transfers[transfer.number] = transfer
        if runs:
            self._submit(transfer)
            self._watch_progress()
        else:
            self._drop(transfer)  # nothing to copy, so it is already complete
        return transfer

    def call_off(self, transfer: NixlTransfer) -> None:
        """Stop a transfer. If it does not end soon, the reading process is killed."""
        self.reading.send(StopTransfer(transfer.number))
        asyncio.get_running_loop().call_later(NIXL_STOP_GRACE_S, self._check_stopped, transfer)

    def transfers_of(self, arena: NixlRemoteArena) -> list[NixlTransfer]:
        """The transfers from the remote `arena` that may still write to local memory."""
        return [transfer for transfer in self._transfers.values() if transfer.arena is arena]

    async def _wait_for_reading_process(self, known: bool) -> None:
        """Wait for a reading process. If the peer is not `known` and the process has too many connections, replace the
        process first, unless it has transfers."""
        self.reading.start()
        if not self._up.is_set() and self.reading.status.state not in ("starting", "ready", "tcp"):
            raise UnreachableError(f"the NIXL reader process is not running: {self.reading.status.reason}")

        if not known and self._connections >= NIXL_CONNECTIONS_MAX and not self._transfers and self._up.is_set():
            self._up.clear()
            self.reading.kill()

        try:
            async with asyncio.timeout(NIXL_START_S):
                await self._up.wait()
        except TimeoutError:
            raise UnreachableError("the NIXL reader process is not running") from None

    def _peer(self, offer: NixlOffer) -> NixlPeer:
        """Get or create the `NixlPeer` for `offer`, and start connecting to it if necessary."""
        peer = self._peers.get(offer)
        if peer is None:
            if any(other.offer.agent == offer.agent for other in self._peers.values()):
                raise UnreachableError("another connected peer has the same NIXL agent name")
            if self._connections >= NIXL_CONNECTIONS_MAX:
                raise UnreachableError(f"too many NIXL connections: the limit is {NIXL_CONNECTIONS_MAX}")
            peer = self._peers[offer] = NixlPeer(next(self._numbers), offer)
        self._connect(peer)
        return peer

    def _connect(self, peer: NixlPeer) -> None:
        """Tell the reading process to connect to the peer, if the process is running and has not connected yet."""
        if self._up.is_set() and not peer.connected:
            peer.connected = True
            self._connections += 1
            offer = peer.offer
            self.reading.send(ConnectPeer(peer.number, offer.agent, offer.metadata, offer.base, offer.size_bytes))

    def _submit(self, transfer: NixlTransfer) -> None:
        self._connect(transfer.arena.peer)
        for first in range(0, len(transfer.runs), NIXL_RUNS_PER_MESSAGE):
            part = transfer.runs[first : first + NIXL_RUNS_PER_MESSAGE]
            last = first + NIXL_RUNS_PER_MESSAGE >= len(transfer.runs)
            self.reading.send(QueueRuns(transfer.number, transfer.arena.peer.number, part, last))

    def _drop(self, transfer: NixlTransfer) -> None:
        """Forget a transfer that cannot write any more, and wake its waiters."""
        self._transfers.pop(transfer.number, None)
        transfer.end()

    def _lose(self, peer: NixlPeer, reason: str) -> None:
        """Forget a lost peer. Its transfers fail, but may still write until they are dropped."""
        if self._peers.pop(peer.offer, None) is None:
            return
        peer.lost = reason
        peer.known.set()
        self.reading.send(ForgetPeer(peer.number))
        for transfer in list(self._transfers.values()):
            if transfer.arena.peer is peer:
                transfer.fail(reason)

    def _check_stopped(self, transfer: NixlTransfer) -> None:
        if transfer.number in self._transfers:
            log.info("cannot cancel a NIXL read from %s: stopping the NIXL process", transfer.arena.address)
            self._lose(transfer.arena.peer, "the transfer stalled")
            self.reading.kill()

    def _watch_progress(self) -> None:
        if self._stall_timer is None:
            interval_s = NIXL_STALL_S / NIXL_STALL_CHECKS
            self._stall_timer = asyncio.get_running_loop().call_later(interval_s, self._check_progress)

    def _check_progress(self) -> None:
        """Give up on peers that send nothing. Their transfers end only when the reading process has been reaped."""
        self._stall_timer = None
        awaited = {transfer.arena.peer for transfer in self._transfers.values()}
        if self.reading.killed == self.reading.pid:
            awaited.clear()  # no peer is to blame while the process exits

        for peer in list(self._peers.values()):
            peer.quiet_checks = peer.quiet_checks + 1 if peer in awaited else 0
            if peer.quiet_checks >= NIXL_STALL_CHECKS:
                self.reading.kill()
                self._lose(peer, f"the transfer stalled for {NIXL_STALL_S} s")

        if awaited:
            self._watch_progress()

    def _serve(self, ready: ChildReady) -> None:
        size = self.region.size_bytes
        offer = NixlOffer(OFFER_VERSION, ready.package, ready.agent, ready.metadata, ready.base, size)
        self._offer = msgspec.msgpack.encode(offer)

    def _stop_serving(self) -> None:
        self._offer = b""

    def _reading_starts(self, ready: ChildReady) -> None:
        self._connections = 0
        self._up.set()
        for peer in self._peers.values():
            if not peer.known.is_set():
                self._connect(peer)  # `open_arena` is waiting for this peer

    def _handle(self, message: FromChild) -> None:
        match message:
            case PeerConnected(number) | PeerProgressed(number) | PeerUnreachable(number):
                peer = next((peer for peer in self._peers.values() if peer.number == number), None)
                if peer is None:
                    return
                if isinstance(message, PeerUnreachable):
                    self._lose(peer, message.reason)
                elif isinstance(message, PeerProgressed):
                    peer.quiet_checks = 0
                else:
                    peer.known.set()
            case TransferEnded(number, complete):
                transfer = self._transfers.get(number)
                if transfer is None:
                    return
                if not complete:
                    transfer.fail("it was cancelled")
                self._drop(transfer)

    def _reading_died(self) -> None:
        """Handle the exit of the reading process: all of its connections and transfers have ended."""
        self._up.clear()
        for peer in list(self._peers.values()):
            if peer.connected and not peer.known.is_set():
                self._lose(peer, "the NIXL process exited while connecting")  # its metadata may be the cause
            elif peer.known.is_set() and not peer.arenas:
                del self._peers[peer.offer]
            peer.connected = False

        for transfer in list(self._transfers.values()):
            transfer.fail("the NIXL reader process has exited")
            self._drop(transfer)


def _ignore(message: FromChild) -> None:
    """The serving process sends nothing after `ChildReady`."""


class NixlPeer:
    """A peer, as one offer describes it."""

    def __init__(self, number: int, offer: NixlOffer) -> None:
        self.number = number
        self.offer = offer
        self.connected = False
        """Whether the current reading process has connected to it, or tries to."""
        self.lost: str | None = None
        """Why the peer is lost; None while it is usable."""
        self.known = asyncio.Event()
        """Set when the probe read from the peer has succeeded, or the peer is lost."""
        self.quiet_checks = 0
        """The number of consecutive checks at which it had transfers, and no bytes had arrived."""
        self.arenas = 0
        """The number of its open arenas. A peer without any is forgotten when the reading process exits."""


class NixlRemoteArena(RemoteArena):
    """A peer's arena, read through NIXL. The peer stays connected after `close`, since UCX keeps the connection."""

    hashes: Final = False
    """Another process receives the bytes, so they are hashed afterwards."""

    def __init__(self, backend: NixlBackend, peer: NixlPeer, address: str) -> None:
        self._backend = backend
        self._closed = False
        self.peer = peer
        self.address = address
        peer.arenas += 1

    def start_transfer(self, runs: Sequence[CopyRun]) -> NixlTransfer:
        """As `RemoteArena.start_transfer`. Raises `UnreachableError` if a run's destination is outside the arena, since
        only the arena is registered."""
        if self._closed or self.peer.lost is not None:
            raise UnreachableError(f"cannot read from {self.address} over NIXL: {self.peer.lost or 'closed'}")
        return self._backend.begin(self, [self._run(run) for run in runs if run.into.nbytes])

    async def close(self) -> None:
        if not self._closed:
            self.peer.arenas -= 1
        self._closed = True
        for transfer in self._backend.transfers_of(self):
            await transfer.stop()

    def _run(self, run: CopyRun) -> tuple[int, int, int]:
        """Check a run, and return it as (offset in the peer's arena, offset in ours, bytes)."""
        region = self._backend.region
        length = run.into.nbytes
        local_offset = np.frombuffer(run.into, np.uint8).ctypes.data - region.address
        if local_offset < 0 or local_offset + length > region.size_bytes:
            raise UnreachableError("NIXL can only read into the host memory cache")
        if run.remote_offset < 0 or run.remote_offset + length > self.peer.offer.size_bytes:
            raise UnreachableError(f"{self.address} offers {self.peer.offer.size_bytes} bytes: read out of range")
        return run.remote_offset, local_offset, length


class NixlTransfer(Transfer):
    """A list of runs that the reading process copies."""

    def __init__(
        self, backend: NixlBackend, number: int, arena: NixlRemoteArena, runs: list[tuple[int, int, int]]
    ) -> None:
        self._backend = backend
        self.number = number
        self.arena = arena
        self.runs = runs
        self.stopped = False
        self._error: str | None = None
        self._outcome = asyncio.Event()
        self._quiet = asyncio.Event()

    async def wait(self) -> None:
        await self._outcome.wait()
        if self._error is not None:
            raise UnreachableError(f"the NIXL read from {self.arena.address} failed: {self._error}")

    async def stop(self) -> None:
        if not self.stopped and not self._quiet.is_set():
            self.stopped = True
            self._backend.call_off(self)
        await self._quiet.wait()

    def fail(self, reason: str) -> None:
        """Mark the transfer as failed. It may still write."""
        if not self._outcome.is_set():
            self._error = reason
            self._outcome.set()

    def end(self) -> None:
        """Mark the transfer as ended: it cannot write any more."""
        if self.stopped:
            self.fail("it was cancelled")
        self._outcome.set()
        self._quiet.set()
