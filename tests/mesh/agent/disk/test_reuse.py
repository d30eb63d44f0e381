"""``--disk-write asked`` counts requests on all nodes, and gives a disk's free space to the other chunks."""

from dataclasses import replace

import pytest

from tests.mesh.agent.disk.support import hold
from tests.mesh.agent.tiers.drains import wait_for_indexes
from tests.mesh.agent.tiers.support import SPACE, Node, chain
from tests.support import content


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
    b.turn_over(256, first=3000)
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
    assert b.disk()["written"] == 256 + 100
    assert [b.get(keys) for keys in prompts] == [4] * 25


def test_tails_are_not_written_even_if_retained_or_at_shutdown(agents):
    node, tails = Node(agents), replace(SPACE, layout="tail of torch")
    node.put(keys := chain(0, 4, tails), tails)
    node.mesh.keep(keys, 1000)
    node.put(chain(1))

    node.restart()
    assert (node.count(keys), node.count(chain(1))) == (0, 4)


@pytest.mark.parametrize("disks", [(128,), (64, 64)], ids=str)
def test_second_pass_over_more_than_the_memory_hits_on_an_empty_disk(agents, disks):
    node = Node(agents, disks=disks, disk_write="asked")
    passes = [sum(request(node, chain(seed)) for seed in range(16)) for _ in range(2)]
    assert passes == [0, 64]


@pytest.mark.parametrize("is_reported", [False, True], ids=["get", "engine's report"])
def test_prompts_that_came_once_neither_wear_a_full_disk_nor_displace_reused_ones(agents, is_reported):
    node = Node(agents, disks=(32,), disk_write="asked")
    reused = [chain(seed) for seed in range(8)]
    for keys in reused[:4]:
        for _ in range(2):
            request(node, keys, is_reported=is_reported)

    node.turn_over(128)
    assert (node.disk()["written"], node.disk()["evicted"], node.mesh.stats()["disk"]["lost_chunks"]) == (32, 0, 0)

    for keys in reused[4:]:
        for _ in range(2):
            request(node, keys, is_reported=is_reported)
    node.turn_over(16, first=2000)
    assert [node.count(keys) for keys in reused] == [4] * 8


def test_reused_prompt_is_written_ahead_of_those_that_came_once(agents, monkeypatch):
    node = Node(agents, disks=(1024,), disk_write="asked", memory=512)
    begun, resume = hold(monkeypatch, "write")
    content.put(node.mesh, SPACE, chain(0, 400))
    assert begun.wait(10)

    written = []
    disk = node.agent.disk.disks[0]
    disk._on_change = lambda chunks, _is_admitted: written.extend(chunk.key for chunk in chunks)
    content.put(node.mesh, SPACE, reused := chain(1))
    for _ in range(2):
        node.get(reused)
    resume.set()
    node.settle()

    assert len(written) == 404
    assert max(map(written.index, reused)) < 200
