"""A client's connection to its agent: the leases that protect tensor views, and late or invalid replies."""

from __future__ import annotations

import asyncio
import os
import resource
import select
import socket
import threading
import time
from collections.abc import Iterator
from typing import Any
from unittest.mock import Mock

import pytest
import torch

import kvmesh
from kvmesh import aio
from kvmesh.agent import agent
from kvmesh.agent.sessions import open_gets
from kvmesh.base.limits import CLIENT_CONNECTIONS_MAX
from kvmesh.client import connection, pool
from kvmesh.client.connection import AgentSocket
from kvmesh.client.leases import HitLeases
from kvmesh.protocol import messages as protocol
from tests.support.agents import LocalAgents
from tests.support.waiting import wait_until

LONG_S = 20.0
SPACE = kvmesh.Namespace(model="m", revision="r", dtype="float32", layers=2, kv_heads=2, head_dim=16, chunk_tokens=16)


def chain_of(count: int, first: int = 0) -> list[bytes]:
    return SPACE.chain(list(range(first, first + count * SPACE.chunk_tokens)))


def tensor(value: float) -> torch.Tensor:
    return torch.full(next(iter(SPACE.tensors.values())).shape, float(value))


def fill_up(agents: LocalAgents, name: str) -> None:
    """Put enough chunks to evict everything that is evictable."""
    with kvmesh.connect(agents.directory / f"{name}.sock") as mesh:
        for first in range(10_000, 11_000, 50):
            mesh.put(SPACE, {chain_of(1, first)[0]: tensor(9)})


def stalled_peer(agents: LocalAgents, chain: list[bytes]) -> agent.Agent:
    """Start a small agent b, whose peer a holds `chain` but never sends it."""
    agents.start("a")
    b = agents.start("b", memory=8 * SPACE.chunk_bytes, join=("a",))
    agents.wait_alive(b, "a")
    agents.mesh("a").put(SPACE, {key: tensor(7) for key in chain})
    agents.wait(b, lambda: b.node.discovery.map.has("a", chain[-1]))
    agents.do(lambda: agents.network.stall("a"))
    return b


def test_abandoning_a_get_keeps_leases_of_tensor_views_from_earlier_gets(agents: LocalAgents) -> None:
    near, far = chain_of(1), chain_of(2, first=500)
    stalled_peer(agents, far)
    mesh = agents.mesh("b")
    mesh.put(SPACE, {near[0]: tensor(1)})
    with mesh.get(SPACE, near) as hit:
        view = hit[0]
    with mesh.get(SPACE, far, deadline_s=30):
        pass  # this get uses the connection that owns the view's lease
    fill_up(agents, "b")
    assert torch.equal(view, tensor(1))
    del view
    agents.do(lambda: agents.network.resume("a"))
    wait_until(lambda: mesh.stats()["store"]["leases"] == 0, 10, "all leases are back")


def test_request_timeout_does_not_release_leases_of_live_tensor_views(
    agents: LocalAgents, monkeypatch: pytest.MonkeyPatch
) -> None:
    a = agents.start("a", memory=8 * SPACE.chunk_bytes)
    chain = chain_of(1)
    with kvmesh.connect(agents.directory / "a.sock") as mesh:
        mesh.put(SPACE, {chain[0]: tensor(1)})
        with mesh.get(SPACE, chain) as hit:
            view = hit[0]
        stopped, go_on = threading.Event(), threading.Event()

        def stop() -> None:
            stopped.set()
            go_on.wait(10)

        agents._loop.call_soon_threadsafe(stop)
        stopped.wait(10)
        monkeypatch.setattr(pool, "CLIENT_REPLY_GRACE_S", 0.0)
        monkeypatch.setattr(mesh._pool, "_timeout_s", 0.05)
        with pytest.raises(kvmesh.AgentUnavailableError, match="did not respond"):
            mesh.nodes()
        go_on.set()
        fill_up(agents, "a")
        assert torch.equal(view, tensor(1))
    del view
    agents.wait_for(lambda: a.store.stats().leases == 0)


