"""An endpoint picker: a gateway queries where the router would send a request, and sends it there itself.

The protocol is that of Kubernetes' inference extension, version 1.0.0: Envoy's ``ext_proc``, over gRPC.
https://github.com/kubernetes-sigs/gateway-api-inference-extension/tree/main/docs/proposals/004-endpoint-picker-protocol

For each request a gateway opens a stream. It sends the parts of the request and later those of the engine's response,
and waits for the picker's reply to each part. The gateway decides how it sends the request's body:

| body | an engine is chosen | its address is in the reply to |
|---|---|---|
| full duplex, as in the protocol | when the request is complete; nothing is sent before | the headers |
| buffered | the same, but the headers get their reply at once, because the body comes only then | the body |
| anything else | with the headers, by load alone | the headers |

To disaggregate a request, the picker names the prefill engine in a header. llm-d's sidecar, in front of the decode
engine, then sends the request there first, and corrects the cached tokens of the response.

The module needs ``kvmesh[gateway]``, so only a router that serves gateways imports it. Runs on the loop.
"""

from __future__ import annotations

import asyncio
import datetime
import time
from collections.abc import AsyncIterable, AsyncIterator, Collection, Mapping
from contextlib import AsyncExitStack, ExitStack
from typing import Any, Final

import grpc
from aiohttp import web
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from envoy.config.core.v3.base_pb2 import HeaderValue, HeaderValueOption
from envoy.extensions.filters.http.ext_proc.v3.processing_mode_pb2 import ProcessingMode
from envoy.service.ext_proc.v3 import external_processor_pb2 as ext_proc
from google.protobuf.struct_pb2 import ListValue
from grpc_health.v1 import health_pb2 as health

from kvmesh.node.addresses import bind_address, join_host_port
from kvmesh.router import stored_responses
from kvmesh.router.bodies import BODY_BYTES_MAX, Body
from kvmesh.router.control import CONTROL_PATHS, NODE_HEADER, Call, control_path
from kvmesh.router.decision import Decision
from kvmesh.router.engine import Attempt, Engine
from kvmesh.router.headers import PREFILLER, RANK, SIDECAR_TARGETS
from kvmesh.router.refusal import in_api_form
from kvmesh.router.response_reader import FAILED
from kvmesh.router.server import Proxy
from kvmesh.router.statistics import LOGGED_CHARS_MAX, Record
from kvmesh.settings import RouterSettings
from kvmesh.transport.errors import SettingsError
from kvmesh.transport.limits import MIB

ENDPOINT: Final = "x-gateway-destination-endpoint"
SUBSET_SPACE: Final = "envoy.lb.subset_hint"
SUBSET: Final = "x-gateway-destination-endpoint-subset"
SERVICE: Final = "envoy.service.ext_proc.v3.ExternalProcessor"
ALIVE: Final = ("", "liveness")
"""The gRPC health services for liveness. They pass without engines, since a restart would not bring any."""
READY: Final = (SERVICE, "readiness")
DUPLEX: Final = ProcessingMode.FULL_DUPLEX_STREAMED
MALFORMED: Final = "expected the request headers first, then parts of the request or its response"


