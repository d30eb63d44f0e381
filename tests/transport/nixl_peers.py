"""Helpers for the NIXL tests: a shared-memory region with its NIXL backend, valid connection metadata (`NixlOffer`),
and a way to freeze NIXL's child processes."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import numpy as np
import pytest

from kvmesh.base.units import MIB
from kvmesh.protocol.arena import Arena
from kvmesh.transport.interface import Region
from kvmesh.transport.nixl import nixl_backend as nixl
from kvmesh.transport.nixl.offer import OFFER_VERSION, NixlOffer
from kvmesh.transport.onesided.contract import CopyRun
from tests.support.waiting import wait_until, wait_until_async

ADDRESS = "holder:1"
OTHER_HOST = "192.0.2.1"
"""A non-loopback address. It is only compared, never bound or contacted."""
SIZE = 32 * MIB
LONG_S = 20.0
GOOD = NixlOffer(OFFER_VERSION, "1.5.1", "0a1b", b"nixlSerDes|Agent\4\0\0\0\0\0\0\0000a1b|Conns", 1 << 40, SIZE)

needs_nixl = pytest.mark.skipif(nixl.nixl_missing_reason() is not None, reason=str(nixl.nixl_missing_reason()))


def slow(test: Callable[[], None]) -> Callable[[], None]:
    """Mark a test that runs real NIXL, whose processes each take half a second to start."""
    marked: Callable[[], None] = pytest.mark.slow(pytest.mark.cluster(needs_nixl(test)))
    return marked


class Side:
    """One node of a NIXL transfer: a shared-memory region (`arena`) and the `NixlBackend` that uses it."""

    def __init__(self, size_bytes: int = SIZE) -> None:
        self.arena = Arena.create(size_bytes)
        self.region = Region(self.arena.fileno(), self.arena.address, size_bytes)
        self.bytes = self.arena.view(0, size_bytes)
        self.end = nixl.NixlBackend(self.region, "127.0.0.1")

    async def close(self) -> None:
        await self.end.close()
        self.bytes.release()
        self.arena.close()

    def pieces(self, *runs: tuple[int, int, int]) -> list[CopyRun]:
        """Build a transfer descriptor (`CopyRun`) from each (remote offset, local offset, length), in bytes."""
        return [CopyRun(there, self.bytes[here : here + length]) for there, here, length in runs]


@contextlib.asynccontextmanager
async def side(*, pattern: int | None = None, served: bool = False) -> AsyncIterator[Side]:
    """Yield one node of a NIXL transfer. `pattern` is a seed with which to fill its memory with random bytes. If
    `served` is true, start its NIXL backend and wait until peers can connect."""
    made = Side()
    if pattern is not None:
        made.bytes[:] = np.random.default_rng(pattern).bytes(SIZE)
    try:
        if served:
            assert await made.end.open()
            await wait_until_async(made.end.offer, LONG_S, "it serves")
        yield made
    finally:
        await made.close()


async def reads(remote: nixl.NixlRemoteArena, pieces: list[CopyRun]) -> None:
    """Read the byte ranges `pieces` from a peer's memory over NIXL, and wait for completion."""
    transfer = remote.start_transfer(pieces)
    async with asyncio.timeout(LONG_S):
        await transfer.wait()
        await transfer.stop()


def freeze(pid: int) -> None:
    """Send a process SIGSTOP, and wait until all of its threads have stopped."""
    os.kill(pid, signal.SIGSTOP)

    def stopped() -> bool:
        return all(state(thread) == "T" for thread in Path(f"/proc/{pid}/task").iterdir())

    wait_until(stopped, LONG_S, "all threads are stopped")


def state(task: Path) -> str:
    """The state letter (such as "T" for stopped) of the process or thread whose /proc folder is `task`."""
    return (task / "stat").read_text().rpartition(") ")[2][0]
