"""Takes a request in, for the proxy and the endpoint picker: opens its body, makes the router's changes to it, and
reads what the choice of an engine depends on. Of a request that waits, it leaves little but the body. Runs on the event
loop."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

import msgspec
from aiohttp import web

from kvmesh.config.settings import RouterSettings
from kvmesh.node.scoring.prompt import InferenceRequest
from kvmesh.prompts.body import PATHS
from kvmesh.prompts.json_shape import TOO_MANY_FIELDS, shape_of
from kvmesh.router.admission import NO_ACCESS, Access, Admission
from kvmesh.router.disaggregation import PARAMS, without_handover
from kvmesh.router.engines.engine import Engine
from kvmesh.router.engines.pool import EnginePool
from kvmesh.router.http.api_keys import Client
from kvmesh.router.http.refusal import hide_details, refusal
from kvmesh.router.prompt_reader import PromptReader
from kvmesh.router.requests.bodies import Body
from kvmesh.router.requests.breaks import Analysis, with_sorted_tools
from kvmesh.router.requests.decoded_memory import DecodedMemory
from kvmesh.router.requests.documents import DocumentOrders
from kvmesh.router.requests.request_body import RequestBody, joined, open_body
from kvmesh.router.statistics import LOGGED_CHARS_MAX, Record, Statistics

UNDECODABLE: Final = (
    "the router serves several models, and cannot read this request's: send a JSON object or a multipart form, "
    "uncompressed or with gzip or deflate"
)
READING_FACTOR: Final = 6
"""Beside its decoded form, a request takes so many times its size while it is tokenized: the query, and the tokens."""
HASH_BYTES: Final = 100
"""The memory of one prefix's hash. A request keeps `HASHES_MIN` of them, or as many as its body is large."""
HASHES_MIN: Final = 64
BODY_BYTES_PER_TOKEN: Final = 3
"""A retry is routed by at most as many tokens as an ordinary text of that size has, or by `TOKENS_MIN`."""
TOKENS_MIN: Final = 4096
NAME_CHARS_MAX: Final = 4096
"""Of a model's name, and of a retry's salt. One emoji makes each character of a string take four bytes."""


