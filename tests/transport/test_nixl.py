"""Chunk reads through NIXL.

The tests of offers (a peer's NIXL connection details) and of bounds checks do not need the NIXL package. The others run
NIXL in its child processes, over UCX's TCP transport.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import os
import random
import resource
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from importlib import util
from pathlib import Path

import msgspec
import pytest

from kvmesh.base.errors import ProtocolError, UnreachableError
from kvmesh.base.units import MIB
from kvmesh.transport.interface import Region
from kvmesh.transport.nixl import nixl_backend as nixl
from kvmesh.transport.nixl.nixl_backend import NIXL_STOP_GRACE_S
from kvmesh.transport.nixl.offer import (
    NIXL_METADATA_BYTES_MAX,
    NIXL_OFFER_BYTES_MAX,
    OFFER_VERSION,
    parse_offer,
)
from kvmesh.transport.nixl.process_supervisor import environment
from kvmesh.transport.onesided.contract import CopyRun
from tests.support.waiting import wait_until, wait_until_async
from tests.transport.nixl_peers import ADDRESS, GOOD, LONG_S, SIZE, Side, freeze, reads, side, slow, state


# --- without NIXL ----------------------------------------------------------------------------------------------------
def test_nixl_offer_round_trips() -> None:
    assert parse_offer(msgspec.msgpack.encode(GOOD)) == GOOD


def changed(**fields: object) -> bytes:
    return msgspec.msgpack.encode(msgspec.structs.replace(GOOD, **fields))


HOSTILE = {
    "nothing": b"",
    "no msgpack": b"\xc1",
    "cut": changed()[:-3],
    "more after it": changed() + b"\0",
    "another type": msgspec.msgpack.encode({"version": 1}),
    "too few fields": msgspec.msgpack.encode([1, "1.5.1"]),
    "no name": changed(agent=""),
    "a name that is none": changed(agent="../../x"),
    "a long name": changed(agent="a" * 65),
    "the metadata of another": changed(agent="0a1c"),
    "text that is none": changed(package="xyz").replace(b"xyz", b"\xff\xfe\xfd"),
    "a long package": changed(package="1" * 65),
    "no metadata": changed(metadata=b""),
    "much metadata": changed(metadata=bytes(NIXL_METADATA_BYTES_MAX + 1)),
    "metadata as text": changed(metadata="metadata"),
    "an empty arena": changed(size_bytes=0),
    "an arena before the beginning": changed(base=-1),
    "an arena beyond the end": changed(base=(1 << 64) - SIZE + 1),
    "a pickle": b"\x80\x04\x95\x0b\x00\x00\x00\x00\x00\x00\x00\x8c\x04nixl\x94.",
    "far too long": bytes(NIXL_OFFER_BYTES_MAX + 1),
}


@pytest.mark.parametrize("data", HOSTILE.values(), ids=HOSTILE.keys())
def test_malformed_nixl_offer_is_rejected_by_the_parser(data: bytes) -> None:
    with pytest.raises(ProtocolError):
        parse_offer(data)


def test_offer_of_another_version_or_package_is_rejected() -> None:
    async def main() -> None:
        async with side() as here:
            for fields in ({"version": OFFER_VERSION + 1}, {"package": "0.0.1"}):
                with pytest.raises(UnreachableError, match="NIXL"):
                    await here.end.open_arena(changed(**fields), ADDRESS, b"r")
            assert here.end.reading.pid is None, "no process was started for it"

    asyncio.run(main())


def test_open_nixl_returns_none_without_the_package(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(util, "find_spec", lambda name: None)
    assert "pip install --no-deps 'nixl-cu12>=1.5.1,<1.7'" in str(nixl.nixl_missing_reason())

    async def main() -> None:
        assert await nixl.open_nixl(Region(-1, 0, 1), "127.0.0.1") is None

    asyncio.run(main())


def test_transfer_outside_the_local_or_remote_arena_is_rejected_immediately() -> None:
    async def main() -> None:
        async with side() as here:
            remote = nixl.NixlRemoteArena(here.end, nixl.NixlPeer(1, GOOD), ADDRESS)
            for pieces in (
                [CopyRun(0, memoryview(bytearray(10)))],
                here.pieces((0, 0, 10), (SIZE - 9, 0, 10)),
                here.pieces((-1, 0, 10)),
                here.pieces((1 << 63, 0, 10)),
            ):
                with pytest.raises(UnreachableError) as refused:
                    remote.start_transfer(pieces)
                assert "restarting" not in str(refused.value)
            with pytest.raises(UnreachableError, match="restarting"):  # within bounds, but no child process runs
                remote.start_transfer(here.pieces((SIZE - 10, SIZE - 10, 10)))
            assert here.end.transfers_of(remote) == []
            await remote.close()

    asyncio.run(main())


def test_ucx_environment_uses_tcp_on_loopback_and_disables_ucx_signal_handlers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("UCX_NET_DEVICES", raising=False)
    assert environment("127.0.0.1")["UCX_NET_DEVICES"] == "lo"
    assert environment("::1")["UCX_TLS"] == environment("localhost")["UCX_TLS"] == "tcp"
    assert "UCX_NET_DEVICES" not in environment("192.0.2.1")
    assert environment("192.0.2.1")["UCX_ERROR_SIGNALS"] == ""
    monkeypatch.setenv("UCX_TLS", "rc")
    assert environment("127.0.0.1")["UCX_TLS"] == "rc", "the operator's word wins"


# --- with NIXL -------------------------------------------------------------------------------------------------------
@slow
def test_nixl_transfer_delivers_exact_bytes() -> None:
    async def main() -> None:
        async with side(pattern=1, served=True) as there, side() as here:
            remote = await here.end.open_arena(there.end.offer(), ADDRESS, b"r")
            rng, runs, at = random.Random(2), [], 1
            for length in (1, 2, 63, 4096, 65_537, MIB, 9 * MIB + 3, *(rng.randrange(1, 20_000) for _ in range(600))):
                runs.append((rng.randrange(SIZE - length), at, length))
                at += length + rng.randrange(3)
            await asyncio.gather(*(reads(remote, here.pieces(*runs[part::3])) for part in range(3)))
            expected = bytearray(SIZE)
            for from_, to, length in runs:
                expected[to : to + length] = there.bytes[from_ : from_ + length]
            assert here.bytes == expected
            await remote.close()
            with pytest.raises(UnreachableError, match="closed"):
                remote.start_transfer(here.pieces((0, 0, 1)))

    asyncio.run(main())


@slow
def test_stopped_transfer_no_longer_writes_to_the_arena() -> None:
    async def main() -> None:
        async with side(pattern=1, served=True) as there, side() as here:
            remote = await here.end.open_arena(there.end.offer(), ADDRESS, b"r")
            process = here.end.reading.pid
            move = remote.start_transfer(here.pieces((0, 0, SIZE)))
            waiting = asyncio.create_task(move.wait())
            await wait_until_async(lambda: here.bytes[0] or here.bytes[1], LONG_S, "the first bytes are there")
            await move.stop()
            with pytest.raises(UnreachableError, match="cancelled"):
                await waiting
            here.bytes[:] = bytes(SIZE)
            await reads(remote, here.pieces((0, 0, 100)))  # flushes any data that UCX still had in flight
            assert here.bytes[:100] == there.bytes[:100]
            assert here.bytes[100:] == bytes(SIZE - 100)
            assert here.end.reading.pid == process
            await remote.close()

    asyncio.run(main())


@pytest.mark.long  # NIXL's processes start several times
@slow
def test_stopping_a_transfer_from_a_hung_peer_kills_the_reader_process() -> None:
    async def main() -> None:
        async with side(pattern=1, served=True) as hangs, side() as here:
            remote = await here.end.open_arena(hangs.end.offer(), ADDRESS, b"r")
            process, serving = here.end.reading.pid, hangs.end.serving.pid
            assert serving is not None
            freeze(serving)
            move = remote.start_transfer(here.pieces((0, 0, SIZE)))
            begun = asyncio.get_running_loop().time()
            await move.stop()
            assert asyncio.get_running_loop().time() - begun >= NIXL_STOP_GRACE_S
            assert not Path(f"/proc/{process}").exists(), "what could write is gone"  # noqa: ASYNC240  # procfs
            before = bytes(here.bytes)
            os.kill(serving, signal.SIGCONT)
            with pytest.raises(UnreachableError, match="stalled"):
                remote.start_transfer(here.pieces((0, 0, 1)))
            await remote.close()
            again = await here.end.open_arena(await offered(hangs), ADDRESS, b"r")
            assert here.bytes == before
            await again.close()

    asyncio.run(main())


async def offered(node: Side) -> bytes:
    """Wait until the node's serving process responds, and return its offer. UCX may terminate a serving process whose
    reader has disappeared."""
    async with side() as other, asyncio.timeout(LONG_S):
        while True:
            with contextlib.suppress(UnreachableError, ProtocolError):
                await (await other.end.open_arena(node.end.offer(), ADDRESS, b"r")).close()
                return node.end.offer()
            await asyncio.sleep(0.05)


@pytest.mark.long  # NIXL's processes start several times
@slow
def test_transfers_fail_fast_while_the_reader_process_restarts() -> None:
    async def main() -> None:
        async with side(pattern=1, served=True) as there, side() as here:
            remote = await here.end.open_arena(there.end.offer(), ADDRESS, b"r")
            process = here.end.reading.pid
            assert process is not None
            freeze(process)  # so that the transfer is submitted but never runs
            move = remote.start_transfer(here.pieces((0, 0, SIZE)))
            here.end.reading.kill()
            async with asyncio.timeout(LONG_S):
                for _ in ("before it is reaped", "after that"):
                    with pytest.raises(UnreachableError, match="restarting"):
                        remote.start_transfer(here.pieces((0, 0, 1)))
                    with pytest.raises(UnreachableError, match="has exited"):
                        await move.wait()
                await here.end._up.wait()
                await remote.start_transfer(here.pieces((0, 0, SIZE))).wait()
            assert here.bytes == there.bytes
            await remote.close()

    asyncio.run(main())


@pytest.fixture
def take_descriptors() -> Iterator[Callable[[], None]]:
    """A function that takes every descriptor number that `select` accepts, as some 55 busy peers do."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard < 2048:
        pytest.skip("a process may not open 2,048 files")

    with contextlib.ExitStack() as stack:

        def take() -> None:
            for _ in range(1024):
                stack.callback(os.close, os.open(os.devnull, os.O_RDONLY))

        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))  # as an agent does
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, (soft, hard))
        yield take


