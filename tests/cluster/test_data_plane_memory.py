"""Fault injection: bit flips in a holder's memory cache. No reader receives a corrupt chunk, and the holder drops it.

To imitate faulty RAM, the tests flip the bits directly in the arena's pages, through its file in /proc, so neither the
agent nor any client sees the write.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.soak.flips import flip_in_arena
from tests.support.content import MIB, chain_of, space_of
from tests.support.proxied_agents import ProxiedAgents
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]  # real processes

SPACE = space_of(MIB)
COUNT = 12
D = 4.0


@pytest.fixture(params=["zmq", "shm"])
def proxied(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[ProxiedAgents]:
    with ProxiedAgents(tmp_path, transports=request.param) as running:
        yield running


def test_chunk_corrupted_in_peer_memory_is_dropped_and_not_delivered(
    proxied: ProxiedAgents, rng: random.Random
) -> None:
    a, c = proxied.agents("ac")
    chain = a.put(SPACE, chain_of(SPACE, 1, COUNT))
    proxied.wait_known(chain, {"a": COUNT})
    broken = chain[5]
    flip_in_arena(a, SPACE, broken, rng)
    assert c.get(SPACE, chain, D).count == 5  # also verifies the content
    wait_until(lambda: a.stats("store")["corrupt"] == 1, D, "the holder looked at its copy, and took it out")
    store = a.stats("store")
    assert (store["chunks"], store["quarantined_bytes"]) == (COUNT - 1, SPACE.chunk_bytes)
    wait_until(lambda: c.holders([broken]) == {}, 15, "c knows that nobody has it")
    assert c.get(SPACE, chain[6:], D).count == COUNT - 6
    a.put(SPACE, chain)  # as if recomputed; stored in another extent
    wait_until(lambda: c.holders(chain).get("a") == COUNT, 15, "c knows that a has them all again")
    wait_until(lambda: c.get(SPACE, chain, D).count == COUNT, 15, "the chain is whole again")
    for node in (a, c):
        node.wait_quiet(2 * D)


def test_second_holder_serves_chunk_that_is_corrupt_on_the_first(proxied: ProxiedAgents, rng: random.Random) -> None:
    a, b, c = proxied.agents("abc")
    chain = a.put(SPACE, chain_of(SPACE, 1, COUNT))
    b.put(SPACE, chain)
    proxied.wait_known(chain, {"a": COUNT, "b": COUNT})
    flip_in_arena(a, SPACE, chain[2], rng)
    flip_in_arena(b, SPACE, chain[7], rng)
    got = c.get(SPACE, chain, D)
    assert got.count == COUNT, got
    for node in (a, b, c):
        node.wait_quiet(2 * D)


def test_peer_reads_detect_and_count_every_corrupt_chunk(proxied: ProxiedAgents, rng: random.Random) -> None:
    """Many bits in many chunks: none is delivered to a peer, and every one is counted."""
    a, c = proxied.agents("ac")
    chain = a.put(SPACE, chain_of(SPACE, 1, COUNT))
    proxied.wait_known(chain, {"a": COUNT})
    for key in chain[1::2]:
        flip_in_arena(a, SPACE, key, rng, 1000)
    for key in chain:
        assert c.get(SPACE, [key], D).count == (key in chain[::2])
    changed = len(chain[1::2])
    wait_until(lambda: a.stats("store")["corrupt"] == changed, D, "all of them are out")
    assert a.stats("store")["chunks"] == COUNT - changed
    # Quarantine is bounded, so that the usable arena cannot keep shrinking.
    assert a.stats("store")["quarantined_bytes"] <= max(SPACE.chunk_bytes, (64 * MIB) // 16)
