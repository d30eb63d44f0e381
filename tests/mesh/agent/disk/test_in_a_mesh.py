"""How the disk tier interacts with peers, cache salts, metrics and full file systems."""

import os
import shutil
from dataclasses import replace

import pytest

from kvmesh.agent.disk.spaces import SpaceDescriptions
from kvmesh.agent.disk.volume import Volume
from kvmesh.base.errors import SettingsError
from kvmesh.keys.namespace import salted
from kvmesh.node.web.metrics import exposition_text
from tests.mesh.agent.tiers.support import SPACE, Node, chain


@pytest.mark.parametrize(("is_handover", "written"), [(False, 4), (True, 0)])
@pytest.mark.usefixtures("without_free_space")
def test_peer_read_counts_toward_disk_admission_unless_it_is_a_handover(agents, is_handover, written):
    a, b = Node(agents, "a", disk_write="asked"), Node(agents, "b", (), join=("a",))
    a.put(keys := chain(0))
    agents.wait_for(lambda: all(map(b.agent.node.discovery.map.holders, keys)))
    assert not is_handover or len(b.mesh.await_chunks("a", keys)) == 4
    assert (a.disk()["chunks"], b.get(keys)) == (0, 4)
    a.settle()
    assert a.disk()["chunks"] == written


def test_saving_a_new_namespace_description_has_amortized_constant_cost():
    saved = []
    spaces = SpaceDescriptions(lambda all_: saved.append(len(all_)))
    spaces.loaded({})
    for number in range(10_000):
        spaces.add(f"{number:032x}", {"tenant": str(number)})
    assert sum(saved) < 10 * 10_000


def test_model_and_tenant_of_salted_namespaces_survive_restart(agents):
    node = Node(agents)
    for number in range(30):
        node.put(chain(0, 1, space := replace(SPACE, tenant=salted("", str(number)))), space)
    node.restart()
    agents.wait_for(lambda: len(node.agent.journal.holdings) == 30)
    assert [(row["model"], row["chunks"]) for row in node.mesh.map()["namespaces"]] == [("m", 30)]
    assert [node.mesh.purge(salt=str(number), dry_run=True)["chunks"] for number in range(30)] == [1] * 30


def test_a_metric_shows_a_dead_disk(agents):
    node = Node(agents)

    def states():
        lines = exposition_text(node.mesh.stats(), {}, "")[0].decode().splitlines()
        return [line for line in lines if line.startswith("kvmesh_disks{") and line.endswith(" 1.0")]

    assert states() == ['kvmesh_disks{state="used"} 1.0']
    shutil.rmtree(node.folders[0] / "kvmesh", ignore_errors=True)  # the agent may write its provenance meanwhile
    agents.wait_for(lambda: node.agent.disk.disks[0].sweep() or node.agent.disk.disks[0].is_out)
    assert (states(), node.disk()["errors"]) == (['kvmesh_disks{state="out_of_use"} 1.0'], 1)


def test_existing_volume_opens_on_nearly_full_file_system_but_cannot_grow(tmp_path, monkeypatch):
    def load(size_bytes):
        volume = Volume(tmp_path, size_bytes)
        volume.load()
        volume.close()

    load(1 << 20)
    monkeypatch.setattr(os, "fstatvfs", lambda _: os.statvfs_result((4096, 4096, 1000, 8, 8, 0, 0, 0, 0, 255)))
    load(1 << 20)
    with pytest.raises(SettingsError, match="not enough free space"):
        load(2 << 20)
    assert (tmp_path / "kvmesh/data").stat().st_size == 1 << 20


@pytest.mark.parametrize("disks", [(16,), (16, 16)], ids=["one disk", "two disks"])
def test_prompt_that_fills_a_whole_disk_does_not_evict_retained_chunks(agents, disks):
    node = Node(agents, disks=disks)
    kept, other = (SPACE.chain([7] * 16 + [number] * 16) for number in (1, 2))
    node.put(kept)
    node.mesh.keep(kept, 600, until_used=True)
    assert node.get(other) == 4
    for keys in (other, chain(50, 16), *(chain(100 + number, 8) for number in range(8))):
        node.put(keys)
    assert node.get(kept) == 8
