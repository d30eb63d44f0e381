"""What real agents know of links on which nothing is fetched."""

import asyncio
import itertools
import math
import re
import time
from dataclasses import replace
from types import SimpleNamespace
from unittest import mock

import pytest

from kvmesh.agent import link_probe
from kvmesh.agent.fetch.rates import RATE_CONFIRMED_S, RATE_DOUBTED_S, RATE_PROBED_S, RATE_STALE_S, PeerPath, Rates
from kvmesh.agent.store.extents import ExtentAllocator
from kvmesh.agent.tiers.peer_reads import PROBE_EXPECTED_S
from kvmesh.agent.usage.memory_pressure import MemoryPressure
from kvmesh.config.settings import RouterSettings
from kvmesh.cost.price import PRICE_SHARE
from kvmesh.node.scoring.parameters import DEFAULT
from kvmesh.node.web.metrics import exposition_text
from kvmesh.protocol.queries.fetches import PROBE_SHARE_MAX, ProbeQuery
from kvmesh.router.process import open_router
from kvmesh.transport.interface import Outcome
from kvmesh.transport.memory import MemoryTransport
from tests.mesh.agent.fetch.shared_links import GBIT, READER, SharedLinks, Source
from tests.support import content
from tests.support.agents import MIB
from tests.support.cores import use_lanes

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]  # minutes of polling

SPACE = content.space_of(MIB)


class Link:
    """The agent a has chunks, and b reads from it at `bytes_per_s`."""

    def __init__(self, agents, monkeypatch):
        self.bytes_per_s = DEFAULT.link_bytes_per_s
        self.read_bytes = 0
        self._agents = agents
        self._seeds = itertools.count(1)
        self.a = agents.start("a", memory=32 * MIB)
        self.b = agents.start("b", memory=128 * MIB, join=("a",))
        agents.mesh("a").put(SPACE, {key: content.fill(key) for key in content.chain_of(SPACE, 0, 16)})
        read_chunk = MemoryTransport._read_chunk

        async def paced(*arguments):
            self.read_bytes += MIB
            await asyncio.sleep(MIB / self.bytes_per_s)
            await read_chunk(*arguments)

        monkeypatch.setattr(MemoryTransport, "_read_chunk", paced)

    def serve_request(self, name):
        """Save a new chunk on a node, as its engine does after a prefill."""
        [key] = content.chain_of(SPACE, next(self._seeds), 1)
        self._agents.mesh(name).put(SPACE, {key: content.fill(key)})

    def reported(self):
        return self._agents.do(self.b.reports.load).paths.get("a")


@pytest.fixture
def lanes():
    """A probe reads from each lane, so the bytes that these tests count are those of one."""
    return 1


@pytest.fixture
def link(agents, monkeypatch, lanes):
    use_lanes(monkeypatch, lanes)
    return Link(agents, monkeypatch)


@pytest.fixture
def _router(agents, link):
    settings = RouterSettings(
        name="r", mesh_port=0, port=0, http_port="off", membership="static", join=("a:1",), state_dir=agents.directory
    )
    agents._enter("r", open_router(settings, agents._opens("r")))


@pytest.mark.long
@pytest.mark.usefixtures("_router")
@pytest.mark.parametrize("times_assumed", [3, 10, 1 / 3])
def test_routers_know_a_link_after_five_minutes_without_a_fetch(agents, link, times_assumed):
    link.bytes_per_s *= times_assumed

    for _ in range(5):  # several calls, because each has a real-time timeout
        agents.advance(60)

    assert link.reported() == pytest.approx(link.bytes_per_s, rel=0.3)
    assert link.read_bytes <= 3 * (1 + 4 + 8 + 8) * MIB
    assert not link.a.store.order.duplicates._peer_reads
    assert not agents.do(link.b.store.stats).chunks


@pytest.mark.long
@pytest.mark.usefixtures("_router")
def test_slow_peer_gets_a_second_chance(agents, link):
    link.bytes_per_s = 1e7
    agents.advance(30)
    assert link.reported() == pytest.approx(1e7, rel=0.3)
    assert link.read_bytes == 2 * MIB

    link.bytes_per_s = 3e9
    link.serve_request("a")
    agents.advance(link_probe.OLD_S + 10)
    assert link.reported() == pytest.approx(3e9, rel=0.3)


@pytest.mark.long
@pytest.mark.usefixtures("_router")
def test_idle_cluster_probes_once_and_corrects_the_rate_after_a_request_on_another_node(agents, link):
    link.bytes_per_s = 1e7
    agents.advance(30)
    link.bytes_per_s = 3e9

    for _ in range(8):
        agents.advance(60)
    assert link.read_bytes == 2 * MIB

    link.serve_request("a")
    agents.advance(30)
    assert link.reported() == pytest.approx(3e9, rel=0.3)


