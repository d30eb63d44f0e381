"""Transfer scheduling in the NIXL reader process (transport/nixl/transfers.py), tested with a fake NIXL engine."""

from __future__ import annotations

import mmap
from collections.abc import Sequence

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvmesh.base.units import MIB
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
    TransferEnded,
)
from kvmesh.transport.nixl.transfers import (
    NIXL_TRANSFER_BYTES_MAX,
    NIXL_WINDOW_BYTES,
    TransferScheduler,
    UncertainError,
)

MEMORY = np.frombuffer(mmap.mmap(-1, 1 << 30), np.uint8)
"""Only the pages that a test touches take memory."""
ARENA = MEMORY.ctypes.data
SCRATCH, BASE = 7, 1 << 40


class FakeEngine:
    """A NIXL engine whose requests complete only when the test allows it."""

    def __init__(self) -> None:
        self.known: set[str] = set()
        self.under_way: dict[int, tuple[list[tuple[int, int]], list[int]]] = {}
        self.complete: set[int] = set()
        self.failing = ""
        self.log: list[tuple[list[tuple[int, int]], list[int]]] = []
        self.peak_bytes = 0

    def connect(self, agent: str, metadata: bytes) -> None:
        if metadata == b"bad":
            raise ValueError("no metadata")
        self.known.add(agent)

    def read(self, agent: str, remote: Sequence[tuple[int, int]], local: Sequence[int]) -> int:
        assert agent in self.known
        assert len(remote) == len(local)
        if self.failing == "read":
            raise RuntimeError("disconnected")
        self.log.append((list(remote), list(local)))
        self.under_way[len(self.log)] = self.log[-1]
        self.peak_bytes = max(self.peak_bytes, sum(sum(n for _, n in remote) for remote, _ in self.under_way.values()))
        return len(self.log)

    def done(self, transfer: int) -> bool:
        if self.failing == "done":
            raise RuntimeError("disconnected")
        if transfer not in self.complete:
            return False
        del self.under_way[transfer]
        return True

    def forget(self, agent: str) -> None:
        self.known.discard(agent)

    def let_all(self) -> None:
        self.complete |= set(self.under_way)


class Bench:
    """A `TransferScheduler` on a `FakeEngine`, with one connected peer."""

    def __init__(self) -> None:
        self.engine = FakeEngine()
        self.events: list[FromChild] = []
        self.transfers = TransferScheduler(self.engine, MEMORY, SCRATCH, self.events.append)
        self.transfers.handle(ConnectPeer(1, "a", b"good", BASE, 1 << 30))
        self.engine.let_all()
        assert self.transfers.turn()
        assert self.events == [PeerConnected(1)]
        self.events.clear()

    def copy(self, move: int, *runs: tuple[int, int, int], last: bool = True) -> None:
        self.transfers.handle(QueueRuns(move, 1, list(runs), last))

    def finish(self) -> list[tuple[int, int, int]]:
        """Let everything complete; returns all runs that the engine ever got, in order."""
        while self.engine.under_way:
            self.engine.let_all()
            self.transfers.turn()
        return [
            (there - BASE, here - ARENA, n)
            for remote, local in self.engine.log[1:]
            for (there, n), here in zip(remote, local, strict=True)
        ]


def test_connect_probes_the_peer_with_a_read_into_scratch_memory() -> None:
    engine, events = FakeEngine(), []
    transfers = TransferScheduler(engine, MEMORY, SCRATCH, events.append)
    transfers.handle(ConnectPeer(1, "a", b"good", BASE, 1 << 30))
    assert engine.under_way == {1: ([(BASE, NIXL_PROBE_BYTES)], [SCRATCH])}
    assert transfers.busy
    assert not transfers.turn()
    assert events == []
    engine.let_all()
    assert transfers.turn()
    assert events == [PeerConnected(1)]
    assert not transfers.busy


def test_probe_read_is_capped_at_the_peers_arena_size() -> None:
    engine = FakeEngine()
    TransferScheduler(engine, MEMORY, SCRATCH, [].append).handle(ConnectPeer(1, "a", b"good", BASE, 3))
    assert engine.under_way == {1: ([(BASE, 3)], [SCRATCH])}


@pytest.mark.parametrize("failing", ["read", "done"])
def test_failed_probe_marks_the_peer_unreachable_without_a_fatal_error(failing: str) -> None:
    bench = Bench()
    bench.engine.failing = failing
    bench.transfers.handle(ConnectPeer(2, "b", b"good", BASE, 1 << 30))
    bench.transfers.turn()
    assert bench.events == [PeerUnreachable(2, "disconnected")]
    assert bench.engine.known == {"a"}


def test_peer_whose_metadata_nixl_rejects_is_marked_unreachable() -> None:
    bench = Bench()
    bench.transfers.handle(ConnectPeer(2, "b", b"bad", BASE, 1 << 30))
    assert bench.events == [PeerUnreachable(2, "NIXL rejected its metadata: no metadata")]
    bench.transfers.handle(QueueRuns(9, 2, [(0, 0, 1)], True))
    assert bench.events[1:] == [TransferEnded(9, False)]


