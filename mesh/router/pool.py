"""The engines that a router knows, and which of them can take a request.

Engines come from ``--backend`` or from agents (`kvmesh agent --engine`). The router polls each engine's models every
few seconds, so it notices a dead or hung engine before a request goes there. A new or failed engine triggers an
immediate check of all. Engines that support sleep mode are polled for it each second. Runs on the loop.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import socket
import time
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from ipaddress import ip_address
from math import inf
from typing import Final

import aiohttp
import msgspec
from yarl import URL

from kvmesh.node.addresses import join_host_port
from kvmesh.router.engine import Engine
from kvmesh.router.engine_state import STATES, EngineState, State
from kvmesh.router.refusal import error_text
from kvmesh.router.response_reader import FAILED
from kvmesh.router.tagging import TAG_HEADERS
from kvmesh.routing.loads import NO_LOAD, NO_REPORT, SERVED_KEPT_S, NodeLoad
from kvmesh.routing.sleep import SLEEP_FRESH_S, SleepProbe

CHECK_INTERVAL_S: Final = 5.0
CHECK_INTERVAL_MIN_S: Final = 0.2
"""The shortest time between two checks, even if many requests fail."""
CONNECT_TIMEOUT_S: Final = 2.0
MODELS_TIMEOUT: Final = aiohttp.ClientTimeout(total=2 * CONNECT_TIMEOUT_S, sock_connect=CONNECT_TIMEOUT_S)
UNREACHABLE: Final = (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError)
"""Errors that mean that there is no engine."""
LOST_MODELS_MAX: Final = 1024
KEY_HEADERS: Final = ("authorization", "x-api-key")

log = logging.getLogger(__name__)


class ModelCard(msgspec.Struct):
    """A model in an engine's list."""

    id: str
    parent: str | None = None
    """The base model of a LoRA adapter."""


class ModelList(msgspec.Struct):
    """The response of ``/v1/models``. Its other fields are not needed."""

    data: list[ModelCard]


