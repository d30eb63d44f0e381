"""The engine pool's health check ends when the router stops."""

import asyncio
import time

import msgspec
import pytest

from kvmesh.agent.usage.engine_loads import EngineLoads, ProcessId
from kvmesh.protocol.engine_report import EngineReport
from kvmesh.router.engines import pool
from kvmesh.router.engines.pool import EnginePool


async def turns(count):
    for _ in range(count):
        await asyncio.sleep(0)


@pytest.mark.parametrize("gap", range(4))
def test_health_check_loop_can_be_cancelled_right_after_an_engine_failure(monkeypatch, gap):
    monkeypatch.setattr(pool, "CHECK_INTERVAL_MIN_S", 0)

    async def scene():
        engines = pool.EnginePool(None, [])
        watch = asyncio.create_task(engines.watch())
        await turns(10)
        engines.check_soon()
        await turns(gap)
        watch.cancel()
        await turns(10)
        assert watch.cancelled()

    asyncio.run(scene())


def test_engine_tag_header_survives_agent_silence_but_resets_when_engine_goes_down():
    table, engines = EngineLoads(), EnginePool(None, [])
    report = msgspec.json.encode(EngineReport(tag_header="x-session-id"))
    table.tell(ProcessId(1, "id"), time.monotonic(), queue_tokens=0, url="http://1", report=report)

    def after_poll(loads):
        engines.update_from_agents(loads)
        return engines.all()[0].tag_header, engines.all()[0].reports_keys

    assert after_poll({"a": table.load(time.monotonic(), {})}) == ("x-session-id", True)
    assert after_poll({}) == ("x-session-id", False)
    engines.all()[0].unreachable("gone")
    assert after_poll({}) == ("", False)
