"""An engine is up when it answers: failures, silences, and what the router knows of models."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import aiohttp
import pytest

from kvmesh.router import engines as module
from kvmesh.router.engines import Engine, EnginePool
from kvmesh.router.health import FAILURES_MAX, REST_MAX_S, REST_S, STALL_S, Attempt, Health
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


def test_an_engine_rests_after_failures_in_a_row_and_then_for_longer() -> None:
    health = Health()
    for _ in range(FAILURES_MAX - 1):
        health.add(0, ok=False)
    health.add(0, ok=True)
    for _ in range(FAILURES_MAX):
        assert not health.rests(0)
        health.add(0, ok=False)
    health.add(0, ok=False)  # one that was sent before: it does not count again
    assert health.rests(REST_S - 0.1)
    assert not health.rests(REST_S)
    health.add(REST_S, ok=False)
    assert health.rests(3 * REST_S - 0.1)
    assert not health.rests(3 * REST_S)
    for _ in range(100):
        health.add(1e9, ok=False)
    assert not health.rests(1e9 + REST_MAX_S)
    health.add(2e9, ok=True)
    assert not health.rests(2e9)


@pytest.mark.parametrize(
    ("status", "is_broken", "seconds", "failed"),
    [(200, False, 99, False), (404, False, 1, False), (501, False, 1, False), (503, False, 1, True),
     (200, True, 1, True), (0, True, 1, True), (0, False, STALL_S, True), (0, False, STALL_S - 1, False)],
)  # fmt: skip
def test_errors_and_stalls_count_as_failures(status: int, is_broken: bool, seconds: float, failed: bool) -> None:
    health = Health()
    for _ in range(FAILURES_MAX):
        attempt = Attempt(health, 0)
        attempt.status, attempt.is_broken = status, is_broken
        attempt.end(seconds)
    assert health.rests(seconds) == failed


def test_clients_that_leave_do_not_count_against_an_engine_that_answers_others() -> None:
    health = Health()
    attempts = [Attempt(health, 0) for _ in range(FAILURES_MAX)]
    Attempt(health, 0).answer(200, 99)
    for attempt in attempts:
        attempt.end(100)
    assert not health.rests(100)


def test_an_engine_that_begins_no_stream_rests() -> None:
    health = Health()
    Attempt(health, 0)  # this answer may take minutes
    stream, other = Attempt(health, 0, is_stream=True), Attempt(health, 9, is_stream=True)
    assert [health.rests(now) for now in (STALL_S - 1, STALL_S)] == [False, True]
    other.answer(200, STALL_S)
    assert [health.rests(now) for now in (STALL_S, 2 * STALL_S)] == [False, True]
    stream.end(2 * STALL_S)  # the client has left
    other.end(2 * STALL_S)
    assert not health.rests(2 * STALL_S)


def test_an_engine_may_fail_for_one_model_alone() -> None:
    pool = EnginePool(None, [("a", "http://1"), ("b", "http://2")])  # type: ignore[arg-type]
    a, b = pool.all()
    a.models = b.models = {"base", "adapter"}
    for _ in range(FAILURES_MAX):
        with a.request("adapter") as attempt:
            assert a.running_requests == 1
            attempt.status = 500
    assert (a.running_requests, pool.candidates("adapter"), len(pool.candidates("base"))) == (0, {"b": b}, 2)
    assert pool.candidates("adapter", [b]) == {"a": a}  # better than none
    for name in ("any", "name"):
        a.health_for(name)
    assert set(a.health) == {"adapter", "base", ""}


def test_an_engine_that_hangs_or_only_fails_is_not_up(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(module, "MODELS_TIMEOUT", aiohttp.ClientTimeout(total=0.1))

    async def work(pool: EnginePool, stubs: list[StubEngine]) -> None:
        a, _ = stubs
        assert [engine.is_up for engine in pool.all()] == [True, True]
        a.hangs = True
        await look(pool)
        assert list(pool.candidates("m")) == ["b"]
        assert [engine.is_up for engine in pool.all()] == [False, True]
        assert f"{a.url} on a is down" in caplog.text
        a.hangs = False
        await look(pool)
        assert list(pool.candidates("m")) == ["a", "b"]

    checked(work)


def test_engine_with_unknown_models_is_only_a_fallback() -> None:
    def engine(*models: str, is_up: bool = True) -> Engine:
        return Engine("n", "http://x", models=models, is_up=is_up)

    def chosen(model: str, *engines: Engine) -> list[int]:
        pool = EnginePool(None, [])  # type: ignore[arg-type]
        pool._known = {(str(place), ""): one for place, one in enumerate(engines)}
        for place, one in enumerate(engines):
            one.node = str(place)
        return sorted(map(int, pool.candidates(model)))

    assert chosen("m", engine("m"), engine(), engine("other")) == [0]
    assert chosen("m", engine("m", is_up=False), engine(), engine("other")) == [0]  # it may come back
    assert chosen("m", engine(), engine("other")) == [0]
    assert chosen("m", engine(is_up=False), engine("other")) == [1]  # it says that there is none
    assert chosen("", engine("m"), engine("other")) == [0, 1]


def test_engines_tell_their_models_to_those_who_have_the_key() -> None:
    async def work(pool: EnginePool, stubs: list[StubEngine]) -> None:
        for stub in stubs:
            stub.key, stub.models = "sk-1", [stub.name]
        for engine in pool.all():
            engine.models = ()
        await look(pool)
        assert list(pool.candidates("a")) == ["a", "b"]
        await pool.read_models({"Authorization": "Bearer wrong"})
        assert list(pool.candidates("a")) == ["a", "b"]
        await asyncio.gather(pool.read_models(KEY), pool.read_models(KEY))
        await look(pool)
        assert list(pool.candidates("a")) == ["a"]
        asked = len(stubs[0].asked)
        await pool.read_models(KEY)  # they are known
        assert len(stubs[0].asked) == asked
        assert stubs[0].paths() == ["/v1/models"] * 5  # twice each without a key, once with a wrong and a right one

    checked(work)
