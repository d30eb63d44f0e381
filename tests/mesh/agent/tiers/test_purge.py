"""``kvmesh purge``: what it deletes on every node, and when it reports that it may be incomplete."""

from __future__ import annotations

import asyncio
import json
import shutil
import time
from dataclasses import replace
from pathlib import Path

import pytest

import kvmesh
from kvmesh.agent.disk.record import pack, unpack_all
from kvmesh.agent.disk.volume import Volume
from kvmesh.agent.provenance import facts as provenance
from kvmesh.agent.purge import matching
from kvmesh.agent.purge import purger as node_purge
from kvmesh.base.errors import ProtocolError
from kvmesh.discovery.membership import Member
from kvmesh.keys.namespace import salted, unsalted
from kvmesh.node.purges.log import tombstone_of
from kvmesh.protocol.queries import calls
from kvmesh.protocol.queries.purges import PurgeQuery
from tests.mesh.agent.tiers.purge_targets import SPACES, share
from tests.mesh.agent.tiers.support import SPACE, Node, before_step, chain, held_up
from tests.mesh.cli.fakes import Cli
from tests.support import content
from tests.support.agents import LocalAgents


def restart(a: Node, b: Node) -> None:
    for node, other in ((a, "b"), (b, "a")):
        node.settings["join"] = (other,)
        node.restart()
    a.agents.wait_for(lambda: all(member.epoch for member in a.agent.node.discovery.members()))
    a.agents.wait_alive(a.agent, "b")
    a.agents.wait_alive(b.agent, "a")


@pytest.mark.long  # two nodes restart
@pytest.mark.parametrize(
    ("selection", "gone"),
    [
        ({"model": "chat"}, {"chat", "adapter", "encoder"}),
        ({"model": "sql"}, {"adapter"}),
        ({"model": "mine"}, {"own code"}),
        ({"tenant": "acme"}, {"acme", "acme's user"}),
        ({"salt": "u1"}, {"acme's user", "another's user"}),
        ({"all": True}, set(SPACES)),
    ],
    ids=lambda value: " ".join(map(str, *value.items())) if isinstance(value, dict) else "",
)
def test_purge_deletes_matching_chunks_on_every_node_even_after_a_restart(nodes, selection, gone) -> None:
    a, b = nodes
    chains = {name: share(a, b, chain(0, 2, space), space, pin=True) for name, space in SPACES.items()}
    a.mesh.tell_load(0, serves={"chat": SPACES["chat"], "sql": SPACES["adapter"]})
    for node in nodes:
        node.mesh.tell_load(0, serves={"other": SPACES["other weights"]})
        node.mesh.stats()
    restart(a, b)
    assert b.mesh.purge(**selection, dry_run=True)["chunks"] == 4 * len(gone)
    done = b.mesh.purge(**selection)
    assert done["complete"], done
    assert [(node["name"], node["chunks"]) for node in done["nodes"]] == [("a", 2 * len(gone)), ("b", 2 * len(gone))]
    for node in nodes:
        assert {name for name, keys in chains.items() if not node.count(keys)} == gone
        assert {name for name, keys in chains.items() if not node.readable(keys)} == gone


@pytest.mark.slow  # two nodes restart
@pytest.mark.parametrize("lost", ["nothing", "the state folder", "the disk"])
def test_purge_by_label_finds_peer_copies_after_restarts_and_further_labelling(nodes, lost: str) -> None:
    a, b = nodes
    mine, other = (SPACE.chain([7] * 8 + [number] * 8) for number in (1, 2))
    share(a, b, mine, label="customer 17")
    a.mesh.keep(mine, None, label="ticket 4711")
    share(a, b, other, label="customer 18")
    a.stop()
    if lost == "the state folder":
        (a.agents.directory / "a.provenance").unlink()
    if lost == "the disk":
        shutil.rmtree(a.folders[0] / "kvmesh")
    a.start()
    restart(a, b)
    assert len(b.mesh.inspect(label="customer 17")["chunks"]) == 4
    assert b.mesh.purge(label="customer 17")["complete"]
    assert [a.count(mine), b.count(mine), b.readable(mine), b.count(other[2:])] == [0, 0, 0, 2]
    files = list(a.agents.directory.rglob("*provenance"))
    assert [b"customer 17" in file.read_bytes() for file in files] == [False] * 4


def test_purge_erases_disk_remnants_of_evicted_chunks(agents: LocalAgents) -> None:
    node, large = Node(agents, disks=(8,)), content.space_of(5 * SPACE.chunk_bytes, tenant="acme")
    node.put(keys := chain(0, 1, large), large)
    node.put(chain(1))  # it evicts the large chunk, and overwrites only a part of it
    data, tail = node.folders[0] / "kvmesh/data", content.bytes_of(keys[0], large.chunk_bytes).tobytes()[-64:]
    assert tail in data.read_bytes()
    assert node.mesh.purge(tenant="acme")["complete"]
    assert tail not in data.read_bytes()
    node.restart()
    assert node.get(chain(1)) == 4


