"""Helpers to test drains, in which a departing node moves its chunks to peers.

They fill nodes, drain several at once, and check the reported number of lost chunks against the actual number.
"""

import asyncio
import contextlib
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple
from unittest import mock

import pytest

from kvmesh.agent.migration.receiver import adoption
from kvmesh.base.errors import ProtocolError
from kvmesh.protocol.queries.migration import SpillQuery
from tests.mesh.agent.tiers.support import SPACE, Node, chain, held_keys


class Drained(NamedTuple):
    reports: list
    lost: set
    """The keys of the chunks that were cached before the drain, and that no remaining node has afterwards."""


@pytest.fixture
def start(agents):
    """A function that starts a node and joins it to the earlier ones. Only drains move its chunks."""
    started = []

    def start(name, disks=(), **settings):
        node = Node(agents, name, disks, join=tuple(other.name for other in started), **settings)
        node.agent.spiller._willing = dict
        started.append(node)
        wait_for_indexes(started)
        return node

    return start


def fail_offers(node, fails):
    """Make a node fail the probes and offers for which `fails(query)` is true."""
    real_adopt = node.agent.adopter.adopt

    async def adopt(query):
        if fails(query):
            raise ProtocolError("it has failed")
        return await real_adopt(query)

    node.agent.adopter.adopt = adopt


def fill(node, chunks, seeds, space=SPACE, *, age_s=0, length=4):
    """Store new prompts, then backdate the last use of all the node's chunks by `age_s`. Returns the new chunk keys."""
    keys = set()
    for _ in range(chunks // length):
        prompt = chain(next(seeds), length, space)
        node.put(prompt, space)
        keys.update(prompt)

    def age():
        for store in node.agent.held.indexes():
            for chunk in store.hottest():
                store.order.set_last_use(chunk, chunk.used_s - age_s)

    if age_s:
        node.agents.do(age)
    return keys


def keys_on(nodes):
    def collect():
        tiers = [node.agent.held for node in nodes]
        return set().union(*map(held_keys, tiers))

    return nodes[0].agents.do(collect)


def wait_for_indexes(nodes):
    def knows(node, other):
        replica = node.agent.node.discovery.map.replica(other.name)
        is_current = replica is not None and replica.seq == other.agent.journal.seq
        return is_current and not other.agent.journal_writer.unwritten

    nodes[0].agents.wait_for(lambda: all(knows(node, other) for node in nodes for other in nodes if other is not node))


def drain_together(leaving, staying):
    wait_for_indexes([*leaving, *staying])
    before = keys_on([*leaving, *staying])

    with ThreadPoolExecutor() as pool:
        reports = list(pool.map(lambda node: node.mesh.drain(timeout_s=30), leaving))

    lost = before - keys_on(staying)
    reported = sum(report["lost"]["chunks"] + report["displaced"]["chunks"] for report in reports)
    assert reported == len(lost), f"the true loss is {len(lost)} chunks: {reports}"
    assert not any(report["timed_out"] for report in reports)
    return Drained(reports, lost)


@contextlib.contextmanager
def slow_link(chunk_s, fails=lambda keys: False):
    """Drained chunks share a link on which each takes `chunk_s`. A fetch gets nothing if `fails(its keys)`."""
    link = asyncio.Lock()

    async def pull(fetcher, directory, owner, keys, query, deadline, real=adoption.pull, **named):
        if not keys or fails(keys):
            return

        await real(fetcher, directory, owner, keys, query, deadline, **named)
        if isinstance(query, SpillQuery):
            return

        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout_at(deadline), link:
                await asyncio.sleep(chunk_s * len(keys))

    with mock.patch.object(adoption, "pull", pull):
        yield


def store_conversations(node, count, seeds, shards, length):
    """Returns the chains of each new conversation, one for each of the namespaces `shards`; the most recent first."""
    conversations = []
    for _ in range(count):
        seed = next(seeds)
        conversations.insert(0, [chain(seed, length, space) for space in shards])
        for space, keys in zip(shards, conversations[0], strict=True):
            node.put(keys, space)
    return conversations


def check_hottest_part(conversations, report, peers, in_flight):
    """Check that the peers have the most recent conversations, apart from `in_flight` chunks, as the report says.
    Returns how many conversations are whole."""
    held = keys_on(peers)
    moved = [key in held for chains in conversations for keys in chains for key in keys]

    assert sum(row["chunks"] for row in report["nodes"]) == sum(moved), f"the true gain is {sum(moved)}: {report}"
    assert report["lost"]["chunks"] == moved.count(False), report

    sizes = [sum(key in held for keys in chains for key in keys) for chains in conversations]
    whole = next((rank for rank, size in enumerate(sizes) if size < len(moved) // len(sizes)), len(sizes))
    assert sum(sizes[whole + 1 :]) <= in_flight, f"a drain has skipped hotter chunks: {sizes}"
    return whole
