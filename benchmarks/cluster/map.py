"""Benchmarks the cluster index (chunk key -> nodes that cache it): 10 million entries, 64 nodes, 3 copies a chunk."""

from __future__ import annotations

import asyncio
import itertools
import multiprocessing
import os
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import cache, partial
from multiprocessing.connection import Connection
from pathlib import Path
from random import Random
from statistics import median

from benchmarks.support.cores import READING, SERVING, on
from benchmarks.support.figures import Call, Figure, Prepared, in_turns, main, timed
from kvmesh.agent.journal_writer import JournalWriter
from kvmesh.agent.store.chunk import Chunk
from kvmesh.discovery.driver import Discovery
from kvmesh.discovery.events import Action, CallAnswered, CallFollowedNode
from kvmesh.discovery.journal.follower import Follower
from kvmesh.discovery.journal.journal import Journal
from kvmesh.discovery.journal.map import ClusterMap
from kvmesh.discovery.journal.publisher import Publisher
from kvmesh.discovery.limits import JOURNAL_BUCKETS
from kvmesh.discovery.membership import HeadReceived
from kvmesh.discovery.messages import Entries, EntriesRequest, Identity, JournalRequest, decode_answer
from kvmesh.node.views.cluster_views import ClusterViews
from kvmesh.protocol.blobs import pack_keys
from kvmesh.protocol.queries import calls
from kvmesh.protocol.queries.table import Access, QueryTable
from kvmesh.protocol.queries.views import LocateQuery
from kvmesh.transport import codec
from kvmesh.transport.interface import Transport
from kvmesh.transport.zmq.transport import open_zmq

NODES = 64
HOLDERS = 3
ENTRIES = 10_000_000
CHAIN = 100
"""The number of chunk keys per prompt, and so per prefix lookup."""
SAMPLE = 2_000
"""The number of prompts looked up in each timed round."""
AT_ONCE = 32
JOURNAL_ENTRIES = 50_000
DISK_ENTRIES = 96_000
"""More than a journal's ring holds, so that a follower needs a snapshot."""
USER_CHUNKS = 640
"""A host's chunks of one salt, with 100,000 users on 64 hosts."""
SHARDS = 8
SPACE = b"s" * 16
SIZE = 1 << 20
RAM = 2

type Chains = Sequence[Sequence[bytes]]


