"""Keeps a request that crashes engines from crashing more than `DEATHS_MAX`, however often its client repeats it.

Clients repeat a request unchanged, so it is known by a digest of its body. When it fails at an engine, the router finds
out whether that engine has died. Until it knows, and while a repeat is running, the engine is *at risk*.

- A request's deaths and the engines at risk are together at most `DEATHS_MAX`. It waits rather than risk another.
- Its last try goes to an engine that has just been seen alive, and that runs no other request's last try. So the
  innocent requests that were beside it twice do not meet it again.
- After the last death it is refused, and those deaths no longer count against other requests.
- A complete response clears it. So do `REMEMBERED_S` without a death.

Runs on the event loop.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import time
from collections import Counter
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import Final, NamedTuple, Self

import aiohttp
from aiohttp import web
from xxhash import xxh3_128

from kvmesh.base.bounded import BoundedDict
from kvmesh.base.loop_lag import timeout_without_lag
from kvmesh.base.supervisor import report_error
from kvmesh.base.tasks import spawn
from kvmesh.base.tracebacks import drop_tracebacks
from kvmesh.router.engines.engine import Engine
from kvmesh.router.engines.pool import MODELS_TIMEOUT_S
from kvmesh.router.http.connections import HOST_GONE_S, is_cut_off, is_own_fault
from kvmesh.router.http.refusal import refusal
from kvmesh.router.http.response_reader import FAILED

DEATHS_MAX: Final = 3
REMEMBERED_S: Final = 600.0
SUSPECTS_MAX: Final = 16_384
"""A crash makes a suspect of each request that the engine had."""
WAIT_STEP_S: Final = 0.1
BOUNDARIES_MAX: Final = 256
BOUNDARY_BYTES_MAX: Final = 74
"""Of a multipart form, with its dashes and the line's end (RFC 2046, 5.1.1)."""
FATAL: Final = (
    f"{DEATHS_MAX} engines have crashed while they served this request, so the router refuses it for "
    f"{REMEMBERED_S / 60:g} minutes: change it, and see the engines' logs"
)
_SEED: Final = secrets.randbits(64)

log = logging.getLogger(__name__)


DYING_S: Final = 7.0
"""vLLM's API server exits up to 5 s after its core has died (``watchdog_loop``)."""
HEALTH: Final = "/health"
_CUT_OFF: Final = -1


async def is_dead(session: aiohttp.ClientSession, engine: Engine) -> bool:
    """Whether an engine fails its own health check now.

    vLLM's ``/health`` fails as soon as its core is dead, and its API server exits a little later. SGLang exits as a
    whole.
    """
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


def digest_of(path: str, body: bytes) -> bytes:
    """Names a request and its repeats; empty without a body. SDKs draw a new boundary each time they send a form."""
    if not body:
        return b""

    digest = xxh3_128(path.encode(errors="replace"), _SEED)
    view = memoryview(body)
    start = 0
    if body.startswith(b"--") and (boundary_bytes := body.find(b"\r\n", 0, BOUNDARY_BYTES_MAX)) > 0:
        for _ in range(BOUNDARIES_MAX):
            end = body.find(body[:boundary_bytes], start)
            if end < 0:
                break
            digest.update(view[start:end])
            start = end + boundary_bytes

    digest.update(view[start:])
    return digest.digest()


class _Death(NamedTuple):
    url: str
    at: float


@dataclass(eq=False, slots=True)
class Suspect:
    """A request that has failed at an engine."""

    digest: bytes
    deaths: list[_Death] = field(default_factory=list)
    running: Counter[str] = field(default_factory=Counter)
    """Its repeats, by their engines' URLs."""
    unjudged: Counter[str] = field(default_factory=Counter)
    """Its failures at engines that may have died."""

    @property
    def at_risk(self) -> set[str]:
        """The URLs of the engines that it may yet turn out to have crashed."""
        return self.running.keys() | self.unjudged.keys()

    @property
    def is_fatal(self) -> bool:
        """Whether it is refused."""
        return len(self.deaths) >= DEATHS_MAX

    @property
    def is_over(self) -> bool:
        """Whether nothing counts against it any more."""
        return time.monotonic() - self.deaths[-1].at > REMEMBERED_S if self.deaths else not self.at_risk

    @property
    def has_last_try(self) -> bool:
        """Whether one more death may be its last."""
        return len(self.deaths) + len(self.unjudged) >= DEATHS_MAX - 1


