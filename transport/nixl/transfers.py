"""Schedules the copies of the NIXL reading process, and decides when that process must exit. It does no I/O itself: all
calls into NIXL go through `NixlCalls`.

NIXL cannot cancel a transfer, so transfers are split into small requests, with at most NIXL_WINDOW_BYTES in flight per
peer. A new connection is probed by reading a few bytes into scratch memory. If a read fails, the peer is lost. If a
transfer from it was in flight, it is unknown what may still be written, so the process exits with `UncertainError`.

NIXL reports only whole requests. To tell a slow link from a dead one, a request's destination is marked before it
starts, with one byte in every NIXL_MARK_STRIDE_BYTES. The arriving bytes overwrite the marks.

child.py passes the agent's messages to it, and calls `turn` and `report_progress`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

from kvmesh.base.units import KIB, MIB
from kvmesh.transport.limits import NIXL_PROBE_BYTES
from kvmesh.transport.nixl.process_supervisor import (
    ConnectPeer,
    ForgetPeer,
    FromChild,
    PeerConnected,
    PeerProgressed,
    PeerUnreachable,
    QueueRuns,
    StopTransfer,
    ToChild,
    TransferEnded,
)

NIXL_TRANSFER_BYTES_MAX: Final = 4 * MIB
"""The largest single request submitted to NIXL. A request cannot be cancelled, so stopping a transfer waits for it."""
NIXL_TRANSFER_RUNS_MAX: Final = 256
NIXL_WINDOW_BYTES: Final = 16 * MIB
"""The most bytes in flight from one peer."""
NIXL_MARK_STRIDE_BYTES: Final = 64 * KIB
NIXL_MARK: Final = 0xA5
"""Any value but a common one, such as 0. Where the data has the same value, progress shows at the next mark."""


class NixlCalls(Protocol):
    """The NIXL calls that the scheduler needs. NIXL's exceptions propagate unchanged."""

    def connect(self, agent: str, metadata: bytes) -> None:
        """Connect to a peer's agent."""

    def read(self, agent: str, remote: Sequence[tuple[int, int]], local: Sequence[int]) -> int:
        """Start copying the peer's (address, bytes) ranges to the `local` addresses. Returns the request's handle."""

    def done(self, request: int) -> bool:
        """Whether the transfer is complete. This call also makes progress, and frees a complete transfer."""

    def forget(self, agent: str) -> None:
        """Forget the peer's agent."""


@dataclass(slots=True)
class _Transfer:
    peer: int
    runs: deque[tuple[int, int, int]] = field(default_factory=deque)
    whole: bool = False
    """Whether all runs of the transfer have been queued."""
    stopped: bool = False
    under_way: int = 0


class _Request(NamedTuple):
    transfer: int
    """The transfer's id, or -1 for the connection probe."""
    size_bytes: int
    marks: Sequence[NDArray[np.uint8]] = ()
    """For each run, a view of its marked bytes."""


@dataclass(slots=True)
class _Peer:
    agent: str
    base: int
    transfers: deque[int] = field(default_factory=deque)
    """The ids of the transfers that still have runs to submit, in FIFO order."""
    requests: dict[int, _Request] = field(default_factory=dict)
    """The requests in flight, by NIXL's handle."""
    under_way_bytes: int = 0
    has_completed: bool = False
    """Whether a request has completed since the last `report_progress`."""
    overwritten_marks: int = 0
    """How many marks of the requests in flight were overwritten at the last `report_progress`."""


class UncertainError(Exception):
    """A read into the arena failed. It is unknown what may still be written, so this process must exit."""


