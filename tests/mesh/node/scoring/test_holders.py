"""If no node holds all of a prompt's chunks contiguously, the prompt is routed to the node that holds the most."""

from random import Random

import pytest

from kvmesh.discovery.journal.map import ClusterMap
from kvmesh.discovery.packing import TIER_BITS
from kvmesh.node.scoring.account import EngineAccount
from kvmesh.node.scoring.history import EngineId
from kvmesh.node.scoring.holders import PIECES_MAX, holders_of
from kvmesh.node.scoring.node_load import NodeLoad
from kvmesh.node.scoring.prompt import ChunkedPrompt
from kvmesh.node.scoring.prompt_router import Option, PromptRouter
from tests.support.long_prompts import chains

TOKENS = 100_000
KEYS = chains(TOKENS, ranks=1)[0]
CHUNK_BYTES = 32 << 20


def cluster_with(**pieces):
    """A cluster index. `pieces` gives each node's ranges of chunks as (first, end, tier)."""
    cluster = ClusterMap(random=Random(1))
    for node, own in pieces.items():
        table = cluster.open(node)
        for first, end, tier in own:
            table.admit(KEYS[first:end], bytes(16), CHUNK_BYTES, TIER_BITS[tier])
    return cluster


@pytest.mark.parametrize(
    "own",
    [[(36, 390, "ram")], [(0, 28, "ram"), (36, 390, "ram")], [(0, 35, "ram"), (36, 390, "ram")]],
    ids=["without the system prompt", "with a part of it", "without one chunk"],
)
def test_prompt_goes_to_node_with_most_chunks_even_if_a_peer_holds_the_start(own):
    cluster = cluster_with(peer=[(0, 36, "ram")], home=own)
    prompt = ChunkedPrompt(KEYS, TOKENS, 256, CHUNK_BYTES)
    options = [Option(EngineId(node, "", 0), NodeLoad(), EngineAccount(), prompt) for node in ("peer", "home", "new")]

    best = PromptRouter(cluster).weigh(options, 0.0).best
    assert (best.node, best.held_chunks) == ("home", sum(end - first for first, end, _ in own))


def test_chunks_after_an_uncached_chunk_do_not_count_as_held():
    cluster = cluster_with(a=[(0, 36, "ram")], b=[(37, 390, "ram")])
    assert [(run.node, run.run_chunks) for run in holders_of(cluster, KEYS)] == [("a", 36)]
    assert holders_of(cluster_with(b=[(1, 390, "ram")]), KEYS) == []


@pytest.mark.parametrize(("in_gpu", "expected"), [(False, (30, 20)), (True, (70, 20))])
def test_merging_a_nodes_chunk_ranges_keeps_the_count_of_chunks_on_disk(in_gpu, expected):
    own = [(0, 10, "ram"), (20, 40, "disk"), (50, 90, "gpu")]
    cluster = cluster_with(a=own, b=[(0, 20, "ram"), (40, 50, "ram")])

    [run] = [run for run in holders_of(cluster, KEYS, in_gpu=in_gpu) if run.node == "a"]
    assert (run.run_chunks, run.disk_chunks) == expected


def test_holder_lookup_follows_a_bounded_number_of_prefix_fragments():
    even, odd = ([(index, index + 1, "ram") for index in range(first, 390, 2)] for first in (0, 1))
    assert sum(run.run_chunks for run in holders_of(cluster_with(a=even, b=odd), KEYS)) == PIECES_MAX
