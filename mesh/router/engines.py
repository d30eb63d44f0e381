"""The engines that a router knows, each with its node, its models, and the requests that it has.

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
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Final

import aiohttp
import msgspec
from yarl import URL

from kvmesh.node.addresses import join_host_port
from kvmesh.router.health import FAILED, Attempt, Health
from kvmesh.router.refusal import error_text
from kvmesh.routing.loads import NodeLoad
from kvmesh.routing.sleep import SLEEP_FRESH_S, SleepProbe

CHECK_INTERVAL_S: Final = 5.0
CHECK_INTERVAL_MIN_S: Final = 0.2
"""The shortest time between two checks, even if many requests fail."""
CONNECT_TIMEOUT_S: Final = 2.0
MODELS_TIMEOUT: Final = aiohttp.ClientTimeout(total=2 * CONNECT_TIMEOUT_S, sock_connect=CONNECT_TIMEOUT_S)
UNREACHABLE: Final = (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError)
"""Errors that mean that there is no engine."""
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


@dataclass(eq=False, slots=True)
class Engine:
    """One engine."""

    node: str
    url: str
    running_requests: int = 0
    """Requests sent to this engine whose response is not complete."""
    is_up: bool = True
    """The engine passed its last health check."""
    models: Collection[str] = ()
    """The served model names; empty if unknown."""
    base_models: Collection[str] = ()
    """`models` without the LoRA adapters."""
    is_asleep: bool = False
    """The engine reports that it is asleep or paused."""
    is_released: bool = False
    """A request through this router made the engine release its GPU memory."""
    statuses: Counter[int] = field(default_factory=lambda: Counter({200: 0}))
    """The HTTP statuses of the engine's responses to clients."""
    address: str = ""
    """``IP:PORT``, as gateways name it. Empty until the first check."""
    wants_key: bool = False
    """The engine lists its models only with an API key."""
    read_at: float = -CHECK_INTERVAL_S
    """When its models were last read with a client's key."""
    role: str = "both"
    """"prefill", "decode" or "both", as the engine last reported to its agent: see `disaggregation`."""
    health: dict[str, Health] = field(default_factory=dict)

    @property
    def state(self) -> str:
        """ "up", "asleep" or "down"."""
        return "down" if not self.is_up else "asleep" if self.is_asleep or self.is_released else "up"

    def may_have(self, model: str) -> bool:
        """False if it is known not to serve `model`."""
        return not model or not self.models or model in self.models

    def health_for(self, model: str) -> Health:
        """The engine's health for `model`. All names that it does not serve share one entry: clients may invent any."""
        name = model if model in self.models else ""
        return self.health.get(name) or self.health.setdefault(name, Health())

    def note(self, fault: str) -> None:
        """Set `is_up` after a check or a failed connection, and log a change. `fault`: empty if the engine is up."""
        if self.is_up == bool(fault):
            if fault:
                log.warning("%s on %s is down, so other engines get its requests: %s", self.url, self.node, fault)
            else:
                log.info("%s on %s is up again", self.url, self.node)
                self.health.clear()  # the engine may have restarted
                self.is_released = False
        self.is_up = not fault

    @contextmanager
    def request(self, model: str, *, is_stream: bool = False) -> Iterator[Attempt]:
        """Count a request for `model` as running until the block ends, and then its result."""
        attempt = Attempt(self.health_for(model), time.monotonic(), is_stream=is_stream)
        self.running_requests += 1
        try:
            yield attempt
        finally:
            self.running_requests -= 1
            attempt.end(time.monotonic())


