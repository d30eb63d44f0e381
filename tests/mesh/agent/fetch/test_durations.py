"""The histogram ``kvmesh_fetch_duration_seconds``."""

from __future__ import annotations

import pytest
from prometheus_client.parser import text_string_to_metric_families

from kvmesh.agent.agent import Agent
from kvmesh.node.web.metrics import FETCH_DURATION, exposition_text
from kvmesh.protocol.reasons import Reason
from tests.mesh.agent.fetch.support import SPACE, content, fetch, fetch_request, reader
from tests.support.agents import LocalAgents

CHAIN = SPACE.chain(list(range(4 * 16)))


def scrape(agents: LocalAgents, agent: Agent) -> dict[str, float]:
    """The samples of the histogram: "count", "sum", and each bucket by its bound."""
    text, _ = exposition_text(agents.do(agent.stats), {}, "")
    [family] = [family for family in text_string_to_metric_families(text.decode()) if family.name == FETCH_DURATION]
    assert family.type == "histogram"
    return {sample.labels.get("le") or sample.name.rpartition("_")[2]: sample.value for sample in family.samples}


def test_fetch_from_peer_is_counted_once_and_only_by_the_reader(agents: LocalAgents) -> None:
    peers: dict[str, Agent] = {}
    r = reader(agents, {"a": CHAIN}, peers=peers)
    assert scrape(agents, r)["count"] == 0

    assert fetch(agents, r, CHAIN, fetch_request(SPACE)) == [None] * 4
    assert fetch(agents, r, SPACE.chain([7] * 16), fetch_request(SPACE)) == [], "no node has it, so no fetch starts"

    samples = scrape(agents, r)
    assert samples["count"] == samples["+Inf"] == 1
    assert samples["sum"] > 0
    assert scrape(agents, peers["a"])["count"] == 0


def test_fetch_from_own_disk_is_counted(agents: LocalAgents) -> None:
    options = {"disks": (f"{agents.directory}:4MiB",), "disk_write": "all"}
    first = agents.start("a", **options)
    agents.mesh("a").put(SPACE, {CHAIN[0]: content(SPACE, 1)})
    agents.wait_for(lambda: first.disk.get(CHAIN[0]) is not None)  # a disk that is still loading saves nothing
    agents.stop("a")

    a = agents.start("a", **options)
    agents.wait_for(lambda: a.disk.get(CHAIN[0]) is not None)
    assert fetch(agents, a, CHAIN[:1], fetch_request(SPACE)) == [None]
    assert scrape(agents, a)["count"] == 1


@pytest.mark.virtual_time
def test_failed_fetch_is_counted_with_the_time_until_its_deadline(agents: LocalAgents) -> None:
    r = reader(agents, {"a": CHAIN})
    agents.do(lambda: agents.network.stall("a"))

    assert fetch(agents, r, CHAIN, fetch_request(SPACE, within_s=2)) == [Reason.DEADLINE] * 4

    samples = scrape(agents, r)
    assert (samples["1.0"], samples["2.5"], samples["count"]) == (0, 1, 1)
    assert samples["sum"] == pytest.approx(2, abs=0.4)
    agents.advance(10)  # let each node time out the other, so that neither waits for the other at shutdown


def test_process_without_a_fetcher_has_no_fetch_histogram() -> None:
    text, _ = exposition_text({"epoch": 0}, {}, "")
    assert FETCH_DURATION not in text.decode()
