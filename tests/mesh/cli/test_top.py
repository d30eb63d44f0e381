"""``kvmesh top`` by model and with routers, and what the live views keep on a short screen."""

import json
from dataclasses import replace

import pytest
from rich.console import Console

from kvmesh.base.errors import AgentUnavailableError
from kvmesh.cli.output import live
from kvmesh.cli.output.top_tables import By, view_table
from kvmesh.prompts.body import CHAT
from kvmesh.protocol.histogram import RecentHistogram
from tests.mesh.cli.agent_flag import at
from tests.mesh.cli.fakes import FakeClusterClient
from tests.mesh.router.site import Site
from tests.support.chunks import SPACE, pair
from tests.support.responses import member_row, nodes_response
from tests.support.waiting import wait_until


def test_top_by_model_sums_each_served_model_over_the_nodes(agents, cli, monkeypatch):
    monkeypatch.setattr("kvmesh.node.views.top.TOP_FRESH_S", 0.0)
    pair(agents)
    assert cli("top", "--by", "model", *at(agents, "a")).code == 1

    adapter = replace(SPACE, revision=f"{SPACE.revision} lora 1234")
    for name, spaces in (("a", [SPACE]), ("b", [adapter, SPACE])):
        mesh = agents.mesh(name)
        mesh.tell_load(0, serves={"chat": SPACE, "sql": adapter})
        for space in spaces:
            mesh.report_request(space, [[]], prompt_tokens=100, engine_tokens=75 * (space is SPACE))
        mesh.stats()

    lines = cli("top", "--by", "model", *at(agents, "a")).out.splitlines()
    assert [" ".join(line.split()) for line in lines[:3]] == [
        "model nodes hit rate engine memory disk peer computed",
        "chat 2 75.0% 150 0 0 0 50",
        "sql 1 0.0% 0 0 0 0 100",
    ]
    models = json.loads(cli("top", "--by", "model", "--json", *at(agents, "a")).out)["models"]
    assert [(row["model"], row["prompt_tokens"]["computed"]) for row in models] == [("chat", 50), ("sql", 100)]


@pytest.mark.slow  # starts a router and an engine
def test_top_has_the_ttft_at_routers(agents, cli, monkeypatch):
    monkeypatch.setattr("kvmesh.node.views.top.TOP_FRESH_S", 0.0)
    with Site(agents, monkeypatch, "a") as site:
        router = site.router()
        assert json.loads(cli("top", "--json", *at(agents, "a")).out)["ttft"] is None
        router.send(CHAT, {"messages": [{"role": "user", "content": "hi"}], "stream": True})

        ttft = wait_until(lambda: json.loads(cli("top", "--json", *at(agents, "a")).out)["ttft"], 10, "it is counted")
        assert (ttft["requests"], 0 < ttft["p50_s"] <= ttft["p90_s"]) == (1, True)
        assert "TTFT at routers, last 1 min: p50 about " in cli("top", *at(agents, "a")).out


def test_recent_ttft_forgets_what_is_older_than_an_hour():
    histogram = RecentHistogram((1.0,), 0.0)
    for second in range(0, 7200, 10):
        histogram.add(5.0 if second < 3600 else 0.5, second)

    assert histogram.document(7200)["counts"] == [360, 0]
    assert histogram.document(20_000)["counts"] == [0, 0]


def test_top_lists_a_node_that_does_not_respond_first(agents):
    agents.start("a")
    nodes = [*agents.mesh("a").top()["nodes"], {"name": "z", "answers": False, "cache_node": False}]

    assert [row[0] for row in view_table(By.NODE, {"nodes": nodes})[1]] == ["z", "a", "total"]


def test_failed_node_and_stale_notice_stay_on_a_short_screen(cli, monkeypatch):
    rows = [member_row(f"n{number:02}") for number in range(63)]
    client = FakeClusterClient({"nodes": nodes_response(*rows, member_row("n63", state="failed"))})
    cli.answer(client)
    screen = Console(force_terminal=True, width=120, height=24, record=True, color_system=None)
    monkeypatch.setattr(live, "console", lambda: screen)
    frames = []

    def next_second(_):
        frames.append(screen.export_text())
        if len(frames) == 2:
            raise KeyboardInterrupt
        client.documents = {"nodes": AgentUnavailableError("it is gone")}

    monkeypatch.setattr(live, "_pause", next_second)
    cli("nodes", "--watch")

    assert ["n63", "agent", "failed"] in [line.split()[:3] for line in frames[0].splitlines()]
    assert ("showing data from" in frames[1], "it is gone" in frames[1]) == (True, True)
