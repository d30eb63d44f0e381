"""Poll for a condition with a timeout and a descriptive failure, instead of sleeping for a fixed time.

A condition returns a falsy value to keep waiting; its exceptions propagate. `hold` checks that something stays true.
Timeouts are in real time, which a `VirtualClock` does not stop.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable

POLL_INTERVAL_S = 0.005


def wait_until[T](condition: Callable[[], T], timeout_s: float, what: str, *, every_s: float = POLL_INTERVAL_S) -> T:
    """Poll until `condition()` is truthy, and return its value. After `timeout_s`, raise an `AssertionError` that
    quotes `what`, the description of the condition."""
    deadline = time.perf_counter() + timeout_s
    while not (value := condition()):
        if time.perf_counter() > deadline:
            raise AssertionError(f"waited {timeout_s} s in vain until {what}; last seen: {value!r}")
        time.sleep(every_s)
    return value


async def wait_until_async[T](condition: Callable[[], T | Awaitable[T]], timeout_s: float, what: str) -> T:
    """Poll until `condition()` is truthy, like `wait_until` but without blocking the event loop. `condition` may be a
    coroutine function."""
    deadline = time.perf_counter() + timeout_s
    while True:
        result = condition()
        value: T = await result if isinstance(result, Awaitable) else result
        if value:
            return value
        if time.perf_counter() > deadline:
            raise AssertionError(f"waited {timeout_s} s in vain until {what}; last seen: {value!r}")
        await asyncio.sleep(POLL_INTERVAL_S)


def hold(check: Callable[[], None], seconds: float, *, every_s: float) -> None:
    """Call `check`, which asserts an invariant, repeatedly for `seconds`."""
    deadline = time.perf_counter() + seconds
    while time.perf_counter() < deadline:
        check()
        time.sleep(every_s)
