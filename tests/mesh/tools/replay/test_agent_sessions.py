"""``kvmesh replay`` of sessions with sub-agents, in WEKA's format."""

import json
import re

import pytest

from kvmesh.cli.inputs.trace_files import TraceFiles
from tests.mesh.cli.input_formats import FORMS, SAVED
from tests.support.agent_sessions import call, session, subagent

TOOLS = range(100, 116)


def with_subagents(zero_s=0):
    """16 chunks of 512 tokens, of which 6 hit: the parent's history, a sibling's tools, and a sub-agent's history."""
    first = subagent(10, call(zero_s, [*TOOLS, *range(200, 208)]), call(zero_s + 5, [*TOOLS, *range(200, 216)]))
    second = subagent(10, call(zero_s + 2, [*TOOLS, *range(300, 308)]))
    return session(call(0, range(8)), first, second, call(30, range(40)))


@pytest.fixture
def save(tmp_path):
    def write(*sessions):
        for number, content in enumerate(sessions):
            (tmp_path / f"trace_{number}.json").write_text(json.dumps(content))
        return tmp_path

    return write


@pytest.mark.parametrize("zero_s", [0, 10], ids=["WEKA counts from the sub-agent's start", "AgentX from the session's"])
def test_subagents_run_at_their_place_in_the_session(save, zero_s):
    lines = TraceFiles([save(with_subagents(zero_s))]).recorded

    assert sorted(line.timestamp / 1000 for line in lines) == [0, 10, 12, 15, 30]


@pytest.mark.parametrize("saved", SAVED)
@pytest.mark.parametrize("form", FORMS)
def test_siblings_share_a_prefix_but_sessions_do_not(cli, tmp_path, saved, form):
    (tmp_path / "sessions").write_bytes(SAVED[saved](FORMS[form]([with_subagents(), with_subagents()])))

    ran = cli("replay", tmp_path / "sessions", "--json")

    assert ran.code == 0, ran.err
    assert json.loads(ran.out)["hit_rate"] == pytest.approx(6 / 16)
    assert "assumed to start a minute apart" in ran.err


def test_sessions_with_global_ids_share_them(cli, save):
    shared = session(call(0, range(8)), hash_id_scope="global")

    assert json.loads(cli("replay", save(shared, shared), "--json").out)["hit_rate"] == 0.5


def test_equal_blocks_after_another_prefix_are_no_hit(cli, save):
    rewritten = session(call(0, range(16)), call(60, [*range(20, 28), *range(8, 16)]))

    assert json.loads(cli("replay", save(rewritten), "--json").out)["hit_rate"] == 0


def test_sessions_start_a_minute_apart_and_a_pause_of_days_is_cut(save):
    paused = session(call(7, range(8)), call(400_000, range(16)), call(400_001, range(24)))

    lines = TraceFiles([save(paused, paused)]).recorded

    assert [line.timestamp / 1000 for line in lines] == [0, 300, 301, 60, 360, 361]


def test_requests_without_ids_and_subagents_without_requests_are_read(cli, save):
    odd = session(call(0, [], **{"in": 600}), subagent(1), call(2, range(3), type="s"), call(3, [], **{"in": 0}))

    assert json.loads(cli("replay", save(odd), "--json").out)["requests"] == 3


@pytest.mark.parametrize(
    ("broken", "place"),
    [
        (session(call(0, range(8)), subagent(1, call(-1, range(8)))), "$.requests[1].requests[0].t"),
        (session(call(0, range(8), type="tool")), "$.requests[0].type"),
        (session(call(0, range(8)), block_size=0), "$.block_size"),
    ],
)
def test_invalid_session_in_a_folder_is_an_error_with_its_place(cli, save, broken, place):
    ran = cli("replay", save(with_subagents(), broken))

    assert ran.code == 2
    assert "trace_1.json" in ran.err
    assert place in ran.err


def test_reading_shows_its_progress(cli, save, monkeypatch):
    monkeypatch.setattr("kvmesh.cli.output.progress.LINE_INTERVAL_S", 0)

    ran = cli("replay", save(with_subagents(), with_subagents()), "--json")

    assert re.findall(r"reading: (\d+)%", ran.err) == ["50", "100"]
