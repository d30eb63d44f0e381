"""What more cache would give: the rule, and its result beside real agents that have twice the memory."""

import json
import re
from random import Random

import pytest
from prometheus_client.parser import text_string_to_metric_families

from kvmesh.discovery.journal import departures
from kvmesh.discovery.journal.departures import DepartureLog
from kvmesh.discovery.journal.map import ClusterMap
from kvmesh.node.problems.forecast import forecast
from kvmesh.node.views.misses import Miss
from kvmesh.node.views.savings import TokenWindow
from kvmesh.node.web.metrics import EVICTION_DISTANCE, exposition_text
from kvmesh.node.web.overview import Overview
from kvmesh.protocol.reasons import SOURCES, Reason
from tests.mesh.cli.agent_flag import at
from tests.support.agents import MIB
from tests.support.many_tokens import CHUNK, LONG_SPACE

GIB = 1 << 30


def recent(*misses, engine_tokens=0):
    window = TokenWindow(0.0)
    tokens = {"engine": engine_tokens, "computed": 1000 * sum(miss.chunks for miss in misses)}
    window.add(dict.fromkeys(SOURCES, 0) | tokens, misses, 1000, 1.0)
    return window.document(2.0)


def evicted(chunks, distance_bytes):
    return Miss(Reason.EVICTED, chunks, distance_bytes=distance_bytes)


def test_forecast_sums_the_misses_within_the_size_of_the_memory():
    agents = [recent(evicted(400, 900 * GIB), engine_tokens=9_500_000), recent(evicted(100, 1100 * GIB))]
    assert forecast(agents, 1000 * GIB, has_disks=False) == {
        "more_bytes": 1000 * GIB,
        "saved_tokens": 400_000,
        "summary": "twice the memory (1000.0 GiB more) would have saved at least 4 of the 5 points lost to eviction",
    }
    assert forecast(agents, 1000 * GIB, has_disks=True)["summary"].startswith("twice the memory and disks would")


def test_forecast_says_when_twice_the_memory_would_not_have_helped():
    """The near chunks follow a far one, without which they do not hit."""
    agents = [recent(evicted(1, 16 * GIB), evicted(499, GIB), engine_tokens=500_000)]
    assert forecast(agents, 4 * GIB, has_disks=False) == {
        "more_bytes": 4 * GIB,
        "saved_tokens": 0,
        "summary": "twice the memory (4.0 GiB more) would not have helped; 16.0 GiB more would have saved at least "
        "half of the 50 points lost to eviction",
    }


@pytest.mark.parametrize(
    "agent",
    [
        recent(evicted(99, GIB)),
        recent(evicted(500, GIB), engine_tokens=60_000_000),
        recent(evicted(500, None)),
        recent(evicted(50, 9 * GIB), evicted(500, None)),
        recent(evicted(80, GIB), evicted(500, 9 * GIB)),
        recent(Miss(Reason.HOLDER_GONE, 1), evicted(500, GIB)),
        {"period_s": 1, "tokens": {"evicted": 500_000}},
        {"period_s": 1, "tokens": {}, "evicted_by_distance": {"x": 500_000, "1": 500_000}},
    ],
    ids=[
        "few tokens",
        "under a point",
        "unknown age",
        "mostly unknown",
        "a little would be saved",
        "after a lost host",
        "no sizes",
        "malformed",
    ],
)
def test_no_forecast_without_evidence(agent):
    assert forecast([agent], 4 * GIB, has_disks=False) is None


def test_evicted_bytes_are_never_understated_and_their_table_is_bounded(monkeypatch):
    monkeypatch.setattr(departures, "TOTALS_MAX", 64)
    now = [0.0]
    log = DepartureLog(lambda: now[0])
    for now[0] in range(10_000):
        log.count_evicted(1)

    assert len(log._totals) <= 64
    assert all(log.evicted_bytes_since(at + 0.5) >= 10_000 - at for at in range(10_000))
    assert [log.evicted_bytes_since(at) for at in (9980, 9999)] == [20, 1]


def test_only_last_copies_count_and_only_in_a_complete_index():
    cluster = ClusterMap(random=Random(1), departures=DepartureLog(lambda: 0.0))
    one, other = cluster.open("one"), cluster.open("other")
    keys = [bytes([number]) * 32 for number in range(3)]
    one.admit(keys, bytes(16), 100, 2)
    other.admit(keys[:1], bytes(16), 100, 2)
    one.evict(keys)
    assert cluster.evicted_bytes_since(0.0) is None

    one.synced = other.synced = True
    assert cluster.evicted_bytes_since(0.0) == 200