class EnginePool:
    """All engines."""

    def __init__(self, session: aiohttp.ClientSession, backends: Iterable[tuple[str, str]]) -> None:
        """`backends`: node and URL of the engines that are always in the pool."""
        self.session = session
        self.loads: Mapping[str, NodeLoad] = {}
        """What agents last reported, by node."""
        self.has_roles = False
        """Whether some engine only prefills or only decodes."""
        self._backends = dict.fromkeys(backends)
        self._known = {backend: Engine(*backend) for backend in self._backends}
        self.shared_nodes = self._shared_nodes()
        """The nodes with several engines."""
        self._must_check = asyncio.Event()
        self._reading = asyncio.Lock()
        self._sleep = SleepProbe()

    def update_from_agents(self, loads: Mapping[str, NodeLoad]) -> None:
        """Take over the engines that agents report, by node. An engine works without its agent, so it stays in the pool
        for as long as it passes its own check, whether that agent is gone, has restarted or refuses it."""
        self.loads = loads
        keys = self._backends | dict.fromkeys((node, url) for node, load in loads.items() for url in load.engines)
        urls = {url for _, url in keys}  # an agent that starts again may have another name
        keys |= {(engine.node, engine.url): None for engine in self.all() if engine.url not in urls and engine.is_up}
        if not keys.keys() <= self._known.keys():
            self.check_soon()
        self._known = {key: self._known.get(key) or Engine(*key) for key in keys}
        for engine in self.all():
            engine.role = (engine.node in loads and loads[engine.node].role_of(engine.url)) or engine.role
        self.has_roles = any(engine.role != "both" for engine in self.all())
        self.shared_nodes = self._shared_nodes()

    def _shared_nodes(self) -> set[str]:
        return {node for node, engines in Counter(node for node, _ in self._known).items() if engines > 1}

    def load_of(self, engine: Engine) -> NodeLoad | None:
        """The engine's load as its agent last reported it; None if that agent does not respond."""
        return None if (load := self.loads.get(engine.node)) is None else load.of(engine.url)

    def loads_of(self, engines: Mapping[str, Engine]) -> dict[str, NodeLoad]:
        """As `load_of`, by node, for one engine on each node."""
        return {node: load.of(one.url) for node, one in engines.items() if (load := self.loads.get(node)) is not None}

    def has_working_agent(self, engine: Engine) -> bool:
        """Whether the engine's agent stores and fetches chunks, as a handover needs at both ends."""
        return engine.node in self.loads and not self.loads[engine.node].is_draining

    def all(self) -> list[Engine]:
        """All engines, in any order."""
        return list(self._known.values())

    def candidates(self, model: str, excluded: Collection[Engine] = ()) -> dict[str, Engine]:
        """For each node the `eligible` engine with the fewest requests."""
        return {one.node: one for one in sorted(self.eligible(model, excluded), key=lambda one: -one.running_requests)}

    def eligible(self, model: str, excluded: Collection[Engine] = ()) -> list[Engine]:
        """The engines that could take a request for `model`.

        Prefers engines known to serve the model, then those whose models are unknown. If there are none, all are
        candidates, and the chosen one returns the error. Engines that are down, then sleeping, then unhealthy, then
        prefill-only ones are left out as long as others remain."""
        found = self.all()
        if model:
            unknown = (engine for engine in found if not engine.models and engine.is_up)
            found = [engine for engine in found if model in engine.models] or list(unknown) or found
        found = [engine for engine in found if engine not in excluded] if excluded else found
        found = [engine for engine in found if engine.is_up] or found
        found = [engine for engine in found if not (engine.is_asleep or engine.is_released)] or found
        now = time.monotonic()
        found = [engine for engine in found if not (engine.health and engine.health_for(model).rests(now))] or found
        return [engine for engine in found if engine.role != "prefill"] or found

    def prefillers(self, model: str, decoder: Engine, excluded: Collection[Engine] = ()) -> list[Engine]:
        """The working engines that could prefill for `decoder`: those with the role "prefill", or else, if `decoder`
        only decodes, those with "both"."""
        now = time.monotonic()
        found = [
            engine
            for engine in self.all()
            if engine.state == "up" and self.has_working_agent(engine) and not engine.health_for(model).rests(now)
            if engine.may_have(model) and engine not in excluded
        ]
        roles = {"decode": ("prefill", "both"), "both": ("prefill",)}.get(decoder.role, ())
        return next(filter(None, ([one for one in found if one.role == role] for role in roles)), [])

    def has_prefiller(self, model: str) -> bool:
        """Whether an engine has the role "prefill" for `model`, working or not."""
        return any(engine.role == "prefill" and engine.may_have(model) for engine in self.all())

    def least_busy(self, model: str) -> Engine | None:
        """The engine with the fewest requests of those that have the model."""
        return min(self.candidates(model).values(), key=lambda engine: engine.running_requests, default=None)

    def check_soon(self) -> None:
        """Check all engines soon, because one may have died."""
        self._must_check.set()

    async def watch(self) -> None:
        """Health-check all engines periodically. Never returns."""
        while True:
            self._must_check.clear()
            await asyncio.gather(*map(self._check, self.all()))
            await asyncio.sleep(CHECK_INTERVAL_MIN_S)
            with suppress(TimeoutError):
                await asyncio.wait_for(self._must_check.wait(), CHECK_INTERVAL_S)

    async def watch_sleep(self) -> None:
        """Poll whether engines are asleep. Never returns."""
        while True:
            await asyncio.sleep(SLEEP_FRESH_S / 4)
            self._sleep.keep_only(engine.url for engine in self.all() if engine.is_up)
            await asyncio.gather(*(self._ask_sleep(one) for one in self.all() if one.is_up and one.address))

    async def check_now(self, engine: Engine, key: Mapping[str, str]) -> None:
        """Check an engine whose LoRA adapters or state have changed. `key`: the client's API key headers."""
        self._sleep.expire(engine.url)
        await asyncio.gather(self._check(engine, key or None), self._ask_sleep(engine))

    async def _ask_sleep(self, engine: Engine) -> None:
        await self._sleep.ask(self.session, engine.url)
        if (is_asleep := self._sleep.is_asleep(engine.url)) != engine.is_asleep:
            engine.is_asleep = is_asleep
            log.info("%s on %s is %s", engine.url, engine.node, "asleep or paused" if is_asleep else "awake again")

    async def read_models(self, key: Mapping[str, str]) -> None:
        """Read the models of the engines that require an API key, using a client's `key` headers."""
        if key and any(map(_must_read, self.all())):
            async with self._reading:  # concurrent requests wait for the same read
                await asyncio.gather(*(self._check(engine, key) for engine in self.all() if _must_read(engine)))

    async def _check(self, engine: Engine, key: Mapping[str, str] | None = None) -> None:
        try:
            engine.address = await _address(URL(engine.url))
            async with self.session.get(f"{engine.url}/v1/models", timeout=MODELS_TIMEOUT, headers=key) as answer:
                text = await answer.read()
            is_refused = answer.status in (401, 403)
            if answer.status not in FAILED and not is_refused:
                cards = _models(text)
                engine.models = {card.id for card in cards}
                engine.base_models = {card.id for card in cards if card.parent is None}
                if key is not None:
                    engine.read_at = time.monotonic()
            engine.wants_key = is_refused or (key is not None and engine.wants_key)
            engine.note(f"status {answer.status}" if answer.status in FAILED else "")
        except (aiohttp.ClientError, TimeoutError, OSError, ValueError) as error:  # an agent may report any URL
            if not is_own_fault(error):
                engine.note(error_text(error))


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
    resolving = asyncio.get_running_loop().getaddrinfo(url.host, url.port, type=socket.SOCK_STREAM)
    first = min(await asyncio.wait_for(resolving, CONNECT_TIMEOUT_S))  # IPv4 if there are both
    return join_host_port(*first[4][:2])