@pytest.mark.long  # NIXL's processes start several times
@slow
def test_reader_process_is_replaced_with_over_1024_descriptors(take_descriptors: Callable[[], None]) -> None:
    async def main() -> None:
        async with side(pattern=1, served=True) as there, side() as here:
            remote = await here.end.open_arena(there.end.offer(), ADDRESS, b"r")
            process = here.end.reading.pid

            take_descriptors()
            here.end.reading.kill()
            await wait_until_async(lambda: here.end.reading.pid not in (None, process), LONG_S, "it is replaced")
            await asyncio.wait_for(here.end._up.wait(), LONG_S)

            await reads(remote, here.pieces((0, 0, SIZE)))
            assert here.bytes == there.bytes
            await remote.close()

    asyncio.run(main())


@slow
def test_first_processes_and_arenas_work_with_over_1024_descriptors(take_descriptors: Callable[[], None]) -> None:
    async def main() -> None:
        async with side(pattern=1, served=True) as there, side() as here:
            remote = await here.end.open_arena(there.end.offer(), ADDRESS, b"r")
            await reads(remote, here.pieces((0, 0, SIZE)))
            assert here.bytes == there.bytes
            await remote.close()

    take_descriptors()
    asyncio.run(main())


@pytest.mark.long  # NIXL's processes start several times
@slow
def test_reader_process_is_replaced_at_the_connection_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nixl, "NIXL_CONNECTIONS_MAX", 2)

    async def main() -> None:
        async with (
            side(pattern=1, served=True) as a,
            side(served=True) as b,
            side(pattern=3, served=True) as c,
            side() as here,
        ):
            for node in (a, a, b, a):
                remote = await here.end.open_arena(node.end.offer(), ADDRESS, b"r")
            process = here.end.reading.pid
            move = remote.start_transfer(here.pieces((0, 0, MIB)))
            with pytest.raises(UnreachableError, match="connections: the limit is 2"):
                await here.end.open_arena(c.end.offer(), ADDRESS, b"r")
            await move.stop()
            other = await here.end.open_arena(c.end.offer(), ADDRESS, b"r")
            assert here.end.reading.pid != process
            await reads(other, here.pieces((0, 0, MIB)))
            await reads(remote, here.pieces((MIB, MIB, MIB)))
            assert here.bytes[:MIB] == c.bytes[:MIB]
            assert here.bytes[MIB : 2 * MIB] == a.bytes[MIB : 2 * MIB]

    asyncio.run(main())


