"""Control requests, which change or query one engine's state. Load balancing would send them to an arbitrary engine.

| request | goes to |
|---|---|
| any of these with the header ``x-kvmesh-node`` | the engine of that node, or with that URL |
| load or unload a LoRA adapter | all engines of the model |
| sleep, wake, pause, resume, reset, update weights | all engines with ``--control-all``; else it is refused |
| ``/metrics``, ``/is_sleeping``, ``/is_paused`` | none: the refusal says where to ask |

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
from kvmesh.router.api_keys import Client, key_in
from kvmesh.router.engine import Engine
from kvmesh.router.headers import passed, to_engine
from kvmesh.router.pool import EnginePool
from kvmesh.router.refusal import error_text, hide_details, refusal

NODE_HEADER: Final = "x-kvmesh-node"
LOADS_ADAPTER: Final = ("/v1/load_lora_adapter", "/load_lora_adapter", "/load_lora_adapter_from_tensors")
UNLOADS_ADAPTER: Final = ("/v1/unload_lora_adapter", "/unload_lora_adapter")
CHANGES: Final = frozenset((
    # vLLM
    "/sleep", "/wake_up", "/pause", "/resume", "/reset_prefix_cache", "/reset_mm_cache", "/reset_encoder_cache",
    "/release_kv_cache_memory", "/collective_rpc", "/init_weight_transfer_engine", "/start_weight_update",
    "/start_draft_weight_update", "/update_weights", "/finish_weight_update", "/update_weight_version",
    # SGLang
    "/pause_generation", "/continue_generation", "/release_memory_occupation", "/resume_memory_occupation",
    "/flush_cache", "/hicache/storage-backend", "/hicache/storage-backend/clear", "/begin_weight_update",
    "/end_weight_update", "/update_weights_from_disk", "/update_weights_from_distributed", "/update_weights_from_ipc",
    "/update_weights_from_tensor",
))  # fmt: skip
QUESTIONS: Final = ("/metrics", "/is_sleeping", "/is_paused")
CONTROL_PATHS: Final = frozenset((*LOADS_ADAPTER, *UNLOADS_ADAPTER, *CHANGES, *QUESTIONS))
_RELEASES: Final = {"/release_memory_occupation": True, "/resume_memory_occupation": False}
"""SGLang does not report that it has released its memory, so the router tracks these calls."""
NAMES_SHOWN_MAX: Final = 8


class Call(NamedTuple):
    """A request to one of `CONTROL_PATHS`."""

    method: str
    target: str
    """The path with the query."""
    headers: Mapping[str, str]
    body: bytes

    @property
    def path(self) -> str:
        """The path without the query."""
        return control_path(self.target)


class _Adapter(msgspec.Struct):
    lora_name: str = ""
    model: str = ""
    """kvmesh's own field: the base model, needed if the engines serve several."""


def control_path(target: str) -> str:
    """The request's path, normalized as engines do for routing: percent-decoded, without query or trailing slash."""
    return URL.build(path=target.partition("?")[0], encoded=True).path.rstrip("/")


def is_control(method: str, target: str) -> bool:
    """Whether a request is a control call. Any engine can respond to a browser's ``OPTIONS``."""
    return method != hdrs.METH_OPTIONS and control_path(target) in CONTROL_PATHS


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
        client = Client(key_in(call.headers), call.method, call.target.partition("?")[0])
        closed = set(await self._admission.closed(client, engines))
        targets = self._targets(call, engines, closed)
        if isinstance(targets, web.Response):
            if self._engines.keys.knows(client):
                return targets
            return refusal(401, f"{NEEDS_KEY}; if there are several, also the header {NODE_HEADER}", is_public=True)

        response = await self._call(call, client, targets)
        if not closed.isdisjoint(targets):
            response.headers.popall(NODE_HEADER, None)
            hide_details(response)
        return response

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
        path = call.path
        nodes = _listed(sorted({engine.node for engine in engines if engine not in closed}))
        name = call.headers.get(NODE_HEADER, "")
        if name:
            named = [engine for engine in engines if name in (engine.node, engine.url)]
            if len(named) > 1:
                urls = _listed([engine.url for engine in named])
                return refusal(400, f"that node has several engines: set {NODE_HEADER} to one of {urls}")
            return named or refusal(404, f"{NODE_HEADER} names no engine; they are on {nodes}")
        if len(engines) == 1:
            return engines

        hint = f"name one in the header {NODE_HEADER} ({nodes})"
        if path == "/metrics":
            return refusal(404, f"the router's metrics are at its --http-port. Scrape each engine itself, or {hint}")
        if path in QUESTIONS:
            return refusal(400, f"there are several engines: {hint}")

        up = [engine for engine in engines if engine.is_up] or engines
        if path not in CHANGES:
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

        if answer.ok and call.path not in QUESTIONS:
            for rank in self._engines.ranks_of(engine):
                rank.state.slept(time.monotonic(), is_released=_RELEASES.get(call.path))
            await self._engines.check_now(engine, key_in(call.headers))  # the next request must see the change
        return response


def _for_adapter(call: Call, engines: Sequence[Engine], hint: str) -> Sequence[Engine] | web.Response:
    """The engines that should load or unload a LoRA adapter."""
    try:
        adapter = msgspec.json.decode(call.body, type=_Adapter)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return engines[:1]  # let one engine report the invalid body

    if call.path in UNLOADS_ADAPTER:
        with_adapter = [engine for engine in engines if adapter.lora_name in engine.models or not engine.models]
        return with_adapter or engines[:1]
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