@pytest.mark.long
def test_forked_child_does_not_release_its_parents_leases(agents: LocalAgents) -> None:
    agents.start("a")
    mesh = agents.mesh("a")
    chain = chain_of(1)
    mesh.put(SPACE, {chain[0]: tensor(1)})
    hit = mesh.get(SPACE, chain)
    assert hit.count == 1
    child = os.fork()
    if child == 0:
        hit.close()
        os._exit(0)
    os.waitpid(child, 0)
    wait_until(lambda: mesh.stats()["store"]["leases"] == 1, 10, "the lease of the view is left")
    hit.close()
    wait_until(lambda: mesh.stats()["store"]["leases"] == 0, 10, "all leases are back")


def test_thread_limit_raises_a_clear_error(agents: LocalAgents, monkeypatch: pytest.MonkeyPatch) -> None:
    agents.start("a")
    mesh = agents.mesh("a")
    mesh.put(SPACE, {chain_of(1)[0]: tensor(1)})

    def start(_: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as patched:
        patched.setattr(threading.Thread, "start", start)
        with pytest.raises(kvmesh.AgentUnavailableError, match="cannot start the thread"):
            mesh.get(SPACE, chain_of(1))
    with mesh.get(SPACE, chain_of(1)) as hit:
        assert hit.count == 1


def test_long_wait_uses_little_cpu(agents: LocalAgents) -> None:
    chain = chain_of(1)
    stalled_peer(agents, chain)
    used_s = time.thread_time()
    with agents.mesh("b").get(SPACE, chain, deadline_s=0.5) as hit:
        assert hit.count == 0
    assert time.thread_time() - used_s < 0.1


@pytest.mark.parametrize("deadline_s", [-1, 1e9, float("inf"), float("nan"), "soon", None])
def test_invalid_deadline_is_rejected(agents: LocalAgents, deadline_s: Any) -> None:
    agents.start("a")
    mesh = agents.mesh("a")
    for call in (mesh.get, mesh.lookup, mesh.prefetch):
        with pytest.raises(kvmesh.CallerError, match=r"deadline_s is .*: use seconds, from 0 to 3600"):
            call(SPACE, [], deadline_s=deadline_s)


@pytest.mark.parametrize("way", ["threads", "asyncio"])
def test_get_deadline_includes_time_spent_waiting_for_a_pooled_connection(
    agents: LocalAgents, monkeypatch: pytest.MonkeyPatch, way: str
) -> None:
    agents.start("a")
    left_s: list[float] = []
    send, free = AgentSocket.send, threading.Event()

    def sent(connection: AgentSocket, message: protocol.Message) -> None:
        if isinstance(message, protocol.GetRequest):
            left_s.append(message.deadline_s)
        send(connection, message)

    monkeypatch.setattr(AgentSocket, "send", sent)
    timer = threading.Timer(0.05, free.set)
    if way == "threads":
        mesh = agents.mesh("a")
        taken = [mesh._pool.take() for _ in range(CLIENT_CONNECTIONS_MAX)]
        others = threading.Thread(target=lambda: free.wait() and [mesh._pool.put_back(pooled) for pooled in taken])
        others.start()
        timer.start()
        mesh.get(SPACE, chain_of(1), deadline_s=5).close()
        others.join()
    else:

        async def use() -> None:
            async with await aio.connect(agents.directory / "a.sock") as mesh:
                for _ in range(CLIENT_CONNECTIONS_MAX):
                    mesh._threads.submit(free.wait)
                timer.start()
                async with mesh.get(SPACE, chain_of(1), deadline_s=5):
                    pass

        asyncio.run(use())
    timer.join()
    assert 0 < left_s[0] < 4.96


@pytest.mark.parametrize("rate", [0, -1.0, float("nan"), "fast"])
def test_invalid_prefill_throughput_is_rejected(agents: LocalAgents, rate: Any) -> None:
    agents.start("a")
    mesh = agents.mesh("a")
    for call in (mesh.get, mesh.lookup, mesh.prefetch):
        with pytest.raises(kvmesh.CallerError, match=r"prefill_tokens_per_s is .*: use tokens per second, more than 0"):
            call(SPACE, [], prefill_tokens_per_s=rate)


def test_closing_a_hit_mid_fetch_does_not_block_on_a_live_tensor_view(agents: LocalAgents) -> None:
    near = chain_of(3)
    stalled_peer(agents, near[1:])
    mesh, other = agents.mesh("b"), agents.mesh("b")
    mesh.put(SPACE, {near[0]: tensor(1)})
    with mesh.get(SPACE, near, deadline_s=3000) as hit:
        view = next(iter(hit))  # the rest would come within 3000 s
    agents.do(lambda: agents.network.resume("a"))
    for first in range(1000, 1200, 20):
        other.put(SPACE, {chain_of(1, first)[0]: tensor(9)})
    assert isinstance(view, torch.Tensor)
    assert view.eq(1).all()
    del view
    wait_until(lambda: other.stats()["store"]["leases"] == 0, 10, "every lease is back")


def test_get_with_duplicate_chunk_key_is_rejected(agents: LocalAgents) -> None:
    agents.start("a")
    mesh = agents.mesh("a")
    chain = chain_of(1)
    mesh.put(SPACE, {chain[0]: tensor(1)})
    with pytest.raises(kvmesh.CallerError, match="twice"), mesh.get(SPACE, chain * 2) as hit:
        hit.count  # noqa: B018
    wait_until(lambda: mesh.stats()["store"]["leases"] == 0, 10, "all leases are back")


def test_lease_limit_also_applies_to_local_hits(agents: LocalAgents, monkeypatch: pytest.MonkeyPatch) -> None:
    a = agents.start("a")
    mesh = agents.mesh("a")
    chain = chain_of(3)
    mesh.put(SPACE, {key: tensor(1) for key in chain})
    monkeypatch.setattr(open_gets, "OWNED_CHUNKS_MAX", 4)
    first = mesh.get(SPACE, chain)
    assert first.count == 3
    with pytest.raises(kvmesh.CallerError, match="leases open"), mesh.get(SPACE, chain) as hit:
        hit.count  # noqa: B018
    first.close()
    with mesh.get(SPACE, chain) as hit:
        assert hit.count == 3
    agents.wait_for(lambda: a.store.stats().leases == 0)


@pytest.mark.long
def test_prefetch_with_duplicate_key_is_rejected_and_later_get_succeeds(agents: LocalAgents) -> None:
    chain = chain_of(1)
    b = stalled_peer(agents, chain)
    agents.do(lambda: agents.network.resume("a"))
    mesh = agents.mesh("b")
    with pytest.raises(kvmesh.CallerError, match="twice"):
        mesh.prefetch(SPACE, chain * 2)
    with mesh.get(SPACE, chain, deadline_s=5) as hit:
        assert hit.count == 1
    agents.wait_for(lambda: b.fetcher.stats()["flights"] == 0 and b.store.stats().reserved_chunks == 0)


def test_view_freed_during_hit_close_releases_its_lease_once() -> None:
    to_agent = Mock()
    leases = HitLeases(to_agent, 1, float("inf"))
    ends = {offset: leases.look_at(offset) for offset in (0, 4096)}

    class Collected(list[int]):
        """A list of offsets that simulates a garbage collection while it is traversed."""

        def __iter__(self) -> Iterator[int]:
            for offset in super().__iter__():
                yield offset
                if offset in ends:
                    ends.pop(offset)()

    leases.end(Collected([0, 4096, 8192]))
    returned = [offset for call in to_agent.notify.call_args_list for offset in call.args[0].offsets]
    assert sorted(returned) == [0, 4096, 8192]
    to_agent.release.assert_called_once()


def test_finalizing_a_view_twice_does_not_release_another_view() -> None:
    """If creating a view fails halfway, it is finalized twice: by the error handler and by the garbage collector."""
    to_agent = Mock()
    leases = HitLeases(to_agent, 1, float("inf"))
    half_made, other = leases.look_at(4096), leases.look_at(4096)
    leases.end([4096])
    half_made()
    half_made()
    to_agent.notify.assert_not_called()
    other()
    assert to_agent.notify.call_args.args[0].offsets == [4096]
    to_agent.release.assert_called_once()


@pytest.mark.long
def test_send_timeout_on_stalled_agent_raises_but_keeps_leases_of_live_views(
    agents: LocalAgents, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection, "CLIENT_REPLY_GRACE_S", 0.0)
    a = agents.start("a")
    mesh = agents.mesh("a")
    mesh.put(SPACE, {chain_of(1)[0]: tensor(1)})
    with mesh.get(SPACE, chain_of(1)) as hit:
        view = hit[0]
    stopped, go_on = threading.Event(), threading.Event()

    def stop() -> None:
        stopped.set()
        go_on.wait(10)

    agents._loop.call_soon_threadsafe(stop)
    stopped.wait(10)
    connected = hit._connection

    def send_much() -> None:
        for _ in range(100):
            connected.send(protocol.AbandonRequest(0, b"k" * 32 * 1000))

    with pytest.raises(kvmesh.AgentUnavailableError, match="is not reading"):
        send_much()
    go_on.set()
    agents.wait_for(lambda: a.listener.clients == 1)
    assert agents.do(a.store.stats).leases == 1, "the view keeps its lease"
    del view
    agents.wait_for(lambda: a.store.stats().leases == 0)


def test_oversized_reply_is_a_recoverable_error(agents: LocalAgents, monkeypatch: pytest.MonkeyPatch) -> None:
    agents.start("a")
    mesh = agents.mesh("a")
    monkeypatch.setattr("kvmesh.protocol.frames.AGENT_FRAME_BYTES_MAX", 300)
    with pytest.raises(kvmesh.CallerError, match="too large"):
        mesh.stats()
    assert mesh.prefetch(SPACE, []) == 0


def test_agent_resumes_accepting_after_running_out_of_file_descriptors(
    agents: LocalAgents, caplog: pytest.LogCaptureFixture
) -> None:
    agents.start("a")
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    with socket.socket(socket.AF_UNIX) as client_end:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (1, limits[1]))
            client_end.connect(str(agents.directory / "a.sock"))
            agents.wait_for(lambda: "could not be accepted" in caplog.text)
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    assert agents.mesh("a").node == "a"


