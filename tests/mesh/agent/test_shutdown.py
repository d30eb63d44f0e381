"""An agent that is stopped or drained while its disk is still opening, or has failed, saves its cache or reports it."""

import asyncio
import errno
import http.client
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from kvmesh.agent.disk.volume import Volume
from kvmesh.agent.shutdown import Shutdown
from kvmesh.base.errors import SettingsError
from kvmesh.node.purges.fact_log import FactLog
from kvmesh.node.web.port import listen
from tests.mesh.agent.tiers.drains import fail_offers
from tests.mesh.agent.tiers.support import SPACE, Node, chain, held_up
from tests.mesh.cli.fakes import Cli
from tests.support import content
from tests.support.ports import free_port

pytestmark = pytest.mark.virtual_time

ON_DISK = chain(1)
IN_MEMORY = chain(2)
SHUTDOWN_S = 20


def stopped_node(agents, **settings):
    """A node that has left `ON_DISK`, pinned, on its disk."""
    node = Node(agents, disk_write="asked", shutdown_s=SHUTDOWN_S, **settings)
    node.put(ON_DISK, pin=True)
    node.stop()
    return node


def start_with_chunks_in_memory(node):
    node.start(waits_for_disks=False)
    node.agents.wait_alive(node.agent, *node.settings.get("join", ()))
    content.put(node.mesh, SPACE, IN_MEMORY)


def send_stop_signal(node, *, then_s):
    """Begin the shutdown, and let `then_s` seconds pass. Returns its task."""
    leaving = node.agents.do(lambda: asyncio.create_task(node.agent.leave()))
    node.agents.advance(then_s)
    return leaving


def finish(node, leaving):
    node.agents.wait_for(leaving.done)
    leaving.result()
    node.stop()


@pytest.mark.parametrize("has_ephemeral_disks", [False, True])
@pytest.mark.parametrize("opens_after_s", [1, 12])
def test_agent_without_peers_waits_for_its_disk_and_saves_its_memory(agents, opens_after_s, has_ephemeral_disks):
    node = stopped_node(agents, has_ephemeral_disks=has_ephemeral_disks)
    with held_up("load"):
        start_with_chunks_in_memory(node)
        leaving = send_stop_signal(node, then_s=opens_after_s)
        assert not leaving.done()
    finish(node, leaving)

    node.start()
    assert (node.get(ON_DISK), node.get(IN_MEMORY)) == (4, 4)


def test_agent_waits_for_a_disk_that_its_predecessor_still_locks(agents):
    node = stopped_node(agents)
    predecessor = Volume(node.folders[0], 64 * SPACE.chunk_bytes)
    start_with_chunks_in_memory(node)
    agents.wait_for(lambda: node.agent.disk.disks[0].state == "waits")
    leaving = send_stop_signal(node, then_s=1)

    with held_up("load") as began:
        predecessor.close()
        assert began.wait(10)
        assert node.disk()["state"] == "loading"
    finish(node, leaving)

    node.start()
    assert node.get(IN_MEMORY) == 4


def test_agent_waits_for_the_provenance_file_that_purges_need(agents, monkeypatch):
    node = stopped_node(agents)
    read = FactLog.read
    may_read = asyncio.Event()

    async def read_late(file):
        if file.path == node.folders[0] / "kvmesh/provenance":
            await may_read.wait()
        return await read(file)

    monkeypatch.setattr(FactLog, "read", read_late)
    start_with_chunks_in_memory(node)
    agents.wait_for(lambda: node.agent.disk.disks[0].health.is_loaded)
    leaving = send_stop_signal(node, then_s=1)
    assert not leaving.done()

    agents.do(may_read.set)
    finish(node, leaving)


@pytest.mark.parametrize(("opens_after_s", "moved"), [(1, 0), (12, 4)])
def test_memory_goes_to_peers_only_if_the_disk_takes_over_half_the_time_limit(agents, opens_after_s, moved):
    peer = Node(agents, "peer", ())
    node = stopped_node(agents, join=("peer",))
    with held_up("load"):
        start_with_chunks_in_memory(node)
        leaving = send_stop_signal(node, then_s=opens_after_s)
        if moved:
            agents.wait_for(leaving.done)
    finish(node, leaving)

    assert (peer.count(IN_MEMORY), peer.count(ON_DISK)) == (moved, 0)


def test_agent_with_nothing_to_save_does_not_wait_for_its_disk(agents):
    node = stopped_node(agents)
    with held_up("load"):
        node.start(waits_for_disks=False)
        assert send_stop_signal(node, then_s=1).done()


def test_agent_with_an_open_disk_does_not_wait_for_its_other_one(agents):
    node = stopped_node(agents, disks=(64, 64))
    other_agent = Volume(node.folders[0], 64 * SPACE.chunk_bytes)
    start_with_chunks_in_memory(node)
    agents.wait_for(lambda: len(node.agent.disk.opening) == 1)

    assert send_stop_signal(node, then_s=1).done()
    other_agent.close()


