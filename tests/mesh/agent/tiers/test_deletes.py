"""A chunk reported as deleted is gone from memory, disks, slices and in-flight transfers, even after a crash."""

from __future__ import annotations

import errno
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvmesh.agent.disk.volume import Volume
from tests.mesh.agent.tiers.support import SPACE, Node, chain, held_up
from tests.mesh.cli.fakes import Cli
from tests.support import content
from tests.support.agents import LocalAgents


def remove(node: Node, keys: list[bytes], how: str) -> None:
    if how == "delete":
        assert node.mesh.delete(keys) == len(keys)
    else:
        node.agents.do(lambda: node.agent.held.sweep(time.monotonic() + 2000))


@pytest.mark.parametrize("part", [None, SPACE.part(heads=(0, 2))], ids=["whole", "slice"])
@pytest.mark.parametrize("how", ["delete", "expire"])
def test_chunk_removed_during_a_disk_read_stays_gone(agents: LocalAgents, how: str, part) -> None:
    node, keys = Node(agents), chain(0, 1)
    node.put(keys, ttl_s=1000)
    node.turn_over(16)
    with ThreadPoolExecutor(1) as pool, held_up("read") as began:

        def get() -> int:
            with agents.mesh("a").get(SPACE, keys, part=part, deadline_s=10) as hit:
                return hit.count

        got = pool.submit(get)
        assert began.wait(10)
        remove(node, keys, how)
    assert got.result() == 0
    agents.wait_for(lambda: not node.agent.store.stats().reserved_chunks)
    assert (node.count(keys), node.disk()["corrupt"]) == (0, 0)


def test_chunk_deleted_during_a_peer_fetch_stays_deleted(agents: LocalAgents) -> None:
    holder, node, keys = Node(agents, "holder"), Node(agents, join=("holder",)), chain(0)
    holder.put(keys)
    holder.turn_over(16)
    agents.wait_for(lambda: all(map(node.agent.node.discovery.map.holders, keys)))
    with held_up("read") as began:
        assert node.mesh.prefetch(SPACE, keys) == 4
        assert began.wait(10)
        node.mesh.delete(keys)
    agents.wait_for(lambda: not node.agent.store.stats().reserved_chunks and not node.agent.fetcher.flights)
    assert node.count(keys) == 0


def test_a_put_that_began_before_a_delete_does_not_undo_it(agents: LocalAgents) -> None:
    node, [key] = Node(agents), chain(0, 1)
    other = agents.mesh("a")
    assert node.mesh.put(SPACE, {key: lambda _: other.delete([key])}).stored == 0
    assert node.count([key]) == 0
    assert node.put([key]).stored == 1


@pytest.mark.parametrize("how", ["delete", "expire"])
def test_slices_are_deleted_with_their_chunk(agents: LocalAgents, how: str) -> None:
    node, keys, part = Node(agents), chain(0), SPACE.part(heads=(0, 2))
    node.put(keys, ttl_s=1000)
    node.turn_over(16)
    with node.mesh.get(SPACE, keys, part=part, deadline_s=10) as hit:
        assert hit.count == 4
    node.turn_over(8, first=2000)
    remove(node, keys, how)
    assert node.mesh.lookup(SPACE, keys, part=part).chunks == 0


def test_delete_returns_only_after_it_is_persisted_on_disk(agents: LocalAgents) -> None:
    node, keys = Node(agents), chain(0)
    node.put(keys)
    with ThreadPoolExecutor(1) as pool, held_up("write") as began:
        content.put(node.mesh, SPACE, chain(1))  # keep the disk busy with other chunks
        assert began.wait(10)
        deleted = pool.submit(agents.mesh("a").delete_checked, keys)
        agents.wait_for(lambda: not node.agent.held.get(keys[0]))
        with pytest.raises(TimeoutError):
            deleted.result(0.05)
    assert deleted.result() == (4, [])
    node.resume(node.snapshot())
    assert node.count(keys) == 0


@pytest.mark.parametrize("how", ["delete", "expire", "crash before the erasing", "expire while down"])
def test_removal_erases_the_bytes_on_disk_but_keeps_the_file_fully_allocated(
    agents: LocalAgents, how: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    node, keys, others = Node(agents), chain(0), chain(1)
    node.put(keys, ttl_s=1000)
    node.put(others)
    assert node.readable(keys) == 4
    if how == "expire while down":
        node.stop()
        monkeypatch.setattr(time, "time", lambda real=time.time: real() + 2000)
        node.start()
    elif how == "crash before the erasing":
        with held_up("erase") as began:
            agents.do(lambda: node.agent.held.delete(keys))
            assert began.wait(10)
            snapshot = node.snapshot()
        node.resume(snapshot)
    else:
        remove(node, keys, how)
    node.settle()
    assert (node.count(keys), node.readable(keys), node.get(others)) == (0, 0, 4)
    data = (node.folders[0] / "kvmesh/data").stat()
    assert data.st_blocks * 512 >= data.st_size == 64 * SPACE.chunk_bytes


def test_open_get_result_stays_readable_after_its_chunks_are_deleted(agents: LocalAgents) -> None:
    node, keys = Node(agents), chain(0)
    node.put(keys)
    with node.mesh.get(SPACE, keys) as hit:
        assert node.mesh.delete(keys) == 4
        content.put(node.mesh, SPACE, chain(1, 12))
        assert [content.wrong(key, view) for key, view in zip(keys, hit, strict=True)] == [""] * 4
        assert node.get(keys) == 0


@pytest.mark.parametrize("fault", ["not mounted", "cannot write"])
def test_delete_reports_an_unavailable_disk(
    agents: LocalAgents, fault: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:  # fmt: skip
    node, keys = Node(agents), chain(0)
    node.put(keys)
    if fault == "not mounted":
        node.stop()
        node.folders[0].rename(agents.directory / "elsewhere")
        node.start()
    else:
        monkeypatch.setattr(Volume, "write_record", lambda *_: (_ for _ in ()).throw(OSError(errno.EIO, "I/O error")))
    node.mesh.delete(keys)
    assert f"may still be on the disk {node.folders[0]}" in caplog.text
    ran = Cli(capsys, monkeypatch)("evict", "--agent", node.mesh.socket, f"--key={keys[0].hex()}")
    assert (ran.code, f"the disk {node.folders[0]} is unavailable" in ran.err) == (2, True)
