"""A recorded purge holds from its first moment, beside transfers and engines, and costs other customers nothing."""

import asyncio
import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import msgspec
import pytest

from kvmesh.agent.purge import purger
from kvmesh.discovery.gossip.wire.keyring import Keyring, generate_key
from kvmesh.engines.purges import PurgeFollower
from kvmesh.node.purges import coordinator, replication
from kvmesh.node.purges.log import tombstone_of
from kvmesh.protocol.engine_report import EngineReport
from kvmesh.protocol.queries import purge_log
from kvmesh.protocol.queries.purge_log import PurgeLogQuery
from kvmesh.transport.memory import MemoryTransport
from tests.mesh.agent.tiers.purge_targets import SPACES, share
from tests.mesh.agent.tiers.support import SPACE, Node, before_step, chain
from tests.mesh.cli.fakes import Cli
from tests.support import content

ACME = replace(SPACE, tenant="acme")
SELECTIONS = [{"label": "x"}, {"tenant": "acme"}]


@pytest.fixture
def pair(agents):
    a, b = Node(agents, "a", memory=64), Node(agents, "b", memory=64, join=("a",))
    agents.wait_alive(a.agent, "b")
    agents.wait_alive(b.agent, "a")
    return a, b


def record(node, *selections):
    """Give only this node the tombstones of purges, and wait until it has them."""
    log = node.agent.node.purges.log
    tombstones = []
    for selection in selections:
        [(by, value)] = selection.items()
        after = tombstones[-1].id if tombstones else max(log.tombstones, default="")
        tombstones.append(tombstone_of(purge_log.new_id(after), by, value))
    node.agents.do(lambda: log.learn(tombstones))


def wait_until_erased(node):
    log = node.agent.node.purges.log
    node.agents.wait_for(lambda: not any(map(node.agent.purges.purger.is_busy, log.tombstones.values())))


@contextlib.contextmanager
def slow_scan(monkeypatch):
    """No agent gets to delete anything until the end."""
    may_scan = threading.Event()

    async def scan(*arguments, real=purger.NodePurger.scan):
        while not may_scan.is_set():  # noqa: ASYNC110
            await asyncio.sleep(0.005)
        return await real(*arguments)

    monkeypatch.setattr(purger.NodePurger, "scan", scan)
    try:
        yield
    finally:
        may_scan.set()


@pytest.mark.parametrize("tier", ["memory", "disk"])
@pytest.mark.parametrize("first", ["reader", "holder"])
@pytest.mark.parametrize("selection", SELECTIONS, ids=str)
def test_no_match_is_served_before_its_deletion_and_all_else_is(pair, monkeypatch, selection, first, tier):
    reader, holder = pair
    holder.put(purged := chain(0, 4, ACME), ACME, label="x")
    holder.put(other := chain(1), label="y")
    if tier == "disk":
        holder.agents.do(lambda: holder.agent.store.delete({*purged, *other}))
    reader.agents.wait_for(lambda: all(map(reader.agent.node.discovery.map.holders, purged + other)))

    with slow_scan(monkeypatch):
        record(reader if first == "reader" else holder, selection)
        assert (reader.get(purged, ACME), holder.get(purged, ACME)) == (0, 0)
        assert (reader.get(other), holder.get(other), holder.count(purged)) == (4, 4, 4)


