"""The current code can read the disk caches, state directories and traces that earlier releases wrote.

The fixture directories ``disk-COMMIT`` and ``state-COMMIT`` were written by an agent built from that commit, and are
never modified. Each disk cache has two chunks in each namespace of `STORED`. An engine served the first namespace
under the model name "chat". Each state directory has the label "late", which names a prompt whose chunks the agent did
not hold. ``state-2fc4f29`` also has a members file, as a crashed agent leaves it behind, and ``state-121deb4f`` the
names of its peers. In ``state-9605edf8`` that file also has a roster, and that release's disk has the marker.

``trace-COMMIT.jsonl`` is a router's trace of three turns of one conversation.
"""

import shutil
from pathlib import Path

import pytest

from kvmesh.cli.trace_files import TraceFiles
from kvmesh.discovery.gossip.network import known_members
from kvmesh.discovery.gossip.wire.messages import format_endpoint
from kvmesh.node.former_peers import FormerPeersFile
from tests.compat import old
from tests.mesh.conftest import agents
from tests.mesh.tiers.purge_targets import SPACES
from tests.mesh.tiers.support import Node, chain

__all__ = ["agents"]

STORED = {"chat": "pinned, with the label handbook", "acme": "label: ticket 7", "acme's user": "", "own code": ""}
CHAINS = {name: chain(0, 2, SPACES[name]) for name in STORED}


@pytest.fixture(params=old.PROTOCOLS)
def node(agents, request):
    made = Node(agents, disks=(12,))
    made.stop()
    shutil.rmtree(made.folders[0] / "kvmesh")
    shutil.copytree(Path(__file__).with_name(f"disk-{request.param}"), made.folders[0] / "kvmesh")
    made.start()
    agents.wait_for(lambda: all(made.agent.catalog.description(SPACES[name].id_bytes) for name in STORED))
    return made


@pytest.mark.parametrize("commit", ["6e52cd7", "2fc4f29", "121deb4f", "9605edf8"])
def test_state_directory_from_old_release_loads_with_all_labels(agents, commit):
    shutil.copytree(Path(__file__).with_name(f"state-{commit}"), agents.directory, dirs_exist_ok=True)
    node = Node(agents, disks=())
    assert {row["label"] for row in node.mesh.map()["labels"]} == {"handbook", "ticket 7", "late"}
    node.put(chain(9, 2))
    assert node.mesh.purge(label="late")["chunks"] == 2


def test_members_file_from_old_release_yields_peer_names_and_addresses(tmp_path):
    shutil.copyfile(Path(__file__).with_name("state-2fc4f29") / "a.members", tmp_path / "a.members")

    [member] = known_members(tmp_path / "a.members", seeds=[])

    assert (member.name, format_endpoint(member)) == ("peer", "127.0.0.1:33093")


@pytest.mark.parametrize("commit", ["121deb4f", "9605edf8"])
def test_agent_waits_for_the_peers_that_an_old_release_stored(agents, commit):
    shutil.copytree(Path(__file__).with_name(f"state-{commit}"), agents.directory, dirs_exist_ok=True)

    discovery = Node(agents, disks=()).agent.node.discovery

    assert agents.do(lambda: discovery.view_gap).absent == ["peer"]


def test_roster_from_old_release_loads_whole():
    roster = FormerPeersFile(Path(__file__).with_name("state-9605edf8") / "a.peers").roster

    assert [(agent.name, agent.has_disks) for agent in roster.agents] == [("a", True)]
    assert [(sighting.agent.name, sighting.seen_at) for sighting in roster.sightings] == [("peer", 1798945200.0)]
    assert [(agent.name, agent.epoch) for agent in roster.awaited] == [("peer", 1798942844777)]


def test_trace_from_old_release_loads_with_all_requests():
    lines = TraceFiles([Path(__file__).with_name("trace-9605edf8.jsonl")]).recorded

    assert [(line.input_length, len(line.hash_ids)) for line in lines] == [(4383, 17), (7248, 28), (10113, 39)]
    assert {(line.model, line.kv_bytes_per_token) for line in lines} == {("m", 256)}
    assert lines[2].hash_ids[:28] == lines[1].hash_ids


def test_disk_cache_from_old_release_loads_with_all_chunks_and_pins(node):
    assert (node.disk()["chunks"], node.disk()["pinned_chunks"]) == (8, 2)
    assert [node.get(keys, SPACES[name]) for name, keys in CHAINS.items()] == [2] * 4


@pytest.mark.parametrize(
    ("selection", "gone"),
    [
        ({"label": "handbook"}, {"chat"}),
        ({"label": "ticket 7"}, {"acme"}),
        ({"model": "chat"}, {"chat"}),
        ({"tenant": "acme"}, {"acme", "acme's user"}),
        ({"salt": "u1"}, {"acme's user"}),
    ],
    ids=lambda value: str(value) if isinstance(value, dict) else "",
)
def test_purge_selects_chunks_by_metadata_that_an_old_release_stored(node, selection, gone):
    done = node.mesh.purge(**selection)
    assert done["complete"] == ("model" not in selection), "no engine has named the model of the other weights"
    assert {name for name, keys in CHAINS.items() if not node.count(keys)} == gone
