"""One request at the endpoint picker: what its gateway has sent, and the picker's changes to the replies. No I/O."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import ExitStack
from typing import Any, Final

from aiohttp import web
from envoy.config.core.v3.base_pb2 import HeaderValue, HeaderValueOption
from envoy.extensions.filters.http.ext_proc.v3.processing_mode_pb2 import ProcessingMode
from envoy.service.ext_proc.v3 import external_processor_pb2 as ext_proc
from google.protobuf.struct_pb2 import ListValue

from kvmesh.router.admission import NO_ACCESS
from kvmesh.router.decision import Decision
from kvmesh.router.engines.crashes import Trial
from kvmesh.router.engines.engine import Attempt
from kvmesh.router.http.api_keys import Client, key_in
from kvmesh.router.http.headers import PREFILLER, RANK, SIDECAR_TARGETS
from kvmesh.router.http.refusal import in_api_form
from kvmesh.router.requests.tagging import hinted, tagged, with_rank
from kvmesh.router.statistics import Record

ENDPOINT: Final = "x-gateway-destination-endpoint"
SUBSET_SPACE: Final = "envoy.lb.subset_hint"
SUBSET: Final = "x-gateway-destination-endpoint-subset"
DUPLEX: Final = ProcessingMode.FULL_DUPLEX_STREAMED


class Exchange:
    """The parts of one request that a gateway has sent, and the state of its response."""

    def __init__(self) -> None:
        self.headers: dict[str, str] = {}
        self.body = bytearray()
        self.changed_body: bytes | None = None
        """What the engine gets in place of `body`, if the router has removed fields."""
        self.subset: Collection[str] | None = None
        """The engines that the request may go to, as ``IP:PORT``. None: any."""
        self.access = NO_ACCESS
        self.model = ""
        self.is_stream = False

        self.is_complete = False
        """The gateway has sent all that it will send before an engine is chosen."""
        self.is_buffered = False
        self.has_body = True
        """False if the gateway does not send the body to the picker."""
        self.has_begun = False
        """The first bytes of the engine's response have arrived."""
        self.has_ended = False
        """So have its last bytes."""

        self.record = Record()
        self.attempts: list[Attempt] = []
        """The attempt at the chosen engine, and the one at the prefill engine if there is one."""
        self.prefilling = ExitStack()
        self._request_mode = self._response_mode = DUPLEX

    def add(self, message: Any) -> Any:
        """Add the next part of the request or response. Returns a reply that passes it through."""
        # Gateways that support body modes other than the protocol's full duplex state theirs in the first message.
        if message.HasField("protocol_config"):
            self._request_mode = message.protocol_config.request_body_mode
            self._response_mode = message.protocol_config.response_body_mode
            self.is_buffered = self._request_mode == ProcessingMode.BUFFERED

        hint = message.metadata_context.filter_metadata.get(SUBSET_SPACE, {})
        if SUBSET in hint:
            subset = hint[SUBSET]
            self.subset = list(subset) if isinstance(subset, ListValue) else str(subset).split(",")

        kind = message.WhichOneof("request")
        part = getattr(message, kind)
        answer = ext_proc.ProcessingResponse()
        getattr(answer, kind).SetInParent()  # a part and its reply have the same field name

        if kind == "request_headers":
            self.headers = read_headers(part.headers)
            answer.request_headers.response.header_mutation.remove_headers.extend(SIDECAR_TARGETS)
            self.has_body = part.end_of_stream or self.is_buffered or self._request_mode == DUPLEX
            self.is_complete = part.end_of_stream or not self.has_body
        elif kind == "request_body":
            if not self.is_complete:
                self.body += part.body
            self.is_complete |= part.end_of_stream or self.is_buffered
        elif kind == "request_trailers":
            self.is_complete = True
        else:
            self.has_ended = kind == "response_trailers" or part.end_of_stream

        if (kind, DUPLEX) in (("request_body", self._request_mode), ("response_body", self._response_mode)):
            streamed = getattr(answer, kind).response.body_mutation.streamed_response
            streamed.body = part.body
            streamed.end_of_stream = part.end_of_stream
        return answer

    def send(self, decision: Decision, trial: Trial, running: ExitStack) -> None:
        """Count the request as running at its engines."""
        self.record.engine = decision.engine
        self.record.reason = decision.reason

        is_stream = self.is_stream and self.sees_output
        attempt = decision.attempt(self.model, is_stream=is_stream, is_inference=self.record.is_inference)
        self.attempts.append(running.enter_context(attempt))
        prefill = decision.prefill
        if prefill is not None:
            self.attempts.append(self.prefilling.enter_context(Attempt(prefill.engine, self.model, prefill.work)))

        for attempt in self.attempts:
            running.callback(attempt.blame)  # a picker cannot retry to learn whose fault an error is
        running.callback(self._end_trial, trial)

    def _end_trial(self, trial: Trial) -> None:
        """A response without its end may mean that the engine has died, or only that the client has left."""
        first = self.attempts[0]
        is_cut = first.response is None or (self.sees_output and not self.has_ended)
        if first.fault or is_cut:
            for attempt in self.attempts:
                trial.failed(attempt.engine, trusts_health=not first.fault)
        elif first.has_output:
            trial.succeeded()

    @property
    def client(self) -> Client:
        """The request's sender, as far as the picker sees it."""
        method = self.headers.get(":method", "")
        path = self.headers.get(":path", "").partition("?")[0]
        return Client(key_in(self.headers), method, path, is_behind_gateway=True, subset=self.subset)

    @property
    def sees_output(self) -> bool:
        """Whether the gateway streams the response body to the picker as it arrives."""
        return self._response_mode in (DUPLEX, ProcessingMode.STREAMED)