class Crashes:
    """The requests under which engines have died. `session` must not reuse connections."""

    def __init__(self, session: aiohttp.ClientSession) -> None:
        self.session = session
        self.last_tries: set[Trial] = set()
        self._suspects: BoundedDict[bytes, Suspect] = BoundedDict(SUSPECTS_MAX)
        self._tasks: set[asyncio.Task[None]] = set()

    async def close(self) -> None:
        """Cancel the health checks."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def suspect(self, digest: bytes) -> Suspect | None:
        """Set if a request may have crashed an engine. It must then reach one engine at a time, within a `Trial`."""
        suspect = self._suspects.get(digest)
        if suspect is not None and suspect.is_over:
            self.clear(suspect)
            return None
        return suspect

    async def spared(self, digest: bytes, usable: Callable[[], Collection[Engine]]) -> set[Engine] | web.Response:
        """The engines that a request's next try must avoid, or its refusal. Waits while these are all `usable` ones.
        The caller enters the `Trial` before it awaits anything else."""
        while (suspect := self.suspect(digest)) is not None:
            if suspect.is_fatal:
                return refusal(422, FATAL, is_public=True)

            engines = usable()
            spared = self._spared(suspect, engines)
            if len(spared) < len(engines) or not engines:
                return spared
            await asyncio.sleep(WAIT_STEP_S)
        return set()

    def add(self, digest: bytes) -> Suspect:
        """Make a request a suspect. `judge` must follow."""
        suspect = Suspect(digest)
        self._suspects.put(digest, suspect)
        return suspect

    def clear(self, suspect: Suspect) -> None:
        """Forget a suspect."""
        if self._suspects.get(suspect.digest) is suspect:
            del self._suspects[suspect.digest]

    def judge(self, suspect: Suspect, engine: Engine, *, trusts_health: bool) -> None:
        """Find out in the background whether a failure has been the engine's death, and count it if so."""
        death = _Death(engine.url, time.monotonic())

        async def find_out() -> None:
            try:
                if await has_died(self.session, engine, trusts_health=trusts_health):
                    self._count(suspect, death)
            finally:
                suspect.unjudged -= Counter((engine.url,))
            if suspect.is_over:
                self.clear(suspect)

        suspect.unjudged[engine.url] += 1
        spawn(find_out(), self._tasks).add_done_callback(report_error)

    def _spared(self, suspect: Suspect, engines: Collection[Engine]) -> set[Engine]:
        at_risk = suspect.at_risk
        if len(suspect.deaths) + len(at_risk) >= DEATHS_MAX:
            return {engine for engine in engines if engine.url not in at_risk}
        if not suspect.has_last_try:
            return set()

        taken = {trial.engine.url for trial in self.last_tries if trial.digest != suspect.digest}
        return {engine for engine in engines if engine.url in taken}

    def _count(self, suspect: Suspect, death: _Death) -> None:
        if suspect.is_fatal or _is_among(death, suspect.deaths):
            return

        suspect.deaths.append(death)
        if len(suspect.deaths) == DEATHS_MAX:
            urls = ", ".join(url for url, _ in suspect.deaths)
            log.warning("one request has crashed the engines %s: it is refused for %g s", urls, REMEMBERED_S)
            for other in self._suspects.values():
                if not other.is_fatal:
                    other.deaths = [theirs for theirs in other.deaths if not _is_among(theirs, suspect.deaths)]


class Trial:
    """One try of a request. If it is a suspect's, its engine is at risk until the ``with`` block exits."""

    __slots__ = ("_crashes", "_has_failed", "_is_repeat", "_suspect", "digest", "engine")

    def __init__(self, crashes: Crashes, digest: bytes, engine: Engine) -> None:
        self.digest = digest
        self.engine = engine
        self._crashes = crashes
        self._suspect = crashes.suspect(digest)
        self._is_repeat = self._suspect is not None
        self._has_failed = False

    async def finds_engine_dead(self) -> bool:
        """Before a last try: whether the engine is dead already, which must not count against the request."""
        return self in self._crashes.last_tries and await is_dead(self._crashes.session, self.engine)

    def failed(self, engine: Engine, *, trusts_health: bool = True) -> None:
        """Record that the request has failed at `engine`, which may have processed it. See `has_died`."""
        self._has_failed = True
        if self._suspect is None:
            if not self.digest or self._crashes.suspect(self.digest) is not None:
                return  # equal requests that ran side by side, as on a host that fails, are no repeats
            self._suspect = self._crashes.add(self.digest)
        self._crashes.judge(self._suspect, engine, trusts_health=trusts_health)

    def succeeded(self) -> None:
        """Record that the request has had its complete response."""
        if self._suspect is not None and not self._has_failed:
            self._crashes.clear(self._suspect)

    def __enter__(self) -> Self:
        if self._suspect is not None:
            self._suspect.running[self.engine.url] += 1
            if self._suspect.has_last_try:
                self._crashes.last_tries.add(self)
        return self

    def __exit__(self, *_: object) -> None:
        if self._suspect is not None and self._is_repeat:
            self._suspect.running -= Counter((self.engine.url,))
            self._crashes.last_tries.discard(self)


def _is_among(death: _Death, deaths: Collection[_Death]) -> bool:
    return any(other.url == death.url and abs(other.at - death.at) < DYING_S for other in deaths)
