"""The disk admission filter (``--disk-write asked``) with long prompts.

A prompt must be admitted without gaps, because a cache hit ends at the first missing chunk."""

from __future__ import annotations

import time

import pytest

from kvmesh.agent.disk import asked
from kvmesh.agent.disk.asked import PROVING_RUN, AskedKeys
from kvmesh.agent.disk.threads import DiskThreads
from tests.mesh.agent.disk.support import Node
from tests.support import long_prompts
from tests.support.agents import MIB
from tests.support.long_prompts import chains, report, save, shard


def on_disk(agents, node, prompt):
    """The prefix of `prompt` that all shards have on disk, once all pending writes are done."""
    end = time.monotonic() + 120
    while agents.do(lambda: node.agent.disk.offloader.unwritten):
        assert time.monotonic() < end
        time.sleep(0.02)
    return agents.do(lambda: min(node.agent.disk.prefix_length(chain, 0) for chain in prompt))


@pytest.fixture
def node(agents, tmp_path, without_free_space):
    node = Node(agents, tmp_path, memory=48 * MIB, disks=(f"{tmp_path}:48MiB",), disk_write="asked")
    node.wait_loaded()
    return node


@pytest.mark.parametrize("tokens", [100_000, 250_000, 1_000_000])
def test_admission_filter_admits_all_shards_of_a_prompt_on_second_request(tokens):
    for seed in range(5):
        keys, prompt = AskedKeys(), chains(tokens, seed)
        assert sum(len(keys.add(chain)) for chain in prompt) == 0
        assert min(len(keys.add(chain)) for chain in prompt) >= len(prompt[0]) - PROVING_RUN


def test_admission_filter_admits_prompt_with_a_fifth_of_its_slots_overwritten(monkeypatch):
    monkeypatch.setattr(asked, "PLACES", 1 << 20)
    keys, prompt = AskedKeys(), chains(1_000_000)
    for seed in range(8):
        for chain in chains(1_000_000, seed):
            keys.add(chain)

    assert min(len(keys.add(chain)) for chain in prompt) > 0.99 * len(prompt[0])


def test_saturated_admission_filter_rarely_admits_unseen_prompts(monkeypatch):
    monkeypatch.setattr(asked, "PLACES", 1 << 16)
    keys = AskedKeys()
    admitted = sum(len(keys.add(chain)) for seed in range(20) for chain in chains(1_000_000, seed))

    assert admitted <= 3  # of 625,000 keys; a single false positive admits only the first key of a chain


def test_only_the_shared_prefix_of_two_prompts_is_admitted():
    keys, (first, second, *_) = AskedKeys(), chains(100_000)
    keys.add(first)

    assert keys.add([*first[:100], *second[100:]]) == first[:100]


def test_admission_filter_keeps_only_newest_pending_keys_up_to_its_limit(monkeypatch):
    monkeypatch.setattr(asked, "WANTED_MAX", 100)
    keys, chain = AskedKeys(), chains(100_000)[0]
    keys.want(chain)

    assert list(filter(keys.is_wanted, chain)) == chain[-100:]


@pytest.mark.long
def test_long_prompt_is_written_to_disk_in_batches_on_second_request(agents, node, monkeypatch):
    prompt, calls, submit = chains(250_000), [], DiskThreads.submit
    monkeypatch.setattr(DiskThreads, "submit", lambda *arguments: calls.append(1) or submit(*arguments))
    report(node.mesh, prompt)
    save(node.mesh, prompt)
    assert on_disk(agents, node, prompt) == node.mesh.stats()["disk"]["written"] == 0

    report(node.mesh, prompt)
    assert on_disk(agents, node, prompt) == len(prompt[0])
    assert len(calls) < long_prompts.TP * len(prompt[0]) / 10


def test_a_long_prompt_is_read_from_disk_in_batches(node, agents, monkeypatch):
    prompt, calls, submit = chains(100_000, ranks=1), [], DiskThreads.submit
    report(node.mesh, prompt)
    report(node.mesh, prompt)
    save(node.mesh, prompt)
    assert on_disk(agents, node, prompt) == 390
    agents.do(lambda: node.agent.store.delete(set(prompt[0])))

    monkeypatch.setattr(DiskThreads, "submit", lambda *arguments: calls.append(1) or submit(*arguments))
    with node.mesh.get(shard(0, 1), prompt[0], deadline_s=60) as hit:
        assert hit.count == node.mesh.stats()["disk"]["read"] == 390
    assert len(calls) < 390 / 4


@pytest.mark.long
def test_prompt_saved_after_its_second_request_is_written_to_disk_without_gaps(agents, node):
    prompt = chains(250_000)
    for requested in (prompt, prompt, chains(1_000_000, seed=1)):
        report(node.mesh, requested)
    save(node.mesh, prompt)

    assert on_disk(agents, node, prompt) == len(prompt[0])


def test_prompt_requested_in_pieces_is_written_to_disk_without_gaps(node, agents):
    (chain,) = prompt = chains(100_000, ranks=1)
    save(node.mesh, prompt)
    agents.do(lambda: node.agent.disk.asked(chain[:126] + chain[127:]))  # as if the filter had lost one key

    for first in range(0, len(chain), 128):
        node.mesh.get(shard(0, 1), chain[first : first + 128]).close()
    assert on_disk(agents, node, prompt) == len(chain)