@pytest.mark.parametrize("fault", ["has left", "does not respond", "another mesh protocol", "cannot be reached"])
def test_purge_reports_an_unreachable_node(nodes, cli: Cli, fault: str, monkeypatch) -> None:
    a, b = nodes
    keys = share(a, b, chain(0), label="x")
    if fault == "has left":
        b.stop()
        a.agents.wait_for(lambda: a.agent.node.discovery.members()[1].state == "left")
    elif fault == "does not respond":
        b.agent.node.is_whole = False
    elif fault == "another mesh protocol":
        monkeypatch.setattr(Member, "has_own_protocol", property(lambda member: member.name != "b"))
    else:
        b.agent.disk.disks[0].health.reason = "it is not mounted"
    ran = cli("purge", "--label", "x", "--yes", "--agent", a.mesh.socket)
    assert ran.code == 2
    assert "b may still have matches" in ran.err
    assert fault in ran.err
    assert a.count(keys) == 0
    assert len(a.mesh.inspect(label="x")["chunks"]) == 4, "the label stays for the next try"


@pytest.mark.parametrize("step", ["find", "list", "wait", "count"])
def test_node_that_restarts_during_a_purge_still_erases_its_matches(nodes, step: str) -> None:
    a, b = nodes
    keys = share(a, b, chain(0), label="x")
    restarts = [b.restart]

    with before_step(step, "b", lambda: restarts and restarts.pop()()):
        assert a.mesh.purge(label="x")["complete"]

    assert (b.count(keys), b.readable(keys)) == (0, 0)


@pytest.mark.slow  # the disk takes its time
def test_purge_waits_for_a_busy_disk(agents, monkeypatch) -> None:
    for limit in ("tiers.held_chunks.CONFIRM_S", "purge.purger.SAVE_S", "purge.agent_steps.SAVE_S"):
        monkeypatch.setattr(f"kvmesh.agent.{limit}", 0.02)
    node = Node(agents)
    node.put(chain(0), label="x")

    def keep_busy():
        node.agents.do(lambda: node.agent.disk.disks[0].writer.submit(time.sleep, 0.2))

    with before_step("list", "a", keep_busy), before_step("count", "a", keep_busy):
        assert node.mesh.purge(label="x")["complete"]

    assert node.readable(chain(0)) == 0


@pytest.mark.slow  # waits for a sweep
def test_purge_does_not_wait_for_a_disk_that_hangs_while_it_is_erased(agents, monkeypatch) -> None:
    monkeypatch.setattr("kvmesh.agent.disk.health.DISK_HANG_S", 0.1)
    monkeypatch.setattr("kvmesh.agent.tiers.held_chunks.CONFIRM_S", 0.1)
    monkeypatch.setattr(node_purge, "SAVE_S", 0.1)
    node = Node(agents)
    node.put(chain(0))

    with held_up("erase"):
        [row] = node.mesh.purge(all=True, timeout_s=10)["nodes"]

    assert "cannot be reached" in row["problem"]


@pytest.mark.parametrize("by", ["label", "tenant", "salt"])
def test_purge_reports_chunks_without_a_provenance_file_as_unattributed(agents: LocalAgents, cli: Cli, by: str) -> None:
    node, space = Node(agents), replace(SPACE, tenant=salted("acme", "u1"))
    node.put(keys := chain(0, 4, space), space)
    node.stop()
    (node.folders[0] / "kvmesh/provenance").unlink()
    records = (path := node.folders[0] / "kvmesh/records").read_bytes()
    path.write_bytes(b"".join(pack(record._replace(labels=bytes(104))) for _, record in unpack_all(records)))
    node.start()
    node.restart()
    command = ("purge", f"--{by}", "acme", "--yes", "--json", "--agent", node.mesh.socket)
    ran = cli(*command)
    assert (ran.code, json.loads(ran.out)["nodes"][0]["unattributed"], node.count(keys)) == (2, 4, 4)
    assert "a has 4 chunks of unknown owner" in ran.err
    assert (cli(*command, "--unattributed").code, node.count(keys)) == (0, 0)


def test_purge_of_an_unknown_or_unnamed_model_does_not_succeed(agents: LocalAgents) -> None:
    node = Node(agents)
    node.put(chain(0, 2, SPACES["other weights"]), SPACES["other weights"])
    node.mesh.tell_load(0, serves={"chat": SPACES["chat"]})
    with pytest.raises(kvmesh.CallerError, match=r"no node knows the model 'caht'.*'chat'"):
        node.mesh.purge(model="caht")
    done = node.mesh.purge(model="chat")
    assert (done["complete"], done["nodes"][0]["unattributed"]) == (False, 2)


def test_purge_finds_labels_that_were_added_after_a_put(agents: LocalAgents) -> None:
    node = Node(agents, disks=())
    node.put(chain(0), pin=True)
    node.mesh.keep(chain(0), None, label="handbook")
    for number in range(30):
        node.put(SPACE.chain([7] * 4 + [number] * 4), label=f"request {number}")
    assert [node.mesh.purge(label=label)["chunks"] for label in ("request 0", "handbook")] == [1, 4]