@pytest.mark.parametrize("selection", SELECTIONS, ids=str)
def test_reads_in_flight_go_on_and_leave_no_match(pair, agents, monkeypatch, selection):
    reader, holder = pair
    holder.put(purged := chain(0, 4, ACME), ACME, label="x")
    holder.put(other := chain(1), label="y")
    agents.wait_for(lambda: all(map(reader.agent.node.discovery.map.holders, purged + other)))
    held_back = []

    def start(*arguments, real=MemoryTransport.start, landed, ended, **terms):
        """The bytes have left the holder, and are slow to arrive."""
        landings = []
        return real(
            *arguments, landed=landings.extend, ended=lambda: held_back.append((landed, landings, ended)), **terms
        )

    def deliver():
        monkeypatch.undo()
        while held_back:
            landed, landings, ended = held_back.pop()
            landed(landings)
            ended()

    monkeypatch.setattr(MemoryTransport, "start", start)
    monkeypatch.setattr(purger, "QUIET_WAIT_S", 0.0)
    with ThreadPoolExecutor() as threads:
        threads.submit(content.get, agents.mesh("a"), ACME, purged, 10)
        load = threads.submit(content.get, agents.mesh("a"), SPACE, other, 10)
        agents.wait_for(lambda: sum(len(landings) for _, landings, _ in held_back) == 8)

        record(reader, selection)
        agents.run(asyncio.sleep(0.1))
        agents.do(deliver)
        assert load.result()[0] == 4

    wait_until_erased(reader)
    assert reader.count(purged) == 0


def test_peer_that_does_not_confirm_a_purge_is_not_read_from(pair, monkeypatch):
    reader, holder = pair
    holder.put(keys := chain(0))
    reader.agents.wait_for(lambda: all(map(reader.agent.node.discovery.map.holders, keys)))
    monkeypatch.setattr(holder.agent.node.purges, "answer", lambda _: None)

    record(reader, {"all": ""})

    assert reader.get(keys) == 0


def test_all_agents_delete_at_once(pair, monkeypatch):
    together = asyncio.Barrier(2)

    async def delete(*arguments, real=purger.NodePurger._delete):
        await together.wait()
        await real(*arguments)

    share(*pair, chain(0))
    monkeypatch.setattr(purger.NodePurger, "_delete", delete)

    assert pair[0].mesh.purge(all=True, timeout_s=5)["complete"]


@pytest.mark.parametrize("by", ["tenant", "salt", "model"])
def test_agent_tests_no_chunk_if_no_namespace_can_match(agents, monkeypatch, by):
    node = Node(agents)
    node.put(chain(0))
    tested = []

    def candidates(*arguments, real=purger._candidates):
        tested.extend(chunk for chunks, _ in real(*arguments) for chunk in chunks)
        return real(*arguments)

    monkeypatch.setattr(purger, "_candidates", candidates)
    record(node, {by: "another"})
    wait_until_erased(node)

    assert (tested, node.count(chain(0))) == ([], 4)


def test_purge_goes_on_when_its_client_leaves(pair):
    a, b = pair
    keys = share(a, b, chain(0))
    client = a.agents.mesh("a")

    with before_step("list", "b", client.close), contextlib.suppress(Exception):
        client.purge(all=True)

    a.agents.wait_for(lambda: not any(node.agent.store.order.chunks for node in pair))
    assert b.count(keys) == 0


# --- the log's limits -------------------------------------------------------------------------------------------------
@pytest.mark.long  # thousands of purges
@pytest.mark.parametrize(("missed", "others_left"), [(3000, 4), (purge_log.KEPT_MAX + 1, 0)])
def test_host_keeps_its_other_chunks_unless_it_has_missed_more_than_the_log_holds(pair, missed, others_left):
    a, b = pair
    record(a, *({"label": f"before {number}"} for number in range(purge_log.KEPT_MAX)))
    wait_until_erased(a)
    a.agents.wait_for(lambda: b.agent.node.purges.log.digest == a.agent.node.purges.log.digest)
    wait_until_erased(b)
    a.put(stays := chain(2))
    b.put(purged := chain(0), label="customer 0")
    b.put(others := chain(1), label="before 7")
    b.stop()

    for start in range(0, missed, 1000):
        record(a, *({"label": f"customer {number}"} for number in range(start, min(start + 1000, missed))))
        wait_until_erased(a)
    b.start()

    assert (b.count(purged), b.count(others), a.count(stays)) == (0, others_left, 4)
    assert max(file.stat().st_size for file in a.agents.directory.rglob("*purges")) < 3 << 20


