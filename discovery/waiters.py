"""The futures on which callers of `kvmesh.discovery.driver` wait. Everything runs on discovery's event loop."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable
from typing import Any


class PendingAnswers:
    """Futures for pending results from `Core`, by token: responses to peers, and results of gossip-key operations."""

    def __init__(self) -> None:
        self._tokens = itertools.count(1)
        self._futures: dict[int, asyncio.Future[Any]] = {}

    def add(self) -> tuple[int, asyncio.Future[Any]]:
        """A new token, and the future of its result. The caller must `remove` the token."""
        token = next(self._tokens)
        future = asyncio.get_running_loop().create_future()
        self._futures[token] = future
        return token, future

    def remove(self, token: int) -> None:
        """Forget a token."""
        del self._futures[token]

    def resolve(self, token: int, answer: object) -> None:
        """Complete the future of `token`, if it is still pending. If `answer` is an exception, the future raises it."""
        future = self._futures.get(token)
        if future is None or future.done():
            return

        if isinstance(answer, Exception):
            future.set_exception(answer)
        else:
            future.set_result(answer)

    def cancel_all(self) -> None:
        """Cancel every wait."""
        for future in self._futures.values():
            future.cancel()


class Watchers:
    """The conditions that callers of `Discovery.wait_for` wait for."""

    def __init__(self) -> None:
        self._watchers: list[tuple[Callable[[], bool], asyncio.Future[None]]] = []

    async def wait_for(self, condition: Callable[[], bool], timeout_s: float) -> bool:
        """Wait until `check` finds the condition true. False if it is not true within `timeout_s`."""
        if condition():
            return True

        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        watcher = (condition, future)
        self._watchers.append(watcher)
        try:
            async with asyncio.timeout(timeout_s):
                await future
        except TimeoutError:
            return condition()
        finally:
            self._watchers = [other for other in self._watchers if other is not watcher]
        return True

    def check(self) -> None:
        """Wake each waiter whose condition is true. If a condition raises, its waiter receives the exception."""
        for condition, future in self._watchers:
            if future.done():
                continue
            try:
                if condition():
                    future.set_result(None)
            except Exception as error:  # noqa: BLE001 - it belongs to the caller of `wait_for`, not to this event
                future.set_exception(error)

    def cancel_all(self) -> None:
        """Cancel every wait."""
        for _, future in self._watchers:
            future.cancel()