@pytest.mark.parametrize(("change", "chunks_left"), [("delete", 0), ("unpin", 4)])
def test_change_made_while_the_disk_opens_survives_a_shutdown(agents, change, chunks_left):
    node = stopped_node(agents)
    with held_up("load"):
        node.start(waits_for_disks=False)
        getattr(node.mesh, change)(ON_DISK)
        leaving = send_stop_signal(node, then_s=1)
        assert not leaving.done()
    finish(node, leaving)

    node.start()
    assert (node.disk()["chunks"], node.disk()["pinned_chunks"]) == (chunks_left, 0)


def test_disk_that_never_opens_ends_the_wait_at_the_time_limit_and_logs_the_loss(agents, caplog):
    node = stopped_node(agents)
    other_agent = Volume(node.folders[0], 64 * SPACE.chunk_bytes)
    start_with_chunks_in_memory(node)
    node.mesh.delete(ON_DISK)

    assert send_stop_signal(node, then_s=SHUTDOWN_S + 1).done()
    node.stop()
    other_agent.close()

    assert f"4 chunks in memory are lost: --disk {node.folders[0]} did not open in time" in caplog.text
    assert "repeat the deletes and unpins" in caplog.text


def test_waiting_for_a_disk_counts_toward_the_time_limit_of_writing_to_it(agents, monkeypatch):
    node = stopped_node(agents)
    limits_s = []

    async def record_limit(_keys, within_s):
        limits_s.append(within_s)

    with held_up("load"):
        start_with_chunks_in_memory(node)
        monkeypatch.setattr(node.agent.disk.offloader, "finish", record_limit)
        leaving = send_stop_signal(node, then_s=12)
    finish(node, leaving)

    [limit_s] = limits_s
    assert 0 < limit_s <= SHUTDOWN_S - 12


def test_write_under_way_when_a_drained_agent_closes_its_disk_is_the_last(agents):
    Node(agents, "peer", ())
    node = Node(agents, join=("peer",), has_ephemeral_disks=True, shutdown_s=SHUTDOWN_S)
    agents.wait_alive(node.agent, "peer")
    [disk] = node.agent.disk.disks

    with ThreadPoolExecutor(1) as thread:
        with held_up("write") as began:
            content.put(node.mesh, SPACE, IN_MEMORY)
            assert began.wait(10)
            agents.run(node.agent.leave())
            stopping = thread.submit(node.stop)
            agents.wait_for(lambda: disk._is_closed)
        stopping.result()

    agents.stop("peer")
    assert agents.do(lambda: asyncio.all_tasks() - {asyncio.current_task()}) == set()


@pytest.mark.usefixtures("without_free_space")
def test_disk_that_fails_during_shutdown_logs_the_loss(agents, caplog, monkeypatch):
    def fail(*_):
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    node = Node(agents, disk_write="asked")
    node.put(IN_MEMORY)
    monkeypatch.setattr(Volume, "write", fail)
    finish(node, send_stop_signal(node, then_s=0))

    assert f"4 chunks in memory are lost: --disk {node.folders[0]} takes no writes" in caplog.text


@pytest.mark.usefixtures("without_free_space")
def test_time_limit_that_is_too_short_logs_the_loss(agents, caplog):
    node = Node(agents, disk_write="asked", shutdown_s=0)
    node.put(IN_MEMORY)
    finish(node, send_stop_signal(node, then_s=0))

    assert "4 chunks in memory are lost: writing them to disk takes longer than --shutdown-s 0" in caplog.text


@pytest.mark.parametrize("has_ephemeral_disks", [False, True], ids=["no disk", "ephemeral disk"])
@pytest.mark.parametrize(
    ("case", "reason"),
    [
        ("alone", "no peer took the cache"),
        ("peer stops too", "no peer took the cache"),
        ("peer is silent", "no peer took the cache"),
        ("no time", "--shutdown-s 0 left no time for a drain"),
        ("second signal", "a second signal has stopped the drain"),
    ],
)
def test_agent_that_stops_without_a_drain_logs_what_it_loses(agents, caplog, case, reason, has_ephemeral_disks):
    peers = [] if case == "alone" else [Node(agents, "peer", ())]
    settings = {"shutdown_s": SHUTDOWN_S * (case != "no time"), "has_ephemeral_disks": has_ephemeral_disks}
    node = Node(agents, "node", (64,) * has_ephemeral_disks, join=tuple(peer.name for peer in peers), **settings)
    node.put(IN_MEMORY)
    node.put(ON_DISK, pin=True)

    if case == "peer stops too":
        agents.do(peers[0].agent.leaving.decline_offers)
    elif case in ("peer is silent", "second signal"):
        fail_offers(peers[0], lambda _: True)

    leaving = send_stop_signal(node, then_s=1 if case == "second signal" else SHUTDOWN_S + 1)
    agents.do(leaving.cancel)
    agents.wait_for(leaving.done)
    node.stop()

    lost = "this agent loses 8 chunks (64.0 KiB), 4 of them pinned and 0 retained"
    assert f"{reason}: {'its 8 chunks are lost if this host goes away' if has_ephemeral_disks else lost}" in caplog.text