@pytest.mark.long  # NIXL's processes start several times
@slow
def test_peer_that_dies_during_a_transfer_is_readable_after_restart() -> None:
    async def main() -> None:
        async with side(pattern=1, served=True) as there, side() as here:
            offer = there.end.offer()
            remote = await here.end.open_arena(offer, ADDRESS, b"r")
            dying = there.end.serving.pid
            assert dying is not None
            freeze(dying)
            move = remote.start_transfer(here.pieces((0, 0, SIZE)))
            await asyncio.sleep(0)
            os.kill(dying, signal.SIGKILL)
            async with asyncio.timeout(LONG_S):
                with pytest.raises(UnreachableError, match=ADDRESS):
                    await move.wait()
                await move.stop()
            here.bytes[:] = bytes(SIZE)
            await wait_until_async(lambda: there.end.offer() not in (b"", offer), LONG_S, "it serves again")
            with pytest.raises(UnreachableError):
                await here.end.open_arena(offer, ADDRESS, b"r")  # the dead process's stale offer
            again = await here.end.open_arena(there.end.offer(), ADDRESS, b"r")
            await reads(again, here.pieces((7, 9, MIB)))
            assert here.bytes[9 : 9 + MIB] == there.bytes[7 : 7 + MIB]
            assert here.bytes[9 + MIB :] == bytes(SIZE - MIB - 9)
            await remote.close()
            await again.close()

    asyncio.run(main())


