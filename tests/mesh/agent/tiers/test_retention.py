"""Pins, TTLs and retention hints behave the same in memory and on disk, and are reported accurately."""

from __future__ import annotations

import asyncio
import json
import time
from contextlib import closing
from pathlib import Path

import pytest

from kvmesh.agent.disk.record import unpack_all
from tests.mesh.agent.tiers.support import SPACE, Node, chain
from tests.mesh.cli.fakes import Cli
from tests.mesh.engines.vllm.fake_mesh import FakeMesh
from tests.mesh.engines.vllm.simulated_vllm import SimulatedVllm
from tests.support import content
from tests.support.agents import LocalAgents
from tests.support.waiting import wait_until


@pytest.mark.parametrize(("share", "kept"), [(0.0, 0), (0.125, 8), (0.5, 12)])
@pytest.mark.usefixtures("without_free_space")
def test_retention_budget_applies_on_disk_and_pin_reports_the_retained_count(
    agents: LocalAgents, cli: Cli, share, kept
) -> None:
    node, keys = Node(agents, disk_write="asked", keep_share=share), chain(0, 12)
    node.put(keys)
    ran = cli("pin", "--keep=1h", "--json", "--agent", node.mesh.socket, *(f"--key={key.hex()}" for key in keys))
    assert (json.loads(ran.out)["pinned"], ran.code) == (kept, 0 if kept == 12 else 2)
    assert (f"only {kept} of 12 chunks are retained" in ran.err) == (kept < 12)
    node.settle()
    assert (node.disk()["kept_bytes"], node.disk()["written"]) == (kept * SPACE.chunk_bytes, 12 if share else 0)


@pytest.mark.parametrize("chunks", [10, 12], ids=["all seem retained", "some seem retained"])
def test_retained_count_waits_for_the_last_write(agents, monkeypatch, chunks):
    node, keys = Node(agents, disk_write="asked", keep_share=0.125), chain(0, chunks)
    node.put(keys)
    [disk] = node.agent.disk.disks
    real_inspect = type(node.mesh).inspect
    was_inspected = asyncio.Event()

    async def write(batch, spare, real=disk.write):
        written = await real(batch, spare)
        if keys[-1] in written:
            await was_inspected.wait()
        return written

    def inspect(mesh, keys):
        document = real_inspect(mesh, keys)
        agents.do(was_inspected.set)
        return document

    monkeypatch.setattr(disk, "write", write)
    monkeypatch.setattr(type(node.mesh), "inspect", inspect)
    node.mesh.keep(keys, 3600)
    agents.wait_for(lambda: disk.has(keys[-1]))
    assert node.mesh.count_retained(keys) == 8


@pytest.mark.parametrize("hint", ["before", "after", "much later"])
def test_batch_job_with_zero_retention_evicts_no_other_chunks_from_disk(agents: LocalAgents, hint: str) -> None:
    node = Node(agents, disks=(24,))
    node.turn_over(16, first=0)
    for keys in map(chain, range(100, 112)):
        if hint == "before":
            node.mesh.keep(keys, 0)
        content.put(node.mesh, SPACE, keys)
        if hint == "much later":
            node.settle()
        if hint != "before":
            node.mesh.keep(keys, 0)
        node.settle()
    assert agents.do(lambda: sum(bool(node.agent.disk.get(key)) for seed in range(4) for key in chain(seed))) == 16


def test_zero_retention_prompt_is_written_to_disk_only_once_it_is_reused(agents: LocalAgents) -> None:
    node, keys = Node(agents), chain(0)
    node.mesh.keep(keys, 0)
    node.put(keys)
    assert node.disk()["chunks"] == 0
    assert node.get(keys) == 4
    node.settle()
    assert node.disk()["chunks"] == 4


def test_pins_on_disk_are_shown_and_do_not_fill_the_memory(
    agents: LocalAgents, cli: Cli, caplog: pytest.LogCaptureFixture
) -> None:
    node = Node(agents, disks=(16,))
    node.put(chain(0, 16), pin=True)
    node.restart()
    assert node.get(chain(0, 16)) == 16
    assert node.put(chain(1)).stored == 4
    assert "16 of its 16 chunks are pinned" in caplog.text
    heading, row = cli("top", "--by", "disk", "--once", "--agent", node.mesh.socket).out.splitlines()[:2]
    assert row[: heading.index("pinned") + len("pinned")].split()[-2:] == ["128.0", "KiB"]


