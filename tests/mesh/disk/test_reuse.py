"""``--disk-write asked`` counts requests on all nodes, and says when ``all`` would do better."""

from dataclasses import replace

import pytest

from kvmesh.disk.advice import DAY_S, FADE_S, AdmissionAdvice
from tests.mesh.cli.fakes import Cli
from tests.mesh.tiers.drains import wait_for_indexes
from tests.mesh.tiers.support import SPACE, Node, chain


def request(node, keys, *, is_reported=False):
    """Load what is cached and save the rest, as an engine does. Returns the number of chunks loaded."""
    if is_reported:
        loaded = node.mesh.lookup(SPACE, keys).chunks
        tokens = {"prompt_tokens": len(keys) * SPACE.chunk_tokens + 1, "loaded_tokens": loaded * SPACE.chunk_tokens}
        node.mesh.report_request(SPACE, [keys], **tokens)
    else:
        loaded = node.get(keys)

    node.put(keys)
    return loaded


@pytest.mark.long
@pytest.mark.parametrize("is_reported", [False, True], ids=["get", "engine's report"])
@pytest.mark.parametrize("first_host", ["evicts", "is gone"])
def test_third_turn_hits_wherever_the_first_two_ran(agents, first_host, is_reported):
    a = Node(agents, "a", (), memory=16 if first_host == "evicts" else 128)
    b = Node(agents, "b", (256,), join=("a",), disk_write="asked")
    prompts = [chain(seed) for seed in range(25)]
    wait_for_indexes([a, b])
    for keys in prompts:
        request(a, keys)

    a.turn_over(16)
    wait_for_indexes([a, b])
    if first_host == "is gone":
        a.stop()
        agents.wait_for(lambda: not b.agent.node.discovery.map.holders(prompts[0][0]))

    assert not any(request(b, keys, is_reported=is_reported) for keys in prompts)
    b.turn_over(16, first=2000)
    assert b.disk()["written"] == 100
    assert [b.get(keys) for keys in prompts] == [4] * 25


def test_tails_are_not_written_even_if_retained_or_at_shutdown(agents):
    node, tails = Node(agents), replace(SPACE, layout="tail of torch")
    node.put(keys := chain(0, 4, tails), tails)
    node.mesh.keep(keys, 1000)
    node.put(chain(1))

    node.restart()
    assert (node.count(keys), node.count(chain(1))) == (0, 4)


@pytest.mark.long
@pytest.mark.parametrize("command", [("top", "--once"), ("top", "--once", "--by", "disk"), ("doctor",)], ids=" ".join)
@pytest.mark.parametrize(
    ("disk_write", "memory", "is_named"), [("asked", 16, True), ("asked", 64, False), ("all", 16, False)]
)
def test_misses_beside_an_idle_disk_name_the_flag(agents, capsys, monkeypatch, command, disk_write, memory, is_named):
    node = Node(agents, disks=(512,), disk_write=disk_write, memory=memory)
    for seed in [*range(12)] * 2:
        request(node, chain(seed))

    shown = " ".join(Cli(capsys, monkeypatch)(*command, "--agent", node.mesh.socket).out.split())
    assert ("--disk-write all keeps them, but would write" in shown) == is_named


def test_advice_has_the_wear_and_ends_with_the_misses_or_the_room():
    advice = AdmissionAdvice(0.0)
    for second in range(1, 601):
        advice.stored(1000)
        advice.missed(1, True)
        advice.fade(second)

    assert advice.document(500 * DAY_S, 400 * DAY_S)["writes_a_day"] == pytest.approx(2, rel=0.01)
    assert advice.document(500 * DAY_S, 50 * DAY_S) is None

    advice.fade(5 * FADE_S)
    assert advice.document(500 * DAY_S, 400 * DAY_S) is None
