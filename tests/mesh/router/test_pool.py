"""The engine pool's health check ends when the router stops."""

import asyncio

import pytest

from kvmesh.router import pool


async def turns(count):
    for _ in range(count):
        await asyncio.sleep(0)


@pytest.mark.parametrize("gap", range(4))
def test_the_health_check_stops_though_an_engine_has_just_failed(monkeypatch, gap):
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
