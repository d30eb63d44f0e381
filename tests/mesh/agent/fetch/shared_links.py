"""A reader's real fetcher and link probe, on a network whose true rates the test knows. Run it in virtual time.

Each read is dealt over lanes as the ZeroMQ transport deals it. After a round trip, each lane sends its chunks in order.
Lanes share links with max-min fairness. No bytes are copied.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import itertools
import random
import time
from collections import Counter
from dataclasses import dataclass
from types import SimpleNamespace

import msgspec

import kvmesh
from kvmesh.agent.fetch.fetcher import Fetcher
from kvmesh.agent.link_probe import LinkProbe
from kvmesh.agent.store.store import Store
from kvmesh.agent.tiers.peer_reads import PeerReads
from kvmesh.cost.estimates import FetchRequest
from kvmesh.cost.load_choice import choose_load
from kvmesh.cost.load_policy import LoadPolicy
from kvmesh.cost.price import PRICE_SHARE, PrefillCost
from kvmesh.discovery.head import Head
from kvmesh.discovery.journal.index import Run
from kvmesh.discovery.membership import Member, MemberState
from kvmesh.keys.namespace_set import AttentionWindow
from kvmesh.protocol.queries.calls import CALL_PREFIX
from kvmesh.protocol.responses.agent_stats import OWN_DISK
from kvmesh.transport.interface import Landing, Outcome
from kvmesh.transport.read_iterator import iterated
from kvmesh.transport.zmq.lanes import _deal, lane_count
from tests.mesh.agent.fetch.support import ended
from tests.support.queries import decode_any

GBIT = 1e9 / 8
SPACE = kvmesh.Namespace("m", "r", "float32", 40, 1, 128)
"""Chunks of 10 MiB, as one of the eight shards of Llama 70B has."""
PROMPT_CHUNKS = 96
READER = "reader"


@dataclass
class Source:
    """A peer, or the reader's disk."""

    gbits: float
    rtt_s: float = 0.0
    backend: str = "zmq"

    @property
    def is_remote(self):
        return self.backend == "zmq"


@dataclass(eq=False)
class _Lane:
    links: list[str]
    left_bytes: float
    arrived: asyncio.Future
    bytes_per_s: float = 0.0


class SharedLinks:
    """The transport, the cluster index and the membership of the reader. Sources may change at any time."""

    def __init__(self, reader_gbits, sources):
        self.reader_gbits = reader_gbits
        self.sources = sources
        self.identity = SimpleNamespace(name=READER, meta={})
        self.read_bytes = 0
        self._lanes = []
        self._moved_at = time.monotonic()
        self._timer = None
        self._is_sending = asyncio.Event()
        self._holders = {}
        self._offers = {}

    def true_gbits(self, names):
        """The bandwidth from these sources together."""
        remote = sum(self.sources[name].gbits for name in names if self.sources[name].is_remote)
        local = sum(self.sources[name].gbits for name in names if not self.sources[name].is_remote)
        return min(remote, self.reader_gbits) + local

    @property
    def busy_sources(self):
        """The sources that are sending."""
        return {lane.links[0] for lane in self._lanes}

    async def wait_for_read(self):
        """Wait until a lane begins to send a chunk."""
        self._is_sending.clear()
        await self._is_sending.wait()

    def prompt(self, names, chunks=PROMPT_CHUNKS):
        """The keys of a new prompt that these sources hold."""
        keys = [number.to_bytes(32, "big") for number in range(len(self._holders), len(self._holders) + chunks)]
        self._holders |= dict.fromkeys(keys, names)
        return keys

    # --- the cluster index and the membership ---
    def runs(self, keys, start=0, *, exclude=()):
        names = [name for name in self._holders[keys[start]] if name not in exclude]
        return [Run(name, len(keys) - start, "disk" if name == OWN_DISK else "ram", 0) for name in names]

    def reach(self, name):
        return name, self.sources[name].rtt_s

    def members(self):
        names = [READER, *(name for name in self.sources if name != OWN_DISK)]
        head = Head(bytes(16), 1, len(self._holders), 0, 0)  # each new prompt is in the journals
        return [Member(name, "agent", MemberState.ALIVE, name, 1, 1, 0.0, None, head, {}) for name in names]

    # --- the transport ---
    def backend(self, address):
        return self.sources[address].backend

    async def call(self, address, request, *, timeout_s):
        await asyncio.sleep(self.sources[address].rtt_s)
        if address not in self._offers:
            self._offers[address] = PeerReads(_full_store(address))

        answer = self._offers[address].offer_for_probe(decode_any(request.removeprefix(CALL_PREFIX)))
        return msgspec.json.encode(answer)

    def read(self, address, wants, *, deadline_s):
        return iterated(self, address, wants, deadline_s)

    def start(self, address, wants, *, lease_s, landed, ended):
        source = self.sources[address]
        links = [address, READER] if source.is_remote else [address]

        async def send(indexes):
            await asyncio.sleep(source.rtt_s)
            for index in indexes:
                await self.send(links, wants[index].into.nbytes)
                landed([Landing(index, Outcome.LANDED, 1)])

        sending = asyncio.gather(*map(send, _deal(wants, lane_count())), return_exceptions=True)
        sending.add_done_callback(lambda done: (done.cancelled() or done.exception(), ended()))
        return sending.cancel

    async def send(self, links, size_bytes):
        """Wait until so many bytes have crossed these links."""
        lane = _Lane(links, size_bytes, asyncio.get_running_loop().create_future())
        self._lanes.append(lane)
        self._is_sending.set()
        self._move()
        try:
            await lane.arrived
            self.read_bytes += size_bytes
        finally:
            self._lanes.remove(lane)
            self._move()

    def _move(self):
        """Move the bytes since the last call, share the links anew, and wait for the next chunk's arrival."""
        now = time.monotonic()
        for lane in self._lanes:
            lane.left_bytes -= lane.bytes_per_s * (now - self._moved_at)
            if lane.left_bytes < 1000 and not lane.arrived.done():
                lane.arrived.set_result(None)
        self._moved_at = now

        sending = [lane for lane in self._lanes if not lane.arrived.done()]
        self._share(sending)

        if self._timer is not None:
            self._timer.cancel()
        if sending:
            next_s = min(lane.left_bytes / lane.bytes_per_s for lane in sending)
            self._timer = asyncio.get_running_loop().call_later(next_s, self._move)

    def _share(self, lanes):
        spare = {name: source.gbits * GBIT for name, source in self.sources.items()}
        spare[READER] = self.reader_gbits * GBIT

        while lanes:
            users = Counter(link for lane in lanes for link in lane.links)
            share, bottleneck = min((spare[link] / count, link) for link, count in users.items())
            for lane in lanes:
                if bottleneck in lane.links:
                    lane.bytes_per_s = share
                    for link in lane.links:
                        spare[link] -= share
            lanes = [lane for lane in lanes if bottleneck not in lane.links]