@pytest.mark.long  # thousands of purges
def test_nodes_with_equal_logs_send_each_other_no_entries(pair, monkeypatch):
    a, b = pair
    record(a, *({"salt": f"user {number}"} for number in range(4000)))
    a.agents.wait_for(lambda: b.agent.node.purges.log.digest == a.agent.node.purges.log.digest)
    b.stop()
    b.sizes, b.folders = (), []
    b.start()
    a.agents.wait_for(lambda: b.agent.node.purges.log.digest == a.agent.node.purges.log.digest)
    sent = []

    def answer(node, query: PurgeLogQuery, real=replication.LogReplication.answer):
        sent.append(len(query.entries))
        return real(node, query)

    monkeypatch.setattr(replication.LogReplication, "answer", answer)
    b.restart()
    a.agents.run(b.agent.node.purges.catch_up())

    assert set(sent) == {0}


# --- where it is recorded ---------------------------------------------------------------------------------------------
@pytest.mark.parametrize("kept", ["state folder", "disk"])
@pytest.mark.parametrize("rotation", ["while it runs", "by restarts"])
def test_log_survives_a_rotation_of_the_key(agents, tmp_path, rotation, kept):
    old, new = generate_key(), generate_key()
    Keyring([old]).save(key_file := tmp_path / "key")
    away = Node(agents, "away", key_file=key_file)
    away.put(keys := chain(0))
    away.stop()
    node = Node(agents, "a", (64,) * (kept == "disk"), key_file=key_file)
    assert node.mesh.purge(all=True)["complete"]

    if rotation == "while it runs":
        node.agent.node.keyring._set((new,))
    for ring in [[old, new]] * (rotation == "by restarts") + [[new]]:
        node.stop()
        if kept == "disk":
            node.forget_state()
        Keyring(ring).save(key_file)
        node.start()

    away.settings["join"] = ("a",)
    away.start()
    assert away.count(keys) == 0


@pytest.mark.parametrize("lasts", [True, False])
def test_command_says_if_no_node_can_keep_the_purge(agents, capsys, monkeypatch, lasts):
    monkeypatch.setattr("kvmesh.node.process.is_lasting", lambda _: lasts)
    node = Node(agents, has_ephemeral_disks=True)

    ran = Cli(capsys, monkeypatch)("purge", "--all", "--yes", "--agent", node.mesh.socket)

    assert (ran.code, "the purge is forgotten" in ran.err) == (0, not lasts)


def test_state_folder_that_cannot_be_written_does_not_count_as_a_record(agents, monkeypatch):
    monkeypatch.setattr("kvmesh.node.process.is_lasting", lambda _: True)
    (agents.directory / "a.purges").mkdir()

    assert Node(agents, disks=()).mesh.purge(all=True)["recorded"] == []


def test_files_have_no_name_in_plain_text_and_no_key(agents):
    node = Node(agents)
    node.put(chain(0), label="secret")
    for by in ("label", "tenant", "salt"):
        node.mesh.purge(**{by: "secret"})

    files = [file.read_bytes() for file in agents.directory.rglob("*purges")]
    assert [text.count(b'"tombstone"') for text in files] == [3, 3]
    assert not any(word in text for text in files for word in (b"secret", msgspec.json.encode(bytes(chain(0)[0]))))


# --- engines ----------------------------------------------------------------------------------------------------------
class Engine:
    """A connector that follows purges when the test says so."""

    def __init__(self, node):
        self.follower = PurgeFollower()
        self.node = node

    def report(self, **terms):
        self.follower.poll(self.node.mesh, **terms)
        report = EngineReport(purges=self.follower.progress())
        self.node.mesh.tell_load(0, serves={"chat": SPACES["chat"]}, url="http://engine", report=report)
        self.node.mesh.stats()


@pytest.fixture
def impatient(monkeypatch):
    monkeypatch.setattr(purger, "QUIET_WAIT_S", 0.0)
    monkeypatch.setattr(coordinator, "ENGINES_WAIT_S", 0.0)