@dataclass(slots=True)
class Prepared:
    """A request after reading and rewriting, ready to forward to an engine."""

    body: bytes
    prompt: InferenceRequest
    client: Client
    share: Body
    is_plain: bool
    """The body is neither compressed nor in another encoding than UTF-8."""
    access: Access = NO_ACCESS
    server: Engine | None = None
    """Set if the request must reach no other."""
    order: list[int] = field(default_factory=list)
    """The original indexes of the request's movable documents, in their new order; empty if it has none."""
    unconfirmed_prefixes: list[bytes] = field(default_factory=list)
    """That order, which later requests follow only once an engine has accepted this one's key."""

    def shrink(self) -> None:
        """Keep only what a retry needs, once an engine is chosen. An ordinary request loses nothing."""
        prompt = self.prompt
        tokens_max = max(len(self.body) // BODY_BYTES_PER_TOKEN, TOKENS_MIN)
        if prompt.tokens is not None and len(prompt.tokens) > tokens_max:
            more_tokens = prompt.more_tokens + len(prompt.tokens) - tokens_max
            prompt = prompt._replace(tokens=prompt.tokens[:tokens_max], more_tokens=more_tokens)
        if len(prompt.salt) > NAME_CHARS_MAX:
            prompt = prompt._replace(salt=prompt.salt[:NAME_CHARS_MAX])
        self.prompt = prompt

    def release(self) -> None:
        """Free the large body and its tokens before a long response."""
        self.body = b""
        self.prompt = InferenceRequest()
        self.unconfirmed_prefixes = []
        self.share.release()


class Intake:
    """Prepares the requests of one router."""

    def __init__(
        self,
        engines: EnginePool,
        admission: Admission,
        prompts: PromptReader,
        statistics: Statistics,
        settings: RouterSettings,
    ) -> None:
        self.orders = DocumentOrders()
        self.decoded = DecodedMemory(settings.body_memory_bytes)
        self._engines = engines
        self._admission = admission
        self._prompts = prompts
        self._statistics = statistics
        self._sorts_tools = settings.sort_tools

    async def prepare(
        self, target: str, sent: bytes, headers: Mapping[str, str], client: Client, record: Record, share: Body
    ) -> Prepared | web.Response:
        """Returns a response instead if the request is refused.

        `target`: its path and query string. Behind a gateway, its documents and tools keep their order.
        """
        body = await open_body(sent, headers, share)
        if isinstance(body, web.Response):
            return self.for_client(body, client)

        prepared = Prepared(sent, InferenceRequest(), client, share, is_plain=False)
        tokenizing_bytes = READING_FACTOR * len(body.text) if body.decoded_bytes else 0
        release = await self.decoded.reserve(body.decoded_bytes + tokenizing_bytes)
        try:
            refused = await self._fill(prepared, target, body, headers, record)
        finally:
            release()

        if record.analysis is not None:
            history = prepared.prompt.history
            record.analysis.tag = b"" if history is None else history.hashes.tag
            record.analysis.defer(self.decoded.keep(body.decoded_bytes))
        await body.pause()
        return prepared if refused is None else refused

    async def _fill(
        self, prepared: Prepared, target: str, body: RequestBody, headers: Mapping[str, str], record: Record
    ) -> web.Response | None:
        """Rewrite and read a request into `prepared`. Returns its refusal, if any."""
        if not (prepared.client.is_behind_gateway or body.excess):
            body = await self._reordered(body, prepared)

        prompt = await self._read(target, body, prepared, headers.get("user-agent", ""), record)
        if prompt.is_undecodable and prompt.is_inference and self._engines.models.has_several():
            return refusal(400, UNDECODABLE, is_public=True)

        if prompt.has_transfer_params:
            changed = await self._without_handover(body)
            if isinstance(changed, web.Response):
                return changed
            body = changed

        prepared.body = body.sent
        prepared.is_plain = body.is_plain
        prepared.prompt = _compact(prompt, len(body.text))._replace(has_unknown_key=not prepared.access.is_accepted)
        return None

    def for_client(self, refused: web.Response, client: Client) -> web.Response:
        """A refusal of a request whose model is not known yet, with its cause only if the client may learn it."""
        if not self._engines.keys.knows(client):
            hide_details(refused)
        return refused

    async def _reordered(self, body: RequestBody, prepared: Prepared) -> RequestBody:
        follows = False

        async def may_follow(model: str) -> bool:
            nonlocal follows
            access = await self._admission.access(prepared.client, model)
            follows = access.may_use_cache and not access.closed
            return follows

        arranged = await self.orders.arrange(body, may_follow)
        if arranged is not None:
            body = body.with_text(arranged.text)
            prepared.order = arranged.order
            if follows:
                self.orders.remember(arranged.prefixes)
            else:
                prepared.unconfirmed_prefixes = arranged.prefixes[: _hashes_max(len(body.text))]

        if self._sorts_tools and prepared.client.path in PATHS:
            await body.pause()
            body = body.with_text(with_sorted_tools(body.text))

        await body.pause()
        return body

    async def _read(
        self, target: str, body: RequestBody, prepared: Prepared, user_agent: str, record: Record
    ) -> InferenceRequest:
        def analyse(scope: bytes, path: str, request: Any) -> None:
            if (counts := self._statistics.breaks) is not None:
                record.analysis = Analysis(counts, scope, path, request, user_agent)

        async def may_use_cache(model: str) -> bool:
            prepared.access = await self._admission.access(prepared.client, model)
            return prepared.access.may_use_cache

        request = await self._prompts.read(target, body, prepared.client.key, analyse, may_use_cache)

        record.model = (request.model or request.alias)[:LOGGED_CHARS_MAX]
        record.is_known_model = bool(request.model) and self._engines.models.is_known(request.model)
        record.is_inference = request.is_inference
        return request

    async def _without_handover(self, body: RequestBody) -> RequestBody | web.Response:
        await body.pause()
        fields = await body.fields()
        if fields is None or PARAMS not in fields:
            return body

        text = bytes(fields[PARAMS])
        shape = await shape_of(text)
        if shape.excess == TOO_MANY_FIELDS:
            return refusal(413, f"{PARAMS} has {TOO_MANY_FIELDS}", is_public=True)

        params = shape.fields(text) or {}
        kept = without_handover(params, has_roles=self._engines.has_roles)
        if len(kept) == len(params):
            return body

        await body.pause()
        return body.with_text(joined(fields | {PARAMS: msgspec.Raw(joined(kept))}))


def _hashes_max(size_bytes: int) -> int:
    return max(size_bytes // HASH_BYTES, HASHES_MIN)


def _compact(prompt: InferenceRequest, size_bytes: int) -> InferenceRequest:
    """Drop what would be much larger than the request's body, as the hashes of thousands of empty messages are."""
    history = prompt.history
    if history is not None and len(history.hashes.prefixes) > _hashes_max(size_bytes):
        prompt = prompt._replace(history=history._replace(hashes=history.hashes.thinned(_hashes_max(size_bytes))))
    if len(prompt.model or prompt.alias) > NAME_CHARS_MAX:
        prompt = prompt._replace(model=prompt.model[:NAME_CHARS_MAX], alias=prompt.alias[:NAME_CHARS_MAX])
    return prompt