class Exchange:
    """What a gateway has sent of one request."""

    def __init__(self) -> None:
        self.headers: dict[str, str] = {}
        self.body = bytearray()
        self.subset: Collection[str] | None = None
        """The engines that the request may go to, as ``IP:PORT``. None: any."""
        self.model, self.is_stream = "", False
        self.is_complete = False
        """The gateway has sent all that it will send before an engine is chosen."""
        self.is_buffered = False
        self.has_body = True
        """False if the gateway does not send the body to the picker."""
        self.has_begun = False
        """The first bytes of the engine's response have arrived."""
        self.record = Record()
        self.attempts: list[Attempt] = []
        """The attempt at the chosen engine, and the one at the prefill engine if there is one."""
        self.prefilling = ExitStack()
        self._request_mode = self._response_mode = DUPLEX

    def add(self, message: Any) -> Any:
        """Add the next part of the request or response. Returns a reply that passes it through."""
        # Gateways that can do more than the protocol send this in the first message.
        if message.HasField("protocol_config"):
            self._request_mode = message.protocol_config.request_body_mode
            self._response_mode = message.protocol_config.response_body_mode
            self.is_buffered = self._request_mode == ProcessingMode.BUFFERED
        if SUBSET in (hint := message.metadata_context.filter_metadata.get(SUBSET_SPACE, {})):
            subset = hint[SUBSET]
            self.subset = list(subset) if isinstance(subset, ListValue) else str(subset).split(",")
        kind = message.WhichOneof("request")
        part = getattr(message, kind)
        answer = ext_proc.ProcessingResponse()
        getattr(answer, kind).SetInParent()  # a part and its reply have the same field name
        if kind == "request_headers":
            self.headers = _read(part.headers)
            answer.request_headers.response.header_mutation.remove_headers.extend(SIDECAR_TARGETS)
            self.has_body = part.end_of_stream or self.is_buffered or self._request_mode == DUPLEX
            self.is_complete = part.end_of_stream or not self.has_body
        elif kind == "request_body":
            if not self.is_complete:
                self.body += part.body
            self.is_complete |= part.end_of_stream or self.is_buffered
        elif kind == "request_trailers":
            self.is_complete = True
        if (kind, DUPLEX) in (("request_body", self._request_mode), ("response_body", self._response_mode)):
            streamed = getattr(answer, kind).response.body_mutation.streamed_response
            streamed.body, streamed.end_of_stream = part.body, part.end_of_stream
        return answer

    def send(self, decision: Decision, running: ExitStack) -> None:
        """Count the request as running at its engines."""
        self.record.engine, self.record.reason = decision.engine, decision.reason
        kind = {"is_stream": self.is_stream and self.sees_output, "is_inference": self.record.is_inference}
        self.attempts.append(running.enter_context(Attempt(decision.engine, self.model, decision.work, **kind)))
        if (prefill := decision.prefill) is not None:
            self.attempts.append(self.prefilling.enter_context(Attempt(prefill.engine, self.model, prefill.work)))
        for attempt in self.attempts:
            running.callback(attempt.blame)  # a picker cannot retry to learn whose fault an error is

    @property
    def sees_output(self) -> bool:
        """Whether the gateway sends the response's body as it comes."""
        return self._response_mode in (DUPLEX, ProcessingMode.STREAMED)


