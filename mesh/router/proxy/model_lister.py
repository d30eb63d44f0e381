"""Answers ``/v1/models`` with the union of the engines' models.

Every card comes from an engine that has just accepted the client's key. In a large fleet only some engines are asked:
the pool's checks have shown which of them have all models and LoRA adapters between them. Runs on the event loop.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import msgspec
from aiohttp import hdrs, web

from kvmesh.base.loop_lag import timeout_without_lag
from kvmesh.base.throttle import ThrottledLog
from kvmesh.router.admission import MODELS_PATH, NO_ACCESS, Admission
from kvmesh.router.engines.engine import Engine
from kvmesh.router.engines.pool import MODELS_TIMEOUT_S, EnginePool
from kvmesh.router.http.api_keys import Client
from kvmesh.router.http.headers import VIA, to_engine
from kvmesh.router.requests.request_size import count_in

ASKED_MIN: Final = 8
"""So many servers are asked even if their lists are the same: some may fail, or want another key during a rollout."""
CORS: Final = "access-control-"
"""The name prefix of CORS headers, which tell a browser which web pages may read a response."""

log = logging.getLogger(__name__)


@dataclass(slots=True)
class _Listing:
    """One client's request, and what the engines have answered so far."""

    client: Client
    headers: Mapping[str, str]
    cards: dict[str, Any] = field(default_factory=dict)
    cors: dict[str, str] = field(default_factory=dict)

    def add(self, card: Any) -> None:
        """Of a model's cards, keep the one with the longest context."""
        known = self.cards.setdefault(card["id"], card)
        if count_in(card.get("max_model_len")) > count_in(known.get("max_model_len")):
            self.cards[card["id"]] = card


class ModelLister:
    """Lists the models of one router's engines."""

    def __init__(self, engines: EnginePool, admission: Admission) -> None:
        self._engines = engines
        self._admission = admission
        self._warnings = ThrottledLog(log)

    async def answer(self, request: web.Request, client: Client) -> web.Response | None:
        """The models, with the engines' CORS headers. Returns None if no model was listed: the caller then forwards the
        request, so that an engine returns the error."""
        if request.method not in (hdrs.METH_GET, hdrs.METH_HEAD) or VIA in request.headers.get(hdrs.VIA, ""):
            return None

        headers = to_engine(request.headers)
        headers.popall(hdrs.ACCEPT_ENCODING, None)
        listing = _Listing(client, headers)

        servers = [server for server in self._engines.servers() if server.is_up]
        if len(servers) > ASKED_MIN:
            await self._ask_some(servers, listing)
        else:
            await self._ask_all(servers, listing)

        if not listing.cards:
            return None
        return web.json_response({"object": "list", "data": list(listing.cards.values())}, headers=listing.cors)

    async def _ask_some(self, servers: list[Engine], listing: _Listing) -> None:
        """Ask for each model, and once more at other servers for those that are then still missing."""
        await self._engines.read_all_models(listing.client.key)

        asked = _covering(servers)
        await self._ask_all(asked, listing)

        missing = {name for server in asked for name in server.models} - listing.cards.keys()
        if missing:
            others = [server for server in servers if server not in asked and not missing.isdisjoint(server.models)]
            await self._ask_all(_covering(others), listing)

    async def _ask_all(self, servers: Iterable[Engine], listing: _Listing) -> None:
        await asyncio.gather(*(self._ask(server, listing) for server in servers), return_exceptions=True)

    async def _ask(self, server: Engine, listing: _Listing) -> None:
        async with (
            timeout_without_lag(MODELS_TIMEOUT_S),
            self._engines.session.get(server.url + MODELS_PATH, headers=listing.headers) as answer,
        ):
            try:
                for card in msgspec.json.decode(await answer.read(), type=dict[str, Any])["data"]:
                    listing.add(card)
            except (msgspec.DecodeError, KeyError, TypeError):
                if answer.ok:
                    self._warnings.warn(f"/v1/models lacks the models of {server.url}: its list cannot be read")

            if answer.ok:  # the engines of other models may want other keys
                self._admission.note(listing.client, NO_ACCESS, server, answer.status)
            listing.cors |= {name: value for name, value in answer.headers.items() if name.lower().startswith(CORS)}


def _covering(servers: Sequence[Engine]) -> Collection[Engine]:
    """The first `ASKED_MIN` servers, and each one that may list more than those before it: another model, another
    context length, or to other clients."""
    chosen = dict.fromkeys(servers[:ASKED_MIN])
    covered = defaultdict[tuple[int, bool], set[str]](set)
    for server in servers:
        names = covered[server.context_tokens, server.wants_key]
        if not (server.models and names.issuperset(server.models)):
            names.update(server.models)
            chosen[server] = None
    return chosen
