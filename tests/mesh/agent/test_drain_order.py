"""Whenever a drain ends, what has moved is the hottest part, and gives hits. These tests run in simulated time."""

import asyncio
import itertools
import time
from dataclasses import replace

import pytest

from kvmesh.agent.disk.volume import Volume
from kvmesh.agent.migration import offers
from kvmesh.agent.migration.sender import drain_plan
from kvmesh.agent.migration.sender.drain import BATCHES_AT_ONCE, FAILURES_MAX, RETRIES_MAX
from tests.mesh.agent.tiers.drains import (
    check_hottest_part,
    fail_offers,
    fill,
    keys_on,
    slow_link,
    start,
    store_conversations,
)
from tests.mesh.agent.tiers.support import SPACE
from tests.support.content import space_of

__all__ = ["start"]

pytestmark = [pytest.mark.long, pytest.mark.lockstep]

SEEDS = itertools.count(1000)
SHARDS = [replace(SPACE, shard=(rank, 8)) for rank in range(8)]
LENGTH = 4
CONVERSATION = len(SHARDS) * LENGTH
CHUNK_S = 4 / CONVERSATION
"""A conversation takes four seconds."""


@pytest.fixture
def host(start):
    return start("host", memory=8 * CONVERSATION)


@pytest.fixture
def conversations(host):
    return store_conversations(host, 8, SEEDS, SHARDS, LENGTH)


def survivors(conversations, report, *peers):
    return check_hottest_part(conversations, report, peers, in_flight=BATCHES_AT_ONCE * LENGTH)


def hang(node, hangs):
    """Make a node leave the probes and offers unanswered that come while `hangs()`."""
    real_adopt = node.agent.adopter.adopt

    async def adopt(query):
        if hangs():
            await asyncio.sleep(1000)
        return await real_adopt(query)

    node.agent.adopter.adopt = adopt


@pytest.mark.parametrize("trouble", ["a silent host", "a failed fetch", "fetches fail for a while", "a short plan"])
def test_full_peer_gets_the_most_recent_conversations(start, host, conversations, monkeypatch, trouble):
    peer = start("peer", memory=8 * CONVERSATION)
    fill(peer, 8 * CONVERSATION, SEEDS, age_s=1000, length=32)
    if trouble == "a silent host":
        hang(start("silent"), lambda: True)
    if trouble == "a short plan":
        monkeypatch.setattr(drain_plan, "WINDOW_CHUNKS", 3 * CONVERSATION - 1)
        monkeypatch.setattr("kvmesh.agent.migration.sender.drain.PLANNED_AT_ONCE", 7)

    fetches = itertools.count()
    works_at = time.monotonic() + 7 * (trouble == "fetches fail for a while")

    def fails(_keys):
        return time.monotonic() < works_at or (trouble == "a failed fetch" and next(fetches) == 0)

    with slow_link(CHUNK_S, fails):
        report = host.mesh.drain(timeout_s=20)

    assert report["timed_out"]
    assert survivors(conversations, report, peer) >= (2 if trouble == "fetches fail for a while" else 3), report


def test_drain_waits_while_its_only_peer_is_silent(start, host, conversations):
    peer = start("peer", memory=8 * CONVERSATION)
    began_at = time.monotonic()
    fail_offers(peer, lambda _: 1 < time.monotonic() - began_at < 12)

    with slow_link(CHUNK_S):
        report = host.mesh.drain(timeout_s=20)

    assert survivors(conversations, report, peer) >= 1


def test_shards_of_a_long_conversation_move_together_from_its_start(start, host, monkeypatch):
    monkeypatch.setattr(offers, "ADOPTED_CHUNKS_MAX", 2)
    peer = start("peer", memory=8 * CONVERSATION)
    (chains,) = store_conversations(host, 1, SEEDS, SHARDS, 8 * LENGTH)

    with slow_link(CHUNK_S):
        host.mesh.drain(timeout_s=20)

    lengths = [peer.agent.held.prefix_length(keys) for keys in chains]
    assert sum(lengths) == len(keys_on([peer]))
    assert 0 < max(lengths) - 2 <= min(lengths) < 8 * LENGTH


def test_retained_conversation_goes_before_more_recent_ones(start, host):
    peer = start("peer", memory=8 * CONVERSATION)
    (retained,) = store_conversations(host, 1, SEEDS, SHARDS, LENGTH)
    for keys in retained:
        host.mesh.keep(keys, 3600)
    recent = store_conversations(host, 7, SEEDS, SHARDS, LENGTH)

    with slow_link(CHUNK_S):
        report = host.mesh.drain(timeout_s=12)

    assert survivors([retained, *recent], report, peer) == 2


