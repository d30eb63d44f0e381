"""A chunk carries its labels from the moment its memory is reserved, and they follow it to disks, peers and slices."""

import logging
import shutil
import time
from dataclasses import replace

import pytest

from kvmesh.agent.disk.record import RECORD_BYTES, pack, unpack_all
from kvmesh.agent.provenance import peer_labels
from kvmesh.agent.store import awaited
from kvmesh.keys.label_sets import PENDING, UNKNOWN, label_set, pack_labels, unpack_labels
from kvmesh.keys.namespace import salted
from kvmesh.protocol.queries.purges import LabelsAnswer
from tests.mesh.agent.tiers.purge_targets import share
from tests.mesh.agent.tiers.support import SPACE, Node, before_step, chain
from tests.mesh.engines.vllm.pair import patient
from tests.mesh.engines.vllm.simulated_vllm import SimulatedVllm
from tests.support import content
from tests.support.waiting import wait_until

__all__ = ["patient"]


def outcome(node, **selection):
    done = node.mesh.purge(**selection)
    return done["complete"], done["chunks"], sum(row["unattributed"] for row in done["nodes"])


def test_serialized_label_format_is_stable():
    assert pack_labels(0) == b"\1" + bytes(103)
    assert (unpack_labels(bytes(104)), unpack_labels(pack_labels(PENDING))) == (UNKNOWN, UNKNOWN)
    assert [bit for bit in range(832) if label_set("ticket 4711") >> bit & 1] == [
        155,
        197,
        262,
        267,
        324,
        392,
        402,
        497,
    ]


def test_bloom_filter_of_20_labels_matches_those_and_no_other_tested_label():
    labels = 0
    for number in range(20):
        labels |= label_set(f"customer {number}")
    stored = unpack_labels(pack_labels(labels))
    assert [n for n in range(20_000) if stored & (bits := label_set(f"customer {n}")) == bits] == list(range(20))


@pytest.mark.parametrize("then", ["a purge", "a failure", "a long wait"])
def test_a_put_labels_its_chunks_before_it_copies_them(agents, then):
    node, keys = Node(agents), chain(0, 8)

    def middle(view):
        if then == "a failure":
            raise RuntimeError
        if then == "a purge":
            assert outcome(node, label="x") == (True, 8, 0)
        agents.do(lambda: node.agent.held.sweep(time.monotonic() + 2 * awaited.AWAITED_S))
        content.fill(keys[4])(view)

    try:
        node.mesh.put(SPACE, {key: content.fill(key) for key in keys} | {keys[4]: middle}, label="x", is_whole=False)
    except RuntimeError:
        assert node.count(keys) == 4
    assert node.count(keys) == {"a purge": 0, "a failure": 4, "a long wait": 8}[then]
    assert node.mesh.purge(label="x")["complete"]
    assert node.count(keys) == 0


def test_a_purge_finds_what_a_running_request_has_saved_or_loaded(agents):
    node = Node(agents, disks=(), memory=64)
    engine = SimulatedVllm(node.mesh)
    engine.answer(range(1, 34), 1)
    request = engine.ask(range(1, 66), 400, kv_transfer_params={"kvmesh": {"label": "x"}})
    labelled = node.agent.held.retention.labels.sets
    wait_until(lambda: engine.step() or len(node.agent.store.order.chunks) >= 8 <= len(labelled), 10, "it has saved")
    assert (request.state, node.mesh.purge(label="x")["complete"]) == ("running", True)
    assert not node.agent.store.order.chunks
    engine.close()


@pytest.mark.parametrize("when", ["with the put", "after the fetch"])
def test_peer_copy_keeps_its_labels_after_the_source_node_loses_its_state(nodes, when):
    a, b = nodes
    keys = share(a, b, chain(0), label="x" if when == "with the put" else "")
    a.mesh.keep(keys, None, label="x")
    a.agents.run(a.agent.held.peers.settle())
    a.stop()
    b.restart()
    shutil.rmtree(a.folders[0] / "kvmesh")
    (a.agents.directory / "a.provenance").unlink()
    a.settings["join"] = ("b",)
    a.start()
    a.agents.wait_alive(b.agent, "a")
    assert outcome(b, label="x") == (True, 4, 0)