@pytest.mark.long
@pytest.mark.usefixtures("_router")
def test_full_cache_evicts_for_a_probe_only_at_a_request(agents, link):
    with agents.clock.stopped():
        agents.mesh("b").put(SPACE, {key: content.fill(key) for key in content.chain_of(SPACE, 99, 128)})

    for _ in range(3):
        agents.advance(55)
    assert agents.do(link.b.store.stats).chunks == 128

    link.serve_request("b")
    agents.advance(1)
    assert link.reported() == pytest.approx(link.bytes_per_s, rel=0.3)


@pytest.mark.long
@pytest.mark.usefixtures("_router")
def test_probe_evicts_nothing_from_a_full_cache_whose_chunks_are_all_in_use(agents, link):
    mesh = agents.mesh("b")
    chain = content.chain_of(SPACE, 99, 128)
    with agents.clock.stopped():
        mesh.put(SPACE, {key: content.fill(key) for key in chain})

    for _ in range(3):
        agents.advance(link_probe.HOT_S / 2)
        with agents.clock.stopped():
            mesh.report_request(SPACE, [chain], prompt_tokens=128 * SPACE.chunk_tokens)
            link.serve_request("b")

    agents.advance(1)
    assert agents.do(link.b.store.stats).chunks == 128


@pytest.mark.usefixtures("_router")
def test_probe_does_not_evict_the_prefix_that_a_peer_has_fetched(agents, link):
    link.bytes_per_s = math.inf
    hot = content.chain_of(SPACE, 98, 8)
    with agents.clock.stopped():
        agents.mesh("b").put(SPACE, {key: content.fill(key) for key in (*content.chain_of(SPACE, 99, 120), *hot)})
    agents.advance(2 * link_probe.HOT_S)

    with agents.clock.stopped(), agents.mesh("a").get(SPACE, hot, deadline_s=10) as hit:
        assert hit.count == 8
    link.bytes_per_s = DEFAULT.link_bytes_per_s
    agents.advance(1)

    link.serve_request("b")
    agents.advance(1)
    assert agents.do(link.b.store.stats).chunks == 128


@pytest.mark.usefixtures("_router")
def test_top_metrics_and_inspect_count_fetches_but_not_probes(agents, link):
    def counted():
        agents.advance(1)
        with agents.clock.stopped():
            a, b = agents.mesh("a").top()["nodes"]
        text = exposition_text(agents.mesh("b").stats(), {}, "")[0].decode()
        metric = float(re.search(r"^kvmesh_received_bytes_total (.*)", text, re.MULTILINE)[1])
        reads = sum(chunk["reads"] for chunk in agents.mesh("a").inspect(chain)["chunks"])
        return a["bytes_out"] / MIB, b["bytes_in"] / MIB, metric / MIB, reads

    chain = content.chain_of(SPACE, 0, 16)
    agents.advance(30)
    assert link.read_bytes > 0
    assert counted() == (0, 0, 0, 0)

    link.bytes_per_s = math.inf
    with agents.clock.stopped(), agents.mesh("b").get(SPACE, chain[:3], deadline_s=10) as hit:
        assert hit.count == 3
    assert counted() == (3, 3, 3, 3)


@pytest.mark.long
@pytest.mark.usefixtures("_router")
def test_link_that_is_too_slow_for_a_probe_is_probed_for_a_hundredth_of_the_time(agents, link):
    link.bytes_per_s = 1e5
    agents.advance(0.5 * link_probe.READ_S_MAX / PROBE_SHARE_MAX)
    link.serve_request("a")
    agents.advance(0.45 * link_probe.READ_S_MAX / PROBE_SHARE_MAX)
    assert link.read_bytes == MIB

    link.bytes_per_s = 3e9
    agents.advance(30)
    assert link.reported() == pytest.approx(3e9, rel=0.3)


@pytest.mark.long
@pytest.mark.usefixtures("_router")
def test_link_that_becomes_too_slow_for_a_probe_loses_its_fast_bandwidth(agents, link):
    agents.advance(30)
    assert link.reported() == pytest.approx(link.bytes_per_s, rel=0.3)

    link.bytes_per_s = 1e5
    link.serve_request("a")
    agents.advance(link_probe.OLD_S)
    assert link.reported() == MIB / link_probe.READ_S_MAX


def test_probe_that_times_out_raises_no_bandwidth():
    rates = Rates()
    rates.confirm(PeerPath("a", "zmq"), 1e5, 0.0)
    rates.confirm_at_most(PeerPath("a", "zmq"), 1e6, 1.0)

    assert rates.document(1.0)[0]["confirmed_bytes_per_s"] == 1e5