@pytest.mark.parametrize("case", ["empty", "drained", "persistent disk"])
def test_agent_that_loses_nothing_logs_no_warning(agents, caplog, case):
    Node(agents, "peer", ())
    node = Node(agents, "node", (64,) * (case == "persistent disk"), join=("peer",))
    if case != "empty":
        node.put(IN_MEMORY)
    finish(node, send_stop_signal(node, then_s=SHUTDOWN_S))

    assert not [record for record in caplog.records if record.levelname == "WARNING"]


def test_ephemeral_disk_that_is_still_opening_is_drained(agents):
    peer = Node(agents, "peer", ())
    node = stopped_node(agents, join=("peer",), has_ephemeral_disks=True)
    with held_up("load"):
        node.start(waits_for_disks=False)
        agents.wait_alive(node.agent, "peer")
        leaving = send_stop_signal(node, then_s=1)
    finish(node, leaving)

    assert peer.get(ON_DISK) == 4


@pytest.mark.slow  # a drain reports its progress in real time
def test_drain_waits_for_a_disk_that_is_still_opening(agents):
    peer = Node(agents, "peer", ())
    node = stopped_node(agents, join=("peer",))
    with held_up("load"):
        start_with_chunks_in_memory(node)
        assert not agents.run(node.agent.leaving.drain(600))["done"]

    assert node.mesh.drain()["unopened_disks"] == []
    assert (peer.count(ON_DISK), peer.count(IN_MEMORY)) == (4, 4)


@pytest.mark.slow  # a drain reports its progress in real time
def test_drain_reports_a_disk_that_did_not_open_and_exits_with_1(agents, capsys, caplog, monkeypatch):
    peer = Node(agents, "peer", ())
    node = stopped_node(agents, join=("peer",))
    with held_up("load"):
        start_with_chunks_in_memory(node)
        agents.run(node.agent.leaving.drain(20))
        agents.advance(9)
        ran = Cli(capsys, monkeypatch)("drain", "--agent", node.mesh.socket)

    assert (ran.code, peer.count(IN_MEMORY)) == (1, 4)
    assert "lost: nothing" not in ran.out
    assert f"for --disk {node.folders[0]} to open" in ran.err
    assert f"--disk {node.folders[0]} did not open in time" in ran.err
    assert f"--disk {node.folders[0]} did not open in time" in caplog.text


def test_dry_run_says_that_it_does_not_count_a_disk_that_is_still_opening(agents, capsys, monkeypatch):
    node = stopped_node(agents)
    with held_up("load"):
        node.start(waits_for_disks=False)
        ran = Cli(capsys, monkeypatch)("drain", "--dry-run", "--agent", node.mesh.socket)

    assert f"--disk {node.folders[0]} is still opening" in ran.err


@pytest.mark.slow  # a drain reports its progress in real time
@pytest.mark.parametrize("has_ephemeral_disks", [False, True])
def test_stop_signal_shortens_a_running_drains_wait_for_its_disk(agents, has_ephemeral_disks):
    peer = Node(agents, "peer", ())
    node = stopped_node(agents, join=("peer",), has_ephemeral_disks=has_ephemeral_disks)
    with held_up("load"):
        start_with_chunks_in_memory(node)
        agents.run(node.agent.leaving.drain(600))
        agents.wait_for(send_stop_signal(node, then_s=12).done)

        assert peer.count(IN_MEMORY) == 4


@pytest.mark.slow  # a drain reports its progress in real time
def test_drain_that_is_interrupted_while_it_waits_for_a_disk_logs_that(agents, caplog):
    Node(agents, "peer", ())
    node = stopped_node(agents, join=("peer",))
    other_agent = Volume(node.folders[0], 64 * SPACE.chunk_bytes)
    start_with_chunks_in_memory(node)
    agents.run(node.agent.leaving.drain(600))

    node.stop()
    other_agent.close()
    assert "the drain was interrupted before it moved any chunk" in caplog.text


def test_agent_is_scraped_while_it_writes_its_memory_and_lets_its_successor_have_the_port(agents, monkeypatch):
    def get(path):
        with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=10)) as connection:
            connection.request("GET", path)
            response = connection.getresponse()
            return response.status, response.read().decode()

    port = free_port()
    node = Node(agents, http_port=port)
    with pytest.raises(SettingsError, match="is in use"):
        listen("127.0.0.1", port)

    begun = threading.Event()
    resume = threading.Event()

    async def save_memory(*_):
        begun.set()
        await asyncio.to_thread(resume.wait, 20)

    monkeypatch.setattr(Shutdown, "save_memory", save_memory)
    with ThreadPoolExecutor(1) as thread:
        stopping = thread.submit(node.stop)
        try:
            assert begun.wait(20)
            status, text = get("/metrics")
            assert (status, "kvmesh_start_time_seconds" in text, "kvmesh_nodes" in text) == (200, True, False)
            assert (get("/healthz")[0], get("/readyz")[0]) == (200, 503)
            listen("127.0.0.1", port).close()
        finally:
            resume.set()
        stopping.result()

    with pytest.raises(ConnectionRefusedError):
        get("/healthz")
