"""An engine's state, as its agent and a router derive it from its reports."""

import msgspec
import pytest

from kvmesh.agent.usage.engine_loads import EngineLoads, ProcessId
from kvmesh.protocol.engine_report import REFUSAL, EngineReport, Notice
from kvmesh.protocol.responses.nodes import state_text
from kvmesh.router.engines.engine_state import EngineState

URL = "http://node1:8000"
HOUR_S = 3600


def tell(table, token="a", url=URL, now=0, **report):
    text = msgspec.json.encode(EngineReport(**report))
    table.tell(ProcessId(1, token), now, queue_tokens=0, serves={"m": "{}"}, url=url, report=text)


def states(table, now):
    return [state_text(row) for row in table.load(now, {}).engine_rows()]


@pytest.mark.parametrize(
    ("report", "at_agent", "at_router"),
    [
        ({"since_step_s": 29}, "up", "up"),
        ({"since_step_s": 30}, "stalled", "suspect"),
        ({"since_step_s": 600, "is_paused": True}, "asleep", "asleep"),
        ({"is_leaving": True, "is_paused": True}, "leaving", "leaving"),
    ],
)
def test_agent_and_router_read_a_report_alike(report, at_agent, at_router):
    tell(table := EngineLoads(), **report)
    state = EngineState()
    state.polled(EngineReport(**report), 0)

    assert (states(table, 0), state.name) == ([at_agent], at_router)


@pytest.mark.parametrize(
    ("is_leaving", "named", "own_url", "expected"),
    [
        (True, (), URL, ["stopped", None, None]),
        (True, (URL,), URL, ["stopped"] * 3),
        (True, (URL,), "", ["stopped"] * 3),
        (False, (), URL, ["down", "down", None]),
        (False, (URL,), URL, ["down", "down", "absent"]),
    ],
)
def test_how_long_an_engine_is_listed_after_its_exit(is_leaving, named, own_url, expected):
    tell(table := EngineLoads(named), url=own_url, is_leaving=is_leaving)
    table.ended(ProcessId(1, "a"))

    assert [next(iter(states(table, now)), None) for now in (599, 601, 48 * HOUR_S)] == expected
    assert (table.load(HOUR_S, {}).is_down, table.load(HOUR_S, {}).base_models) == (True, {"m"})


def test_crash_after_an_orderly_restart_is_visible():
    table = EngineLoads((URL,))
    for token in "ab":
        tell(table, token, is_leaving=token == "a")
        table.ended(ProcessId(1, token))

    assert (states(table, HOUR_S), states(table, 48 * HOUR_S)) == (["down"], ["absent"])


def test_earlier_report_that_arrives_after_the_last_one_makes_no_crash_of_an_exit():
    tell(table := EngineLoads(), is_leaving=True)
    tell(table)
    table.ended(ProcessId(1, "a"))
    assert states(table, 0) == ["stopped"]

    tell(table)  # the process has a new engine
    table.ended(ProcessId(1, "a"))
    assert states(table, 0) == ["down"]


def test_stalled_rank_is_not_hidden_by_one_that_has_reported_later():
    tell(table := EngineLoads(), "a", since_step_s=60)
    tell(table, "b", since_step_s=0, rank=1)
    assert states(table, 0) == ["stalled"]


def test_start_ends_in_a_stall_if_the_engine_stays_silent():
    tell(table := EngineLoads(), is_starting=True, since_step_s=0)
    assert (states(table, 600), states(table, HOUR_S)) == (["starting"], ["stalled"])


def test_records_of_ended_engines_go_after_a_day():
    table = EngineLoads()
    for hour in range(60):
        tell(table, token=str(hour), now=hour * HOUR_S)
        table.ended(ProcessId(1, str(hour)))

    assert len(table._processes) == 24


@pytest.mark.parametrize("rate", [1.7e308, 5e-324])
def test_prefill_rate_that_would_overflow_is_ignored(rate):
    """The sum of two such rates is infinite, or the time for a token is."""
    table = EngineLoads()
    table.tell_rate(ProcessId(1, "honest"), 0, 100.0)
    for token in "ab":
        table.tell_rate(ProcessId(1, token), 0, rate)

    assert table.load(0, {}).prefill_tokens_per_s == 100.0


def test_refused_engine_is_listed_without_a_cache_while_it_keeps_trying():
    table = EngineLoads()
    for now in (0, 7, 14):
        table.tell_refused(ProcessId(1, "a"), now, URL, Notice("why", "what to do", REFUSAL))
        load = table.load(now + 7, {})
        assert (load.engines, states(table, now + 7)) == ((URL,), ["up"])
        assert load.of(URL).report.has_notice(REFUSAL)

    assert (table.load(30, {}).engines, states(table, 30), table.processes(30)) == ((), [], [])
