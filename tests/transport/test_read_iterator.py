"""`ReadIterator`, which yields a read's per-chunk results, on a fake transport whose timing the tests control."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from kvmesh.transport.interface import CancelRead, Landing, OnLandings, OnReadEnded, Outcome
from kvmesh.transport.read_iterator import ReadIterator
from tests.transport.ends import LONG_S

LANDED = [Landing(0, Outcome.LANDED, 0)]
Report = Callable[[OnLandings, OnReadEnded], None]


async def read_until_deadline(on_cancel: Report) -> list[list[Landing]]:
    """What a read of two chunks yields by its deadline. The transport does nothing but `on_cancel`."""

    def start(landed: OnLandings, ended: OnReadEnded) -> CancelRead:
        return lambda: on_cancel(landed, ended)

    async with asyncio.timeout(LONG_S):
        return [landed async for landed in ReadIterator(2, 0.01, start)]


def test_chunks_reported_after_the_deadline_cancels_the_read_are_still_yielded() -> None:
    def report(landed: OnLandings, ended: OnReadEnded) -> None:
        landed(LANDED)
        ended()

    assert asyncio.run(read_until_deadline(report)) == [LANDED]


def test_iteration_stops_even_if_the_transport_never_ends_the_read() -> None:
    def report(landed: OnLandings, _ended: OnReadEnded) -> None:
        landed(LANDED)

    assert asyncio.run(read_until_deadline(report)) == [LANDED]
