"""Timeouts and a router's verdicts while the event loop is late."""

import asyncio
import gc
import time
import weakref

import pytest

from kvmesh.base.loop_lag import LAGS_MAX, LAGS_WINDOW_S, LoopLag, timeout_without_lag
from kvmesh.router.engines.engine import Attempt, Engine
from tests.support.virtual_time import VirtualClock, run_in_virtual_time


def test_timeout_is_on_time_while_the_loop_is():
    async def wait():
        began_s = time.monotonic()
        with pytest.raises(TimeoutError):
            async with timeout_without_lag(2):
                await asyncio.sleep(10)
        return time.monotonic() - began_s

    assert run_in_virtual_time(wait()) == pytest.approx(2, abs=0.01)


def test_timeout_does_not_keep_its_task_for_the_garbage_collector():
    async def request():
        async with timeout_without_lag(2):
            await asyncio.sleep(0)

    async def is_kept():
        task = weakref.ref(asyncio.create_task(request()))
        await asyncio.sleep(3)
        return task() is not None

    gc.disable()
    try:
        assert not run_in_virtual_time(is_kept())
    finally:
        gc.enable()


def test_slow_turns_expire_no_timeout_and_are_reported_while_they_last():
    async def work():
        watching = asyncio.create_task(lag.watch())
        async with timeout_without_lag(2):
            for _ in range(3 * LAGS_MAX + 2):
                clock._move(3)
                await asyncio.sleep(0)
        watching.cancel()

    lag = LoopLag(lambda _: None)
    with VirtualClock() as clock:
        asyncio.run(work())
        assert lag.is_lasting

        clock._move(LAGS_WINDOW_S)
        assert not lag.is_lasting


@pytest.mark.parametrize("is_late", [False, True])
def test_late_router_infers_no_stall_and_no_failure_from_a_closed_connection(is_late):
    engine = Engine("a", "http://a")
    later = time.monotonic() + 40
    with Attempt(engine, "", is_stream=True) as attempt:
        if is_late:
            engine.state.lagged(39, later)
        engine.state.polled(None, later)
        attempt.broken = "the server has disconnected"
        attempt.blame()

    assert (engine.state.name, engine.failures) == (("up", 0) if is_late else ("suspect", 1))
