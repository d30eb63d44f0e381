"""A client's connection pool and the resources tied to it: pool slots, arena mappings, and write reservations."""

from __future__ import annotations

import gc
import os
import subprocess
import sys
import time
import weakref
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch

import kvmesh
from kvmesh.agent import agent
from kvmesh.base.limits import CLIENT_CONNECTIONS_MAX
from kvmesh.client import pool
from kvmesh.protocol import messages as protocol
from kvmesh.protocol.blobs import pack_keys
from kvmesh.transport.checksum import checksum
from tests.support.agents import LocalAgents
from tests.support.chunks import SPACE, chain_of, leases, pair, put, tensor
from tests.support.waiting import wait_until


@pytest.mark.long
def test_dead_clients_reservation_is_freed_even_if_its_forked_child_is_alive(agents: LocalAgents) -> None:
    """A connection stays open until every copy of its socket is closed, so a forked child must not keep a copy."""
    a = agents.start("a")
    mesh = agents.mesh("a")
    near, far = os.pipe()
    child = os.fork()
    if child == 0:
        os.close(far)
        os.read(near, 1)  # keep the child alive during the parent's checks
        os._exit(0)
    try:
        with mesh._pool.borrow(SPACE) as held:
            request = protocol.ReserveRequest(
                held.next_id(), SPACE.digest[:16], pack_keys(chain_of(SPACE, 1)), bytes(32), False, None
            )
            mesh._pool.call(held, request, protocol.ReserveReply)
            assert agents.do(a.store.stats).reserved_chunks == 1
            os.close(held._socket.detach())  # as the kernel does for a process that it kills
            agents.wait_for(lambda: a.store.stats().reserved_chunks == 0)
            held.closed = True
    finally:
        os.close(far)
        os.close(near)
        os.waitpid(child, 0)


@pytest.mark.long
def test_forked_child_unmaps_the_arena(agents: LocalAgents) -> None:
    agents.start("a")  # in this process, so it has the arena mapped as well
    before = Path("/proc/self/maps").read_text().count("kvmesh-arena")
    mesh = agents.mesh("a")
    assert Path("/proc/self/maps").read_text().count("kvmesh-arena") == before + 3
    child = os.fork()
    if child == 0:
        os._exit(Path("/proc/self/maps").read_text().count("kvmesh-arena"))
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == before
    assert mesh.stats()["node"] == "a"


def test_idle_client_unmaps_the_arena_after_agent_exit(agents: LocalAgents, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pool, "WATCH_INTERVAL_S", 0.01)
    agents.start("a")
    mesh = agents.mesh("a")
    mesh.put(SPACE, {chain_of(SPACE, 1)[0]: tensor(SPACE, 1)})
    with mesh.get(SPACE, chain_of(SPACE, 1)) as hit:
        view = hit[0]
    arenas = [weakref.ref(arena) for arena in next(iter(mesh._pool._arenas.values()))]
    agents.stop("a")
    wait_until(lambda: not mesh._pool._arenas, 10, "the arena is let go of")
    assert torch.equal(view, tensor(SPACE, 1)), "but not what a view looks at"
    del view, hit
    wait_until(lambda: [arena() for arena in arenas] == [None] * 3, 10, "it is unmapped")
    agents.start("a")
    assert mesh.stats()["node"] == "a"
    assert mesh._pool._arenas


def test_idle_client_with_several_connections_unmaps_arena_after_agent_exit(
    agents: LocalAgents, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pool, "WATCH_INTERVAL_S", 0.01)
    agents.start("a")
    connections = agents.mesh("a")._pool
    taken = [connections.take() for _ in range(5)]
    arena = weakref.ref(taken[0].arenas[0])
    while taken:
        connections.put_back(taken.pop())
    agents.stop("a")
    wait_until(lambda: arena() is None and connections._watch is None, 10, "it is unmapped, and the watch has ended")


