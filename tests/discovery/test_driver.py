"""The asyncio discovery driver: two or three nodes on one event loop, over the in-memory transport, in virtual time."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from random import Random

import pytest

from kvmesh.base.errors import ProtocolError, UnreachableError
from kvmesh.discovery.driver import Discovery
from kvmesh.discovery.journal.server import LONG_POLLS_MAX
from kvmesh.discovery.membership import MemberState
from kvmesh.discovery.messages import Entries, EntriesRequest, Identity, decode_answer
from kvmesh.transport.codec import encode
from kvmesh.transport.memory import MemoryNetwork
from tests.discovery.node import WAIT_S, Node
from tests.discovery.support import key
from tests.support.virtual_time import run_in_virtual_time


def new_node(network: MemoryNetwork, name: str, peers: Sequence[str], *, epoch: int = 1, role: str = "agent") -> Node:
    node = Node(network, Identity(name, role, epoch, f"{name}:1"), peers)
    node.discover()
    return node


@asynccontextmanager
async def running(*nodes: Node) -> AsyncIterator[None]:
    for node in nodes:
        await node.discovery.start()
    try:
        yield
    finally:
        for node in nodes:
            await node.discovery.stop()
            await node.transport.close()


def run(scene: Callable[[MemoryNetwork], Awaitable[None]]) -> None:
    run_in_virtual_time(scene(MemoryNetwork()))


def test_nodes_discover_each_other_and_replicate_journals() -> None:
    async def scene(network: MemoryNetwork) -> None:
        a = new_node(network, "a", [])
        b = new_node(network, "b", ["a:1"])
        c = new_node(network, "c", ["a:1"], role="controller")
        a.admit(1)
        async with running(a, b, c):
            await b.until_holds("a", 1)
            await c.until_holds("a", 1)
            b.admit(2)
            await a.until_holds("b", 2)
            await c.until(lambda: c.discovery.map.has("b", key(2)) and c.discovery.map.complete)
            await b.until(lambda: b.discovery.member("c") is not None)
            a.admit(3)
            assert a.journal is not None
            a.journal.evict(key(1), "ram")
            await b.until(lambda: not b.discovery.map.has("a", key(1)) and b.discovery.map.has("a", key(3)))
            assert [run.node for run in c.discovery.map.locate([key(2)])] == ["b"]
            assert {member.name: member.role for member in b.discovery.members()} == {
                "b": "agent", "a": "agent", "c": "controller",
            }  # fmt: skip
            address, rtt_s = b.discovery.reach("a") or ("", None)
            assert (address, rtt_s is not None) == (a.discovery.identity.address, True)
            assert b.discovery.reach("nobody") is None
            assert c.discovery.local_head is None
            assert a.discovery.local_head == a.journal.head
            assert a.discovery.conflicts() == []
            stats = c.discovery.stats()
            assert (stats.followers, stats.map_entries) == (2, 2)
            assert stats.pings.pings_sent > 0
            assert (stats.protocol_errors, stats.unexpected_errors) == (0, 0)

    run(scene)


def test_own_chunks_appear_in_a_nodes_cluster_index() -> None:
    async def scene(network: MemoryNetwork) -> None:
        a = new_node(network, "a", [])
        async with running(a):
            a.admit(1)
            assert [run.node for run in a.discovery.map.locate([key(1)])] == ["a"]

    run(scene)


def test_stopped_node_is_marked_left_at_once() -> None:
    async def scene(network: MemoryNetwork) -> None:
        a, b = new_node(network, "a", []), new_node(network, "b", ["a:1"])
        async with running(a, b):
            b.admit(1)
            await a.until_holds("b", 1)
            await b.discovery.stop()
            await b.discovery.stop()
            member = a.discovery.member("b")
            assert member is not None
            assert member.state is MemberState.LEFT
            assert not a.discovery.map.has("b", key(1))
            with pytest.raises(ProtocolError):
                await b.discovery.handle(b"")

    run(scene)


@pytest.mark.parametrize("is_noticed", [True, False])
def test_peer_crash_and_restart_drop_its_old_index_entries(is_noticed: bool) -> None:
    async def scene(network: MemoryNetwork) -> None:
        a, b = new_node(network, "a", ["b:1"]), new_node(network, "b", ["a:1"])
        async with running(a, b):
            b.admit(1)
            await a.until_holds("b", 1)
            await network.stop("b")
            if is_noticed:
                await a.until(lambda: a.sees("b").state is MemberState.FAILED)
                assert not a.discovery.map.has("b", key(1))
            again = new_node(network, "b", ["a:1"], epoch=2)
            async with running(again):
                await a.until(lambda: not a.discovery.map.has("b", key(1)))
                again.admit(2)
                await a.until_holds("b", 2)
                assert not a.discovery.map.has("b", key(1))

    run(scene)


@pytest.mark.parametrize(
    "error", [UnreachableError("no"), ProtocolError("%s {} \x00"), OSError("broken"), RuntimeError("%d" * 9)]
)
def test_discovery_survives_any_peer_error(error: Exception) -> None:
    async def scene(network: MemoryNetwork) -> None:
        calls = 0
        real = new_node(network, "b", [])

        async def call(address: str, request: bytes, *, timeout_s: float) -> bytes:
            nonlocal calls
            calls += 1
            if calls == 1:
                raise error
            if calls == 2:
                return b"\xff nonsense"
            return await real.transport.call(address, request, timeout_s=timeout_s)

        lonely = Discovery(
            Identity("a", "controller", 1, "a:1"), call, None, ["b:1"], clock=time.monotonic, random=Random(1)
        )
        async with running(real):
            await lonely.start()
            assert await lonely.wait_for(lambda: lonely.member("b") is not None, timeout_s=WAIT_S)
            stats = lonely.stats()
            assert stats.calls_failed + stats.protocol_errors + stats.unexpected_errors >= 2
            await lonely.stop()

    run(scene)


def test_malformed_or_unservable_requests_raise_and_are_counted() -> None:
    async def scene(network: MemoryNetwork) -> None:
        c = new_node(network, "c", [], role="controller")
        async with running(c):
            for request in (b"", b"\xffnonsense", encode(EntriesRequest("x", 1, 0, 1))):
                with pytest.raises(ProtocolError):
                    await c.discovery.handle(request)
            assert c.discovery.stats().protocol_errors == 3

    run(scene)


def test_long_polls_are_bounded_and_cancelling_one_frees_its_slot() -> None:
    async def scene(network: MemoryNetwork) -> None:
        a = new_node(network, "a", [])
        question = encode(EntriesRequest("x", 1, 0, 100))
        async with running(a):
            async with asyncio.TaskGroup() as group:
                held = [group.create_task(a.discovery.handle(question)) for _ in range(LONG_POLLS_MAX)]
                await asyncio.sleep(0)
                at_once = decode_answer(await a.discovery.handle(question))
                assert isinstance(at_once, Entries)
                assert at_once.packed.keys == b""
                held[0].cancel()
                await asyncio.sleep(0)
                late = group.create_task(a.discovery.handle(question))
                await asyncio.sleep(0)
                assert not late.done()
                a.admit(1)
            for task in [*held[1:], late]:
                answer = decode_answer(task.result())
                assert isinstance(answer, Entries)
                assert answer.packed.keys == key(1)

    run(scene)


def test_stop_answers_open_long_polls() -> None:
    async def scene(network: MemoryNetwork) -> None:
        a = new_node(network, "a", [])
        async with running(a):
            held = asyncio.ensure_future(a.discovery.handle(encode(EntriesRequest("x", 1, 0, 100))))
            await asyncio.sleep(0)
            await a.discovery.stop()
            assert isinstance(decode_answer(await held), Entries)

    run(scene)


def test_wait_for_returns_false_on_timeout() -> None:
    async def scene(network: MemoryNetwork) -> None:
        a = new_node(network, "a", [])
        async with running(a):
            assert not await a.discovery.wait_for(lambda: False, timeout_s=0.01)
            assert await a.discovery.wait_for(lambda: True, timeout_s=0.0)

    run(scene)


def test_stopping_ends_every_task_even_when_a_peer_hangs() -> None:
    async def scene(network: MemoryNetwork) -> None:
        a, b = new_node(network, "a", []), new_node(network, "b", ["a:1"])
        async with running(a, b):
            await b.until(lambda: b.discovery.member("a") is not None)
            await a.until(lambda: a.discovery.member("b") is not None)
            network.stall("a")
            await b.discovery.stop()
            assert not b.discovery._tasks
            network.resume("a")

    run(scene)


def test_unreachable_seed_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    async def scene(network: MemoryNetwork) -> None:
        b = new_node(network, "b", [])
        a = new_node(network, "a", ["b:1", "nobody:1"])
        async with running(a, b):
            await a.until(lambda: any("nobody:1" in record.message for record in caplog.records))
            await a.until(lambda: a.discovery.stats().calls_failed > 4)
            await a.until(lambda: a.discovery.member("b") is not None)

    with caplog.at_level("WARNING", logger="kvmesh.discovery"):
        run(scene)
    (said,) = [record.message for record in caplog.records if "cannot join" in record.message]
    assert said.startswith("cannot join nobody:1")