def test_a_slice_has_the_labels_of_its_chunk(nodes):
    a, b = nodes
    a.put(keys := chain(0), label="x")
    a.agents.wait_for(lambda: all(map(b.agent.node.discovery.map.holders, keys)))
    with b.mesh.get(SPACE, keys, part=SPACE.part(byte_range=(0, 512)), deadline_s=10) as hit:
        assert hit.count == 4
    a.agents.run(b.agent.held.peers.settle())
    a.mesh.delete(keys)
    assert outcome(a, label="x") == (True, 4, 0)


@pytest.mark.parametrize(("silences", "expected"), [(2, (True, 0, 0)), (99, (False, 0, 4))])
def test_fetched_chunk_has_unknown_owner_if_its_source_never_sends_labels(nodes, monkeypatch, silences, expected):
    a, b = nodes
    answer, left = a.agent.held.peers.answer, iter(range(silences))
    monkeypatch.setattr(peer_labels, "PAUSES_S", (0.0, 0.0, 0.1))
    monkeypatch.setattr(
        a.agent.held.peers, "answer", lambda q: answer(q) if next(left, None) is None else LabelsAnswer()
    )
    share(a, b, chain(0))
    assert outcome(b, label="x") == expected


def test_disk_records_written_by_a_version_without_labels_have_unknown_owner(agents):
    """Such records appear after a rollback to 3ec58e8, which does not update ``provenance``."""
    node = Node(agents)
    node.put(chain(0), label="x")
    node.put(old := chain(1), label="y")
    node.stop()
    table = bytearray((path := node.folders[0] / "kvmesh/records").read_bytes())
    for number, record in unpack_all(bytes(table)):
        if record.key in old:
            table[number * RECORD_BYTES : (number + 1) * RECORD_BYTES] = pack(record._replace(labels=bytes(104)))
    path.write_bytes(table)
    node.start()
    assert outcome(node, label="x") == (False, 4, 4)


def test_shared_prefix_saved_again_during_a_purge_loses_the_purged_label(nodes):
    a, b = nodes
    mine, theirs = SPACE.chain([7] * 8 + [1] * 8), SPACE.chain([7] * 8 + [2] * 4)
    share(a, b, theirs)
    a.put(mine, label="x")

    with before_step("count", "b", lambda: content.put(b.mesh, SPACE, theirs)):
        assert a.mesh.purge(label="x")["complete"]

    assert (a.count(mine[2:]), b.count(theirs)) == (0, 3)
    assert outcome(a, label="x") == (True, 0, 0)


def test_repeated_purge_finds_the_unlabelled_copy_on_a_disk_that_was_absent(nodes):
    a, b = nodes
    keys = share(a, b, chain(0))
    b.stop()
    a.mesh.keep(keys, None, label="x")
    assert outcome(a, label="x") == (False, 4, 0)

    a.restart()
    b.start()
    a.agents.wait_alive(a.agent, "b")

    assert outcome(a, label="x") == (True, 4, 0)


def test_pin_names_an_absent_disk_if_its_label_is_new_and_labels_that_disk_when_repeated(nodes, cli):
    a, b = nodes
    keys = share(a, b, chain(0))
    b.stop()
    a.agents.wait_for(lambda: "b" not in a.agent.node.discovery.agents())
    command = ("pin", *(f"--key={key.hex()}" for key in keys), "--label", "x", "--agent", a.mesh.socket)

    ran = cli(*command)
    assert (ran.code, "4 of 4 chunks pinned" in ran.out, "the disk of b" in ran.err) == (2, True, True)

    b.start()
    a.agents.wait_for(lambda: all("b" in a.agent.node.discovery.map.holders(key) for key in keys))
    assert cli(*command).code == 0
    a.mesh.delete(keys)
    assert outcome(a, label="x") == (True, 4, 0)


