"""Control requests, which change or query one engine's state. Load balancing would send them to an arbitrary engine.

| request (see `paths`) | goes to |
|---|---|
| any but inference and stored responses, with ``x-kvmesh-node`` | the engine of that node, or with that URL |
| load or unload a LoRA adapter | all engines of the model |
| any other change: sleep, pause, reset, update weights | all engines with ``--control-all``; else it is refused |
| a question, such as ``/metrics`` or ``/is_paused`` | none: the refusal says where to ask |
| an unknown path, unless it is a GET or names a served model | none: it may change an engine |

If there is only one engine, it gets every control request. A call goes to no engine unless all of its targets accept
the client's API key. Runs on the event loop.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection, Mapping, Sequence
from typing import Final, NamedTuple

import aiohttp
import msgspec
from aiohttp import hdrs, web
from yarl import URL

from kvmesh.prompts.upload import upload_of
from kvmesh.router.admission import NEEDS_KEY, Admission
from kvmesh.router.engines.engine import Engine
from kvmesh.router.engines.pool import EnginePool
from kvmesh.router.http.api_keys import Client, key_in
from kvmesh.router.http.headers import passed, to_engine
from kvmesh.router.http.refusal import error_text, hide_details, refusal
from kvmesh.router.requests import paths
from kvmesh.router.requests.stored_responses import id_in_path

NODE_HEADER: Final = "x-kvmesh-node"
SAFE_METHODS: Final = (hdrs.METH_GET, hdrs.METH_HEAD, hdrs.METH_OPTIONS)
_RELEASES: Final = {"/release_memory_occupation": True, "/resume_memory_occupation": False}
"""SGLang does not report that it has released its memory, so the router tracks these calls."""
NAMES_SHOWN_MAX: Final = 8


class Call(NamedTuple):
    """A request."""

    method: str
    target: str
    """The path with the query."""
    headers: Mapping[str, str]
    body: bytes

    @property
    def path(self) -> str:
        """The path without the query."""
        return paths.normalized(self.target)

    @property
    def client(self) -> Client:
        """Its sender."""
        return Client(key_in(self.headers), self.method, self.target.partition("?")[0])


class _Adapter(msgspec.Struct):
    lora_name: str = ""
    model: str = ""
    """kvmesh's own field: the base model, needed if the engines serve several."""


def is_control(method: str, target: str) -> bool:
    """Whether a request is a control call. Any engine can respond to a browser's ``OPTIONS``."""
    return method != hdrs.METH_OPTIONS and paths.is_control(paths.normalized(target))


