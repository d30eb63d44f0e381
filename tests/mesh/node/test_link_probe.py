"""What real agents report to routers about links on which nothing is fetched."""

import asyncio

import pytest

from kvmesh.fetch.rates import RATE_STALE_S, PeerPath, Rates
from kvmesh.node import link_probe
from kvmesh.router.process import open_router
from kvmesh.routing.memory_pressure import MemoryPressure
from kvmesh.routing.parameters import DEFAULT
from kvmesh.settings import RouterSettings
from kvmesh.tiers.peer_reads import PROBE_EXPECTED_S
from kvmesh.transport.memory import MemoryTransport
from tests.support import content
from tests.support.agents import MIB

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]  # minutes of polling

SPACE = content.space_of(MIB)


class Link:
    """The agent a has chunks, and b reads from it at `bytes_per_s`."""

    def __init__(self, agents, monkeypatch):
        self.bytes_per_s = DEFAULT.link_bytes_per_s
        self.read_bytes = 0
        self._agents = agents
        self.a = agents.start("a", memory=32 * MIB)
        self.b = agents.start("b", memory=128 * MIB, join=("a",))
        agents.mesh("a").put(SPACE, {key: content.fill(key) for key in content.chain_of(SPACE, 0, 16)})
        read_chunk = MemoryTransport._read_chunk

        async def paced(*arguments):
            self.read_bytes += MIB
            await asyncio.sleep(MIB / self.bytes_per_s)
            await read_chunk(*arguments)

        monkeypatch.setattr(MemoryTransport, "_read_chunk", paced)

    def reported(self):
        return self._agents.do(self.b.node.queries.reports.load).paths.get("a")


@pytest.fixture
def link(agents, monkeypatch):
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
    agents.advance(link_probe.OLD_S + 10)
    assert link.reported() == pytest.approx(3e9, rel=0.3)


@pytest.mark.long
@pytest.mark.usefixtures("_router")
def test_link_that_is_too_slow_for_a_probe_is_probed_no_more_often_than_others(agents, link):
    link.bytes_per_s = 1e5
    agents.advance(link_probe.OLD_S)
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
    agents.advance(link_probe.OLD_S)
    assert link.reported() == MIB / link_probe.READ_S_MAX


def test_probe_that_times_out_raises_no_bandwidth():
    rates = Rates()
    rates.confirm(PeerPath("a", "zmq"), 1e5, 0.0)
    rates.confirm_at_most(PeerPath("a", "zmq"), 1e6, 1.0)

    assert rates.document(1.0)[0]["confirmed_bytes_per_s"] == 1e5


def test_read_after_a_failed_probe_counts_as_a_request(agents, link):
    reads = link.a.held.peer_reads
    [(key, _)] = agents.do(lambda: reads.offer_for_probe(MIB)).chunks

    agents.advance(PROBE_EXPECTED_S + 1)

    assert agents.do(lambda: reads.purpose_of(key)) == "request"


def test_no_link_is_probed_without_a_router(agents, link):
    agents.advance(60)
    assert (link.read_bytes, link.reported()) == (0, None)


def test_rate_that_fetches_have_confirmed_outlasts_its_use_for_fetches():
    rates, path = Rates(), PeerPath("a", "zmq")
    rates.began(path, 1.0)
    for now in (1.5, 2.0):
        rates.answered(path, 50 * MIB, now)

    (row,) = rates.document(10 * RATE_STALE_S)
    assert (row["bytes_per_s"], row["confirmed_bytes_per_s"]) == (None, pytest.approx(100 * MIB))


def test_memory_of_an_idle_node_does_not_count_as_short_for_ever():
    pressure = MemoryPressure()
    pressure.add(100, 90, now=0.0)

    assert pressure.evicted_share(60.0) == 0.9
    assert pressure.evicted_share(300.0) < DEFAULT.evicted_share_max