@pytest.mark.parametrize("is_restarted", [False, True])
def test_connection_returned_after_agent_exit_does_not_keep_the_arena_mapped(
    agents: LocalAgents, monkeypatch: pytest.MonkeyPatch, is_restarted: bool
) -> None:
    monkeypatch.setattr(pool, "WATCH_INTERVAL_S", 0.01)
    agents.start("a")
    connections = agents.mesh("a")._pool
    late = [connections.take()]
    connections.put_back(connections.take())
    arena = weakref.ref(late[0].arenas[0])
    agents.stop("a")
    wait_until(lambda: not connections._arenas, 10, "the end is noticed")
    if is_restarted:
        agents.start("a")
        late.insert(0, connections.take())  # returned last, so it covers the dead connection in the pool
    while late:
        connections.put_back(late.pop())
    wait_until(lambda: arena() is None, 10, "it is unmapped")
    assert bool(connections._arenas) == is_restarted


def test_closing_a_hit_early_stops_its_fetch(agents: LocalAgents) -> None:
    a, b = pair(agents)
    chain = chain_of(SPACE, 20)
    put(agents.mesh("a"), SPACE, chain)
    mesh = agents.mesh("b")
    put(mesh, SPACE, chain[:1])
    agents.wait(b, lambda: 20 in [run.run_chunks for run in b.node.discovery.map.runs(chain)])
    agents.do(lambda: agents.network.stall("a"))
    with mesh.get(SPACE, chain, deadline_s=10) as hit:
        view = next(iter(hit))
    wait_until(lambda: leases(b, agents) == 1, 10, "only the view has a lease")
    agents.do(lambda: agents.network.resume("a"))
    assert mesh.lookup(SPACE, chain).chunks == 20
    assert leases(b, agents) == 1
    assert torch.equal(view, tensor(SPACE, 0))
    assert a.store.stats().chunks == 20


def test_closing_a_partly_read_hit_releases_all_leases_except_live_views(agents: LocalAgents) -> None:
    _, b = pair(agents)
    chain = chain_of(SPACE, 20)
    put(agents.mesh("a"), SPACE, chain)
    mesh = agents.mesh("b")
    put(mesh, SPACE, chain[:1])
    agents.wait(b, lambda: 20 in [run.run_chunks for run in b.node.discovery.map.runs(chain)])
    with mesh.get(SPACE, chain, deadline_s=10) as hit:
        view = next(iter(hit))
        wait_until(lambda: agents.do(lambda: b.usage.stats()["gets"]) == 1, 10, "the get is over")
    wait_until(lambda: leases(b, agents) == 1, 10, "only the view has a lease")
    assert torch.equal(view, tensor(SPACE, 0))
    with mesh.get(SPACE, chain) as hit:
        other = hit[1]
    mesh.get(SPACE, chain).close()  # uses the connection that owns the view's lease
    wait_until(lambda: leases(b, agents) == 2, 10, "nobody has read the report")
    del view, other
    wait_until(lambda: leases(b, agents) == 0, 10, "all leases are back")


def test_client_without_open_connection_detects_agent_exit(
    agents: LocalAgents, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pool, "WATCH_INTERVAL_S", 0.01)
    agents.start("a")
    mesh = agents.mesh("a")
    mesh.put(SPACE, {chain_of(SPACE, 1)[0]: tensor(SPACE, 1)})
    mesh.get(SPACE, chain_of(SPACE, 1)).close()  # closing a get early also closes the only connection
    time.sleep(0.05)
    assert mesh._pool._arenas, "the agent is there"
    mesh.get(SPACE, chain_of(SPACE, 1)).close()
    agents.stop("a")
    wait_until(lambda: not mesh._pool._arenas, 10, "the arena is let go of")