def _full_store(name):
    store = Store(16 * SPACE.chunk_bytes, on_admit=bool, on_evict=bool)
    store.add_owner(name)
    for number in range(16):
        key = f"{name} {number}".encode().ljust(32)
        store.reserve(name, key, SPACE.id_bytes, SPACE.chunk_bytes)
        store.commit(name, key, 1)
    return store


class Reader:
    """The parts of an agent that measure links and decide on loads."""

    def __init__(self, links, store, arena):
        self.links = links
        self.fetcher = Fetcher(
            store, arena, links, links, links.reach, node=READER, shuffle=random.shuffle, clock=time.monotonic
        )
        self.probe = LinkProbe(links, links, store, arena, self.fetcher.reads.rates, lambda: not self.fetcher.flights)

    async def fetch(self, names, chunks=PROMPT_CHUNKS):
        """Fetch a new prompt from these sources, whatever it costs."""
        request = FetchRequest.of(SPACE, time.monotonic() + 60)
        flights = self.fetcher.fetch(None, self.links.prompt(names, chunks), request)
        assert [await ended(flight) for flight in flights.values()] == [None] * chunks

        await asyncio.sleep(1e-4)  # a read ends just after its last chunk has arrived

    def decisions(self, names, needed_gbits):
        """Whether a get, and whether vLLM's connector, would load a prompt that breaks even at this bandwidth."""
        keys = self.links.prompt(names)
        tokens_per_s = PRICE_SHARE * needed_gbits * GBIT * SPACE.chunk_tokens / SPACE.chunk_bytes
        get = self.fetcher.estimate(keys, FetchRequest.of(SPACE, time.monotonic() + 60, tokens_per_s))

        def lookup(_index, chunks, deadline_s, _rate):
            request = FetchRequest.of(SPACE, time.monotonic() + deadline_s)
            return chunks, self.fetcher.fetch_times(keys, range(chunks), request)

        policy = LoadPolicy(PrefillCost(tokens_per_s))
        load = choose_load(policy, [AttentionWindow()], lookup, len(keys), SPACE.chunk_tokens)
        return get.chunks > 0, load.chunks > 0

    def wrong_decisions(self):
        """Try each set of sources with a break-even just over 20 % below and above its true bandwidth."""
        wrong = []
        for count in range(1, len(self.links.sources) + 1):
            for names in itertools.combinations(self.links.sources, count):
                true_gbits = self.links.true_gbits(names)
                rtt_s = min(self.links.sources[name].rtt_s for name in names)
                rtt_share = rtt_s * true_gbits * GBIT / (PROMPT_CHUNKS * SPACE.chunk_bytes)
                if not all(self.decisions(names, true_gbits / (1 + rtt_share) / 1.21)):
                    wrong.append(f"refuses {names} at {true_gbits} Gbit/s")
                if any(self.decisions(names, true_gbits / 0.79)):
                    wrong.append(f"loads {names} at {true_gbits} Gbit/s")
        print({path["peer"]: round(path["bytes_per_s"] / GBIT) for path in self.fetcher.stats()["paths"]})
        return wrong


@contextlib.asynccontextmanager
async def probing_reader(reader_gbits, sources):
    """A `Reader` whose link probe runs."""
    capacity_bytes = 4096 * SPACE.chunk_bytes
    store = Store(capacity_bytes, on_admit=bool, on_evict=bool)
    arena = SimpleNamespace(view=lambda _offset, size_bytes: _scratch()[:size_bytes])
    reader = Reader(SharedLinks(reader_gbits, sources), store, arena)

    probing = asyncio.create_task(reader.probe.run())
    try:
        yield reader
    finally:
        probing.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await probing
        await reader.fetcher.close()


@functools.cache
def _scratch():
    return memoryview(bytearray(SPACE.chunk_bytes))
