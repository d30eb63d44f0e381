"""Finds out whether an engine has died, as opposed to having failed one request. Runs on the event loop.

vLLM's ``/health`` fails as soon as its core is dead, and its API server exits a little later. SGLang exits as a whole.
"""

from __future__ import annotations

import asyncio
import time
from http import HTTPStatus
from typing import Final

import aiohttp

from kvmesh.base.loop_lag import timeout_without_lag
from kvmesh.base.tracebacks import drop_tracebacks
from kvmesh.router.engines.engine import Engine
from kvmesh.router.engines.pool import MODELS_TIMEOUT_S
from kvmesh.router.http.connections import HOST_GONE_S, is_cut_off, is_own_fault
from kvmesh.router.http.response_reader import FAILED

DYING_S: Final = 7.0
"""vLLM's API server exits up to 5 s after its core has died (``watchdog_loop``)."""
HEALTH: Final = "/health"
_CUT_OFF: Final = -1


async def is_dead(session: aiohttp.ClientSession, engine: Engine) -> bool:
    """Whether an engine fails its own health check now."""
    return await _status(session, engine.url + HEALTH) in FAILED


async def has_died(session: aiohttp.ClientSession, engine: Engine, *, trusts_health: bool) -> bool:
    """Whether an engine that has just failed a request has crashed or hangs. An orderly shutdown is neither, and nor
    is a short outage of the network.

    `trusts_health`: ``/health`` is not a sidecar's. Without the engine's own, the answer takes `DYING_S`.
    """
    failed_at = time.monotonic()
    if engine.state.name == "leaving":
        return False
    if engine.state.has_stalled:
        return True

    status = await _status(session, engine.url + HEALTH)
    if status in FAILED or (trusts_health and status == HTTPStatus.OK):
        return status in FAILED

    if status == _CUT_OFF:
        await asyncio.sleep(HOST_GONE_S)
        return await _status(session, engine.url + HEALTH) in (*FAILED, _CUT_OFF)

    await asyncio.sleep(DYING_S)
    return engine.state.started_at > failed_at or await _status(session, f"{engine.url}/v1/models") in FAILED


async def _status(session: aiohttp.ClientSession, url: str) -> int:
    """503 if there is no response, unless the host is `_CUT_OFF`. 0 if the router cannot ask."""
    try:
        async with timeout_without_lag(MODELS_TIMEOUT_S), session.get(url) as answer:
            return answer.status
    except (aiohttp.ClientError, TimeoutError) as error:
        drop_tracebacks(error)
        if is_cut_off(error):
            return _CUT_OFF
        return 0 if is_own_fault(error) else HTTPStatus.SERVICE_UNAVAILABLE