@cache
def filled(entries: int = ENTRIES) -> tuple[Discovery, Chains, float]:
    """Build a node whose cluster index has `entries` random (chunk, node) entries.

    Returns the node, the chunk keys of up to `SAMPLE` indexed prompts, and the resident bytes per entry.
    """
    node = Discovery(Identity("looker", "controller", 1, "127.0.0.1:1"), _no_call, None, [])
    before = _memory()
    random = Random(1)
    names = [f"node-{number}" for number in range(NODES)]
    tables = [node.map.open(name) for name in names]

    sample = []
    for number in range(entries // CHAIN // HOLDERS):
        chain = [os.urandom(32) for _ in range(CHAIN)]
        for table in random.sample(tables, HOLDERS):
            table.admit(chain, SPACE, SIZE, RAM)
        if number < SAMPLE:
            sample.append(chain)
    return node, sample, (_memory() - before) / node.map.entries


def memory(rounds: int) -> list[Figure]:
    """The resident memory per entry of the cluster index."""
    return [Figure("memory per cluster index entry, with 10 million", filled()[2], "bytes", goal=48)]


def lookup(rounds: int) -> list[Figure]:
    """The time to find the nodes that hold a prompt's prefix, compared with a plain dict."""
    node, sample, _ = filled()
    plain = {key: 7 for bucket in node.map.index.buckets for key in bucket}

    def holders(chain: Sequence[bytes]) -> int:
        left = -1
        for key in chain:
            left &= plain.get(key, 0)
            if not left:
                break
        return left

    return [
        timed(
            f"{SAMPLE:,} lookups of {CHAIN} chunks",
            lambda: [node.map.runs(chain) for chain in sample],
            "a dict from key to a bitmask of nodes",
            lambda: [holders(chain) for chain in sample],
            goal_ratio=0.5,
            rounds=rounds,
        )
    ]


def over_the_socket(rounds: int) -> list[Figure]:
    """The throughput of prefix lookups that another process sends over a socket."""
    node, sample, _ = filled()
    requests = [calls.CALL_PREFIX + calls.encode(LocateQuery(pack_keys(chain))) for chain in sample]
    with _served(node) as address, on(READING), asyncio.Runner() as runner:
        client = runner.run(open_zmq("127.0.0.1", 0, None, _no_answer))

        async def ask_all() -> None:
            waiting = iter(requests)

            async def ask_in_turn() -> None:
                for request in waiting:
                    await client.call(address, request, timeout_s=30)

            await asyncio.gather(*(ask_in_turn() for _ in range(AT_ONCE)))

        (seconds,) = in_turns(lambda: runner.run(ask_all()), rounds=rounds)
        runner.run(client.close())
    return [Figure(f"lookups of {CHAIN} chunks over the socket", SAMPLE / seconds, "lookups/s", goal=4000)]


def lost_node(rounds: int) -> list[Figure]:
    """The longest stall of the event loop while a dead node's entries are removed from the index."""
    node, sample, _ = filled()
    cluster = node.map
    longest = []
    writer = cluster.open("writer")
    for number in range(min(rounds, NODES // 2)):
        steps = [_seconds(partial(cluster.drop, f"node-{number}"))]
        steps += [_seconds(partial(writer.evict, sample[turn])) for turn in range(2 * JOURNAL_BUCKETS)]
        longest.append(max(steps))
    cluster.drop("writer")
    return [Figure("longest stall when a node of 156,250 chunks dies", median(longest) * 1e3, "ms", goal=20)]


def journals(rounds: int) -> list[Figure]:
    """The rate, in entries/s, at which a node applies a peer's journal (log of cache changes) to its cluster index."""
    journal = Journal("a", 1)
    for number in range(JOURNAL_ENTRIES):
        journal.admit(number.to_bytes(4, "little") + bytes(28), SPACE, SIZE, "ram")

    publisher = Publisher(journal)
    answers = []
    seq = 0
    while seq < journal.seq:
        answer = publisher.answer(EntriesRequest("b", 1, seq, 8192), 0.0)
        assert isinstance(answer, Entries)
        answers.append(codec.encode(answer))
        seq = min(seq + 8192, journal.seq)

    prepared: list[tuple[Follower, list[Action]]] = []

    def begin() -> None:
        follower = Follower(
            "a",
            "b",
            ClusterMap(random=Random(1)).open("a"),
            numbers=itertools.count(),
            random=lambda: 0.5,
            batch_entries=JOURNAL_ENTRIES,
        )
        prepared[:] = [(follower, follower.handle(HeadReceived("a", journal.head), 0.0))]

    def apply() -> None:
        follower, actions = prepared[0]
        for answer in answers:
            call = actions[0]
            assert isinstance(call, CallFollowedNode)
            actions = follower.handle(CallAnswered(call.tag, decode_answer(answer)), 0.0)
        assert follower.counters.entries == JOURNAL_ENTRIES

    (seconds,) = in_turns(Prepared(apply, begin), rounds=rounds)
    return [Figure("journal entries applied by a follower", JOURNAL_ENTRIES / seconds, "entries/s", goal=200_000)]


def salts(rounds: int) -> list[Figure]:
    """The time in which a joining node reads a host's index, and the host serves it, with a salt for each user."""
    salted = _disk_journal(has_salts=True)
    plain = _disk_journal(has_salts=False)
    return [
        timed(
            f"reading an index of {DISK_ENTRIES:,} chunks with {DISK_ENTRIES // USER_CHUNKS} salts",
            lambda: _read_index(salted),
            "without salts",
            lambda: _read_index(plain),
            goal_ratio=0.5,
            rounds=rounds,
        )
    ]


def _disk_journal(*, has_salts: bool) -> Journal:
    """The journal of an agent that has opened a full disk."""
    bases = [os.urandom(16) for _ in range(SHARDS)]
    base_of = {}
    chunks = []
    for base in bases * (DISK_ENTRIES // USER_CHUNKS):
        space_id = os.urandom(16) if has_salts else base
        base_of[space_id] = base
        chunks += [Chunk(os.urandom(32), space_id, 0, SIZE) for _ in range(USER_CHUNKS // SHARDS)]

    journal = Journal("a", 1)
    JournalWriter(journal, base_of.__getitem__, on_corrupt=print).added_to_disk(chunks)
    return journal


def _read_index(journal: Journal) -> None:
    publisher = Publisher(journal)
    replica = ClusterMap(random=Random(1)).open("a")
    follower = Follower("a", "b", replica, numbers=itertools.count(), random=lambda: 0.5)

    actions = follower.handle(HeadReceived("a", journal.head), 0.0)
    while not replica.synced:
        call = actions[0]
        assert isinstance(call, CallFollowedNode)
        assert isinstance(call.message, JournalRequest)
        answer = publisher.answer(call.message, 0.0)
        assert answer is not None
        actions = follower.handle(CallAnswered(call.tag, decode_answer(codec.encode(answer))), 0.0)
    assert len(replica.holdings) == DISK_ENTRIES


@contextmanager
def _served(node: Discovery) -> Iterator[str]:
    """Serve lookups in `node`'s cluster index from a forked, CPU-pinned process. Yields that server's address."""
    forked = multiprocessing.get_context("fork")
    ours, theirs = forked.Pipe()
    with on(SERVING):
        process = forked.Process(target=_serve, args=(node, theirs), daemon=True)
        process.start()
    try:
        yield ours.recv()
    finally:
        ours.send(None)
        process.join()


def _serve(node: Discovery, pipe: Connection) -> None:
    table = QueryTable("controller")
    ClusterViews(node, _no_call, None).add_queries(table)

    async def answer(request: bytes) -> bytes:
        answer = table.answer(request[1:], Access.MEMBER)
        assert isinstance(answer, bytes)
        return answer

    async def run() -> None:
        transport: Transport = await open_zmq("127.0.0.1", 0, None, answer)
        pipe.send(transport.address)
        await asyncio.to_thread(pipe.recv)
        await transport.close()

    asyncio.run(run())


def _seconds(action: Call) -> float:
    start = time.perf_counter()
    action()
    return time.perf_counter() - start


def _memory() -> int:
    return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


async def _no_call(*_: object, **__: object) -> bytes:
    raise AssertionError("this node must make no calls")


async def _no_answer(_: bytes) -> bytes:
    raise AssertionError("the client must receive no calls")


TITLE = "map: the cluster index of a large cluster"
if __name__ == "__main__":
    sections = {
        "memory": memory,
        "lookup": lookup,
        "socket": over_the_socket,
        "death": lost_node,
        "journals": journals,
        "salts": salts,
    }
    main(sections, TITLE)