@pytest.mark.long
@pytest.mark.parametrize("free", range(5))
def test_file_descriptor_limit_raises_a_clear_error(agents: LocalAgents, free: int) -> None:
    agents.start("a")
    code = f"""
import os, resource, sys
import kvmesh, kvmesh.client.mesh
resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))
taken = []
try:
    while True:
        taken.append(os.open("/dev/null", os.O_RDONLY))
except OSError:
    for fd in taken[:{free}]:
        os.close(fd)
try:
    kvmesh.connect(sys.argv[1]).close()
except kvmesh.AgentUnavailableError as error:
    print(type(error).__name__, error)
else:
    print("connected")
"""
    ran = subprocess.run(
        [sys.executable, "-c", code, agents.directory / "a.sock"], capture_output=True, text=True, timeout=60
    )
    said = ran.stdout.strip()
    needs = "AgentUnavailableError this process has reached its limit of 64 file descriptors: raise it"
    assert said.startswith(needs) or (free >= 3 and said == "connected"), ran


def test_get_fails_in_bounded_time_when_the_pool_is_exhausted(
    agents: LocalAgents, monkeypatch: pytest.MonkeyPatch
) -> None:
    chain = chain_of(SPACE, 1)
    _, b = pair(agents)
    put(agents.mesh("a"), SPACE, chain)
    agents.wait(b, lambda: b.node.discovery.map.has("a", chain[0]))
    agents.do(lambda: agents.network.stall("a"))
    with kvmesh.connect(agents.directory / "b.sock") as mesh:
        hits = [mesh.get(SPACE, chain, deadline_s=30) for _ in range(CLIENT_CONNECTIONS_MAX)]
        with monkeypatch.context() as short:
            short.setattr(pool, "CLIENT_REPLY_GRACE_S", 0.0)
            short.setattr(mesh._pool, "_timeout_s", 0.05)
            with pytest.raises(kvmesh.CallerError, match=f"{CLIENT_CONNECTIONS_MAX} gets or calls"):
                mesh.get(SPACE, chain)
        hits.pop().close()
        assert mesh.get(SPACE, [], deadline_s=0).count == 0
        for hit in hits:
            hit.close()
    agents.do(lambda: agents.network.resume("a"))


def test_failed_get_returns_its_pool_slot_once(agents: LocalAgents, monkeypatch: pytest.MonkeyPatch) -> None:
    agents.start("a")
    mesh = agents.mesh("a")
    mesh.put(SPACE, {chain_of(SPACE, 1)[0]: tensor(SPACE, 1)})
    free = mesh._pool._slots.qsize()
    monkeypatch.setattr(protocol, "GetRequest", Mock(side_effect=ZeroDivisionError))
    with pytest.raises(ZeroDivisionError):
        mesh.get(SPACE, chain_of(SPACE, 1))
    gc.collect()
    assert mesh._pool._slots.qsize() == free


def test_closing_the_mesh_during_put_or_get_leaks_nothing(agents: LocalAgents) -> None:
    a = agents.start("a")
    mesh = agents.mesh("a")
    chain = chain_of(SPACE, 2)

    def fill(view: torch.Tensor) -> None:
        mesh.close()
        view.copy_(tensor(SPACE, 1))

    assert mesh.put(SPACE, {chain[0]: fill}).stored == 1
    mesh = agents.mesh("a")
    call = mesh._pool.call

    def close_then_open(*args: Any) -> Any:
        mesh.close()
        return call(*args)

    mesh._pool.call = close_then_open  # a get's only call opens its namespace
    with mesh.get(SPACE, chain[:1]) as hit:
        assert torch.equal(hit[0], tensor(SPACE, 1))
    agents.wait_for(lambda: (s := a.store.stats()).leases == 0 and s.reserved_chunks == 0)


def test_client_maps_the_new_arena_after_restart_with_the_same_epoch(
    agents: LocalAgents, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(agent, "epoch_now", lambda: 7)
    agents.start("a")
    mesh = agents.mesh("a")
    chain = chain_of(SPACE, 1)
    mesh.put(SPACE, {chain[0]: tensor(SPACE, 1)})
    agents.stop("a")
    again = agents.start("a")
    mesh.put(SPACE, {chain[0]: tensor(SPACE, 2)})
    held = agents.do(lambda: again.store.get(chain[0]))
    assert held is not None
    assert checksum(again.arena.view(held.offset, SPACE.chunk_bytes)) == held.checksum
