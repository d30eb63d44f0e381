"""Sends the queries of a `TokenPlan` to an engine, for the router and the HTTP API. Runs on the event loop."""

from __future__ import annotations

import time
from collections.abc import Mapping
from contextlib import AbstractAsyncContextManager
from typing import Any, Final

import aiohttp

from kvmesh.base.bounded import BoundedDict
from kvmesh.base.loop_lag import timeout_without_lag
from kvmesh.base.tracebacks import drop_tracebacks
from kvmesh.prompts.tokenizing import PromptTokens, TokenPlan, is_missing_route
from kvmesh.prompts.upload import upload_of
from kvmesh.prompts.vllm_release import VERSION, Release, release_in

MISSING_ROUTE_S: Final = 60.0
"""How long to wait before retrying an HTTP endpoint that an engine does not have."""
MISSING_ROUTES_MAX: Final = 65_536
BYTES_PER_S_MIN: Final = 1e6
"""The lowest tokenization speed that the timeout allows for. An engine tokenizes 100,000 tokens, about 0.5 MB, in
0.2 s; one that takes much longer is busy."""
TIMEOUT_S_MAX: Final = 30.0
INVALID: Final = (400, 422)
"""The statuses with which engines refuse a conversation."""
NO_TOKENS: Final = (aiohttp.ClientError, TimeoutError, ValueError, RecursionError)
"""The exceptions that mean a prompt could not be tokenized, because of either the engine or the request."""


class TokenizerClient:
    """Gets the tokens of prompts from engines. Remembers which endpoints an engine lacks.

    `timeout_s`: the base timeout, which is extended in proportion to the size of the request.
    `options`: passed to aiohttp with each request.
    """

    def __init__(self, session: aiohttp.ClientSession, timeout_s: float, **options: Any) -> None:
        self._timeout_s = timeout_s
        self._session = session
        self._options = options
        self._missing_routes = BoundedDict[str | int, float](MISSING_ROUTES_MAX)
        """The retry time of each unavailable endpoint. Keyed by URL if the engine lacks it, or by a hash of URL and
        API key if it returned 403."""

    async def tokens(self, engine: str, plan: TokenPlan, headers: Mapping[str, str]) -> PromptTokens | None:
        """The tokens of a prompt, or None if the engine has no endpoint for that. Raises one of `NO_TOKENS`."""
        try:
            return await self._tokens(engine, plan, headers)
        except (aiohttp.ClientError, TimeoutError) as error:
            drop_tracebacks(error)
            raise

    async def _tokens(self, engine: str, plan: TokenPlan, headers: Mapping[str, str]) -> PromptTokens | None:
        if plan.depends_on_release:
            async with self._timeout(plan.size_bytes):
                release = await self._release(engine, headers)
            plan = plan.for_release(release)

        given = plan.given_tokens()
        if given is not None:
            return given

        refusal = None
        for query in plan.queries():
            try:
                response = await self._post(engine + query.path, query.body, headers)
            except aiohttp.ClientResponseError as error:
                drop_tracebacks(error)
                refusal = error
                continue
            if response is not None:
                return plan.read(query, response)

        if refusal is None:
            return None
        if plan.has_media and refusal.status in INVALID:  # the template may refuse only the prefix
            return plan.without_tokens()
        raise refusal

    def _timeout(self, size_bytes: int) -> AbstractAsyncContextManager[None]:
        return timeout_without_lag(min(self._timeout_s + size_bytes / BYTES_PER_S_MIN, TIMEOUT_S_MAX))

    async def _release(self, engine: str, headers: Mapping[str, str]) -> Release:
        async with self._session.get(engine + VERSION, headers=headers, **self._options) as response:
            return release_in(await response.read())

    async def _post(self, url: str, body: bytes, headers: Mapping[str, str]) -> bytes | None:
        """The response's body, or None if the engine does not have this endpoint, or forbids it."""
        now = time.monotonic()
        url_with_key = hash((url, *headers.values()))
        if max(self._missing_routes.get(route, now) for route in (url, url_with_key)) > now:
            return None

        headers = {**headers, "Content-Type": "application/json"}
        timeout = self._timeout(len(body))
        async with timeout, self._session.post(url, data=upload_of(body), headers=headers, **self._options) as response:
            data = await response.read()
            if is_missing_route(response.status, data):
                self._note_missing(url_with_key if response.status == 403 else url, now)
                return None

            response.raise_for_status()
            return data

    def _note_missing(self, route: str | int, now: float) -> None:
        routes = self._missing_routes
        routes.put(route, now + MISSING_ROUTE_S)
        while next(iter(routes.values())) <= now:
            routes.popitem(last=False)