def test_only_a_batch_that_has_used_up_its_retries_is_passed_over(start, host, conversations):
    peer = start("peer", memory=8 * CONVERSATION)
    broken = conversations[0][3]
    tries = []

    def fails(keys):
        tries.append(keys[0])
        return keys[0] == broken[0]

    with slow_link(0.01, fails):
        report = host.mesh.drain(timeout_s=60)

    assert (report["lost"]["chunks"], report["timed_out"]) == (LENGTH, False)
    assert keys_on([host]) - keys_on([peer]) == set(broken)
    assert tries.count(broken[0]) == FAILURES_MAX * RETRIES_MAX


@pytest.mark.parametrize("how", ["fails", "hangs"])
def test_chunks_on_a_peer_that_fails_are_sent_again_first(start, host, conversations, how):
    first, second = start("first", memory=32 * CONVERSATION), start("second", memory=8 * CONVERSATION)

    def is_broken(*_):
        return len(first.agent.store.order.chunks) >= CONVERSATION

    (fail_offers if how == "fails" else hang)(first, is_broken)
    with slow_link(CHUNK_S):
        report = host.mesh.drain(timeout_s=24)

    assert survivors(conversations, report, second) >= 2


def test_chunks_on_a_peer_that_dies_after_it_has_filled_up_are_sent_again_first(start, host, conversations):
    first = start("first", (CONVERSATION,), memory=CONVERSATION, is_cache_node=True)
    second = start("second", memory=8 * CONVERSATION)
    fail_offers(first, lambda _: len(second.agent.store.order.chunks) >= CONVERSATION)

    with slow_link(CHUNK_S):
        report = host.mesh.drain(timeout_s=24)

    assert survivors(conversations, report, second) >= 3


@pytest.mark.parametrize("disk", ["on the peer", "on a cache node"])
def test_free_memory_is_used_without_waiting_for_a_slow_disk(start, host, conversations, monkeypatch, disk):
    peers = [start("peer", (1024,) * (disk == "on the peer"), memory=8 * CONVERSATION)]
    if disk == "on a cache node":
        peers.append(start("cache", (1024,), memory=CONVERSATION, is_cache_node=True))

    def write(volume, at, view, real=Volume.write):
        time.sleep(0.2 * len(view) / SPACE.chunk_bytes)
        return real(volume, at, view)

    with monkeypatch.context() as patch:
        patch.setattr(Volume, "write", write)
        report = host.mesh.drain(timeout_s=5)

    assert survivors(conversations, report, *peers) == 8
    for peer in peers:
        peer.settle()


def test_chunk_on_disk_waits_for_memory_that_other_offers_hold(start):
    host = start("host", (64,), memory=12)
    cache, peer = start("cache", (128,), is_cache_node=True), start("peer")
    own = fill(peer, 16, SEEDS, age_s=100)
    keys = fill(host, 24, SEEDS)
    offered_from_disk = []

    def fails(keys):
        offered_from_disk.extend(key for key in keys if host.agent.store.get(key) is None)
        return False

    with slow_link(CHUNK_S, fails):
        host.mesh.drain(timeout_s=20)

    assert not offered_from_disk
    assert keys_on([cache, peer]) == own | keys


@pytest.mark.parametrize("ratio", [1, 5, 16])
def test_drain_of_mixed_sizes_evicts_about_its_own_size_from_a_full_and_slow_disk(start, monkeypatch, ratio):
    peer = start("peer", (768,), memory=512)
    fill(peer, 768, SEEDS, age_s=1000)
    peer.agents.do(lambda: peer.agent.store.delete(set(peer.agent.store.order.chunks)))  # as after a restart

    host = start("host", memory=256)
    windows = replace(space_of(ratio * SPACE.chunk_bytes), model="windows")
    keys = fill(host, 4, SEEDS, windows) | fill(host, 128, SEEDS)

    def write(volume, at, view, real=Volume.write):
        time.sleep(0.05)
        return real(volume, at, view)

    monkeypatch.setattr(Volume, "write", write)
    before = peer.disk()["evicted"]
    report = host.mesh.drain(timeout_s=30)
    peer.settle()

    assert all(map(peer.agent.disk.get, keys))
    assert (peer.disk()["evicted"] - before) * SPACE.chunk_bytes <= 1.25 * report["bytes"]