class Control:
    """Forwards control calls to their target engines. `session` must not reuse connections."""

    def __init__(
        self, engines: EnginePool, admission: Admission, session: aiohttp.ClientSession, *, reaches_all: bool
    ) -> None:
        self._engines = engines
        self._admission = admission
        self._session = session
        self._reaches_all = reaches_all

    async def call(self, call: Call, engines: Sequence[Engine]) -> web.Response:
        """Forward `call` to its targets among `engines` (not empty), and return the response for the client."""
        client = call.client
        closed = set(await self._admission.closed(client, engines))
        targets = self._targets(call, engines, closed)
        if isinstance(targets, web.Response):
            return self._for_client(targets, client)

        response = await self._call(call, client, targets)
        if not closed.isdisjoint(targets):
            response.headers.popall(NODE_HEADER, None)
            hide_details(response)
        return response

    async def only_server(self, call: Call, model: str, engines: Sequence[Engine]) -> Engine | web.Response | None:
        """The one of `engines` that a request must go to, or its refusal. None if it may be balanced. This is for the
        requests that are forwarded, and so may stream: all for which the router does not `call` engines itself."""
        path = call.path
        if path in paths.INFERENCE or id_in_path(path) or call.method == hdrs.METH_OPTIONS or not engines:
            return None
        if not call.headers.get(NODE_HEADER) and self._may_balance(call, model):
            return None

        closed = set(await self._admission.closed(call.client, engines))
        targets = _named(call, engines, closed)
        if targets is None:
            why = "this call may change an engine, and there are several"
            targets = refusal(400, f"{why}: {_hint(engines, closed)}")
        return self._for_client(targets, call.client) if isinstance(targets, web.Response) else targets[0]

    def _may_balance(self, call: Call, model: str) -> bool:
        if paths.is_known(call.path):
            return not paths.is_control(call.path)
        return call.method in SAFE_METHODS or self._engines.models.is_known(model)

    def _for_client(self, refused: web.Response, client: Client) -> web.Response:
        if self._engines.keys.knows(client):
            return refused
        return refusal(401, f"{NEEDS_KEY}; if there are several, also the header {NODE_HEADER}", is_public=True)

    async def _call(self, call: Call, client: Client, targets: Sequence[Engine]) -> web.Response:
        refusals = await asyncio.gather(*(self._refusal_at(engine, client) for engine in targets))
        for refused in refusals:
            if refused is not None and refused.status == web.HTTPUnauthorized.status_code:
                return refused

        async def send(engine: Engine, refused: web.Response | None) -> web.Response:
            return await self._send(call, engine) if refused is None else refused

        responses = await asyncio.gather(*map(send, targets, refusals))
        failures = [
            f"{engine.node} ({response.status})"
            for engine, response in zip(targets, responses, strict=True)
            if response.status >= 400
        ]
        if failures and len({response.status for response in responses}) > 1:
            done = len(targets) - len(failures)
            return refusal(
                502, f"the call succeeded on {done} of {len(targets)} engines; it failed on {_listed(failures)}"
            )

        responses[0].headers[NODE_HEADER] = _listed([engine.node for engine in targets])
        return responses[0]

    def _targets(
        self, call: Call, engines: Sequence[Engine], closed: Collection[Engine]
    ) -> Sequence[Engine] | web.Response:
        named = _named(call, engines, closed)
        if named is not None:
            return named

        path = call.path
        hint = _hint(engines, closed)
        if path == "/metrics":
            return refusal(404, f"the router's metrics are at its --http-port. Scrape each engine itself, or {hint}")
        if path in paths.QUESTIONS:
            return refusal(400, f"there are several engines: {hint}")

        up = [engine for engine in engines if engine.is_up] or engines
        if path in (*paths.LOADS_ADAPTER, *paths.UNLOADS_ADAPTER):
            return _for_adapter(call, [engine for engine in up if engine not in closed] or up, hint)
        if self._reaches_all:
            return up
        return refusal(400, f"there are several engines: {hint}, or start the router with --control-all to reach all")

    async def _refusal_at(self, engine: Engine, client: Client) -> web.Response | None:
        try:
            return await self._admission.refusal_at(engine, client)
        except (aiohttp.ClientError, TimeoutError) as error:
            return refusal(502, f"{engine.url}: {error_text(error)}")

    async def _send(self, call: Call, engine: Engine) -> web.Response:
        url = URL(engine.url + call.target, encoded=True)
        headers = to_engine(call.headers)
        try:
            async with self._session.request(
                call.method, url, data=upload_of(call.body), headers=headers, allow_redirects=False
            ) as answer:
                response = web.Response(body=await answer.read(), status=answer.status, headers=passed(answer.headers))
        except (aiohttp.ClientError, TimeoutError) as error:
            return refusal(502, f"{engine.url}: {error_text(error)}")

        if answer.ok and call.path not in paths.QUESTIONS:
            for rank in self._engines.ranks_of(engine):
                rank.state.slept(time.monotonic(), is_released=_RELEASES.get(call.path))
            await self._engines.check_now(engine, key_in(call.headers))  # the next request must see the change
        return response


def _named(call: Call, engines: Sequence[Engine], closed: Collection[Engine]) -> Sequence[Engine] | web.Response | None:
    """The engine that a call names, or the only one. None if it names none of several."""
    name = call.headers.get(NODE_HEADER, "")
    if not name:
        return engines if len(engines) == 1 else None

    named = [engine for engine in engines if name in (engine.node, engine.url)]
    if len(named) > 1:
        urls = _listed([engine.url for engine in named])
        return refusal(400, f"that node has several engines: set {NODE_HEADER} to one of {urls}")
    return named or refusal(404, f"{NODE_HEADER} names no engine; they are on {_nodes(engines, closed)}")


def _nodes(engines: Sequence[Engine], closed: Collection[Engine]) -> str:
    return _listed(sorted({engine.node for engine in engines if engine not in closed}))


def _hint(engines: Sequence[Engine], closed: Collection[Engine]) -> str:
    return f"name one in the header {NODE_HEADER} ({_nodes(engines, closed)})"


def _for_adapter(call: Call, engines: Sequence[Engine], hint: str) -> Sequence[Engine] | web.Response:
    """The engines that should load or unload a LoRA adapter."""
    try:
        adapter = msgspec.json.decode(call.body, type=_Adapter)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        adapter = _Adapter()  # the engines judge it: their parser accepts more

    if call.path in paths.UNLOADS_ADAPTER:
        with_adapter = [engine for engine in engines if adapter.lora_name in engine.models or not engine.models]
        return with_adapter or engines
    if adapter.model:
        with_model = [engine for engine in engines if adapter.model in engine.models]
        return with_model or refusal(404, "no engine serves that model")

    base_models = [set(engine.base_models) for engine in engines if engine.base_models]
    if base_models and not set.intersection(*base_models):
        models = _listed(sorted(set.union(*base_models)))
        return refusal(400, f'the engines serve {models}: set "model" to the adapter\'s base model, or {hint}')
    return engines


def _listed(names: Sequence[str]) -> str:
    shown = ", ".join(names[:NAMES_SHOWN_MAX])
    more = len(names) - NAMES_SHOWN_MAX
    return f"{shown} and {more} more" if more > 0 else shown
