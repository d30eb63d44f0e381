"""The line of savings in `kvmesh top` and the web UI: its shares, and its period."""

import json

import pytest

from kvmesh.node.views.misses import Miss
from kvmesh.node.views.savings import TokenWindow, cluster_savings
from kvmesh.node.web.overview import Overview
from kvmesh.protocol.reasons import SOURCES, Reason
from tests.support.chunks import SPACE, chain_of, pair, put


def sources(**tokens):
    return dict.fromkeys(SOURCES, 0) | tokens


def counts(window, now):
    return {outcome: tokens for outcome, tokens in window.document(now)["tokens"].items() if tokens}


def test_top_and_the_web_ui_of_another_node_show_the_same_shares(agents, cli):
    _, b = pair(agents)
    mesh = agents.mesh("a")
    mesh.tell_load(0, 10.0, serves={"org/served-name": SPACE})
    chain = chain_of(SPACE, 100)
    put(mesh, SPACE, chain[:90])
    mesh.delete(chain[86:90])

    size = SPACE.chunk_tokens
    mesh.report_request(SPACE, [chain], prompt_tokens=100 * size, engine_tokens=81 * size, loaded_tokens=5 * size)
    line = (
        "last 1 min: of 1,600 prompt tokens, 81% from the engines' own caches, 5% from kvmesh, 4% lost to eviction, "
        "10% new"
    )

    top = "top", "--agent", agents.directory / "a.sock"
    assert line in cli(*top).out.splitlines()
    assert "org/served-name" in cli(*top, "--by", "saved").out

    page = agents.run(Overview(b.node.views, b.node.health, b.node.discovery).document())
    assert json.loads(page)["savings"]["summary"] == line


def test_only_the_last_hour_counts():
    window = TokenWindow(0.0)
    for second in range(0, 86_400, 10):
        window.add(sources(**{"peer" if second >= 84_600 else "engine": 1}), [], 256, second)

    assert counts(window, 86_400) == {"engine": 180, "peer": 180}
    assert cluster_savings({"a": window.document(86_400)})["period"] == "last hour"
    assert cluster_savings({"a": window.document(90_000)})["summary"] == "last hour: no engine has reported a request"


@pytest.mark.parametrize("reason", [Reason.SLOWER_THAN_COMPUTING, Reason.HOLDER_GONE, Reason.LATE])
def test_cached_tokens_that_were_not_loaded_are_neither_new_nor_evicted(reason):
    window = TokenWindow(0.0)
    misses = [Miss(reason, 2), Miss(Reason.EVICTED, 1)]
    window.add(sources(engine=112, computed=888), misses, 256, 1.0)

    assert counts(window, 1.0) == {"engine": 112, "other_miss": 400, "evicted": 256, "new": 232}
    assert "40% missed for other reasons, 23% new" in cluster_savings({"a": window.document(1.0)})["summary"]


def test_summary_names_the_agents_whose_counts_do_not_cover_the_period():
    recent = {"steady": TokenWindow(0.0).document(7200), "restarted": TokenWindow(7000).document(7200), "old": None}
    assert cluster_savings(recent)["summary"].startswith("last hour (restarted started later; without old): ")
