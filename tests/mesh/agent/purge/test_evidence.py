"""A purge reports itself complete only when responses confirm it, never because a response or an agent is missing."""

from contextlib import closing

import pytest

from kvmesh.node.purges.coordinator import Purges
from tests.mesh.agent.tiers.support import SPACE, Node, before_step, chain, purge_through
from tests.mesh.cli.fakes import Cli
from tests.mesh.engines.vllm.simulated_vllm import SimulatedVllm


@pytest.mark.parametrize("dry_run", [False, True])
@pytest.mark.parametrize("join", [(), ("absent",)])
def test_purge_through_a_controller_without_agents_is_incomplete(agents, join, dry_run):
    done = purge_through(agents, agents.start_controller("c", join=join), tenant="acme", dry_run=dry_run)
    assert not done["complete"]
    assert ("--join" if join else "no agent") in done["nodes"][0]["problem"]


@pytest.mark.parametrize("lost", ["", "census", "find", "list", "wait", "count", "forget"])
def test_missing_response_never_counts_as_a_successful_purge(agents, monkeypatch, lost):
    (node := Node(agents)).put(chain(0), label="x")

    async def ask(purges, member, query, answer, real=Purges.ask):
        return None if getattr(query, "step", "census") == lost else await real(purges, member, query, answer)

    monkeypatch.setattr(Purges, "ask", ask)
    assert node.mesh.purge(label="x")["complete"] == (not lost)


@pytest.mark.parametrize("stays", [True, False])
def test_agent_that_joins_during_a_purge_takes_part_or_is_named(agents, stays):
    node = Node(agents, disks=())
    late = Node(agents, "late")
    late.put(keys := chain(0))
    late.stop()

    def join():
        late.settings["join"] = ("a",)
        late.start()
        agents.wait_alive(node.agent, "late")
        if not stays:
            late.stop()

    with before_step("list", "a", join):
        done = node.mesh.purge(all=True)

    assert (done["confirmed"], len(done["nodes"])) == (["a", "late"] if stays else ["a"], 2)
    assert late.readable(keys) == (0 if stays else 4)


@pytest.mark.parametrize(
    ("hint", "outcome"),
    [({"label": "7", "keep_s": 1e9}, (8, True)), ({"label": "7", "kep_s": 1}, (8, True)), ({"label": 7}, (0, False))],
)
def test_purge_by_label_after_an_invalid_hint_finds_the_chunks_or_is_incomplete(agents, hint, outcome):
    node = Node(agents, disks=())
    with closing(SimulatedVllm(agents.mesh("a"))) as engine:
        engine.ask(range(65), 1, kv_transfer_params={"kvmesh": hint})
        engine.wait_lookups()
        engine.run()
    done = node.mesh.purge(label="7")
    assert (done["chunks"], done["complete"]) == outcome


@pytest.mark.long  # 500 puts
def test_purge_with_a_typo_exits_with_0_and_suggests_names(agents, capsys, monkeypatch):
    node, cli = Node(agents, disks=(), memory=600, quotas=("chat=50%",)), Cli(capsys, monkeypatch)
    for number in range(500):
        keys = SPACE.chain([0] * SPACE.chunk_tokens + [number + 1] * SPACE.chunk_tokens)
        node.mesh.put(SPACE, dict.fromkeys(keys, lambda _: None), label=f"customer {number}")
    for selection, note in {"--label=custmer 7": "'customer 7'", "--tenant=Chat": "'chat'"}.items():
        ran = cli("purge", "--yes", selection, f"--agent={node.mesh.socket}")
        assert (ran.code, f"check the spelling: did you mean {note}" in ran.err) == (0, True)
        assert ("1 of them are shared prefixes" in ran.err) == ("label" in selection)


@pytest.mark.parametrize("starts_alone", [False, True])
def test_purge_reports_an_offline_renamed_node_only_under_its_new_name(agents, starts_alone):
    peer, node = Node(agents, "a"), Node(agents, "old", join=("a",))
    custodies = peer.agent.node.purges.log.custodies
    agents.wait_for(lambda: any(custody.agent == "old" for custody in custodies.values()))
    for join in [()] * starts_alone + [("a",)]:
        node.stop()
        node.name, node.settings["join"] = "new", join
        node.start()
    agents.wait_for(lambda: any(custody.agent == "new" for custody in custodies.values()))
    node.stop()
    agents.wait_for(lambda: peer.agent.node.discovery.agents().keys() == {"a"})
    assert [row["name"] for row in peer.mesh.purge(all=True)["nodes"] if row["problem"]] == ["new"]
    assert peer.mesh.purge(all=True, gone=["new"])["complete"]