def test_large_transfer_is_split_into_requests_within_the_in_flight_limit() -> None:
    bench = Bench()
    size = 3 * NIXL_WINDOW_BYTES + 5
    bench.copy(1, (100, 200, size))
    assert len(bench.engine.under_way) == NIXL_WINDOW_BYTES // NIXL_TRANSFER_BYTES_MAX
    runs = bench.finish()
    assert bench.events == [TransferEnded(1, True)]
    assert bench.engine.peak_bytes == NIXL_WINDOW_BYTES
    at = 0
    for there, here, length in runs:
        assert (there, here) == (100 + at, 200 + at)
        assert length <= NIXL_TRANSFER_BYTES_MAX
        at += length
    assert at == size


def test_transfer_queued_in_several_messages_ends_after_the_last() -> None:
    bench = Bench()
    bench.copy(1, (0, 0, 10), last=False)
    bench.finish()
    assert bench.events == []
    bench.copy(1, (10, 10, 10))
    bench.finish()
    assert bench.events == [TransferEnded(1, True)]


def test_stop_completes_when_no_request_is_in_flight() -> None:
    bench = Bench()
    bench.copy(1, (0, 0, 10 * NIXL_WINDOW_BYTES))
    bench.copy(2, (0, 0, MIB))
    started = len(bench.engine.log)
    bench.transfers.handle(StopTransfer(1))
    assert bench.events == []
    bench.transfers.turn()
    assert bench.events == []
    bench.engine.let_all()
    bench.transfers.turn()
    assert bench.events == [TransferEnded(1, False)]
    bench.finish()
    assert bench.events == [TransferEnded(1, False), TransferEnded(2, True)]
    assert len(bench.engine.log) == started + 1, "of the first move nothing more was started"


def test_stop_of_an_unknown_transfer_is_acknowledged() -> None:
    bench = Bench()
    bench.transfers.handle(StopTransfer(5))
    assert bench.events == [TransferEnded(5, False)]


@pytest.mark.parametrize("failing", ["read", "done"])
def test_failed_transfer_into_the_arena_is_fatal_to_the_reader_process(failing: str) -> None:
    bench = Bench()
    bench.copy(1, (0, 0, 10))
    bench.engine.failing = failing
    steps = {"read": lambda: bench.copy(2, (0, 0, 10)), "done": bench.transfers.turn}
    with pytest.raises(UncertainError):
        steps[failing]()
    assert bench.events == [PeerUnreachable(1, "disconnected")]


def test_forget_peer_removes_it_from_nixl_and_fails_later_transfers() -> None:
    bench = Bench()
    bench.transfers.handle(ForgetPeer(1))
    bench.transfers.handle(ForgetPeer(1))
    assert bench.engine.known == set()
    bench.copy(1, (0, 0, 10))
    assert bench.events == [TransferEnded(1, False)]


@settings(max_examples=25)
@given(st.lists(st.lists(st.integers(1, 9 * MIB), min_size=1, max_size=6), min_size=1, max_size=4), st.data())
def test_every_byte_of_every_transfer_is_copied_once(moves: list[list[int]], data: st.DataObject) -> None:
    bench, at, expected = Bench(), 0, []
    for number, lengths in enumerate(moves):
        runs = []
        for length in lengths:
            runs.append((at, 3 * at, length))
            at += length
        expected += runs
        bench.copy(number, *runs)
        bench.engine.complete |= data.draw(st.sets(st.sampled_from(sorted(bench.engine.under_way) or [0])))
        bench.transfers.turn()
    whole = iter(bench.finish())
    assert bench.engine.peak_bytes < NIXL_WINDOW_BYTES + NIXL_TRANSFER_BYTES_MAX
    for there, here, length in expected:
        got = 0
        while got < length:
            piece = next(whole)
            assert piece[:2] == (there + got, here + got)
            got += piece[2]
        assert got == length
    assert next(whole, None) is None
    assert sorted(bench.events, key=repr) == [TransferEnded(number, True) for number in range(len(moves))]


def test_progress_is_reported_within_a_request_and_only_when_bytes_arrive() -> None:
    def has_progressed() -> bool:
        bench.events.clear()
        bench.transfers.turn()
        bench.transfers.report_progress()
        return PeerProgressed(1) in bench.events

    bench = Bench()
    assert has_progressed(), "the probe"
    MEMORY[:MIB] = 7  # as if the extent had held the same chunk before
    bench.copy(1, (0, 0, MIB))

    for arrived_bytes in (1, MIB // 8, MIB // 4):
        assert not has_progressed()
        MEMORY[:arrived_bytes] = 7
        assert has_progressed()

    bench.engine.let_all()
    assert has_progressed()
    assert not has_progressed()