def test_purge_yields_to_the_event_loop_between_batches(agents: LocalAgents, monkeypatch) -> None:
    monkeypatch.setattr(node_purge, "DELETED_AT_ONCE", 4)
    node, left = Node(agents, disks=()), []
    node.put(chain(0, 16), label="x")
    delete, chunks = node.agent.held.delete, node.agent.store.order.chunks

    def noting(keys):
        asyncio.get_running_loop().call_soon(lambda: left.append(len(chunks)))
        return delete(keys)

    monkeypatch.setattr(node.agent.held, "delete", noting)
    assert node.mesh.purge(all=True)["complete"]
    assert (left, node.mesh.map()["labels"]) == ([12, 8, 4, 0], [])


def test_a_purge_erases_each_byte_once(agents: LocalAgents, monkeypatch) -> None:
    node, written, write = Node(agents, memory=64), [], Volume.write
    for tenant, chunks in (("large", 40), ("small", 1)):
        node.put(chain(0, chunks, space := replace(SPACE, tenant=tenant)), space)
    monkeypatch.setattr(Volume, "write", lambda self, at, view: written.append(len(view)) or write(self, at, view))
    for tenant in ("large", "none", "small"):
        assert node.mesh.purge(tenant=tenant)["complete"]
    node.restart()
    assert node.mesh.purge(all=True)["complete"]
    assert sum(written) == 41 * SPACE.chunk_bytes


def test_purge_command_previews_and_asks_for_confirmation(agents: LocalAgents, cli: Cli, monkeypatch) -> None:
    node, keys = Node(agents), chain(0)
    node.put(keys)
    command = ("purge", "--all", "--agent", node.mesh.socket)
    ran = cli(*command)
    assert (ran.code, "--yes" in ran.err) == (2, True), "a script must say so"
    assert cli(*command, "--label", "x", "--yes").code == 2
    assert "--label is empty" in cli(*command[:1], "--label", "", "--yes").err
    assert "4 chunks (32.0 KiB) would be deleted" in cli(*command, "--dry-run").out
    monkeypatch.setattr("sys.stdin.isatty", lambda: True)
    for answer, code, left in (("", 1, 4), ("y", 0, 0)):
        monkeypatch.setattr("builtins.input", lambda _, answer=answer: answer)
        ran = cli(*command)
        assert (ran.code, node.count(keys), "would be deleted" in ran.out) == (code, left, True)


def test_a_read_only_key_cannot_purge(agents: LocalAgents) -> None:
    node = Node(agents)
    node.put(chain(0))
    request = calls.CALL_PREFIX + calls.encode(PurgeQuery("job", "all", ""))
    with pytest.raises(ProtocolError, match="cluster key"):
        agents.run(node.agent.node.handle_reader(request))
    assert node.count(chain(0)) == 4


@pytest.mark.parametrize("text", ["", "acme", "salted ", "salted [1, 2]", 'salted ["a", ""]', '["a", "b"]', "ab"])
def test_unsalted_inverts_salted_and_leaves_plain_tenant_names_unchanged(text: str) -> None:
    assert unsalted(text) == (text, "")
    assert unsalted(salted(text, 'a "salt"')) == (text, 'a "salt"')


def test_version_1_provenance_file_is_still_readable(agents: LocalAgents) -> None:
    """Never regenerate ``tests/compat/provenance-1``. Its last line is torn."""
    node = Node(agents)
    node.stop()
    shutil.copy(Path(__file__).parents[3] / "compat/provenance-1", node.folders[0] / "kvmesh/provenance")
    node.start()
    facts, space = node.agent.held.provenance, SPACES["acme's user"]
    agents.wait_for(lambda: bool(facts.unconfirmed))
    assert facts.unconfirmed["handbook"] == set(chain(0, 2, space))
    for by, value in (("tenant", "acme"), ("salt", "u1"), ("model", "llama")):
        assert matching.Matcher([tombstone_of("", by, value)], facts).verdict(space.id_bytes, 0)[0]
    assert list(facts.served) == [provenance.Served("chat", "llama", "w12")]


def test_full_table_of_served_names_keeps_those_that_engines_still_report(agents, monkeypatch):
    monkeypatch.setattr(provenance, "SERVED_MAX", 4)
    node = Node(agents, disks=())
    node.put(chain(0, 2, SPACES["chat"]), SPACES["chat"])

    for step in range(10):
        updated = replace(SPACES["chat"], revision=f"w1 run {step}" if step else "w1")
        adapter = replace(SPACES["chat"], revision=f"w2 lora {step}")
        node.mesh.tell_load(0, serves={"chat": updated, f"adapter {step}": adapter})

    result = node.mesh.purge(model="chat")
    assert (result["nodes"][0]["unattributed"], result["chunks"]) == (0, 2)


def test_prompt_end_follows_its_chunk_to_the_disk_and_back(agents):
    node = Node(agents)
    keys = chain(0)
    assert node.get(keys[:2]) == 0
    node.put(keys)
    node.turn_over(32)

    assert node.get(keys) == 4
    for store in node.agent.held.indexes():
        assert [store.get(key).may_end_prompt for key in keys] == [False, True, False, True]
        assert not store.order.chains._prompt_ends
