"""The engines that a router knows, and which of them can take a request.

Engines come from ``--backend`` or from agents (`kvmesh agent --engine`). The router polls each engine's models every
few seconds, so it notices a dead or hung engine before a request goes there. A new or failed engine triggers an
immediate check of all. Engines that support sleep mode are polled for it each second. Checks start a few at a time, so
that checking a large fleet does not delay streaming responses. Runs on the event loop.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import Counter
from collections.abc import Callable, Collection, Coroutine, Iterable, Mapping, Sequence
from contextlib import suppress
from http import HTTPStatus
from math import inf
from typing import Any, Final

import aiohttp
import msgspec
from yarl import URL

from kvmesh.base.limits import STALL_TIMEOUT_S_DEFAULT
from kvmesh.base.loop_lag import LoopLag, timeout_without_lag
from kvmesh.base.throttle import ThrottledLog
from kvmesh.base.tracebacks import drop_tracebacks
from kvmesh.node.scoring import parameters
from kvmesh.node.scoring.node_load import NO_LOAD, NO_REPORT, NodeLoad
from kvmesh.node.scoring.sleep import SLEEP_FRESH_S, SleepProbe
from kvmesh.protocol.engine_report import REFUSAL
from kvmesh.protocol.responses.stats import IS_ROUTER
from kvmesh.router.engines.engine import Engine
from kvmesh.router.engines.engine_state import STATES, EngineState, State
from kvmesh.router.engines.known_models import KnownModels
from kvmesh.router.http.api_keys import REFUSED, AcceptedKeys, Client
from kvmesh.router.http.connections import CONNECT_TIMEOUT_S, UNREACHABLE, address_of, is_cut_off, is_own_fault
from kvmesh.router.http.refusal import error_text
from kvmesh.router.http.response_reader import FAILED
from kvmesh.router.requests.request_size import count_in
from kvmesh.router.requests.tagging import TAG_HEADERS

CHECK_INTERVAL_S: Final = 5.0
CHECK_INTERVAL_MIN_S: Final = 0.2
"""The shortest time between two checks, even if many requests fail."""
LIST_AGE_MAX_S: Final = 2 * CHECK_INTERVAL_S
"""While clients send requests, no engine's list of models gets this old."""
MODELS_TIMEOUT_S: Final = 2 * CONNECT_TIMEOUT_S
CHECKS_AT_ONCE: Final = 4
CHECKS_PAUSE_S: Final = 0.01
"""The pause after each `CHECKS_AT_ONCE` checks have started: 512 engines take 1.3 s."""
MODELS_KEPT_MAX: Final = 64
"""In a large fleet, the most models whose lists of eligible engines are cached between two load reports."""
SHORT_OF_CPU: Final = "the router is short of CPU, which delays all requests: give it a whole core, or add a router"

log = logging.getLogger(__name__)


class ModelCard(msgspec.Struct):
    """A model in an engine's list."""

    id: str
    parent: str | None = None
    """The base model of a LoRA adapter."""
    max_model_len: Any = None


class ModelList(msgspec.Struct):
    """The response of ``/v1/models``. Its other fields are not needed."""

    data: list[ModelCard]