class EndpointPicker:
    """Serves gateways: a request goes where `proxy` would send it."""

    def __init__(self, proxy: Proxy) -> None:
        self._proxy = proxy

    async def process(self, messages: AsyncIterable[Any], context: Any) -> AsyncIterator[Any]:
        """Reply to a gateway's messages about one request, which counts as running until the stream ends."""
        exchange, delayed = Exchange(), list[Any]()
        decision: Decision | None = None
        with ExitStack() as running:
            running.callback(self._count, exchange)
            running.callback((share := Body(self._proxy.bodies)).release)
            running.enter_context(exchange.prefilling)
            async for message in messages:
                kind = message.WhichOneof("request") or ""
                if kind != "request_headers" and not (kind and exchange.headers):
                    await context.abort(grpc.StatusCode.INVALID_ARGUMENT, MALFORMED)
                had_bytes = len(exchange.body)
                answer = exchange.add(message)
                if decision is not None or kind.startswith("response"):  # a response may precede the request's end
                    if decision is not None and kind == "response_headers":
                        self._add_headers(
                            exchange, decision, message.response_headers, answer.response_headers.response
                        )
                    elif decision is not None and kind == "response_body":
                        self._note_body(exchange, decision, message.response_body.body)
                    yield answer
                    continue
                delayed.append(answer)
                announced = exchange.headers.get("content-length", "")
                refused = self._proxy.bodies.too_large(int(announced[:18]) if announced.isdecimal() else 0)
                if refused is not None or (refused := share.grow(len(exchange.body) - had_bytes)) is not None:
                    yield _respond(exchange, refused)
                    return
                if exchange.is_complete:
                    selected = await self._select(exchange)
                    if isinstance(selected, web.Response):
                        yield _respond(exchange, selected)
                        return
                    decision = selected
                    exchange.send(decision, running)
                    _add_addresses(decision, delayed[0], has_rank=RANK in exchange.headers)
                    for answer in delayed:
                        yield answer
                    delayed.clear()
                    share.release()
                elif exchange.is_buffered:
                    yield delayed.pop()

    async def check(self, question: Any, context: Any) -> Any:
        """Answer the health checks of Kubernetes and Envoy."""
        if question.service not in ALIVE + READY:
            await context.abort(grpc.StatusCode.NOT_FOUND, f"known services: {', '.join(filter(None, ALIVE + READY))}")
        works = question.service in ALIVE or any(map(_is_ready, self._proxy.engines.all()))
        status = health.HealthCheckResponse
        return status(status=status.SERVING if works else status.NOT_SERVING)

    async def _select(self, exchange: Exchange) -> Decision | web.Response:
        target, body = exchange.headers.get(":path", ""), bytes(exchange.body)
        exchange.body.clear()
        allowed = [engine for engine in self._proxy.engines.servers() if _is_ready(engine, exchange.subset)]
        if control_path(target) in CONTROL_PATHS and allowed and exchange.has_body:
            # A gateway sends a request to one engine, so the router makes these calls itself.
            headers = {name: value for name, value in exchange.headers.items() if not name.startswith(":")}
            call = Call(exchange.headers.get(":method", "POST"), target, headers, body)
            return await self._proxy.control.call(call, allowed)
        request = await self._proxy.read(target, body, exchange.headers, exchange.record)
        request = request if exchange.has_body else request._replace(is_inference=True)
        exchange.model, exchange.is_stream = request.model[:LOGGED_CHARS_MAX], request.is_stream
        exchange.record.model, exchange.record.is_inference = exchange.model, request.is_inference
        excluded = [engine for engine in self._proxy.engines.all() if not _is_ready(engine, exchange.subset)]
        selected = self._proxy.select(request, excluded, disaggregates=True)
        return self._proxy.no_engine() if selected is None else selected

    def _note_body(self, exchange: Exchange, decision: Decision, data: bytes) -> None:
        """Read the response, if the gateway sends it: its output and errors, and a stored response's id."""
        record, attempt = exchange.record, exchange.attempts[0]
        attempt.feed(data)
        if exchange.is_stream and record.ttft_s is None and attempt.has_output:
            record.ttft_s = time.monotonic() - record.began_s
        if data and not exchange.has_begun:
            exchange.has_begun = True
            if record.status == 200 and exchange.headers.get(":path", "").startswith(stored_responses.PATH):
                self._proxy.selector.stored.add(data, decision.engine.url)

    def _count(self, exchange: Exchange) -> None:
        if headers := exchange.headers:
            method, path = headers.get(":method", ""), headers.get(":path", "").partition("?")[0]
            self._proxy.statistics.end(exchange.record, method, path, None, headers.get("x-request-id", ""))

    def _add_headers(self, exchange: Exchange, decision: Decision, part: Any, answer: Any) -> None:
        """Add the routing headers to the response, and count its status, which is the gateway's if the engine is
        unreachable. A sidecar passes on a prefill engine's error as its own, so it counts for both engines."""
        given = (headers := _read(part.headers)).get(":status", "")
        status = exchange.record.status = int(given) if given.isdecimal() else 200
        for attempt in exchange.attempts:
            if attempt is exchange.attempts[0] and exchange.sees_output:
                attempt.begin(status, headers)
            else:  # the status is all that the picker learns
                attempt.begin(status, {})
                attempt.feed(b"")
        exchange.prefilling.close()
        asyncio.get_running_loop().call_soon(exchange.record.analyse)
        if status in FAILED:
            self._proxy.engines.check_soon()
        _set(answer.header_mutation, {NODE_HEADER: decision.engine.node, "x-kvmesh-reason": decision.reason})
        if decision.prefill is not None:
            _set(answer.header_mutation, {"x-kvmesh-prefill-node": decision.prefill.engine.node})