def test_engine_is_named_until_it_follows_and_what_it_saves_until_then_is_never_served(agents, impatient):
    engine = Engine(node := Node(agents))
    engine.report()
    node.put(chain(0), label="x")

    result = node.mesh.purge(label="x")
    assert (result["complete"], result["chunks"]) == (False, 4)
    assert result["nodes"][0]["engines"][0].startswith("http://engine has yet to drop")

    node.put(late := chain(1), label="x")
    node.put(other := chain(2), label="y")
    assert (node.get(late), node.get(other)) == (0, 4)

    engine.report()
    engine.follower.fenced(engine.follower.unfenced)
    engine.report()
    wait_until_erased(node)
    assert (node.count(late), node.readable(late)) == (0, 0)

    node.put(late, label="x")
    assert node.get(late) == 4


def test_what_a_silent_engine_saves_before_it_follows_is_deleted(agents, impatient, monkeypatch):
    engine = Engine(node := Node(agents))
    engine.report()
    with monkeypatch.context() as patch:
        patch.setattr("kvmesh.agent.usage.engine_loads.QUEUE_KEPT_S", 0.0)
        assert not node.mesh.purge(label="x")["complete"]
    node.put(late := chain(0), label="x")

    engine.follower.poll(node.mesh)
    engine.follower.fenced(engine.follower.unfenced)
    engine.report()

    wait_until_erased(node)
    assert node.count(late) == 0


def test_engine_that_the_agent_did_not_know_costs_only_the_latest_matches(agents, monkeypatch):
    monkeypatch.setattr(purger, "QUIET_WAIT_S", 0.0)
    engine = Engine(node := Node(agents))
    assert node.mesh.purge(all=True)["complete"]
    node.put(earlier := chain(0))
    for key in earlier:
        node.agent.store.get(key).made_s -= 2 * purger.UNKNOWN_ENGINE_S
    node.put(latest := chain(1))

    engine.report(has_cached=True)

    assert (node.get(earlier), node.get(latest)) == (4, 0)
    wait_until_erased(node)
    assert (node.count(earlier), node.count(latest)) == (4, 0)


@pytest.mark.parametrize(
    ("space", "selection", "is_named"),
    [
        ("chat", {"label": "x"}, True),
        ("chat", {"model": "served"}, True),
        ("chat", {"tenant": "acme"}, False),
        ("acme", {"tenant": "acme"}, True),
        ("own code", {"all": True}, False),
    ],
)
def test_server_whose_connector_follows_no_purges_is_named_if_it_may_have_matches(agents, space, selection, is_named):
    node = Node(agents, disks=())
    node.mesh.tell_load(0, serves={"served": SPACES[space]})

    result = node.mesh.purge(**selection)

    assert (result["complete"], len(result["nodes"][0]["engines"])) == (not is_named, is_named)


def test_new_agent_keeps_what_it_stores_right_after_its_start(agents, monkeypatch):
    first = Node(agents, "a", ())
    first.mesh.purge(all=True)
    send = replication.LogReplication._send

    async def send_late(self, peer):
        await asyncio.sleep(0.2)
        await send(self, peer)

    monkeypatch.setattr(replication.LogReplication, "_send", send_late)
    monkeypatch.setattr("kvmesh.agent.purge_parts.PEERS_WAIT_S", 10.0)
    new = Node(agents, "b", (), join=("a",))
    new.put(keys := chain(0))

    purges = new.agent.purges.purger
    log = new.agent.node.purges.log
    agents.wait_for(lambda: log.tombstones and not any(map(purges.is_busy, log.tombstones.values())))
    assert new.count(keys) == 4


def test_new_disk_keeps_its_first_chunks_after_a_crash(agents, monkeypatch):
    """The agent is killed before it has erased anything, which takes seconds on a share."""
    node = Node(agents, disks=())
    node.mesh.purge(all=True)
    node.stop()
    monkeypatch.setattr(purger.NodePurger, "erase", lambda _: asyncio.Event().wait())

    node = Node(agents)
    node.put(keys := chain(0))
    node.resume(node.snapshot())

    assert node.count(keys) == 4
