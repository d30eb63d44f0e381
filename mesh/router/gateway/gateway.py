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

The module needs ``kvmesh[gateway]``, so only a router that serves gateways imports it. Runs on the event loop.
"""

from __future__ import annotations

import datetime
import time
from collections.abc import AsyncIterable, AsyncIterator, Collection
from contextlib import AsyncExitStack, ExitStack
from typing import Any, Final

import grpc
from aiohttp import web
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from envoy.service.ext_proc.v3 import external_processor_pb2 as ext_proc
from grpc_health.v1 import health_pb2 as health

from kvmesh.base.errors import SettingsError
from kvmesh.base.units import MIB
from kvmesh.config.addresses import bind_address, join_host_port
from kvmesh.config.settings import RouterSettings
from kvmesh.router.control import NODE_HEADER, Call, is_control
from kvmesh.router.decision import Decision
from kvmesh.router.engines.crashes import Trial
from kvmesh.router.engines.engine import Engine
from kvmesh.router.gateway.exchange import Exchange, add_addresses, add_tag, read_headers, respond, set_headers
from kvmesh.router.http.headers import RANK
from kvmesh.router.http.refusal import hide_details
from kvmesh.router.http.response_reader import FAILED
from kvmesh.router.intake import Prepared
from kvmesh.router.proxy.server import Proxy
from kvmesh.router.proxy.tries import Tries
from kvmesh.router.requests import stored_responses
from kvmesh.router.requests.bodies import BODY_BYTES_MAX, Body
from kvmesh.router.statistics import LOGGED_CHARS_MAX

SERVICE: Final = "envoy.service.ext_proc.v3.ExternalProcessor"
ALIVE: Final = ("", "liveness")
"""The gRPC health services for liveness. They pass even with no engines: restarting the router would not help."""
READY: Final = (SERVICE, "readiness")
MALFORMED: Final = "expected the request headers first, then parts of the request or its response"


class EndpointPicker:
    """Serves gateways: a request goes where `proxy` would send it."""

    def __init__(self, proxy: Proxy) -> None:
        self._proxy = proxy

    async def process(self, messages: AsyncIterable[Any], context: Any) -> AsyncIterator[Any]:
        """Reply to a gateway's messages about one request, which counts as running until the stream ends."""
        exchange = Exchange()
        share = Body(self._proxy.bodies)
        delayed: list[Any] = []
        decision: Decision | None = None
        with ExitStack() as running:
            running.callback(self._count, exchange)
            running.callback(share.release)
            running.enter_context(exchange.prefilling)

            async for message in messages:
                kind = message.WhichOneof("request") or ""
                if kind != "request_headers" and not (kind and exchange.headers):
                    await context.abort(grpc.StatusCode.INVALID_ARGUMENT, MALFORMED)

                had_bytes = len(exchange.body)
                answer = exchange.add(message)
                if decision is not None:
                    if kind == "response_headers":
                        reply = answer.response_headers.response
                        self._add_headers(exchange, decision, message.response_headers, reply)
                    elif kind == "response_body":
                        self._note_body(exchange, decision, message.response_body.body)
                if decision is not None or kind.startswith("response"):  # a response may precede the request's end
                    yield answer
                    continue

                # The engine's address goes into the reply to the headers, and choosing it takes the whole body.
                delayed.append(answer)
                refused = self._reserve(exchange, share, len(exchange.body) - had_bytes)
                if refused is not None:
                    yield respond(exchange, self._proxy.intake.for_client(refused, exchange.client))
                    return

                if exchange.is_complete:
                    selected = await self._select(exchange, share, running)
                    if isinstance(selected, web.Response):
                        yield respond(exchange, selected)
                        return

                    decision = selected
                    _route(exchange, decision, delayed)
                    for answer in delayed:
                        yield answer
                    delayed.clear()
                    del message, answer  # each may have the whole body
                    share.release()
                # This gateway sends the body only after it has the reply to the headers.
                elif exchange.is_buffered:
                    yield delayed.pop()

    async def check(self, query: Any, context: Any) -> Any:
        """Respond to the health checks of Kubernetes and Envoy."""
        if query.service not in ALIVE + READY:
            await context.abort(grpc.StatusCode.NOT_FOUND, f"known services: {', '.join(filter(None, ALIVE + READY))}")

        works = query.service in ALIVE or any(map(_is_ready, self._proxy.engines.all()))
        status = health.HealthCheckResponse
        return status(status=status.SERVING if works else status.NOT_SERVING)

    def _reserve(self, exchange: Exchange, share: Body, new_bytes: int) -> web.Response | None:
        """Charge newly received body bytes to the memory budget. Returns an error response if the body or its
        ``Content-Length`` is too large, or the budget is exhausted."""
        announced = exchange.headers.get("content-length", "")
        announced_bytes = int(announced[:18]) if announced.isdecimal() else 0
        refused = self._proxy.bodies.too_large(announced_bytes)
        if refused is not None:
            return refused
        return share.grow(new_bytes)

    async def _select(self, exchange: Exchange, share: Body, running: ExitStack) -> Decision | web.Response:
        """Choose the engine, and count the request as running there until `running` exits."""
        target = exchange.headers.get(":path", "")
        headers = {name: value for name, value in exchange.headers.items() if not name.startswith(":")}
        call = Call(exchange.headers.get(":method", "POST"), target, headers, bytes(exchange.body))

        def allowed() -> list[Engine]:
            return [engine for engine in self._proxy.engines.servers() if _is_in(engine, exchange.subset)]

        if is_control(call.method, target) and exchange.has_body and (engines := allowed()):
            # A gateway sends a request to one engine, so the router makes these calls itself.
            return await self._proxy.control.call(call, engines)

        prepared = await self._proxy.intake.prepare(
            target, call.body, exchange.headers, exchange.client, exchange.record, share
        )
        if not isinstance(prepared, web.Response):
            prepared = await self._proxy.confined(call, prepared, allowed)
        if isinstance(prepared, web.Response):
            return prepared

        if prepared.body is not call.body:
            exchange.changed_body = prepared.body
        if not exchange.has_body:
            prepared.prompt = prepared.prompt._replace(is_inference=True)
        exchange.access = prepared.access
        exchange.model = prepared.prompt.model[:LOGGED_CHARS_MAX]
        exchange.is_stream = prepared.prompt.is_stream
        exchange.record.is_inference = prepared.prompt.is_inference

        selected = await self._choose(exchange, prepared, running)
        if isinstance(selected, web.Response) and not prepared.access.is_accepted:
            hide_details(selected)
        return selected

    async def _choose(self, exchange: Exchange, prepared: Prepared, running: ExitStack) -> Decision | web.Response:
        proxy = self._proxy
        request = prepared.prompt
        outside = [engine for engine in proxy.engines.all() if engine.address and not _is_in(engine, exchange.subset)]
        tries = Tries(may_repeat=False, closed=outside)
        await proxy.failover.provide(prepared, tries)

        while True:
            excluded = tries.excluded.union(
                engine for engine in proxy.engines.all() if not _is_ready(engine, exchange.subset)
            )
            spared = await proxy.failover.spared(prepared, excluded)
            if isinstance(spared, web.Response):
                return spared

            disaggregates = proxy.crashes.suspect(request.digest) is None
            selected = proxy.select(request, excluded | spared, disaggregates=disaggregates)
            if not isinstance(selected, Decision):
                return proxy.no_engine(request.model) if selected is None else selected

            with ExitStack() as trying:
                trial = trying.enter_context(Trial(proxy.crashes, request.digest, selected.engine))
                if not await trial.finds_engine_dead():
                    running.push(trying.pop_all())
                    exchange.send(selected, trial, running)
                    return selected
            tries.gone.add(selected.engine)

    def _note_body(self, exchange: Exchange, decision: Decision, data: bytes) -> None:
        """Read the response, if the gateway sends it: its output and errors, and a stored response's id."""
        record = exchange.record
        attempt = exchange.attempts[0]
        attempt.feed(data)
        if exchange.is_stream and record.ttft_s is None and attempt.has_output:
            record.ttft_s = time.monotonic() - record.began_s

        if data and not exchange.has_begun:
            exchange.has_begun = True
            if record.status == 200 and exchange.headers.get(":path", "").startswith(stored_responses.PATH):
                self._proxy.selector.stored.add(data, decision.engine.url)

    def _count(self, exchange: Exchange) -> None:
        headers = exchange.headers
        if headers:
            method = headers.get(":method", "")
            path = headers.get(":path", "").partition("?")[0]
            self._proxy.statistics.end(exchange.record, method, path, None, headers.get("x-request-id", ""))

    def _add_headers(self, exchange: Exchange, decision: Decision, part: Any, answer: Any) -> None:
        """Add the routing headers to the response, and record its HTTP status.

        If the engine is unreachable, the status comes from the gateway. A sidecar reports a prefill engine's error as
        its own, so the status is recorded for both engines.
        """
        headers = read_headers(part.headers)
        status_text = headers.get(":status", "")
        status = int(status_text) if status_text.isdecimal() else 200
        exchange.record.status = status

        for attempt in exchange.attempts:
            if attempt is exchange.attempts[0] and exchange.sees_output:
                attempt.begin(status, headers)
            else:  # the status is all that the picker learns
                attempt.begin(status, {})
                attempt.feed(b"")

        exchange.prefilling.close()
        self._proxy.has_begun(exchange.record, decision)
        if status in FAILED:
            self._proxy.engines.check_soon()

        if not self._proxy.admission.note(exchange.client, exchange.access, decision.engine, status):
            return

        set_headers(answer.header_mutation, {NODE_HEADER: decision.engine.node, "x-kvmesh-reason": decision.reason})
        if decision.prefill is not None:
            set_headers(answer.header_mutation, {"x-kvmesh-prefill-node": decision.prefill.engine.node})


def _route(exchange: Exchange, decision: Decision, answers: list[Any]) -> None:
    """Add the engine's address and the request's tag to the delayed `answers`."""
    add_addresses(decision, answers[0], has_rank=RANK in exchange.headers)
    add_tag(exchange, decision, answers)
    exchange.body.clear()
    exchange.changed_body = None


def _is_ready(engine: Engine, subset: Collection[str] | None = None) -> bool:
    return engine.is_up and _is_in(engine, subset)


def _is_in(engine: Engine, subset: Collection[str] | None) -> bool:
    return bool(engine.address) and (subset is None or engine.address in subset)


async def serve(stack: AsyncExitStack, settings: RouterSettings, picker: EndpointPicker) -> str:
    """Start the gRPC server for gateways, which runs until `stack` exits. Returns its listening address."""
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

    now = datetime.datetime.now(datetime.UTC)
    day = datetime.timedelta(days=1)
    builder = x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number())
    signed = builder.not_valid_before(now - day).not_valid_after(now + 3650 * day).sign(key, hashes.SHA256())

    pem = serialization.Encoding.PEM
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return private, signed.public_bytes(pem)