def conversations(seed, live, requests):
    """Growing conversations in no order, each with its chunk count. One in twelve turns is the last of its own."""
    random = Random(seed)
    chunks = {number: random.randint(8, 24) for number in range(live)}
    for index in range(requests):
        number = random.choice(list(chunks))
        chunks[number] += random.randint(1, 3)
        yield number, chunks[number]

        if random.random() < 1 / 12:
            del chunks[number]
            chunks[live + index] = random.randint(8, 24)


def serve(agents, names, memory, turns):
    """Serve the turns as engines would, one a second. One turn in ten goes to another node than its conversation's."""
    started = [agents.start(name, memory=memory, join=tuple(names[:index])) for index, name in enumerate(names)]
    meshes = [agents.mesh(name) for name in names]
    for agent in started:
        agents.wait_alive(agent, *names)

    for index, (number, chunks) in enumerate(turns):
        mesh = meshes[(number + (index % 10 == 0)) % len(meshes)]
        chain = LONG_SPACE.chain([number] * (chunks * 256))
        with mesh.get(LONG_SPACE, chain, deadline_s=10, is_reported=True) as hit:
            found = hit.count

        mesh.report_request(LONG_SPACE, [chain], prompt_tokens=chunks * 256 + 1, loaded_tokens=found * 256)
        mesh.put(LONG_SPACE, dict.fromkeys(chain, CHUNK))
        agents.advance(1.0)
    return started[0], meshes[0]


@pytest.mark.long  # 1,200 requests on real agents
@pytest.mark.virtual_time
@pytest.mark.parametrize(("nodes", "live", "saved_share_max"), [(3, 70, 1.0), (2, 120, 0.8)])
def test_forecast_is_close_to_the_true_gain_of_twice_the_memory(agents, cli, nodes, live, saved_share_max):
    """In the second case, twice the memory is still far too little."""
    turns = list(conversations(nodes, live, 600))
    agent, mesh = serve(agents, "abc"[:nodes], 2 * MIB, turns)
    savings = mesh.top()["savings"]
    line = savings["forecast"]["summary"]

    assert line in cli("top", *at(agents, "a")).out.splitlines()
    page = agents.run(Overview(agent.node.views, agent.node.health, agent.node.discovery).document())
    assert json.loads(page)["savings"]["forecast"]["summary"] == line

    stats = mesh.stats()
    families = text_string_to_metric_families(exposition_text(stats, {}, "")[0].decode())
    [samples] = [family.samples for family in families if family.name == EVICTION_DISTANCE]
    [count] = [sample.value for sample in samples if sample.name.endswith("_count")]
    assert 0 < samples[0].value <= count == stats["gets"]["recent"]["tokens"]["evicted"]

    _, larger = serve(agents, "xyz"[:nodes], 4 * MIB, turns)
    hits = [sum(one["tokens"][source] for source in ("memory", "peer")) for one in (savings, larger.top()["savings"])]
    ratio = savings["forecast"]["saved_tokens"] / (hits[1] - hits[0])
    print(f"\n{savings['summary']}\n{line}\nforecast ÷ true gain: {ratio:.3f}")
    assert 0.7 <= ratio <= 1.05
    assert savings["forecast"]["saved_tokens"] <= saved_share_max * savings["tokens"]["evicted"]


@pytest.mark.slow  # 144 requests on real agents
@pytest.mark.virtual_time
def test_prompts_that_cycle_through_four_times_the_memory_get_no_advice_to_add_memory(agents, cli):
    chunks = MIB // 4 // LONG_SPACE.chunk_bytes
    turns = [(number, chunks) for number in range(16)] * 3

    _, mesh = serve(agents, "a", MIB, turns)
    text = " ".join(cli("top", *at(agents, "a")).out.split())
    needed_mib = float(re.search(r"would not have helped; ([\d.]+) MiB more", text)[1])
    assert ("to do: add --disk space" in text, "--memory" in text) == (True, False)

    _, twice = serve(agents, "b", 2 * MIB, turns)
    _, advised = serve(agents, "c", MIB + int(needed_mib * MIB), turns)
    small, doubled, enough = (one.top()["savings"]["tokens"] for one in (mesh, twice, advised))
    assert doubled["memory"] == small["memory"]
    assert enough["evicted"] <= small["evicted"] / 2
