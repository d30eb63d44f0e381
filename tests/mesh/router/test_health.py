"""Engine health tracking in the router: failures, stalls, probes, and discovery of each engine's models."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable

import aiohttp
import pytest
from aiohttp import web

from kvmesh.prompts.body import COMPLETIONS, Body
from kvmesh.prompts.tokenizer_client import TokenizerClient
from kvmesh.prompts.tokenizing import TokenPlan
from kvmesh.protocol.engine_report import EngineReport
from kvmesh.router.engines import pool as module
from kvmesh.router.engines.engine import Attempt, Engine
from kvmesh.router.engines.engine_state import FAILURES_MAX, STALL_S, EngineState
from kvmesh.router.engines.pool import EnginePool
from tests.support.engine import StubEngine

KEY = {"Authorization": "Bearer sk-1"}


def checked(work: Callable[[EnginePool, list[StubEngine]], Awaitable[None]]) -> None:
    """Run `work` with a pool of two engines, whose models it has read."""

    async def run() -> None:
        async with StubEngine("a") as a, StubEngine("b") as b, aiohttp.ClientSession() as session:
            pool = EnginePool(session, [("a", a.url), ("b", b.url)])
            await look(pool)
            await work(pool, [a, b])

    asyncio.run(run())


async def look(pool: EnginePool) -> None:
    """Check all engines once."""
    await asyncio.gather(*map(pool._check, pool.all()))


def nodes(pool, model, excluded=()):
    return [engine.node for engine in pool.eligible(model, excluded)]


@pytest.mark.parametrize(("waited_s", "is_repeated"), [(0.5, True), (3, False)])
def test_health_probe_is_retried_immediately_if_its_client_disconnected_early(waited_s, is_repeated) -> None:
    state = EngineState()
    for _ in range(3):
        state.failed("m", "status 500", 0)

    state.sent("m", 4.9, is_stream=False)  # sent during the backoff, so it is no probe
    state.sent("m", 5, is_stream=False)
    state.ended(4.9, 5.1, is_stream=False, is_abandoned=True)
    assert not state.admits("m", 5.1)

    state.ended(5, 5 + waited_s, is_stream=False, is_abandoned=True)
    assert state.admits("m", 5 + waited_s) == is_repeated


def test_suspect_engine_gets_one_probe_after_each_backoff() -> None:
    state, probes = EngineState(), []
    for has_failed in (True, True, False, True, True, True):
        assert state.name == "up"
        state.failed("", "error", 0) if has_failed else state.answered("", 0)
    for now in range(200):
        if state.admits("", now):
            probes.append(now)
            state.sent("", now, is_stream=False)
    assert probes == [5, 15, 35, 75, 135, 195]
    state.answered("", 200)
    assert state.name == "up"


@pytest.mark.parametrize(
    ("is_stream", "report", "name"),
    [(True, None, "suspect"), (False, None, "up"), (True, EngineReport(0, 1, since_step_s=1), "up"),
     (False, EngineReport(0, 1, since_step_s=STALL_S), "suspect"), (False, EngineReport(is_leaving=True), "leaving")],
)  # fmt: skip
def test_stall_is_detected_from_the_engines_report_or_else_from_a_silent_stream(is_stream, report, name) -> None:
    state = EngineState()
    state.sent("", 0, is_stream=is_stream)
    state.polled(report, STALL_S)
    assert state.name == name


def test_client_disconnects_do_not_count_as_failures_while_the_engine_makes_progress() -> None:
    state = EngineState()
    for _ in range(FAILURES_MAX):
        state.sent("", 0, is_stream=True)
    state.generated(99.5)
    for _ in range(FAILURES_MAX):
        state.ended(0, 100, is_stream=True, is_abandoned=True)
    state.polled(None, 1000)
    assert state.name == "up"


def test_engine_whose_agent_is_gone_recovers_after_a_failed_health_check() -> None:
    state = EngineState()
    state.checked("status 503", 0)
    state.polled(None, 10, is_listed=False)
    state.checked("", 11)
    assert state.name == "up"


@pytest.mark.parametrize(("is_cut_off", "down_s", "name"), [(True, 5, "asleep"), (True, 60, "up"), (False, 5, "up")])
def test_released_memory_is_remembered_across_a_short_outage_but_not_a_restart(is_cut_off, down_s, name) -> None:
    state = EngineState()
    state.slept(0, is_released=True)
    state.checked("no connection", 0, is_gone=True, is_cut_off=is_cut_off)
    state.checked("", down_s)
    assert state.name == name


def test_reported_pause_ends_when_the_reports_do() -> None:
    state = EngineState()
    state.polled(EngineReport(is_paused=True), 0)
    assert state.name == "asleep"

    state.polled(None, 1)
    assert state.name == "up"


def test_failures_for_one_lora_adapter_exclude_the_engine_only_for_that_adapter() -> None:
    pool = EnginePool(None, [("a", "http://1"), ("b", "http://2")])  # type: ignore[arg-type]
    a, b = pool.all()
    a.models = b.models = {"base", "adapter"}
    for _ in range(FAILURES_MAX):
        with Attempt(a, "adapter") as attempt:
            attempt.begin(500, {})
        attempt.blame()
    assert [nodes(pool, "adapter"), nodes(pool, "base"), nodes(pool, "adapter", [b])] == [["b"], ["a", "b"], ["a"]]


@pytest.mark.parametrize("status", [403, 429, 500])
def test_one_clients_api_key_does_not_affect_other_clients(status) -> None:
    async def work(pool: EnginePool, stubs: list[StubEngine]) -> None:
        stub, engine, client = stubs[0], pool.all()[0], TokenizerClient(pool.session, 10)
        stub.handler = lambda *_: web.Response(status=status) if "Authorization" in stub.asked[-1][2] else None
        await pool.check_now(engine, KEY)
        plan = TokenPlan(COMPLETIONS, Body(prompt="a"), b'{"prompt": "a"}')
        with contextlib.suppress(aiohttp.ClientError):
            await client.tokens(stub.url, plan, KEY)
        assert (engine.state.name, engine.models) == ("up", {"m", "a"})
        assert (await client.tokens(stub.url, plan, {})).token_ids == [97]

    checked(work)


def test_engine_that_hangs_or_fails_its_health_checks_is_marked_down(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def work(pool: EnginePool, stubs: list[StubEngine]) -> None:
        a, _ = stubs
        assert [engine.is_up for engine in pool.all()] == [True, True]
        a.hangs = True
        await pool._check(pool.all()[1])
        with monkeypatch.context() as patch:  # a short timeout only for the engine that cannot beat any
            patch.setattr(module, "MODELS_TIMEOUT_S", 0.1)
            await pool._check(pool.all()[0])
        assert nodes(pool, "m") == ["b"]
        assert [engine.is_up for engine in pool.all()] == [False, True]
        assert f"{a.url} on a is down" in caplog.text
        a.hangs = False
        await look(pool)
        assert nodes(pool, "m") == ["a", "b"]

    checked(work)


def test_engine_with_unknown_models_is_only_a_fallback() -> None:
    def engine(*models: str, is_up: bool = True) -> Engine:
        (made := Engine("n", "http://x", models=models)).unreachable("" if is_up else "gone")
        return made

    def chosen(model: str, *engines: Engine) -> list[int]:
        pool = EnginePool(None, [])  # type: ignore[arg-type]
        pool._known = {(str(place), ""): member for place, member in enumerate(engines)}
        for place, member in enumerate(engines):
            member.node = str(place)
        return sorted(map(int, nodes(pool, model)))

    assert chosen("m", engine("m"), engine(), engine("other")) == [0]
    assert chosen("m", engine("m", is_up=False), engine(), engine("other")) == [0]  # engine 0 may recover
    assert chosen("m", engine(), engine("other")) == [0]
    assert chosen("m", engine(is_up=False), engine("other")) == [1]  # engine 1 will report the unknown model
    assert chosen("", engine("m"), engine("other")) == [0, 1]


def test_models_of_protected_engines_are_read_with_a_clients_api_key() -> None:
    async def work(pool: EnginePool, stubs: list[StubEngine]) -> None:
        for stub in stubs:
            stub.key, stub.models = "sk-1", [stub.name]
        for engine in pool.all():
            engine.models = ()
        await look(pool)
        assert nodes(pool, "a") == ["a", "b"]
        await pool.read_models({"Authorization": "Bearer wrong"}, "x")
        assert nodes(pool, "a") == ["a", "b"]
        await asyncio.gather(pool.read_models(KEY, "x"), pool.read_models(KEY, "x"))
        await look(pool)
        assert nodes(pool, "a") == ["a"]
        asked = len(stubs[0].asked)
        await pool.read_models(KEY, "x")  # the models are already known
        assert len(stubs[0].asked) == asked
        # Three requests without a key, one with a wrong key, one with KEY.
        assert stubs[0].paths() == ["/v1/models"] * 5

    checked(work)


def test_a_hung_engine_delays_no_request_with_an_api_key() -> None:
    async def work(pool: EnginePool, stubs: list[StubEngine]) -> None:
        for stub, engine in zip(stubs, pool.all(), strict=True):
            stub.key, engine.models = "sk-1", ()
        await look(pool)
        stubs[0].hangs = True

        for _ in range(2):  # the first request waits for the other engine's list alone
            await pool.read_models(KEY, "b")
            assert (nodes(pool, "b"), pool._reading is not None) == (["b"], True)
        await pool.close()

    checked(work)


def test_the_log_names_the_adapters_that_a_restarted_engine_has_lost(caplog) -> None:
    def listing(*adapters):
        cards = [{"id": "m"}, *({"id": name, "parent": "m"} for name in adapters)]
        return lambda *_: web.json_response({"data": cards})

    async def work(pool: EnginePool, stubs: list[StubEngine]) -> None:
        for stub in stubs:
            stub.handler = listing("sql")
        await look(pool)
        caplog.clear()

        pool.all()[0].unreachable("refused")
        stubs[0].handler = listing()
        await look(pool)
        await look(pool)
        assert (caplog.text.count("on a lacks the LoRA adapters ['sql']"), nodes(pool, "sql")) == (1, ["b"])

    checked(work)


@pytest.mark.parametrize(("had_output", "name"), [(False, "up"), (True, "suspect")])
def test_first_output_of_a_probe_clears_suspect_state_unless_failures_were_midstream(had_output, name) -> None:
    state = EngineState()
    for _ in range(FAILURES_MAX):
        state.failed("", "error", 10, had_output=had_output)
    state.began("", 9, 11)
    assert state.name == "suspect", "that request is older than the failures"

    state.began("", 15, 16)
    assert state.name == name