class EnginePool:
    """All engines of one router, with their health checks."""

    def __init__(
        self,
        session: aiohttp.ClientSession,
        backends: Iterable[tuple[str, str]],
        stall_timeout_s: float = STALL_TIMEOUT_S_DEFAULT,
    ) -> None:
        """`backends`: (node, URL) of each statically configured engine, which always stays in the pool.
        `stall_timeout_s`: how long an engine may stall before its open requests are aborted (see `engine_state`)."""
        self.session = session
        self._stall_timeout_s = stall_timeout_s
        self.loads: Mapping[str, NodeLoad] = {}
        """What agents last reported, by node."""
        self.has_roles = False
        """Whether some engine only prefills or only decodes."""
        self.has_mixed_contexts = False
        """Whether engines of one model have had different ``max_model_len``, as during a rollout that raises it."""
        self.changes: Counter[str] = Counter(dict.fromkeys(STATES, 0))
        """How often an engine has entered each state."""

        self.keys = AcceptedKeys()
        self.lag = LoopLag(self._discount_lag)

        self._backends = dict.fromkeys(backends)
        self._known = {(node, url, 0): self._new(node, url, 0) for node, url in self._backends}
        self.models = KnownModels(self._known.values(), lambda: self.loads.values())

        self._must_check = asyncio.Event()
        self._by_url = _by_url(self._known.values())
        self._eligible: dict[tuple[str, frozenset[Engine]], list[Engine]] = {}
        """A cache of `eligible` results, used in a large fleet when no probe is due. Any change clears it."""
        self._suspects: set[Engine] = set()
        self._unassigned_nodes: set[str] = set()

        self._reading: asyncio.Task[None] | None = None
        """The background task, if any, that fetches the engines' model lists with a client's API key."""
        self._models_read = asyncio.Event()
        self._sleep = SleepProbe()
        self._warnings = ThrottledLog(log)

    def update_from_agents(self, loads: Mapping[str, NodeLoad]) -> None:
        """Update the pool from the agents' load reports (`loads`, by node).

        An engine can serve without its agent. So it stays in the pool until its state is "forgotten", even if its agent
        is gone, has restarted or rejects it.
        """
        self.lag.check()
        self.loads = loads
        now = time.monotonic()
        listed = [*self._backends, *((node, url) for node, load in loads.items() for url in load.engines)]
        keys = {(node, url, rank): None for node, url in listed for rank in loads.get(node, NO_LOAD).ranks_at(url)}
        if not keys.keys() <= self._known.keys():
            self.check_soon()
        for key in keys:
            self._known[key] = self._known.get(key) or self._new(*key)

        self._update_engines(keys, now)
        self.has_roles = any(engine.role != "both" for engine in self.all())
        self._by_url = _by_url(self._known.values())
        self._eligible.clear()
        self._warn_of_unassigned_engines()

    def _discount_lag(self, lag_s: float) -> None:
        for engine in self._known.values():
            engine.state.lagged(lag_s, time.monotonic())
        if self.lag.is_lasting:
            self._warnings.warn(SHORT_OF_CPU)

    def _warn_of_unassigned_engines(self) -> None:
        nodes = {node for node, load in self.loads.items() if load.has_unassigned_engines}
        for node in sorted(nodes - self._unassigned_nodes):
            log.warning(
                "the engines on %s cannot be told apart, so they are routed without their own load and chunk keys: set "
                "engine_url in each connector's settings",
                node,
            )
        self._unassigned_nodes = nodes

    def _update_engines(self, listed: Collection[tuple[str, str, int]], now: float) -> None:
        """Apply the reports, and remove replaced and forgotten engines.

        `listed`: (node, URL, rank) of each engine that ``--backend`` or an agent's report lists.
        """
        listed_urls = {url for _, url, _ in listed}  # an agent that restarts may have another name
        listed_ranks = {(url, rank) for _, url, rank in listed}
        ranked_urls = {url for _, url, rank in self._known if rank}

        for key, engine in list(self._known.items()):
            load = self.load_of(engine)
            self._apply_report(engine, load, now, is_listed=key in listed, has_ranks=engine.url in ranked_urls)

            has_successor = key[1:] in listed_ranks or (load is not None and engine.url in listed_urls)
            has_moved = self.loads.get(engine.node, NO_LOAD).url_of(engine.url, engine.rank) != engine.url
            if key not in listed and (has_successor or has_moved):
                self._remove(key, (), now)
            elif engine.state.name == "forgotten":
                self._remove(key, engine.models, now)

            if engine.node in self.loads:
                engine.role = self.loads[engine.node].role_of(engine.url) or engine.role

    def _apply_report(
        self, engine: Engine, load: NodeLoad | None, now: float, *, is_listed: bool, has_ranks: bool
    ) -> None:
        """Update an engine from its load report. `load` is None if the engine's agent does not respond."""
        report = None if load is None or load.report is NO_REPORT else load.report
        engine.needs_rank = has_ranks and (report is not None or load is None)
        if load is not None or not engine.is_up:
            engine.tag_header = report.tag_header if report and report.tag_header in TAG_HEADERS else ""
            engine.hint_header = report.hint_header if report and report.hint_header in TAG_HEADERS else ""
        engine.reports_keys = bool(engine.tag_header) and load is not None
        engine.shares_nothing = report is not None and report.has_notice(REFUSAL)
        engine.is_backend = load is None and (engine.node, engine.url) in self._backends

        engine.state.polled(report, now, is_listed=is_listed, has_agent=load is not None)
        engine.give_up_requests(now, self._stall_timeout_s)

    def _remove(self, key: tuple[str, str, int], lost_models: Iterable[str], now: float) -> None:
        engine = self._known.pop(key)
        engine.state.stop_reporting()
        self._suspects.discard(engine)
        self.models.lose(lost_models, now)

    def _new(self, node: str, url: str, rank: int) -> Engine:
        def update_suspects() -> None:
            self._eligible.clear()
            if engine.state.name == "suspect" or (engine.state.name == "up" and engine.state.failing_adapters):
                self._suspects = self._suspects | {engine}
            else:
                self._suspects = self._suspects - {engine}

        def on_adapters(failing: list[str]) -> None:
            update_suspects()
            if failing:
                log.warning("%s on %s fails the requests for the LoRA adapters %.200r", engine.name, node, failing)

        def on_change(state: State, why: str) -> None:
            self.changes[state] += 1
            update_suspects()
            if state == "down":
                engine.is_new = True
                engine.lists_openly = False
                engine.key_hint = "none"
                engine.account.gpu.clear()

            level = logging.WARNING if state in ("suspect", "down") else logging.INFO
            log.log(level, "%s on %s is %s: %s", engine.name, node, state, why)

        health = EngineState(on_change, on_adapters)
        engine = Engine(node, url, rank, state=health, is_backend=(node, url) in self._backends)
        engine.wants_key = self.keys.are_required  # until its first check
        return engine

    def load_of(self, engine: Engine) -> NodeLoad | None:
        """The engine's load as its agent last reported it; None if that agent does not respond."""
        load = self.loads.get(engine.node)
        return None if load is None else load.of(engine.url, engine.rank)

    def base_models_of(self, engine: Engine) -> Collection[str]:
        """The engine's base models, as it lists them or its agent reports them. If unknown, the one name ""."""
        return engine.base_models or (self.load_of(engine) or NO_LOAD).base_models or ("",)

    def has_working_agent(self, engine: Engine) -> bool:
        """Whether the engine's agent responds and is not draining. A handover needs this at both ends."""
        return engine.node in self.loads and not self.loads[engine.node].is_draining

    def all(self) -> list[Engine]:
        """All engines, in any order."""
        return list(self._known.values())

    def servers(self) -> list[Engine]:
        """One engine for each URL."""
        return [ranks[0] for ranks in self._by_url.values()]

    def ranks_of(self, server: Engine) -> list[Engine]:
        """The engines with the URL of `server`."""
        return self._by_url.get(server.url, [])

    def eligible(self, model: str, excluded: Collection[Engine] = (), *, may_probe: bool = True) -> list[Engine]:
        """The engines that could take a request for `model`.

        Prefers engines known to serve the model, then those whose models are unknown. For a model that nobody has seen,
        all are candidates, and the chosen one returns the error. Stalled engines are always excluded. Then engines that
        are down, asleep, suspect and prefill-only are filtered out in that order, each only if other engines remain.

        `may_probe`: the request may go to a suspect engine as a probe (see `EngineState`).

        The returned list may be cached, so do not mutate it.
        """
        now = time.monotonic() if may_probe else -inf
        is_probe_due = any(engine.state.wants_probe(engine.known_name(model), now) for engine in self._suspects)
        if len(self._known) <= parameters.DEFAULT.compared_engines_max or is_probe_due:
            return self._find_eligible(model, excluded, now)

        key = model, frozenset(excluded)
        engines = self._eligible.get(key) or self._find_eligible(model, key[1], now)
        if len(self._eligible) < MODELS_KEPT_MAX:
            self._eligible[key] = engines
        return engines

    def has_ready(self, model: str, excluded: Collection[Engine]) -> bool:
        """Whether a request for `model` has an engine in the state "up"."""
        listing = (engine for engine in self._known.values() if not model or model in engine.models)
        return _has_up(listing, excluded) or _has_up(self.serving(model), excluded)

    def why_unavailable(self, model: str) -> str:
        """Text for a client's error message: the state of one unavailable engine of `model`, and its cause. It names
        the engine's node, not its address. Empty if all are up."""
        unavailable = [engine for engine in self.all() if engine.may_have(model) and engine.state.name != "up"]
        if not unavailable:
            return ""

        last = unavailable[-1]
        return f"{last.node} is {last.state.name}: {last.state.why}"

    def _find_eligible(self, model: str, excluded: Collection[Engine], now: float) -> list[Engine]:
        engines = [
            engine
            for engine in self.serving(model)
            if engine.state.name != "leaving" and engine not in excluded and not engine.state.has_stalled
        ]
        return _preferred(engines, model, now)

    def serving(self, model: str) -> list[Engine]:
        """The engines that serve `model`, or else those that may. For a model that nobody has seen, all engines."""
        engines = self.all()
        if not model:
            return engines

        serving = [engine for engine in engines if model in engine.models]
        serving = serving or [engine for engine in engines if not engine.models and engine.is_up]
        if serving or model in self.models.unavailable():
            return serving
        return engines

    def prefillers(self, model: str, decoder: Engine, excluded: Collection[Engine] = ()) -> list[Engine]:
        """The working engines that could prefill for `decoder`: those with the role "prefill", or else, if `decoder`
        only decodes, those with "both"."""
        now = time.monotonic()
        working = [
            engine
            for engine in self.all()
            if engine.state.admits(engine.known_name(model), now) and self.has_working_agent(engine)
            if engine.may_have(model) and engine not in excluded and not engine.shares_nothing
        ]

        roles = {"decode": ("prefill", "both"), "both": ("prefill",)}.get(decoder.role, ())
        for role in roles:
            with_role = [engine for engine in working if engine.role == role]
            if with_role:
                return with_role
        return []

    def has_prefiller(self, model: str) -> bool:
        """Whether an engine has the role "prefill" for `model`, working or not."""
        return any(engine.role == "prefill" and engine.may_have(model) for engine in self.all())

    def check_soon(self) -> None:
        """Check all engines soon, because one may have died."""
        self._must_check.set()

    async def check(self, servers: Sequence[Engine]) -> None:
        """Health-check these servers now."""
        await _paced(self._check, servers)

    async def watch(self) -> None:
        """Health-check all engines periodically. Never returns."""
        while True:
            self._must_check.clear()
            await self.check(self.servers())
            await asyncio.sleep(CHECK_INTERVAL_MIN_S)
            with suppress(TimeoutError):
                async with asyncio.timeout(CHECK_INTERVAL_S):
                    await self._must_check.wait()

    async def watch_sleep(self) -> None:
        """Poll whether engines are asleep. Never returns."""
        while True:
            await asyncio.sleep(SLEEP_FRESH_S / 4)
            self._sleep.keep_only(engine.url for engine in self.all() if engine.is_up)

            due = set(self._sleep.due(server.url for server in self.servers() if server.is_up and server.address))
            servers = [server for server in self.servers() if server.url in due or server.state.name == "asleep"]
            await _paced(self._ask_sleep, servers)

    async def check_now(self, engine: Engine, key: Mapping[str, str]) -> None:
        """Check an engine whose LoRA adapters or state have changed. `key`: the client's API key headers."""
        self._sleep.expire(engine.url)
        await asyncio.gather(self._check(engine, key or None, has_changed=True), self._ask_sleep(engine))

    async def _ask_sleep(self, engine: Engine) -> None:
        if any(rank.state.name == "leaving" for rank in self.ranks_of(engine)):
            return  # vLLM never responds once its core has stopped, and the open call keeps its server from exiting
        await self._sleep.ask(self.session, engine.url)
        for rank in self.ranks_of(engine):
            rank.state.slept(time.monotonic(), is_asleep=self._sleep.is_asleep(engine.url))

    async def read_models(self, key: Mapping[str, str], model: str, excluded: Collection[Engine] = ()) -> None:
        """Fetch the model lists of engines that require an API key in the background, using a client's `key` headers.
        Blocks only while a list may show the only live engine of `model` outside `excluded`."""
        has_started = False
        while key and any(map(_must_read, self._known.values())):
            if self._reading is None and has_started:
                return
            if self._reading is None:  # an earlier fetch may have used a wrong key, so run one with ours too
                self._reading = asyncio.create_task(self._read_models(key))
                has_started = True

            if not model or not self._may_be_unlisted(model, excluded):
                return
            await self._models_read.wait()

    async def read_all_models(self, key: Mapping[str, str]) -> None:
        """As `read_models`, but blocks while any list is old, as it is if no client has sent that engine's key."""
        if key and self.keys.are_required:
            await self._wait_for_old_lists()  # a fetch that is running may have a wrong key
            await self.read_models(key, "")
            await self._wait_for_old_lists()

    async def _wait_for_old_lists(self) -> None:
        if self._reading is not None and any(_must_read(engine, LIST_AGE_MAX_S) for engine in self._known.values()):
            await asyncio.wait([self._reading])

    def _may_be_unlisted(self, model: str, excluded: Collection[Engine]) -> bool:
        """Whether an unread list may have `model`. If its engines are gone, only a new one can have replaced them."""
        engines = self._known.values()
        if _has_up((engine for engine in engines if model in engine.models), excluded):
            return False

        is_known = self.models.is_known(model)
        return any(_must_read(engine) and (engine.is_new or not is_known) for engine in engines)

    async def close(self) -> None:
        """Cancel the background fetch of the engines' model lists, if one is running."""
        reading = self._reading
        if reading is not None:
            reading.cancel()
            await asyncio.wait([reading])

    async def _read_models(self, key: Mapping[str, str]) -> None:
        async def read(server: Engine) -> None:
            await self._check(server, key)
            self._wake_readers()

        try:
            await _paced(read, list(filter(_must_read, self.servers())))
        finally:
            self._reading = None
            self._wake_readers()

    def _wake_readers(self) -> None:
        self._models_read.set()
        self._models_read = asyncio.Event()

    async def _check(self, server: Engine, key: Mapping[str, str] | None = None, *, has_changed: bool = False) -> None:
        """Health-check a server, and fetch its model list.

        `key`: a client's API key headers. Such a check updates only the model list, not the engine's health, because a
            failure may be that client's fault.
        `has_changed`: a request through this router has just changed the server's LoRA adapters.
        """
        address = server.address
        status = 0
        cards: list[ModelCard] = []
        is_gone = is_silent = False
        try:
            address = await address_of(URL(server.url))
            async with (
                timeout_without_lag(MODELS_TIMEOUT_S),
                self.session.get(f"{server.url}/v1/models", headers=key) as answer,
            ):
                cards = _models(await answer.read())
                status = answer.status
            fault = f"status {status}" if status in FAILED else ""
        except (aiohttp.ClientError, TimeoutError, OSError, ValueError) as error:  # an agent may report any URL
            drop_tracebacks(error)
            # A router that is out of file descriptors, say, has learned nothing about the engine.
            if is_own_fault(error):
                return
            fault = error_text(error)
            is_gone = isinstance(error, UNREACHABLE)
            is_silent = is_cut_off(error)

        if status == HTTPStatus.LOOP_DETECTED:
            fault = IS_ROUTER
        elif not (fault or cards) and self._must_list_models(server, status):
            fault = f"/v1/models lists nothing (status {status}): no engine has this URL; check --engine and engine_url"
        if status == 200 and not has_changed:
            self._warn_of_missing_adapters(server, cards)

        if key is None:
            self._note_wants_key(server, status)
        for engine in self.ranks_of(server):
            if status == 200:
                self._set_models(engine, cards)
                if key is not None:
                    engine.read_at = time.monotonic()
            if key is None:
                engine.address = address
                engine.is_checked = True
                engine.state.checked(fault, time.monotonic(), is_gone=is_gone, is_cut_off=is_silent)
        # A server that lists its models to anyone proves nothing about the key.
        if key and status == 200 and server.wants_key and not server.lists_openly:
            self.keys.accept(Client(key), self.base_models_of(server), time.monotonic())

    def _note_wants_key(self, server: Engine, status: int) -> None:
        """Learn from the status of ``/v1/models``. An engine that does not respond still wants its key."""
        if not status or status in FAILED:
            return

        for engine in self.ranks_of(server):
            engine.wants_key = status in REFUSED or engine.lists_openly
        if server.wants_key != self.keys.are_required:
            self.keys.are_required = any(engine.wants_key for engine in self._known.values())

    def _must_list_models(self, server: Engine, status: int) -> bool:
        """Whether a response to ``/v1/models`` without a model shows that `server` is no API server. It may be a web
        page, or one of SGLang's further hosts, which answer only health checks (``launch_dummy_health_check_server``).

        A custom engine may lack that path. So this holds only if other servers list its model, and never for a
        ``--backend``. If it reports no model, it takes a 404 while others list any. Other statuses say nothing about
        a server that has listed models before: a proxy may limit its rate.
        """
        if status in (401, 403) or any(url == server.url for _, url in self._backends):
            return False

        listed = {model for engine in self._known.values() for model in engine.models}
        reported = (self.load_of(server) or NO_LOAD).serves
        if status == 404:
            return not listed.isdisjoint(reported or listed)
        return not server.models and not listed.isdisjoint(reported)

    def _set_models(self, engine: Engine, cards: list[ModelCard]) -> None:
        models = {card.id for card in cards}
        if models != engine.models:
            self._eligible.clear()
            self.models.unload(set(engine.models) - models)
            if any(other.is_checked and not (other.models or other.wants_key) for other in self._known.values()):
                self.check_soon()  # `_must_list_models` may now hold for it

        engine.models = models
        engine.base_models = {card.id for card in cards if card.parent is None}
        engine.is_new = False
        self.models.note_list(engine)
        engine.state.listed(models, time.monotonic())

        context_tokens = max((count_in(card.max_model_len) for card in cards), default=0)
        if context_tokens != engine.context_tokens:
            engine.context_tokens = context_tokens
            self._compare_contexts(engine)

    def _compare_contexts(self, engine: Engine) -> None:
        for model in engine.base_models:
            limits = {other.context_tokens for other in self._known.values() if model in other.base_models} - {0}
            if len(limits) > 1:
                self.has_mixed_contexts = True
                self._warnings.warn(
                    f"the engines of {model!r:.200} have a max_model_len from {min(limits)} to {max(limits)}: "
                    "long prompts go only to some of them"
                )

    def _warn_of_missing_adapters(self, server: Engine, cards: list[ModelCard]) -> None:
        """Warn if `server` lacks LoRA adapters that it or its peers had: a restart drops adapters loaded at runtime."""
        listed = {card.id for card in cards}
        peers = []
        if server.is_new:
            peers = [peer for peer in self.servers() if not listed.isdisjoint(peer.base_models)]

        expected = {name for engine in (server, *peers) for name in engine.models if name not in engine.base_models}
        missing = sorted(expected - listed)
        if missing:
            log.warning(
                "%s on %s lacks the LoRA adapters %.200r, which it or its peers had: load them again, or start engines "
                "with --lora-modules",
                server.name,
                server.node,
                missing,
            )