def test_shrinking_a_disk_preserves_pinned_and_retained_chunks_first(agents: LocalAgents, caplog) -> None:
    node, pinned, kept = Node(agents), chain(0), chain(1)
    node.turn_over(48)
    node.put(pinned, pin=True)
    node.put(kept)
    node.mesh.keep(kept[-1:], 600)
    for size, left, said in (
        (16, 4, "40 of 56 chunks were dropped, of which 0"),
        (6, 2, "0 were pinned and 1 retained"),
    ):
        node.sizes = (size,)
        node.restart()
        assert said in caplog.text
        assert (node.folders[0] / "kvmesh/data").stat().st_size == size * SPACE.chunk_bytes
        snapshot = node.snapshot()
        assert (node.get(pinned), node.get(kept), node.disk()["pinned_chunks"]) == (4, left, 4)
        node.resume(snapshot)


def test_retained_conversation_also_retains_its_shared_system_prompt(agents: LocalAgents) -> None:
    node = Node(agents, disks=(16, 16), memory=32)
    mine, other = (SPACE.chain([7] * 16 + [number] * 16) for number in (1, 2))
    node.put(mine)
    node.mesh.keep(mine, 600, until_used=True)
    node.get(other)
    node.put(other)
    node.restart()
    node.turn_over(64)
    assert node.get(mine) == 8


def expiries(folder: Path) -> list[float]:
    return [record.expires_s for _, record in unpack_all((folder / "kvmesh/records").read_bytes())]


@pytest.mark.parametrize("is_noticed", [True, False], ids=["while it runs", "while it is down"])
def test_setting_the_wall_clock_back_does_not_extend_ttls(agents: LocalAgents, monkeypatch, is_noticed: bool) -> None:
    real = time.time
    monkeypatch.setattr(time, "time", lambda: real() + 3600)
    node, keys = Node(agents), chain(0)
    node.put(keys, ttl_s=100)
    agents.do(lambda: node.agent.held.sweep(time.monotonic()))
    node.settle()
    snapshot = node.snapshot()
    monkeypatch.setattr(time, "time", real)
    if is_noticed:
        agents.do(lambda: node.agent.held.sweep(time.monotonic()))
        node.settle()
        assert max(expiries(node.folders[0])) <= real() + 100
    node.resume(snapshot)
    assert node.count(keys) == 4
    agents.do(lambda: node.agent.held.sweep(time.monotonic() + 101))
    assert node.count(keys) == 0


def test_retention_table_forgets_chunks_that_no_tier_has(agents: LocalAgents) -> None:
    node = Node(agents, disks=(16,))
    for seed in range(20):
        node.put(chain(seed), ttl_s=1000)
        node.mesh.keep(chain(seed), 600 * (seed % 2))
    table = node.agent.held.retention
    assert agents.do(lambda: all(map(table.holds, [*table.kept, *table.expiring, *table.finished])))
    assert 16 <= len(table.expiring) <= 32


@pytest.mark.parametrize("order", ["ttl first", "hint first"])
def test_chunk_expires_at_the_later_of_its_ttl_and_its_retention_hint(agents: LocalAgents, order: str) -> None:
    node, short, long = Node(agents), chain(0), chain(1)
    for step in ("put", "keep") if order == "ttl first" else ("keep", "put"):
        for keys, ttl_s in ((short, 10), (long, 10_000)):
            node.put(keys, ttl_s=ttl_s) if step == "put" else node.mesh.keep(keys, 1000)
    for passed_s, counts in ((500, [4, 4]), (2000, [0, 4])):
        agents.do(lambda passed_s=passed_s: node.agent.held.sweep(time.monotonic() + passed_s))
        assert [node.count(short), node.count(long)] == counts


@pytest.mark.parametrize("tails", [False, True])
def test_batch_job_with_zero_retention_does_not_evict_a_chat(agents: LocalAgents, tails: bool) -> None:
    node = Node(agents, disks=(), memory=32)
    engine, table = SimulatedVllm(node.mesh, tails=tails), node.agent.store.retention
    engine.answer(range(1, 66), 1)
    chat = set(node.agent.store.order.chunks)
    for number in range(16):
        engine.ask([1000 + number] * 69, 1, kv_transfer_params={"kvmesh": {"keep_s": 0}})
        engine.wait_lookups()
        engine.run()
        agents.wait_for(lambda: node.agent.store.order.chunks.keys() - chat <= table.finished)
    assert node.count(list(chat)) == 8
    engine.close()


@pytest.mark.parametrize("hands_over", [False, True])
def test_zero_retention_hint_is_not_applied_to_a_prefill_to_decode_handover(hands_over):
    with closing(SimulatedVllm(fake_mesh := FakeMesh())) as engine:
        hint = {"keep_s": 0, "label": "x"}
        engine.ask(range(65), 1, kv_transfer_params={"kvmesh": hint, "do_remote_decode": hands_over})
        engine.wait_lookups()
        engine.run()
        wait_until(lambda: any(label for _, _, label in fake_mesh.kept), 10, "the hint is reported")
    assert any(keep_s == 0 for _, keep_s, _ in fake_mesh.kept) != hands_over