class EnginePool:
    """All engines."""

    def __init__(self, session: aiohttp.ClientSession, backends: Iterable[tuple[str, str]]) -> None:
        """`backends`: node and URL of the engines that are always in the pool."""
        self.session = session
        self.loads: Mapping[str, NodeLoad] = {}
        """What agents last reported, by node."""
        self.has_roles = False
        """Whether some engine only prefills or only decodes."""
        self.changes: Counter[str] = Counter(dict.fromkeys(STATES, 0))
        """How often an engine has entered each state."""
        self._backends = dict.fromkeys(backends)
        self._known = {(node, url, 0): self._new(node, url, 0) for node, url in self._backends}
        self._lost_models: dict[str, float] = {}
        """The models of forgotten engines, and until when they count as known."""
        self._must_check = asyncio.Event()
        self._reading = asyncio.Lock()
        self._sleep = SleepProbe()

    def update_from_agents(self, loads: Mapping[str, NodeLoad]) -> None:
        """Take over the engines that agents report, by node. An engine works without its agent, so it stays in the pool
        until its state is "forgotten", whether that agent is gone, has restarted or refuses it."""
        self.loads, now = loads, time.monotonic()
        listed = [*self._backends, *((node, url) for node, load in loads.items() for url in load.engines)]
        keys = {(node, url, rank): None for node, url in listed for rank in loads.get(node, NO_LOAD).ranks_at(url)}
        urls = {url for _, url in listed}  # an agent that starts again may have another name
        if not keys.keys() <= self._known.keys():
            self.check_soon()
        for key in keys:
            self._known[key] = self._known.get(key) or self._new(*key)
        ranked, named = {url for _, url, rank in self._known if rank}, {(url, rank) for _, url, rank in keys}
        for key, engine in list(self._known.items()):
            load = self.load_of(engine)
            report = None if load is None or load.report is NO_REPORT else load.report
            engine.needs_rank = engine.url in ranked and (report is not None or load is None)
            if load is not None or not engine.is_up:
                engine.tag_header = report.tag_header if report and report.tag_header in TAG_HEADERS else ""
            engine.reports_keys = bool(engine.tag_header) and load is not None
            engine.is_backend = load is None and key[:2] in self._backends
            engine.state.polled(report, now, is_listed=key in keys, has_agent=load is not None)
            is_replaced = key not in keys and (key[1:] in named or (load is not None and engine.url in urls))
            if is_replaced or engine.state.name == "forgotten":
                del self._known[key]
                lost = self._lost_models | dict.fromkeys(() if is_replaced else engine.models, now + SERVED_KEPT_S)
                self._lost_models = dict(list(lost.items())[-LOST_MODELS_MAX:])
            engine.role = (engine.node in loads and loads[engine.node].role_of(engine.url)) or engine.role
        self.has_roles = any(engine.role != "both" for engine in self.all())

    def _new(self, node: str, url: str, rank: int) -> Engine:
        def on_change(state: State, why: str) -> None:
            self.changes[state] += 1
            level = logging.WARNING if state in ("suspect", "down") else logging.INFO
            log.log(level, "%s on %s is %s: %s", engine.name, node, state, why)

        engine = Engine(node, url, rank, state=EngineState(on_change), is_backend=(node, url) in self._backends)
        return engine

    def load_of(self, engine: Engine) -> NodeLoad | None:
        """The engine's load as its agent last reported it; None if that agent does not respond."""
        return None if (load := self.loads.get(engine.node)) is None else load.of(engine.url, engine.rank)

    def loads_of(self, engines: Mapping[str, Engine]) -> dict[str, NodeLoad]:
        """As `load_of`, by node, for one engine on each node."""
        return {node: load for node, one in engines.items() if (load := self.load_of(one)) is not None}

    def has_working_agent(self, engine: Engine) -> bool:
        """Whether the engine's agent stores and fetches chunks, as a handover needs at both ends."""
        return engine.node in self.loads and not self.loads[engine.node].is_draining

    def all(self) -> list[Engine]:
        """All engines, in any order."""
        return list(self._known.values())

    def servers(self) -> list[Engine]:
        """One engine for each URL."""
        return list({engine.url: engine for engine in reversed(self._known.values())}.values())[::-1]

    def ranks_of(self, server: Engine) -> list[Engine]:
        """The engines with the URL of `server`."""
        return [engine for engine in self._known.values() if engine.url == server.url]

    def unavailable_models(self) -> set[str]:
        """The models that this router or an agent has seen, and that no live engine serves."""
        now, engines = time.monotonic(), self.all()
        known = {name for name, until in self._lost_models.items() if until > now}.union(
            *(one.models for one in engines)
        )
        # An engine goes on reporting an adapter that was unloaded.
        known.update(
            name for load in self.loads.values() for name, space in load.serves.items() if " lora " not in space
        )
        live = [engine for engine in engines if engine.is_up and engine.state.name != "leaving"]
        return {name for name in known if not any(engine.may_have(name) for engine in live)}

    def eligible(self, model: str, excluded: Collection[Engine] = (), *, may_probe: bool = True) -> list[Engine]:
        """The engines that could take a request for `model`.

        Prefers engines known to serve the model, then those whose models are unknown. For a model that nobody has seen,
        all are candidates, and the chosen one returns the error. Engines that are down, then sleeping, then suspect,
        then prefill-only ones are left out as long as others remain. `may_probe`: see `EngineState`."""
        found = self.all()
        if model:
            unknown = (engine for engine in found if not engine.models and engine.is_up)
            serving = [engine for engine in found if model in engine.models] or list(unknown)
            found = serving if serving or model in self.unavailable_models() else found
        found = [engine for engine in found if engine.state.name != "leaving" and engine not in excluded]
        found = [engine for engine in found if engine.is_up] or found
        found = [engine for engine in found if engine.state.name != "asleep"] or found
        now = time.monotonic() if may_probe else -inf
        found = [engine for engine in found if engine.state.admits(engine.known_name(model), now)] or found
        return [engine for engine in found if engine.role != "prefill"] or found

    def prefillers(self, model: str, decoder: Engine, excluded: Collection[Engine] = ()) -> list[Engine]:
        """The working engines that could prefill for `decoder`: those with the role "prefill", or else, if `decoder`
        only decodes, those with "both"."""
        now = time.monotonic()
        found = [
            engine
            for engine in self.all()
            if engine.state.admits(engine.known_name(model), now) and self.has_working_agent(engine)
            if engine.may_have(model) and engine not in excluded
        ]
        roles = {"decode": ("prefill", "both"), "both": ("prefill",)}.get(decoder.role, ())
        return next(filter(None, ([one for one in found if one.role == role] for role in roles)), [])

    def has_prefiller(self, model: str) -> bool:
        """Whether an engine has the role "prefill" for `model`, working or not."""
        return any(engine.role == "prefill" and engine.may_have(model) for engine in self.all())

    def check_soon(self) -> None:
        """Check all engines soon, because one may have died."""
        self._must_check.set()

    async def watch(self) -> None:
        """Health-check all engines periodically. Never returns."""
        while True:
            self._must_check.clear()
            await asyncio.gather(*map(self._check, self.servers()))
            await asyncio.sleep(CHECK_INTERVAL_MIN_S)
            with suppress(TimeoutError):
                async with asyncio.timeout(CHECK_INTERVAL_S):  # Python 3.11's wait_for can swallow a cancellation
                    await self._must_check.wait()

    async def watch_sleep(self) -> None:
        """Poll whether engines are asleep. Never returns."""
        while True:
            await asyncio.sleep(SLEEP_FRESH_S / 4)
            self._sleep.keep_only(engine.url for engine in self.all() if engine.is_up)
            await asyncio.gather(*(self._ask_sleep(one) for one in self.servers() if one.is_up and one.address))

    async def check_now(self, engine: Engine, key: Mapping[str, str]) -> None:
        """Check an engine whose LoRA adapters or state have changed. `key`: the client's API key headers."""
        self._sleep.expire(engine.url)
        await asyncio.gather(self._check(engine, key or None), self._ask_sleep(engine))

    async def _ask_sleep(self, engine: Engine) -> None:
        if any(rank.state.name == "leaving" for rank in self.ranks_of(engine)):
            return  # vLLM never answers once its core has stopped, and the open call keeps its server from exiting
        await self._sleep.ask(self.session, engine.url)
        for rank in self.ranks_of(engine):
            rank.state.slept(time.monotonic(), is_asleep=self._sleep.is_asleep(engine.url))

    async def read_models(self, key: Mapping[str, str]) -> None:
        """Read the models of the engines that require an API key, using a client's `key` headers."""
        if key and any(map(_must_read, self.all())):
            async with self._reading:  # concurrent requests wait for the same read
                await asyncio.gather(*(self._check(engine, key) for engine in self.servers() if _must_read(engine)))

    async def _check(self, server: Engine, key: Mapping[str, str] | None = None) -> None:
        """A check with a client's `key` can only add knowledge: its failure may be that client's fault."""
        address, status, cards, is_gone = server.address, 0, [], False
        try:
            address = await _address(URL(server.url))
            async with self.session.get(f"{server.url}/v1/models", timeout=MODELS_TIMEOUT, headers=key) as answer:
                status, cards = answer.status, _models(await answer.read())
            fault = f"status {status}" if status in FAILED else ""
        except (aiohttp.ClientError, TimeoutError, OSError, ValueError) as error:  # an agent may report any URL
            if is_own_fault(error):
                return
            fault, is_gone = error_text(error), isinstance(error, UNREACHABLE)
        for engine in self.ranks_of(server):
            if status == 200:
                engine.models = {card.id for card in cards}
                engine.base_models = {card.id for card in cards if card.parent is None}
                engine.read_at = engine.read_at if key is None else time.monotonic()
            if key is None:
                engine.address, engine.wants_key, engine.is_checked = address, status in (401, 403), True
                engine.state.checked(fault, time.monotonic(), is_gone=is_gone)


def is_own_fault(error: Exception) -> bool:
    """Whether the router itself has run out of descriptors, ports or buffers, so that the engine is not at fault."""
    return getattr(error, "errno", None) in (errno.EMFILE, errno.ENFILE, errno.EADDRNOTAVAIL, errno.ENOBUFS)


def _must_read(engine: Engine) -> bool:
    return engine.is_up and engine.wants_key and time.monotonic() - engine.read_at > CHECK_INTERVAL_S


def _models(text: bytes) -> list[ModelCard]:
    try:
        return msgspec.json.decode(text, type=ModelList).data
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return []


async def _address(url: URL) -> str:
    with suppress(ValueError):
        return join_host_port(str(ip_address(url.host or "")), url.port or 0)
    resolving = asyncio.get_running_loop().getaddrinfo(url.host, url.port, type=socket.SOCK_STREAM)
    async with asyncio.timeout(CONNECT_TIMEOUT_S):
        first = min(await resolving)  # IPv4 if there are both
    return join_host_port(*first[4][:2])