def test_label_names_are_still_listed_after_a_restart(agents):
    node = Node(agents)
    node.put(chain(0), label="handbook")
    node.restart()
    assert [(row["label"], row["chunks"]) for row in node.mesh.map()["labels"]] == [("handbook", 4)]


def test_label_cannot_inject_a_line_break(agents, cli, tmp_path):
    node, tokens = Node(agents), list(range(16))
    node.put(SPACE.chain(tokens), label="x\nforged\x1b[2J")
    node.mesh.keep(SPACE.chain(tokens), 60, label="x\nforged\x1b[2J")
    node.mesh.tell_load(0, serves={"m": SPACE})
    (tmp_path / "t.json").write_text(str(tokens))
    prompt = ("--tokens", tmp_path / "t.json")
    for words in (("explain", *prompt), ("inspect", *prompt), ("map", "--by", "namespace"), ("top", "--by", "kept")):
        out = cli(*words, "--agent", node.mesh.socket, env={"COLUMNS": "200"}).out
        assert ("forged" in out, "\nforged" in out, "\x1b" in out) == (True, False, False), words


@pytest.mark.parametrize("flag", ["--tenant", "--salt", "--label"])
def test_purge_command_tells_the_user_when_no_chunk_matches(agents, cli, flag):
    node = Node(agents)
    node.put(chain(0), label="acme")
    ran = cli("purge", flag, "acne", "--yes", "--agent", node.mesh.socket)
    selection = "that --salt" if flag == "--salt" else f"{flag} 'acne'"
    assert (ran.code, f"no cached chunk matches {selection}" in ran.err) == (0, True)


@pytest.mark.parametrize(
    ("flag", "name", "other"),
    [
        ("--tenant", "u1", "salt"),
        ("--label", "u1", "salt"),
        ("--salt", "acme", "tenant"),
        ("--model", "acme", "tenant"),
    ],
)
def test_purge_with_the_wrong_flag_is_recorded_and_exits_with_1(agents, cli, flag, name, other):
    node = Node(agents)
    space = replace(SPACE, tenant=salted("acme", "u1"))
    node.put(keys := chain(0, 4, space), space)

    ran = cli("purge", flag, name, "--yes", "--agent", node.mesh.socket)

    assert (ran.code, f"did you mean --{other}?" in ran.err, "the purge is recorded" in ran.out) == (1, True, True)
    assert (node.count(keys), len(node.agent.node.purges.log.tombstones)) == (4, 1)


@pytest.mark.parametrize(
    ("flags", "said"),
    [
        *(((flag, "caf\udce9"), "not valid Unicode") for flag in ("--model", "--tenant", "--salt", "--label")),
        (("--all", "--gone", "caf\udce9"), "not valid Unicode"),
        (("--all", "--timeout", "-1"), "use seconds"),
        (("--all", "--timeout", "nan"), "use seconds"),
    ],
    ids=ascii,
)
def test_purge_with_bad_input_is_refused_and_not_recorded(agents, cli, flags, said):
    node = Node(agents)
    node.put(keys := chain(0))

    ran = cli("purge", *flags, "--yes", "--agent", node.mesh.socket)

    assert (ran.code, said in ran.err, "internal error" in ran.err) == (2, True, False)
    assert (node.count(keys), node.agent.node.purges.log.tombstones) == (4, {})


def test_returning_agent_logs_what_a_missed_purge_has_deleted_but_not_its_label(nodes, caplog):
    a, b = nodes
    share(a, b, chain(0), label="ticket 7")
    b.stop()
    a.mesh.purge(label="ticket 7")
    caplog.clear()

    with caplog.at_level(logging.INFO, "kvmesh"):
        b.start()
        wait_until(lambda: "deleted 4 chunks for 1 purge" in caplog.text, 10, "the agent logs the purge")

    assert "ticket 7" not in caplog.text