class TransferScheduler:
    """Schedules the transfers of this process. `send` is called to send a message to the kvmesh agent."""

    PROBE: Final = -1

    def __init__(
        self, nixl: NixlCalls, arena: NDArray[np.uint8], scratch: int, send: Callable[[FromChild], None]
    ) -> None:
        self._nixl = nixl
        self._arena = arena
        self._base = arena.ctypes.data
        self._scratch = scratch
        self._send = send
        self._peers: dict[int, _Peer] = {}
        self._transfers: dict[int, _Transfer] = {}

    @property
    def busy(self) -> bool:
        """Whether any request is in flight."""
        return any(peer.requests for peer in self._peers.values())

    def handle(self, message: ToChild) -> None:
        """Handle one message from the agent."""
        match message:
            case ConnectPeer():
                self._connect(message)
            case QueueRuns():
                self._queue(message)
            case StopTransfer(number):
                self._stop(number)
            case ForgetPeer(number):
                peer = self._peers.pop(number, None)
                if peer is not None:
                    self._nixl.forget(peer.agent)

    def turn(self) -> bool:
        """Poll every request in flight, and start the runs that fit the window. Returns whether any request
        completed."""
        any_completed = False
        for number, peer in list(self._peers.items()):
            for request, (transfer, length, _) in list(peer.requests.items()):
                if self._call(number, self._nixl.done, request):
                    any_completed = True
                    peer.has_completed = True
                    del peer.requests[request]
                    peer.under_way_bytes -= length
                    if transfer == self.PROBE:
                        self._send(PeerConnected(number))
                    else:
                        self._transfers[transfer].under_way -= 1
                        self._end_if_done(transfer)
                if number not in self._peers:
                    break  # its probe failed
            else:
                self._start(number)
        return any_completed

    def report_progress(self) -> None:
        """Tell the agent from which peers bytes have arrived since the last call."""
        for number, peer in self._peers.items():
            views = [view for request in peer.requests.values() for view in request.marks]
            overwritten = int(np.count_nonzero(np.concatenate(views) != NIXL_MARK)) if views else 0
            if peer.has_completed or overwritten > peer.overwritten_marks:
                self._send(PeerProgressed(number))

            peer.has_completed = False
            peer.overwritten_marks = overwritten

    def _queue(self, message: QueueRuns) -> None:
        number = message.transfer
        peer = self._peers.get(message.peer)
        if peer is None:
            self._send(TransferEnded(number, False))  # the peer is lost, which the agent already knows
            return

        if number not in self._transfers:
            self._transfers[number] = _Transfer(message.peer)
            peer.transfers.append(number)
        transfer = self._transfers[number]
        transfer.runs.extend(message.runs)
        transfer.whole = message.last
        self._start(message.peer)

    def _stop(self, number: int) -> None:
        transfer = self._transfers.get(number)
        if transfer is None:
            self._send(TransferEnded(number, False))  # it has just ended, or never began
            return

        transfer.stopped = True
        transfer.whole = True
        transfer.runs.clear()
        self._end_if_done(number)

    def _connect(self, message: ConnectPeer) -> None:
        try:
            self._nixl.connect(message.agent, message.metadata)
        except Exception as error:  # noqa: BLE001  # whatever happens, the peer's metadata caused it
            self._send(PeerUnreachable(message.peer, f"NIXL rejected its metadata: {error}"))
            return

        peer = self._peers[message.peer] = _Peer(message.agent, message.base)
        probe_bytes = min(NIXL_PROBE_BYTES, message.size_bytes)
        remote = [(peer.base, probe_bytes)]
        request = self._call(message.peer, self._nixl.read, peer.agent, remote, [self._scratch])
        if request is not None:
            peer.requests[request] = _Request(self.PROBE, probe_bytes)
            peer.under_way_bytes = probe_bytes

    def _start(self, number: int) -> None:
        """Start as many runs as fit into the peer's window."""
        peer = self._peers[number]
        while peer.transfers and peer.under_way_bytes < NIXL_WINDOW_BYTES:
            transfer = self._transfers.get(peer.transfers[0])
            if transfer is None or not transfer.runs:
                if transfer is None or transfer.whole:
                    peer.transfers.popleft()
                    continue
                return

            runs = _take(transfer.runs)
            remote = [(peer.base + remote_offset, length) for remote_offset, _, length in runs]
            local = [self._base + local_offset for _, local_offset, _ in runs]
            marks = [self._mark(local_offset, length) for _, local_offset, length in runs]
            request = self._call(number, self._nixl.read, peer.agent, remote, local)
            if request is None:
                return

            length = sum(length for _, _, length in runs)
            peer.requests[request] = _Request(peer.transfers[0], length, marks)
            peer.under_way_bytes += length
            transfer.under_way += 1

    def _mark(self, offset: int, length: int) -> NDArray[np.uint8]:
        view = self._arena[offset : offset + length : NIXL_MARK_STRIDE_BYTES]
        view.fill(NIXL_MARK)
        return view

    def _end_if_done(self, number: int) -> None:
        transfer = self._transfers[number]
        if transfer.whole and not transfer.runs and not transfer.under_way:
            del self._transfers[number]
            self._send(TransferEnded(number, not transfer.stopped))

    def _call(self, number: int, call: Callable[..., int], *arguments: Any) -> int | None:
        """Make a NIXL call for the peer `number` and return its result. If it fails, report the peer as unreachable and
        return None, or raise `UncertainError` (which ends this process) if a transfer from that peer had begun."""
        try:
            return call(*arguments)
        except Exception as error:
            self._send(PeerUnreachable(number, str(error)))
            if any(transfer.peer == number for transfer in self._transfers.values()):
                raise UncertainError from error
            self._nixl.forget(self._peers.pop(number).agent)
            return None


def _take(runs: deque[tuple[int, int, int]]) -> list[tuple[int, int, int]]:
    """Remove and return the first runs, as many as fit in one request. A long run is split."""
    taken: list[tuple[int, int, int]] = []
    left = NIXL_TRANSFER_BYTES_MAX
    while runs and left and len(taken) < NIXL_TRANSFER_RUNS_MAX:
        remote_offset, local_offset, length = runs.popleft()
        if length > left:
            runs.appendleft((remote_offset + left, local_offset + left, length - left))
            length = left
        taken.append((remote_offset, local_offset, length))
        left -= length
    return taken
