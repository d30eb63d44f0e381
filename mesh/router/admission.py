"""What a client gets from the router, if engines want an API key.

| the client's key | a path on which engines check it | health, ``OPTIONS`` | any other path |
|---|---|---|---|
| is accepted | routed by the cache | passed on | passed on |
| is not | routed by load alone, for the engine to refuse | passed on | refused here |

A key counts for the models whose engines have accepted it. One that is new is tried at ``/v1/models`` first, so its
first request is routed like any other. Without an accepted key nothing is looked up for a prompt, so neither its engine
nor the time of its response depends on the cache. Runs on the event loop.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Collection, Sequence
from contextlib import suppress
from http import HTTPStatus
from math import inf
from typing import Final, NamedTuple

import aiohttp
from aiohttp import hdrs, web

from kvmesh.base.bounded import BoundedDict
from kvmesh.base.loop_lag import timeout_without_lag
from kvmesh.base.tracebacks import drop_tracebacks
from kvmesh.prompts.body import COMPLETIONS
from kvmesh.router.engines.engine import Engine
from kvmesh.router.engines.pool import CHECK_INTERVAL_S, MODELS_TIMEOUT_S, EnginePool
from kvmesh.router.http.api_keys import GUARDED_PATHS, KEYS_MAX, REFUSED, ApiKey, Client
from kvmesh.router.http.refusal import RETRY_AFTER_S, refusal

HEALTH_PATHS: Final = frozenset(("/health", "/health_generate", "/ping", "/ready"))
MODELS_PATH: Final = "/v1/models"
UNUSED_PATH: Final = "/kvmesh-key-check"
"""No engine has this path. One that refuses it checks keys on every path."""
TRIAL_TIMEOUT_S: Final = 1.0
"""A request waits this long for the trial of its key, and is then routed by load."""
TRIALS_MAX: Final = 16
"""One request tries its key at the engines of at most so many models."""
NEEDS_KEY: Final = "this needs an API key that the engines accept"


class Access(NamedTuple):
    """What a client gets for one request."""

    is_accepted: bool = True
    """It may learn about the cache and the nodes, from headers and errors."""
    may_use_cache: bool = True
    """Its prompt may be looked up."""
    closed: Collection[Engine] = ()
    """The engines that the request must avoid, because they want another key."""


FULL_ACCESS: Final = Access()
NO_ACCESS: Final = Access(is_accepted=False, may_use_cache=False)


class Admission:
    """Checks clients' keys at the engines."""

    def __init__(self, engines: EnginePool) -> None:
        self._engines = engines
        self._keys = engines.keys
        self._verified_at: BoundedDict[tuple[bytes, str], float] = BoundedDict(KEYS_MAX)
        """When an engine last accepted a key, by the key's digest and the engine's URL."""
        self._tried_at: BoundedDict[bytes, float] = BoundedDict(KEYS_MAX)

    async def access(self, client: Client, model: str) -> Access:
        """The access of a request for `model`."""
        if client.method == hdrs.METH_OPTIONS:  # no engine checks its key, so a revoked one would never be noticed
            return Access(is_accepted=self._keys.knows(client), may_use_cache=False)
        if not self._keys.are_required:
            return FULL_ACCESS

        engines = self._engines.serving(model)
        if client.subset is not None:
            engines = [engine for engine in engines if engine.address in client.subset]
        if not engines:
            return FULL_ACCESS if self._keys.knows(client) else NO_ACCESS

        guarded = [engine for engine in engines if engine.wants_key]
        closed = self._closed(client, guarded)
        if closed and (len(closed) == len(guarded) or self._is_trial_due(client)):
            closed = await self.closed(client, closed)

        if not closed:  # behind a gateway, a client without a key may be a stranger among accepted ones
            return Access(is_accepted=bool(client.key) or not guarded)
        if len(closed) == len(engines) or client.is_behind_gateway:
            return NO_ACCESS
        return Access(closed=closed)

    async def closed(self, client: Client, engines: Sequence[Engine]) -> list[Engine]:
        """The engines whose models want a key, and not this client's. It is tried at one engine of each model."""
        closed = self._closed(client, engines)
        if not (closed and client.key):
            return closed

        up = [engine for engine in closed if engine.is_up]
        random.shuffle(up)  # an engine that hangs must not get every trial
        by_models = {frozenset(self._engines.base_models_of(engine)): engine for engine in up}
        tried = list(by_models.values())[:TRIALS_MAX]
        await asyncio.gather(*(self._try(client, engine) for engine in tried))
        return self._closed(client, closed)

    async def refusal_at(self, engine: Engine, client: Client) -> web.Response | None:
        """The router's refusal of a request that `engine` would serve without checking its key; None if it may be
        sent. Raises `aiohttp.ClientError` or `TimeoutError` if the engine does not respond."""
        is_passed_on = client.method == hdrs.METH_OPTIONS or client.path in GUARDED_PATHS or client.path in HEALTH_PATHS
        if engine.key_hint == "refusal" or (engine.key_hint == "client_with_key" and not is_passed_on):
            await self._follow_hint(engine)

        is_open = not (engine.wants_key or engine.is_new)  # a new or restarted engine may want a key by now
        if is_open or is_passed_on:
            return None
        if engine.wants_key and not client.key:
            return refusal(401, NEEDS_KEY, is_public=True)
        if time.monotonic() - self._verified_at.get((client.digest, engine.url), -inf) < CHECK_INTERVAL_S:
            return None

        status = await self._key_status(engine, client.key, MODELS_TIMEOUT_S)
        if status in REFUSED:
            if await self._checks_itself(engine, client):
                return None
            self._keys.refuse(client, time.monotonic())
            return refusal(401, NEEDS_KEY, is_public=True)

        if engine.wants_key and status != HTTPStatus.OK:
            why = f"{engine.node} cannot check the API key: status {status}"
            return refusal(503, why, retry_after_s=RETRY_AFTER_S)
        self._verified_at.put((client.digest, engine.url), time.monotonic())
        return None

    def note(self, client: Client, access: Access, engine: Engine, status: int) -> bool:
        """Learn from an engine's response. Returns whether its client may see how the request was routed."""
        if not engine.wants_key:
            _note_hint(engine, client, status)
        if status in REFUSED:
            if status == HTTPStatus.UNAUTHORIZED:  # a 403 may be about this path only
                self._keys.refuse(client, time.monotonic())
                self._verified_at.pop((client.digest, engine.url), None)
            return False
        if not engine.wants_key:
            return True

        if client.is_accepted_by(status) and not (engine.lists_openly and client.path == MODELS_PATH):
            self._keys.accept(client, self._engines.base_models_of(engine), time.monotonic())
            return True
        return access.is_accepted

    def _closed(self, client: Client, engines: Sequence[Engine]) -> list[Engine]:
        accepted = self._keys.models_of(client)
        return [
            engine
            for engine in engines
            if engine.wants_key and not accepted.issuperset(self._engines.base_models_of(engine))
        ]

    def _is_trial_due(self, client: Client) -> bool:
        """Whether to try a key that opens some of a request's engines at the others, which usually refuse it again."""
        now = time.monotonic()
        if now - self._tried_at.get(client.digest, -inf) < CHECK_INTERVAL_S:
            return False

        self._tried_at.put(client.digest, now)
        return True

    async def _try(self, client: Client, engine: Engine) -> None:
        with suppress(aiohttp.ClientError, TimeoutError):
            if await self._key_status(engine, client.key, TRIAL_TIMEOUT_S) == HTTPStatus.OK:
                self._keys.accept(client, self._engines.base_models_of(engine), time.monotonic())

    async def _checks_itself(self, engine: Engine, client: Client) -> bool:
        """Whether the engine can be left to judge a key that does not list its models, such as SGLang's admin key.
        SGLang checks every path but health and metrics (``sglang/srt/utils/auth.py``)."""
        if not client.key or "metrics" in client.path or "%" in client.path:
            return False
        return await self._status(engine, UNUSED_PATH, {}, MODELS_TIMEOUT_S) in REFUSED

    async def _follow_hint(self, engine: Engine) -> None:
        """Find out whether an engine that lists its models to anyone wants a key for inference."""
        wants_key = await self._status(engine, COMPLETIONS, {}, MODELS_TIMEOUT_S) == HTTPStatus.UNAUTHORIZED
        self._keys.are_required |= wants_key
        for rank in self._engines.ranks_of(engine):
            rank.key_hint = "checked"
            if wants_key:
                rank.wants_key = rank.lists_openly = True

    async def _key_status(self, engine: Engine, key: ApiKey, timeout_s: float) -> int:
        """200 if the engine accepts the key. A GET generates nothing, so there its refusal of the method will do."""
        if not engine.lists_openly:
            return await self._status(engine, MODELS_PATH, key, timeout_s)

        status = await self._status(engine, COMPLETIONS, key, timeout_s)
        return HTTPStatus.OK if status in (HTTPStatus.NOT_FOUND, HTTPStatus.METHOD_NOT_ALLOWED) else status

    async def _status(self, engine: Engine, path: str, key: ApiKey, timeout_s: float) -> int:
        try:
            async with (
                timeout_without_lag(timeout_s),
                self._engines.session.get(engine.url + path, headers=key, allow_redirects=False) as answer,
            ):
                await answer.read()
                return answer.status
        except (aiohttp.ClientError, TimeoutError) as error:
            drop_tracebacks(error)
            raise
        except ValueError:  # a gateway has passed on a key that no HTTP header can hold
            return HTTPStatus.UNAUTHORIZED


def _note_hint(engine: Engine, client: Client, status: int) -> None:
    if engine.key_hint == "checked":
        return

    if status == HTTPStatus.UNAUTHORIZED and client.path in GUARDED_PATHS:
        engine.key_hint = "refusal"
    elif client.key and engine.key_hint == "none":
        engine.key_hint = "client_with_key"