def read_headers(headers: Any) -> dict[str, str]:
    """The headers of a gateway's message."""
    return {header.key: header.raw_value.decode("latin-1") or header.value for header in headers.headers}


def set_headers(mutation: Any, headers: Mapping[str, str], encoding: str = "utf-8") -> None:
    """Have the gateway set or replace headers."""
    for name, value in headers.items():
        header = HeaderValue(key=name, raw_value=value.encode(encoding, "replace"))
        mutation.set_headers.add(header=header, append_action=HeaderValueOption.OVERWRITE_IF_EXISTS_OR_ADD)


def add_addresses(decision: Decision, answer: Any, *, has_rank: bool) -> None:
    """Set the engine's address both as a header and as dynamic metadata, since a gateway may read only one of them."""
    common = getattr(answer, answer.WhichOneof("response")).response
    if decision.prefill is not None:
        set_headers(common.header_mutation, {PREFILLER: decision.prefill.engine.address})
        removed = common.header_mutation.remove_headers
        if PREFILLER in removed:  # a gateway may apply header removals after additions
            removed.remove(PREFILLER)
    # A sidecar would pass the header on to the prefill engine, which may have fewer ranks.
    elif decision.engine.needs_rank and not has_rank:
        set_headers(common.header_mutation, {RANK: str(decision.engine.rank)})

    address = decision.engine.address
    common.clear_route_cache = True  # a route may depend on the header
    set_headers(common.header_mutation, {ENDPOINT: address})
    answer.dynamic_metadata.update({"envoy.lb": {ENDPOINT: address}})


def add_tag(exchange: Exchange, decision: Decision, answers: list[Any]) -> None:
    """Add the request's tag and changed body through the mutations in `answers`. A sidecar sends the same request to
    the prefill engine, so a disaggregated request is tagged only if both engines use the same tag header."""
    path = exchange.headers.get(":path", "").partition("?")[0]
    original = bytes(exchange.body)
    body = exchange.changed_body or original

    headers: dict[str, str] = {}
    tag_header = decision.engine.tag_header
    if decision.prefill is None or decision.prefill.engine.tag_header == tag_header:
        with_tag = tagged(tag_header, decision.tag, path, exchange.headers, body)
        headers, body = hinted(decision.engine.hint_header, decision.hint, path, exchange.headers, with_tag)
        if decision.engine.needs_rank:
            body = with_rank(path, body, decision.engine.rank)

    if body is not original:
        _replace_body(answers, body, is_buffered=exchange.is_buffered)
        if "content-length" in exchange.headers:
            headers["content-length"] = str(len(body))

    mutation = getattr(answers[0], answers[0].WhichOneof("response")).response.header_mutation
    set_headers(mutation, headers, "latin-1")  # `read_headers` decoded the client's values as Latin-1


def _replace_body(answers: list[Any], body: bytes, *, is_buffered: bool) -> None:
    """Put `body` into the replies. A streamed body keeps the sizes of its pieces, which the gateway has chosen; the
    last one takes the rest."""
    *pieces, last = [
        answer.request_body.response.body_mutation for answer in answers if answer.HasField("request_body")
    ]
    if is_buffered:
        last.body = body
        return

    start = 0
    for piece in pieces:
        end = start + len(piece.streamed_response.body)
        piece.streamed_response.body = body[start:end]
        start = end
    last.streamed_response.body = body[start:]


def respond(exchange: Exchange, response: web.Response) -> Any:
    """Tell the gateway to return `response` to the client instead of forwarding the request to an engine."""
    exchange.record.status = response.status
    in_api_form(response, exchange.headers.get(":path", ""))
    answer = ext_proc.ProcessingResponse()
    answer.immediate_response.status.code = response.status
    answer.immediate_response.body = response.body or b""
    set_headers(answer.immediate_response.headers, {name.lower(): value for name, value in response.headers.items()})
    return answer
