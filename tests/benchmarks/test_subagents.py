"""The serving benchmark's workload with sub-agents."""

import asyncio
import contextlib
import json
from types import SimpleNamespace as Fields

import pytest

from benchmarks.serving import agents
from benchmarks.serving.agents import AgentReplay, Window
from benchmarks.serving.subagents import SUBAGENT_SHARE, read_recorded, subagent_window
from kvmesh.tools.replay.model import TracedRequest
from tests.support.agent_sessions import call, session, subagent


def write_sessions(path, sessions):
    path.write_text("\n".join(map(json.dumps, sessions)))
    return path


@pytest.mark.parametrize("seed", range(3))
def test_window_has_the_share_of_agentx_although_few_sessions_have_subagents(tmp_path, seed):
    turns = [call(60 * turn, range(16 * (turn + 1))) for turn in range(20)]
    burst = [subagent(610, *(call(5 * turn, range(1000, 1016)) for turn in range(5)))] * 2
    sessions = [session(*turns)] * 90 + [session(*turns, *burst)] * 10

    window = subagent_window(write_sessions(tmp_path / "sessions", sessions), seed, 100)

    assert 100 <= window.requests < 130
    assert window.subagent_requests / window.requests == pytest.approx(SUBAGENT_SHARE, abs=0.03)
    for index, row in window.earlier.items():
        assert window.offset_s(row) < 0 <= window.offset_s(window.conversations[index][0])


def test_sessions_without_subagents_are_refused(tmp_path):
    with pytest.raises(ValueError, match="no session with a sub-agent"):
        read_recorded(write_sessions(tmp_path / "sessions", [session(call(0, range(16)))]))


@pytest.mark.parametrize(("follows_parent", "sessions"), [(False, {0, 1, 2}), (True, {0})])
def test_siblings_run_together_between_two_turns_of_their_parent(tmp_path, monkeypatch, follows_parent, sessions):
    events = []
    seen_sessions = set()

    async def send(session, _, ids):
        seen_sessions.add(session)
        events.append(f"+{ids[0]}")
        for _ in range(10 * ids[0]):
            await asyncio.sleep(0)
        events.append(f"-{ids[0]}")

    window = Window(start_ms=0)
    by_agent = [{0: 1, 30: 5}, {10: 2, 15: 4}, {10: 3}]
    window.add([[TracedRequest(1000 * at_s, 1, 2, [id_]) for at_s, id_ in turns.items()] for turns in by_agent])
    (tmp_path / "tokenizer.json").write_text(json.dumps({"model": {"vocab": ["\u0120one"]}}))
    monkeypatch.setattr(agents, "pause_s", lambda *_: 0)

    replay = AgentReplay(window, tmp_path, follows_parent=follows_parent)
    asyncio.run(replay.run(Fields(serving=contextlib.nullcontext, send=send), print))

    assert " ".join(events) == "+1 -1 +2 +3 -2 +4 -3 -4 +5 -5"
    assert seen_sessions == sessions