def test_closing_the_asyncio_client_does_not_block_the_event_loop(agents: LocalAgents) -> None:
    b = stalled_peer(agents, chain_of(1))

    async def use() -> None:
        mesh = await aio.connect(agents.directory / "b.sock")
        getting = asyncio.create_task(mesh.get(SPACE, chain_of(1), deadline_s=10).__aenter__())
        await asyncio.to_thread(agents.wait_for, lambda: b.store.stats().reserved_chunks == 1)
        getting.cancel()
        # The peer resumes only from a callback on this event loop, so `close` must not block the loop.
        asyncio.get_running_loop().call_later(0.02, agents._loop.call_soon_threadsafe, agents.network.resume, "a")
        began = time.monotonic()
        await mesh.close()
        assert time.monotonic() - began < 5
        with pytest.raises(asyncio.CancelledError):
            await getting

    asyncio.run(use())


# --- waiting ---------------------------------------------------------------------------------------------------------
@pytest.fixture
def pipe() -> Iterator[tuple[select.poll, socket.socket]]:
    """A poll object for one end of a socket pair, and the other end."""
    near, far = socket.socketpair()
    readable = select.poll()
    readable.register(near, select.POLLIN)
    with near, far:
        yield readable, far


def test_spin_wait_times_out_without_data_and_succeeds_when_readable(pipe: tuple[select.poll, socket.socket]) -> None:
    readable, far = pipe
    lookout = connection._SpinWait()
    began_s = time.monotonic()
    assert not lookout.wait(readable, began_s + 0.0002)
    assert time.monotonic() >= began_s + 0.0002
    far.send(b"x")
    lookout = connection._SpinWait()  # the first instance may have backed off under CPU contention
    assert lookout.wait(readable, time.monotonic() + LONG_S)


def test_spin_wait_backs_off_under_cpu_contention(
    pipe: tuple[select.poll, socket.socket], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Under contention, yielding the CPU takes as long as the other processes keep running."""
    readable, far = pipe
    lookout = connection._SpinWait()
    now_s = 100.0

    def gone() -> None:
        nonlocal now_s
        now_s += 0.004

    monkeypatch.setattr(time, "monotonic", lambda: now_s)
    monkeypatch.setattr(os, "sched_yield", gone)
    far.send(b"x")
    assert lookout.wait(readable, now_s + 0.001)
    assert not lookout.wait(readable, now_s + 0.001)
    now_s += 1.0
    assert lookout.wait(readable, now_s + 0.001)


def test_only_one_thread_spins_at_a_time(
    pipe: tuple[select.poll, socket.socket], monkeypatch: pytest.MonkeyPatch
) -> None:
    readable, far = pipe
    lookout = connection._SpinWait()
    second: list[bool] = []

    def come() -> None:
        far.send(b"x")
        second.append(lookout.wait(readable, time.monotonic() + LONG_S))

    monkeypatch.setattr(os, "sched_yield", come)
    assert lookout.wait(readable, time.monotonic() + LONG_S)
    assert second == [False]