def _preferred(engines: list[Engine], model: str, now: float) -> list[Engine]:
    """Leave out engines that are down, then sleeping, suspect and prefill-only ones, each only if others remain."""
    engines = [engine for engine in engines if engine.is_up] or engines
    engines = [engine for engine in engines if engine.state.name != "asleep"] or engines
    engines = [engine for engine in engines if engine.state.admits(engine.known_name(model), now)] or engines
    return [engine for engine in engines if engine.role != "prefill"] or engines


def _has_up(engines: Iterable[Engine], excluded: Collection[Engine]) -> bool:
    return any(engine.state.name == "up" and engine not in excluded for engine in engines)


async def _paced(check: Callable[[Engine], Coroutine[Any, Any, None]], engines: Sequence[Engine]) -> None:
    """Run `check` on all engines concurrently, starting them in batches of `CHECKS_AT_ONCE`."""
    async with asyncio.TaskGroup() as checks:
        for number, engine in enumerate(engines):
            if number and not number % CHECKS_AT_ONCE:
                await asyncio.sleep(CHECKS_PAUSE_S)
            checks.create_task(check(engine))


def _by_url(engines: Iterable[Engine]) -> dict[str, list[Engine]]:
    ranks: dict[str, list[Engine]] = {}
    for engine in engines:
        ranks.setdefault(engine.url, []).append(engine)
    return ranks


def _must_read(engine: Engine, age_s: float = CHECK_INTERVAL_S) -> bool:
    is_guarded = engine.wants_key and not engine.lists_openly
    return engine.is_up and is_guarded and time.monotonic() - engine.read_at > age_s


def _models(text: bytes) -> list[ModelCard]:
    try:
        return msgspec.json.decode(text, type=ModelList).data
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return []
