"""Decides what the reading process of NIXL copies when, and when it must end. It does no I/O: NIXL is behind
`NixlCalls`.

NIXL gets at most NIXL_WINDOW_BYTES of a peer's runs, in small transfers, because it cannot cancel one. To connect to a
peer, a few of its bytes are read into scratch memory. If a read fails, the peer is lost. If a transfer from it was
under way, nobody knows what may still be written, so the process ends: `UncertainError`.

child.py passes the agent's messages to it, and calls `turn`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Protocol

from kvmesh.transport.limits import MIB, NIXL_PROBE_BYTES
from kvmesh.transport.nixl.process_supervisor import (
    ConnectPeer,
    ForgetPeer,
    FromChild,
    PeerConnected,
    PeerUnreachable,
    QueueRuns,
    StopTransfer,
    ToChild,
    TransferEnded,
)

NIXL_TRANSFER_BYTES_MAX: Final = 4 * MIB
"""The largest transfer that NIXL gets. It cannot be cancelled, so a stop waits for it."""
NIXL_TRANSFER_RUNS_MAX: Final = 256
NIXL_WINDOW_BYTES: Final = 16 * MIB
"""Bytes that are under way from one peer."""


class NixlCalls(Protocol):
    """The calls of NIXL that are needed. Each raises what NIXL raises."""

    def connect(self, agent: str, metadata: bytes) -> None:
        """Connect to a peer's agent."""

    def read(self, agent: str, remote: Sequence[tuple[int, int]], local: Sequence[int]) -> int:
        """Start to copy (address, bytes) of the peer to addresses here. Returns the transfer."""

    def done(self, request: int) -> bool:
        """Whether the transfer is complete. This call also makes progress, and frees a complete transfer."""

    def forget(self, agent: str) -> None:
        """Forget the peer's agent."""


@dataclass(slots=True)
class _Transfer:
    peer: int
    runs: deque[tuple[int, int, int]] = field(default_factory=deque)
    whole: bool = False
    """All runs are here."""
    stopped: bool = False
    under_way: int = 0


@dataclass(slots=True)
class _Peer:
    agent: str
    base: int
    transfers: deque[int] = field(default_factory=deque)
    """Transfers that have runs to start, in order."""
    requests: dict[int, tuple[int, int]] = field(default_factory=dict)
    """What is under way: the transfer and the size of each request. Transfer -1 is the probe."""
    under_way_bytes: int = 0


class UncertainError(Exception):
    """A read into the arena failed. Nobody knows what may still be written, so this process must end."""


class TransferScheduler:
    """Schedules the transfers of this process. `send` gets the messages for the agent."""

    PROBE: Final = -1

    def __init__(self, nixl: NixlCalls, arena: int, scratch: int, send: Callable[[FromChild], None]) -> None:
        self._nixl, self._arena, self._scratch, self._send = nixl, arena, scratch, send
        self._peers: dict[int, _Peer] = {}
        self._transfers: dict[int, _Transfer] = {}

    @property
    def busy(self) -> bool:
        """Whether anything is under way."""
        return any(peer.requests for peer in self._peers.values())

    def handle(self, message: ToChild) -> None:
        """Handle one message from the agent."""
        match message:
            case ConnectPeer():
                self._connect(message)
            case QueueRuns(number, peer_number, runs, last):
                if (peer := self._peers.get(peer_number)) is None:
                    self._send(TransferEnded(number, False))  # lost, and the agent knows
                    return
                if number not in self._transfers:
                    self._transfers[number] = _Transfer(peer_number)
                    peer.transfers.append(number)
                transfer = self._transfers[number]
                transfer.runs.extend(runs)
                transfer.whole = last
                self._start(peer_number)
            case StopTransfer(number):
                self._stop(number)
            case ForgetPeer(number):
                if (peer := self._peers.pop(number, None)) is not None:
                    self._nixl.forget(peer.agent)

    def turn(self) -> bool:
        """Check everything that is under way, and start what fits. Returns whether anything was complete."""
        found = False
        for number, peer in list(self._peers.items()):
            for request, (transfer, length) in list(peer.requests.items()):
                if self._call(number, self._nixl.done, request):
                    found = True
                    del peer.requests[request]
                    peer.under_way_bytes -= length
                    if transfer == self.PROBE:
                        self._send(PeerConnected(number))
                    else:
                        self._transfers[transfer].under_way -= 1
                        self._end(transfer)
                if number not in self._peers:
                    break  # its probe failed
            else:
                self._start(number)
        return found

    def _stop(self, number: int) -> None:
        if (transfer := self._transfers.get(number)) is None:
            self._send(TransferEnded(number, False))  # it has just ended, or never began
            return
        transfer.stopped, transfer.whole = True, True
        transfer.runs.clear()
        self._end(number)

    def _connect(self, message: ConnectPeer) -> None:
        try:
            self._nixl.connect(message.agent, message.metadata)
        except Exception as error:  # noqa: BLE001  # whatever happens, the peer's metadata caused it
            self._send(PeerUnreachable(message.peer, f"NIXL rejected its metadata: {error}"))
            return
        peer = self._peers[message.peer] = _Peer(message.agent, message.base)
        probe = min(NIXL_PROBE_BYTES, message.size_bytes)
        remote = [(peer.base, probe)]
        request = self._call(message.peer, self._nixl.read, peer.agent, remote, [self._scratch])
        if request is not None:
            peer.requests[request] = (self.PROBE, probe)
            peer.under_way_bytes = probe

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
            remote = [(peer.base + there, length) for there, _, length in runs]
            local = [self._arena + here for _, here, _ in runs]
            request = self._call(number, self._nixl.read, peer.agent, remote, local)
            if request is None:
                return
            length = sum(length for _, _, length in runs)
            peer.requests[request] = (peer.transfers[0], length)
            peer.under_way_bytes += length
            transfer.under_way += 1

    def _end(self, number: int) -> None:
        transfer = self._transfers[number]
        if transfer.whole and not transfer.runs and not transfer.under_way:
            del self._transfers[number]
            self._send(TransferEnded(number, not transfer.stopped))

    def _call(self, number: int, call: Callable[..., int], *arguments: Any) -> int | None:
        """Return the result of `call`. If it fails, the peer is lost. If a transfer from it had begun, this process
        must end."""
        try:
            return call(*arguments)
        except Exception as error:
            self._send(PeerUnreachable(number, str(error)))
            if any(transfer.peer == number for transfer in self._transfers.values()):
                raise UncertainError from error
            self._nixl.forget(self._peers.pop(number).agent)
            return None


def _take(runs: deque[tuple[int, int, int]]) -> list[tuple[int, int, int]]:
    """The first runs, as many as make one request. A long run is cut."""
    taken: list[tuple[int, int, int]] = []
    left = NIXL_TRANSFER_BYTES_MAX
    while runs and left and len(taken) < NIXL_TRANSFER_RUNS_MAX:
        there, here, length = runs.popleft()
        if length > left:
            runs.appendleft((there + left, here + left, length - left))
            length = left
        taken.append((there, here, length))
        left -= length
    return taken