def _is_ready(engine: Engine, subset: Collection[str] | None = None) -> bool:
    return engine.is_up and bool(engine.address) and (subset is None or engine.address in subset)


def _read(headers: Any) -> dict[str, str]:
    return {one.key: one.raw_value.decode("latin-1") or one.value for one in headers.headers}


def _set(mutation: Any, headers: Mapping[str, str]) -> None:
    for name, value in headers.items():
        header = HeaderValue(key=name, raw_value=value.encode())
        mutation.set_headers.add(header=header, append_action=HeaderValueOption.OVERWRITE_IF_EXISTS_OR_ADD)


def _add_addresses(decision: Decision, answer: Any, *, has_rank: bool) -> None:
    """Add the engine's address in both ways that the protocol has, since a gateway knows only one of them."""
    common, address = getattr(answer, answer.WhichOneof("response")).response, decision.engine.address
    if decision.prefill is not None:
        _set(common.header_mutation, {PREFILLER: decision.prefill.engine.address})
        if PREFILLER in (removed := common.header_mutation.remove_headers):  # a gateway may remove after it sets
            removed.remove(PREFILLER)
    # A sidecar would pass the header on to the prefill engine, which may have fewer ranks.
    elif decision.engine.needs_rank and not has_rank:
        _set(common.header_mutation, {RANK: str(decision.engine.rank)})
    common.clear_route_cache = True  # a route may depend on the header
    _set(common.header_mutation, {ENDPOINT: address})
    answer.dynamic_metadata.update({"envoy.lb": {ENDPOINT: address}})


def _respond(exchange: Exchange, response: web.Response) -> Any:
    """Have the gateway give this response in place of an engine's."""
    exchange.record.status = response.status
    in_api_form(response, exchange.headers.get(":path", ""))
    answer = ext_proc.ProcessingResponse()
    answer.immediate_response.status.code = response.status
    answer.immediate_response.body = response.body or b""
    _set(answer.immediate_response.headers, {name.lower(): value for name, value in response.headers.items()})
    return answer


async def serve(stack: AsyncExitStack, settings: RouterSettings, picker: EndpointPicker) -> str:
    """Listen at the port for gateways until `stack` ends. Returns the address."""
    # A message may be a whole body. Without so_reuseport=0, two routers could bind one port and split the requests.
    message_bytes_max = BODY_BYTES_MAX + MIB
    server = grpc.aio.server(options=[("grpc.max_receive_message_length", message_bytes_max), ("grpc.so_reuseport", 0)])
    process = grpc.stream_stream_rpc_method_handler(
        picker.process, ext_proc.ProcessingRequest.FromString, ext_proc.ProcessingResponse.SerializeToString
    )
    check = grpc.unary_unary_rpc_method_handler(
        picker.check, health.HealthCheckRequest.FromString, health.HealthCheckResponse.SerializeToString
    )
    for service, methods in ((SERVICE, {"Process": process}), ("grpc.health.v1.Health", {"Check": check})):
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(service, methods),))
    stack.push_async_callback(server.stop, settings.shutdown_s)
    host = bind_address(settings.bind)
    address = join_host_port(host, settings.gateway_port or 0)
    try:
        if settings.gateway_tls:
            port = server.add_secure_port(address, grpc.ssl_server_credentials([_certificate()]))
        else:
            port = server.add_insecure_port(address)
    except RuntimeError:
        raise SettingsError(f"--gateway-port {settings.gateway_port}: in use or not permitted; use another") from None
    await server.start()
    return join_host_port(host, port)


def _certificate() -> tuple[bytes, bytes]:
    """A key, and a self-signed certificate. The protocol does not say which certificates are valid, so gateways accept
    any."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "kvmesh")])
    now, days = datetime.datetime.now(datetime.UTC), datetime.timedelta(days=1)
    builder = x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number())
    signed = builder.not_valid_before(now - days).not_valid_after(now + 3650 * days).sign(key, hashes.SHA256())
    pem = serialization.Encoding.PEM
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return private, signed.public_bytes(pem)