def test_read_after_a_failed_probe_counts_as_a_request(agents, link):
    reads = link.a.held.peer_reads
    [(key, _)] = agents.do(lambda: reads.offer_for_probe(ProbeQuery(MIB))).chunks

    agents.advance(PROBE_EXPECTED_S + 1)

    assert agents.do(lambda: reads.purpose_of(key)) == "request"


def test_no_link_is_probed_without_a_router_or_an_engine(agents, link):
    agents.advance(60)
    assert (link.read_bytes, link.reported()) == (0, None)


@pytest.mark.long
@pytest.mark.parametrize(("lanes", "pause_s"), [(1, 0), (8, 340)])
def test_engine_without_a_router_refuses_a_slow_link_for_good_and_notices_its_repair(agents, link, pause_s):
    """With eight lanes a probe of this link takes 3.4 s, so the next one follows after 340 s."""
    link.bytes_per_s = 1e7
    mesh = agents.mesh("b")
    tokens_per_s = SPACE.chunk_tokens * 1e8 / MIB

    def loadable_chunks():
        return mesh.lookup(
            SPACE, content.chain_of(SPACE, 0, 16), deadline_s=60, prefill_tokens_per_s=tokens_per_s
        ).chunks

    mesh.tell_load(0, tokens_per_s)
    for _ in range(25):
        agents.advance(RATE_STALE_S + 1)
        assert loadable_chunks() == 0

    link.bytes_per_s = 3e9
    agents.advance(pause_s + RATE_STALE_S + 15)
    assert loadable_chunks() == 16