@pytest.mark.long  # NIXL's processes start several times
@slow
def test_forged_nixl_metadata_does_not_break_reads_from_other_peers() -> None:
    async def main() -> None:
        async with side(pattern=1, served=True) as there, side() as here:
            good = parse_offer(there.end.offer())
            remote = await here.end.open_arena(there.end.offer(), ADDRESS, b"r")
            rng = random.Random(3)
            for number in range(6):
                agent = rng.randbytes(16).hex()
                bad = bytearray(good.metadata.replace(good.agent.encode(), agent.encode()))
                for _ in range(1 + number):
                    bad[rng.randrange(62, len(bad))] ^= 1 << rng.randrange(8)
                metadata = bytes(bad[: len(bad) - 8 * (number % 3)])
                made_up = msgspec.structs.replace(good, agent=agent, metadata=metadata)
                with contextlib.suppress(UnreachableError):
                    await (await here.end.open_arena(msgspec.msgpack.encode(made_up), "bad:1", b"r")).close()
            same = msgspec.structs.replace(good, base=good.base + 1)
            with pytest.raises(UnreachableError, match="the same NIXL agent"):
                await here.end.open_arena(msgspec.msgpack.encode(same), "bad:1", b"r")
            await reads(remote, here.pieces((0, 0, MIB)))
            assert here.bytes[:MIB] == there.bytes[:MIB]
            await remote.close()

    asyncio.run(main())


@pytest.mark.long  # NIXL's processes start several times
@slow
def test_repeated_reads_do_not_leak_descriptors_or_threads() -> None:
    async def main() -> None:
        async with side(pattern=1, served=True) as there, side() as here:
            counts = []
            for _ in range(50):
                remote = await here.end.open_arena(there.end.offer(), ADDRESS, b"r")
                await reads(remote, here.pieces((0, 0, MIB)))
                await remote.close()
                gc.collect()
                pids = (os.getpid(), here.end.reading.pid, there.end.serving.pid)
                counts.append(held(pids))
            assert all(late <= early + 1 for late, early in zip(counts[-1], counts[10], strict=True)), counts[10:]

    asyncio.run(main())


def held(pids: Sequence[int | None]) -> list[int]:
    """The descriptor count and thread count of each process, in one flat list."""
    return [len(list(Path(f"/proc/{pid}/{what}").iterdir())) for pid in pids for what in ("fd", "task")]


@pytest.mark.long  # NIXL's processes start several times
@slow
def test_idle_serving_process_uses_no_cpu() -> None:
    async def main() -> None:
        async with side(served=True) as there:
            before = ticks(there.end.serving.pid)
            await asyncio.sleep(0.5)  # the measurement interval
            assert (ticks(there.end.serving.pid) - before) / os.sysconf("SC_CLK_TCK") < 0.1

    asyncio.run(main())


def ticks(pid: int | None) -> int:
    """The CPU time of all threads of a process, in clock ticks."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2].split()
    return int(fields[11]) + int(fields[12])


@contextlib.contextmanager
def node_process() -> Iterator[tuple[subprocess.Popen[str], list[int]]]:
    """Yield a process whose NIXL backend is connected to itself, and the pids of its serving and reading children."""
    program = (
        "import asyncio\n"
        "from tests.transport.nixl_peers import ADDRESS, Side\n"
        "async def main():\n"
        "    side = Side()\n"
        "    assert await side.end.open()\n"
        "    while not side.end.offer(): await asyncio.sleep(0.01)\n"
        "    await side.end.open_arena(side.end.offer(), ADDRESS, b'r')\n"
        "    print(side.end.serving.pid, side.end.reading.pid, flush=True)\n"
        "    await asyncio.Event().wait()\n"
        "asyncio.run(main())\n"
    )
    with subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            yield process, [int(word) for word in process.stdout.readline().split()]
        finally:
            process.kill()


@pytest.mark.long  # NIXL's processes start several times
@slow
def test_nixl_child_processes_exit_when_the_agent_is_killed() -> None:
    with node_process() as (process, children):
        assert len(children) == 2
        assert all(Path(f"/proc/{pid}").exists() for pid in children)
        process.kill()
        process.wait()
        wait_until(lambda: not any(alive(pid) for pid in children), LONG_S, "NIXL's processes are gone")


def alive(pid: int) -> bool:
    """Whether a process exists and is not a zombie."""
    try:
        return state(Path(f"/proc/{pid}")) != "Z"
    except FileNotFoundError:
        return False
