"""Once the paths are measured, a decision to load equals the one at the network's true rates."""

import asyncio

import pytest

from kvmesh.protocol.queries.fetches import PROBE_SHARE_MAX
from kvmesh.protocol.responses.agent_stats import OWN_DISK
from tests.mesh.agent.fetch.shared_links import GBIT, Source, probing_reader
from tests.support.virtual_time import run_in_virtual_time

pytestmark = pytest.mark.slow  # minutes of probes

NETWORKS = {
    "one holder": (60, [60]),
    "the slowest": (10, [10, 10, 10]),
    "the fastest": (200, [200, 200, 200]),
    "the reader's link is the limit": (25, [25, 25, 25]),
    "the holders' links are the limit": (100, [25, 25, 25]),
    "two holders fill the reader's link": (50, [25, 25, 25]),
    "unequal holders fill it": (100, [100, 50]),
    "unequal holders do not fill it": (200, [100, 10, 40]),
}
"""The Gbit/s of the reader's link, and of each holder's."""


@pytest.fixture(params=[1, 8], ids=["1 lane", "8 lanes"], autouse=True)
def _lanes(request, monkeypatch, rng):
    monkeypatch.setattr("os.sched_getaffinity", lambda _pid: range(4 * request.param))
    for module in ("kvmesh.agent.link_probe", "tests.mesh.agent.fetch.shared_links"):
        monkeypatch.setattr(f"{module}.random", rng)


def peers(gbits, rtt_s=0.0):
    return {name: Source(rate, rtt_s) for name, rate in zip("abc", gbits, strict=False)}


def disk():
    return {OWN_DISK: Source(40, backend="disk")}


async def probe_and_fetch(reader_gbits, sources):
    async with probing_reader(reader_gbits, sources) as reader:
        if OWN_DISK in sources:
            await reader.fetch([OWN_DISK])
        await asyncio.sleep(90)
        assert reader.wrong_decisions() == [], "after probes"

        for names in (list(sources), ["a"], list(sources)[:2]):
            await reader.fetch(names)
            for pause_s in (0, 2, 40):
                await asyncio.sleep(pause_s)
                assert reader.wrong_decisions() == [], f"{pause_s} s after a fetch from {names}"


@pytest.mark.parametrize("rtt_s", [0.0, 0.002])
@pytest.mark.parametrize("network", NETWORKS)
def test_decisions_after_probes_and_fetches(network, rtt_s):
    reader_gbits, gbits = NETWORKS[network]
    run_in_virtual_time(probe_and_fetch(reader_gbits, peers(gbits, rtt_s)))


@pytest.mark.parametrize("local", [disk(), {"same host": Source(80, backend="shm")}], ids=["disk", "shm"])
def test_source_on_the_readers_host_adds_to_its_link(local):
    run_in_virtual_time(probe_and_fetch(25, peers([25, 25], 0.001) | local))


@pytest.mark.long
def test_decisions_on_random_networks(rng, request):
    for _ in range(200 if request.config.getoption("--long-form") else 8):
        reader_gbits, *gbits = rng.choices([10, 25, 40, 50, 100, 200], k=rng.randint(2, 4))
        sources = {name: Source(rate, rng.uniform(0, 0.002)) for name, rate in zip("abc", gbits, strict=False)}
        sources |= rng.choice([{}, disk()])

        print(reader_gbits, sources)
        run_in_virtual_time(probe_and_fetch(reader_gbits, sources))


def test_fetch_from_several_holders_before_any_probe_refuses_no_later_load():
    async def main():
        async with probing_reader(100, peers([100] * 3)) as reader:
            await reader.fetch("abc")
            await asyncio.sleep(40)
            assert reader.wrong_decisions() == []

    run_in_virtual_time(main())


@pytest.mark.parametrize(
    ("before", "after"),
    [((25, 25), (100, 25)), ((100, 25), (25, 25)), ((100, 10), (100, 100)), ((100, 100), (100, 10))],
)
def test_decisions_follow_a_change_of_the_links(before, after):
    async def main():
        async with probing_reader(before[0], peers([before[1]] * 3)) as reader:
            await asyncio.sleep(90)
            assert reader.wrong_decisions() == []

            reader.links.reader_gbits = after[0]
            reader.links.sources = peers([after[1]] * 3)
            for _ in range(10):
                await reader.fetch("abc", chunks=24)
                await asyncio.sleep(30)
            assert reader.wrong_decisions() == []

    run_in_virtual_time(main())


@pytest.mark.parametrize(("reader_gbits", "left_gbits"), [(50, 25), (100, 50)])
def test_load_shares_the_readers_link_with_a_running_fetch_from_another_holder(reader_gbits, left_gbits):
    async def main():
        async with probing_reader(reader_gbits, peers([50, 50])) as reader:
            await asyncio.sleep(90)
            fetching = asyncio.create_task(reader.fetch("a"))
            await asyncio.sleep(0.05)

            assert reader.decisions("b", left_gbits / 1.21) == (True, True)
            assert reader.decisions("b", left_gbits / 0.79) == (False, False)
            await fetching

    run_in_virtual_time(main())


@pytest.mark.parametrize("holders", [1, 2], ids=["of a path", "of the link"])
def test_probe_that_a_fetch_gets_in_the_way_of_lowers_no_bandwidth(holders):
    async def main():
        async with probing_reader(50, peers([50, 50])) as reader:
            await asyncio.sleep(100)
            reader.links.prompt("a")  # an idle cluster repeats no probe
            async with asyncio.timeout(600):
                while len(reader.links.busy_sources) != holders:
                    await reader.links.wait_for_read()

            await reader.fetch("ab")
            assert reader.wrong_decisions() == []

    run_in_virtual_time(main())


@pytest.mark.long
def test_seven_peers_that_refuse_every_load_all_stay_measured():
    async def main():
        async with probing_reader(25, {f"n{number}": Source(19 + number) for number in range(7)}) as reader:
            await asyncio.sleep(180)
            for _ in range(60):
                assert not any(any(reader.decisions([name], 47)) for name in reader.links.sources)
                await asyncio.sleep(10)

    run_in_virtual_time(main())


@pytest.mark.long
@pytest.mark.parametrize("reader_gbits", [25, 200])
def test_probes_of_63_peers_keep_to_their_share_and_measure_every_path(reader_gbits):
    async def main():
        async with probing_reader(reader_gbits, {f"n{number}": Source(25) for number in range(63)}) as reader:
            await asyncio.sleep(1200)
            assert reader.links.read_bytes <= 1.05 * PROBE_SHARE_MAX * 1200 * reader_gbits * GBIT

            names = list(reader.links.sources)
            for holders in (*([name] for name in names), names[:2], names[:8]):
                true_gbits = reader.links.true_gbits(holders)
                assert reader.decisions(holders, true_gbits / 1.21) == (True, True)
                assert reader.decisions(holders, true_gbits / 0.79) == (False, False)

    run_in_virtual_time(main())