@pytest.mark.usefixtures("_router")
@pytest.mark.parametrize("lanes", [8])
def test_probe_reads_a_chunk_for_each_lane(agents, link, monkeypatch):
    monkeypatch.setattr("kvmesh.agent.tiers.peer_reads.LANE_BYTES_MIN", MIB // 2)
    link.bytes_per_s = 1e7

    agents.advance(30)

    assert link.read_bytes == (1 + 8 + 8) * MIB


@pytest.mark.long
@pytest.mark.parametrize(("reader_gbits", "loads"), [(2.5, [False, False, False]), (10, [False, True, True])])
def test_lookup_explain_and_route_agree_on_one_two_and_three_holders(agents, monkeypatch, reader_gbits, loads):
    """Each holder has 2.5 Gbit/s, and a load needs 3.5."""
    use_lanes(monkeypatch, 1)
    tokens_per_s = PRICE_SHARE * 3.5 * GBIT * SPACE.chunk_tokens / MIB
    links = SharedLinks(reader_gbits, {name: Source(2.5) for name in "abc"})
    read_chunk = MemoryTransport._read_chunk

    async def paced(transport, holder, *arguments):
        await links.send([holder.name, READER], MIB)
        await read_chunk(transport, holder, *arguments)

    monkeypatch.setattr(MemoryTransport, "_read_chunk", paced)
    chains = [content.chain_of(SPACE, seed, 8) for seed in range(3)]
    for index, name in enumerate("abc"):
        agents.start(name, memory=32 * MIB, join=tuple("abc"[:index]))
        agents.mesh(name).put(SPACE, {key: content.fill(key) for chain in chains[index:] for key in chain})
    agents.start(READER, memory=128 * MIB, join=tuple("abc"))
    mesh = agents.mesh(READER)

    with agents.clock.stopped():
        mesh.tell_load(0, tokens_per_s)
        mesh.stats()
        for _ in range(6):
            agents.advance(10)

        found = [mesh.lookup(SPACE, chain, deadline_s=60, prefill_tokens_per_s=tokens_per_s) for chain in chains]
        explained = [mesh.explain(SPACE, chain, deadline_s=60) for chain in chains]
        routes = [agents.mesh("a").route(SPACE, chain, nodes=[READER], will_send=False) for chain in chains]

    assert [lookup.chunks > 0 for lookup in found] == loads
    assert [response["found"] > 0 for response in explained] == loads
    assert [route["candidates"][0]["fetch_s"] > 0 for route in routes] == loads


def test_holder_serves_the_probes_of_63_peers_for_a_hundredth_of_the_time(agents, link):
    query = ProbeQuery(16 * MIB, bytes_per_s=160 * MIB)
    served_s = 0.0
    for _ in range(60):
        answers = agents.do(lambda: [link.a.held.peer_reads.offer_for_probe(query) for _ in range(63)])
        served_s += sum(size for answer in answers for _, size in answer.chunks) / query.bytes_per_s
        agents.advance(1)

    assert 0.4 < served_s <= 0.71
    assert agents.do(lambda: link.a.held.peer_reads.offer_for_probe(ProbeQuery(MIB))).chunks, "an unknown link"


class ManyPeers(link_probe.LinkProbe):
    """The real schedule, for 63 peers whose reads take 0.1 s each."""

    def __init__(self, own):
        self.peers = [replace(own, name=f"n{number}", address=f"n{number}") for number in range(63)]
        self.rates = Rates()
        self.read_s = 0.0
        self.has_requests = True
        self._own = own
        discovery = SimpleNamespace(members=self._members, identity=SimpleNamespace(name="reader", meta={}))
        transport = SimpleNamespace(backend=lambda _: "zmq", read=self._start_read)
        store = SimpleNamespace(capacity_bytes=1 << 40, extents=ExtentAllocator(1 << 40))
        super().__init__(discovery, transport, store, None, self.rates, lambda: True)

    def _members(self):
        if self.has_requests:
            self._own = replace(self._own, head=replace(self._own.head, seq=self._own.head.seq + 1))
        return [self._own, *self.peers]

    async def _ask(self, peer, *_):
        return link_probe._Offer(peer.address, [(b"", 256 * MIB)], 0.0)

    async def _read(self, offers):
        began_s = time.monotonic()
        times_s = await self._timed_together(offers, [[None]] * len(offers))
        self.read_s += time.monotonic() - began_s
        return times_s

    def _start_read(self, *_, **__):
        async def landings():
            await asyncio.sleep(0.1)
            yield [SimpleNamespace(outcome=Outcome.LANDED)]

        return mock.AsyncMock(__aiter__=lambda _: landings())


def test_among_63_peers_the_one_that_refuses_loads_is_probed_first_and_none_expires(agents):
    probe = ManyPeers(agents.do(agents.start("own").node.discovery.members)[0])
    agents.stop("own")
    paths = [PeerPath(peer.name, "zmq") for peer in probe.peers]

    async def watch():
        running = asyncio.create_task(probe.run())
        await asyncio.sleep(2 * RATE_PROBED_S)
        assert all(probe.rates.bytes_per_s(path, time.monotonic()) for path in paths)
        assert probe.read_s <= PROBE_SHARE_MAX * 2 * RATE_PROBED_S

        probe.rates.confirm(paths[40], 1e6, time.monotonic())
        probe.rates.one_more(paths[40], time.monotonic())
        # Another peer's probe may begin just before this rate is stale. With several lanes, that makes three reads.
        pause_s = 3 * 0.1 / PROBE_SHARE_MAX
        await asyncio.sleep(RATE_STALE_S + pause_s + 2 * link_probe.INTERVAL_S)
        assert probe.rates.bytes_per_s(paths[40], time.monotonic()) > 1e9
        running.cancel()

    asyncio.run(agents.clock.skip(watch()))


def test_idle_node_measures_63_peers_and_then_keeps_their_rates_without_probes(agents):
    probe = ManyPeers(agents.do(agents.start("own").node.discovery.members)[0])
    probe.has_requests = False
    agents.stop("own")

    async def watch():
        running = asyncio.create_task(probe.run())
        await asyncio.sleep(2 * RATE_PROBED_S)
        read_s = probe.read_s

        await asyncio.sleep(2 * RATE_PROBED_S)
        assert probe.read_s == read_s
        assert all(probe.rates.bytes_per_s(PeerPath(peer.name, "zmq"), time.monotonic()) for peer in probe.peers)
        assert probe.rates.link_bytes_per_s(time.monotonic())
        running.cancel()

    asyncio.run(agents.clock.skip(watch()))


def test_rate_that_fetches_have_confirmed_lasts_and_then_expires():
    rates = Rates()
    rates.began(PeerPath("a", "zmq"), 1.0)
    for now in (1.5, 2.0):
        rates.answered(PeerPath("a", "zmq"), 50 * MIB, now)

    for now, expected in ((10 * RATE_STALE_S, pytest.approx(100 * MIB)), (3 + RATE_CONFIRMED_S, None)):
        (row,) = rates.document(now)
        assert (row["bytes_per_s"], row["confirmed_bytes_per_s"]) == (expected, expected)


def test_rate_in_doubt_expires_if_no_probe_renews_it():
    rates = Rates()
    path = PeerPath("a", "zmq")
    rates.confirm(path, 1e6, 100.0)

    assert [rates.one_more(path, 1000 + later_s) for later_s in (0, RATE_DOUBTED_S, RATE_DOUBTED_S + 1)] == [
        1e6,
        1e6,
        None,
    ]


def test_memory_of_an_idle_node_does_not_count_as_short_for_ever():
    pressure = MemoryPressure()
    pressure.add(100, 90, now=0.0)

    assert pressure.evicted_share(60.0) == 0.9
    assert pressure.evicted_share(300.0) < DEFAULT.evicted_share_max
