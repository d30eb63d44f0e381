"""Resource exhaustion: a read that cannot get a file descriptor, socket or thread is a cache miss, and later reads
succeed again."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import resource
import socket
import subprocess
import threading
from collections.abc import Iterator

import pytest

from kvmesh.base.errors import PeerError, UnreachableError
from kvmesh.transport.backends import open_transport
from kvmesh.transport.interface import Region
from kvmesh.transport.nixl import process_supervisor as nixl_process
from kvmesh.transport.nixl.process_supervisor import LENGTH, READ, ProcessSupervisor
from kvmesh.transport.shm import shm_backend as shm
from kvmesh.transport.zmq import connection_pool as zmq_links
from tests.support.waiting import wait_until_async
from tests.transport.arenas import MappedChunks
from tests.transport.ends import LONG_S, Chunks, collect, echo, wants
from tests.transport.scripted_peers import transport


@contextlib.contextmanager
def no_descriptor(but: int = 0) -> Iterator[None]:
    """Within the block, only `but` more descriptors can be opened before EMFILE."""
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    free = [os.dup(0) for _ in range(but + 1)]
    for descriptor in free:
        os.close(descriptor)
    resource.setrlimit(resource.RLIMIT_NOFILE, (free[-1], before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)


def test_read_without_a_free_descriptor_misses_and_the_next_succeeds(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    # Bypass glibc's address lookup, which also opens a descriptor.
    monkeypatch.setattr(zmq_links, "numeric", lambda host, port: (socket.AF_INET, (host, port)))

    async def main() -> None:
        source = Chunks.filled(1, 100)
        async with transport(source) as holder, transport() as reader:
            with no_descriptor():
                async with asyncio.timeout(LONG_S):
                    assert await collect(reader.read(holder.address, wants([0], 100), deadline_s=1.0)) == {}
            assert reader.stats().peers_lost == 1
            assert len(await collect(reader.read(holder.address, wants([0], 100), deadline_s=LONG_S))) == 1

    asyncio.run(main())
    assert not caplog.records


def test_shm_connect_without_free_descriptors_raises_only_peer_error(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Covers each descriptor that can be unavailable: the connection's, at either end, and the arena's."""
    monkeypatch.setattr(shm, "HANDSHAKE_TIMEOUT_S", 0.02)  # how long a holder without descriptors retries

    async def main() -> None:
        source = Chunks.filled(1, 100)
        async with contextlib.AsyncExitStack() as stack:
            mapped = MappedChunks(source)
            stack.callback(mapped.close)
            holder = await open_transport("127.0.0.1", 0, mapped, echo, transports=("shm", "zmq"))
            stack.push_async_callback(holder.close)
            offer = holder._backends["shm"].offer()
            for spare in range(4):
                reader = await open_transport("127.0.0.1", 0, None, echo, transports=("shm", "zmq"))
                stack.push_async_callback(reader.close)
                with no_descriptor(but=spare), contextlib.suppress(PeerError):
                    await (await reader._backends["shm"].open_arena(offer, holder.address, b"%016d" % spare)).close()

    asyncio.run(main())
    assert not caplog.records


def test_read_misses_if_no_dns_thread_can_start(monkeypatch: pytest.MonkeyPatch) -> None:
    def fails(self: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    async def main() -> None:
        source = Chunks.filled(1, 100)
        async with transport(source) as holder, transport() as reader:
            with monkeypatch.context() as patched:
                patched.setattr(threading.Thread, "start", fails)
                async with asyncio.timeout(LONG_S):
                    assert await collect(reader.read("some.host:80", wants([0], 100), deadline_s=1.0)) == {}
            assert len(await collect(reader.read(holder.address, wants([0], 100), deadline_s=LONG_S))) == 1

    asyncio.run(main())


def test_call_without_a_free_descriptor_raises_unreachable_and_the_next_succeeds(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(zmq_links, "numeric", lambda host, port: (socket.AF_INET, (host, port)))

    async def main() -> None:
        async with transport() as holder, transport() as caller:
            with no_descriptor(), pytest.raises(UnreachableError, match="cannot connect"):
                await caller.call(holder.address, b"", timeout_s=LONG_S)
            assert await caller.call(holder.address, b"heard", timeout_s=LONG_S) == b"heard"

    asyncio.run(main())


@pytest.mark.parametrize("missing", ["socketpair", "pidfd_open", "sense"])
def test_nixl_supervisor_restarts_child_after_emfile_or_a_malformed_message(
    missing: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The supervisor reports the child's exit to its callback and starts a new child. It does the same if the child
    sends a malformed message."""

    def full(*_: object) -> None:
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    def start(self: ProcessSupervisor, theirs: socket.socket) -> subprocess.Popen[bytes]:
        body = b"\x93\x07\x01\xa1\xff"  # a `PeerUnreachable` whose reason is invalid UTF-8
        theirs.sendall(LENGTH.pack(len(body)) + body)
        return subprocess.Popen(["sleep", "1000"])  # stays alive, but does not inherit the socket

    async def main() -> None:
        started, ended = 0, 0

        def on_death() -> None:
            nonlocal ended
            ended += 1

        monkeypatch.setattr(ProcessSupervisor, "_spawn", start)
        keeper = ProcessSupervisor(READ, Region(-1, 0, 0), "127.0.0.1", lambda _: None, lambda _: None, on_death)
        with monkeypatch.context() as patched:
            if missing != "sense":
                patched.setattr(
                    nixl_process.socket if missing == "socketpair" else nixl_process.syscalls, missing, full
                )
            keeper.start()
            await asyncio.wait_for(keeper.first.wait(), LONG_S)
            started = ended
        await wait_until_async(lambda: ended > started, LONG_S, "the next process has come and gone")
        await asyncio.wait_for(keeper.close(), LONG_S)

    asyncio.run(main())
