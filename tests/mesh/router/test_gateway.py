"""The endpoint picker for gateways (ext_proc): it chooses an engine or rejects the request, in every body mode."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from random import Random
from typing import Any

import pytest

pytest.importorskip("grpc", reason="gateways need packages: make setup")

import aiohttp
import grpc
from envoy.service.ext_proc.v3.external_processor_pb2 import ProcessingRequest
from google.protobuf.struct_pb2 import Struct
from grpc_health.v1 import health_pb2

from kvmesh.config.settings import RouterSettings
from kvmesh.discovery.journal.map import ClusterMap
from kvmesh.keys import descriptions
from kvmesh.node.scoring.node_load import NodeLoad
from kvmesh.node.scoring.prompt_router import PromptRouter
from kvmesh.protocol.prompt_tags import SGLANG_0_HEADER, VLLM_HEADER, split_tag
from kvmesh.protocol.routed_hints import DROPPED_SALT, split_hint
from kvmesh.router.engines.engine_state import FAILURES_MAX
from kvmesh.router.engines.pool import EnginePool
from kvmesh.router.gateway.gateway import EndpointPicker
from kvmesh.router.proxy.server import Proxy
from kvmesh.router.requests import bodies
from tests.support.chunks import SPACE
from tests.support.engine import occupy

BODY = json.dumps({"model": "m", "prompt": [*range(64)]}).encode()
A, B = "10.0.0.1:8000", "[fd00::2]:8000"


class Context:
    """A fake context of a gRPC call."""

    async def abort(self, code: grpc.StatusCode, _: str) -> None:
        raise LookupError(code)


class Offline:
    """A session that sends nothing, since the engines' addresses are made up."""

    def get(self, *_: Any, **__: Any) -> None:
        raise aiohttp.ClientConnectionError("offline")


class PickerWithEngines:
    """An endpoint picker for the engines a and b, of which b is idle."""

    def __init__(self, max_wait_s: float = 1000) -> None:
        self.engines = EnginePool(Offline(), [("a", f"http://{A}"), ("b", f"http://{B}")])  # type: ignore[arg-type]
        for engine in self.engines.all():
            engine.address = engine.url.removeprefix("http://")
        self.routes = PromptRouter(ClusterMap(random=Random(1)))
        serves = {"m": descriptions.namespace_to_json(SPACE).decode()}
        self.engines.loads = {"a": NodeLoad(5000, 100.0, serves=serves), "b": NodeLoad(0, 100.0, serves=serves)}
        self.service = EndpointPicker(
            Proxy(self.engines, self.routes, lambda *_: None, None, RouterSettings(max_wait_s=max_wait_s))
        )

    def running(self) -> list[int]:
        return [engine.running_requests for engine in self.engines.all()]

    def talk(self, *parts: dict[str, Any], mode: str | None = None, **first: Any) -> list[Any]:
        """Send `parts` as a gateway does. Returns their names and the picker's responses, in chronological order."""
        exchange: list[Any] = []
        if mode is not None:
            first["protocol_config"] = {"request_body_mode": mode}

        async def send() -> AsyncIterator[ProcessingRequest]:
            for part in ({**parts[0], **first}, *parts[1:]):
                exchange.append(next(iter(part)))
                yield ProcessingRequest(**part)

        async def answer() -> None:
            async for message in self.service.process(send(), Context()):
                exchange.append(message)  # noqa: PERF401 - `send` appends to the same list

        asyncio.run(answer())
        return exchange


def headers(*, end: bool = False) -> dict[str, Any]:
    values = {":path": "/v1/completions?x=1", "authorization": "Bearer x"}
    headers = [{"key": name, "raw_value": value.encode()} for name, value in values.items()]
    return {"request_headers": {"headers": {"headers": headers}, "end_of_stream": end}}


def body(piece: bytes = BODY, *, end: bool = True) -> dict[str, Any]:
    return {"request_body": {"body": piece, "end_of_stream": end}}


def subset(*addresses: str) -> dict[str, Any]:
    return hint(list(addresses))


def hint(value: object) -> dict[str, Any]:
    found = Struct()
    found.update({"x-gateway-destination-endpoint-subset": value})
    return {"metadata_context": {"filter_metadata": {"envoy.lb.subset_hint": found}}}


def named(answer: Any) -> str:
    """The engine that a response selects. Checks that its header and its metadata agree."""
    (header,) = getattr(answer, answer.WhichOneof("response")).response.header_mutation.set_headers
    assert header.header.key == "x-gateway-destination-endpoint"
    (address,) = answer.dynamic_metadata["envoy.lb"].values()
    assert header.header.raw_value.decode() == address
    return str(address)


def refused(exchange: list[Any]) -> tuple[int, str]:
    answer = exchange[-1].immediate_response
    return answer.status.code, json.loads(answer.body)["error"]["message"]


def test_a_streamed_body_is_held_until_an_engine_is_chosen() -> None:
    picker = PickerWithEngines()
    *heard, first, second, third = picker.talk(headers(), body(BODY[:9], end=False), body(BODY[9:]))
    assert heard == ["request_headers", "request_body", "request_body"]
    assert named(first) == B
    pieces = [answer.request_body.response.body_mutation.streamed_response for answer in (second, third)]
    assert [(piece.body, piece.end_of_stream) for piece in pieces] == [(BODY[:9], False), (BODY[9:], True)]
    assert picker.running() == [0, 0]


def test_trailers_end_a_streamed_body() -> None:
    *_, first, second, third = PickerWithEngines().talk(headers(), body(end=False), {"request_trailers": {}})
    assert (named(first), second.WhichOneof("response"), third.WhichOneof("response")) == (
        B,
        "request_body",
        "request_trailers",
    )


def test_picker_replies_to_headers_before_a_buffered_body_arrives() -> None:
    exchange = PickerWithEngines().talk(headers(), body(end=False), {"request_trailers": {}}, mode="BUFFERED")
    assert (
        [message for message in exchange if isinstance(message, str)]
        == exchange[::2]
        == [
            "request_headers",
            "request_body",
            "request_trailers",
        ]
    )
    assert not exchange[1].request_headers.response.header_mutation.set_headers
    assert named(exchange[3]) == B
    assert not exchange[3].request_body.response.HasField("body_mutation")


@pytest.mark.parametrize("mode", ["NONE", "STREAMED"])
def test_gateway_routes_by_load_if_body_comes_too_late(mode: str) -> None:
    picker = PickerWithEngines()
    occupy(picker.engines.all()[1], 1)
    exchange = picker.talk(headers(), *[body()] * (mode == "STREAMED"), mode=mode)
    assert named(exchange[1]) == B, "a has a long queue"


def test_picker_routes_a_request_without_a_body() -> None:
    assert named(PickerWithEngines().talk(headers(end=True))[1]) in (A, B)


def test_picker_names_the_node_and_counts_the_request_until_its_response_ends() -> None:
    picker, seen = PickerWithEngines(), []
    picker.engines.check_soon = lambda: seen.append(picker.running())  # type: ignore[method-assign]
    status = [{"key": ":status", "raw_value": b"503"}]
    parts = {"response_headers": {"headers": {"headers": status}}}, {"response_body": {"body": b"x"}}
    exchange = picker.talk(headers(), body(), *parts)
    found = {
        option.header.key: option.header.raw_value
        for option in exchange[-3].response_headers.response.header_mutation.set_headers
    }
    assert found["x-kvmesh-node"] == b"b"
    assert b"lowest expected TTFT" in found["x-kvmesh-reason"]
    assert exchange[-1].response_body.response.body_mutation.streamed_response.body == b"x"
    assert (seen, picker.running()) == ([[0, 1]], [0, 0])


def test_picker_chooses_only_from_the_gateways_endpoint_subset() -> None:
    for mode in (None, "BUFFERED"):
        exchange = PickerWithEngines().talk(headers(), body(), mode=mode, **subset(A, "10.0.0.9:1"))
        assert named(exchange[2] if mode is None else exchange[3]) == A
    assert named(PickerWithEngines().talk(headers(), body(), **hint(f"10.0.0.9:1,{A}"))[2]) == A
    for addresses in ((), ("10.0.0.9:1",)):
        status, why = refused(PickerWithEngines().talk(headers(), body(), **subset(*addresses)))
        assert (status, why) == (503, "no engine that is eligible for this request is up")


def test_picker_refuses_requests_without_a_live_engine() -> None:
    picker = PickerWithEngines()
    for engine in picker.engines.all():
        engine.unreachable("gone")
    assert refused(picker.talk(headers(), body()))[0] == 503
    picker.engines = EnginePool(None, [])  # type: ignore[arg-type]
    picker.service = EndpointPicker(Proxy(picker.engines, picker.routes, lambda *_: None, None, RouterSettings()))
    assert "set --backend" in refused(picker.talk(headers(), body()))[1]


def test_picker_sheds_load_when_every_engine_is_overloaded() -> None:
    assert refused(PickerWithEngines(max_wait_s=1).talk(headers(), body(), **subset(A)))[0] == 429
    assert named(PickerWithEngines(max_wait_s=1).talk(headers(), body())[2]) == B


def test_picker_refuses_an_oversized_body(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bodies, "BODY_BYTES_MAX", len(BODY) - 1)
    picker = PickerWithEngines()
    assert refused(picker.talk(headers(), body(BODY[:9], end=False), body(BODY[9:])))[0] == 413
    assert (picker.service._proxy.stats()["statuses"]["413"], picker.service._proxy.bodies.used_bytes) == (1, 0)


def test_gateway_handles_sleep_and_stored_responses_like_proxy() -> None:
    def request(path: str, data: bytes) -> list[Any]:
        fields = [{"key": ":path", "raw_value": path.encode()}]
        return [{"request_headers": {"headers": {"headers": fields}}}, body(data)]

    def chosen(exchange: list[Any]) -> str:
        return named(next(message for message in exchange if not isinstance(message, str)))

    picker = PickerWithEngines()
    picker.engines.all()[1].state.slept(0, is_asleep=True)
    answer = [{"response_headers": {}}, {"response_body": {"body": b'{"id": "resp_1"}'}}]
    assert chosen(picker.talk(*request("/v1/responses", b"{}"), *answer)) == A
    picker.engines.all()[1].state.slept(0, is_asleep=False)
    assert chosen(picker.talk(*request("/v1/responses", b'{"previous_response_id": "resp_1"}'))) == A
    assert chosen(picker.talk(*request("/v1/responses", b'{"previous_response_id": "resp_2"}'))) == B
    assert refused(picker.talk(*request("/sleep?level=1", b"")))[0] == 400


@pytest.mark.parametrize("path", ["/sleep", "/v1/load_lora_adapter", "/unknown"])
def test_picker_without_bodies_sends_a_change_only_to_a_named_engine(path: str) -> None:
    def request(**more: str) -> dict[str, Any]:
        fields = [{"key": name, "value": value} for name, value in ({":path": path, ":method": "POST"} | more).items()]
        return {"request_headers": {"headers": {"headers": fields}}}

    picker = PickerWithEngines()
    assert named(picker.talk(request(**{"x-kvmesh-node": "a"}), mode="NONE")[-1]) == A

    picker.engines.all()[0].unreachable("gone")  # that does not make the other one the only engine
    assert refused(picker.talk(request(), mode="NONE"))[0] == 400


@pytest.mark.parametrize("parts", [[{"observability_mode": True}], [body()], [headers(), {"observability_mode": True}]])
def test_invalid_ext_proc_stream_is_refused(parts: list[dict[str, Any]]) -> None:
    with pytest.raises(LookupError, match="INVALID_ARGUMENT"):
        PickerWithEngines().talk(*parts)


def test_picker_passes_through_a_gateway_response_sent_before_the_request_body() -> None:
    *_, answer = PickerWithEngines().talk(headers(), {"response_headers": {}}, mode="FULL_DUPLEX_STREAMED")
    assert answer.HasField("response_headers")


def test_grpc_readiness_follows_engine_health() -> None:
    picker = PickerWithEngines()

    def status(service: str) -> str:
        answer = asyncio.run(picker.service.check(health_pb2.HealthCheckRequest(service=service), Context()))
        return str(health_pb2.HealthCheckResponse.ServingStatus.Name(answer.status))

    services = ["", "liveness", "readiness", "envoy.service.ext_proc.v3.ExternalProcessor"]
    assert [*map(status, services)] == ["SERVING"] * 4
    for engine in picker.engines.all():
        engine.unreachable("gone")
    assert [*map(status, services)] == ["SERVING"] * 2 + ["NOT_SERVING"] * 2
    with pytest.raises(LookupError):
        status("x")


def test_picker_tracks_engine_health_like_the_proxy() -> None:
    """The picker considers the engines' models, wherever a request names one, and the statuses of their responses."""
    picker = PickerWithEngines()
    a, b = picker.engines.all()
    a.models, b.models = {"m", "only-a"}, {"m"}
    asked = {"request_headers": {"headers": {"headers": [{"key": ":path", "raw_value": b"/v1/models/only-a"}]}}}
    asked["request_headers"]["end_of_stream"] = True  # type: ignore[assignment]
    assert named(picker.talk(asked)[1]) == A
    failed = {"response_headers": {"headers": {"headers": [{"key": ":status", "raw_value": b"500"}]}}}
    for _ in range(FAILURES_MAX):
        assert named(picker.talk(headers(), body(), failed)[2]) == B
    assert named(picker.talk(headers(), body())[2]) == A
    assert picker.running() == [0, 0]


@pytest.mark.parametrize("mode", ["FULL_DUPLEX_STREAMED", "BUFFERED"])
@pytest.mark.parametrize(("tokens", "allowed", "prefiller"), [(600, (A, B), A), (64, (A, B), None), (600, (B,), None)])
def test_prefill_engine_header_is_set_by_the_picker_and_never_by_the_client(mode, tokens, allowed, prefiller) -> None:
    picker = PickerWithEngines()
    picker.engines.has_roles, picker.engines.loads["a"].queue_tokens = True, 0
    for engine, role in zip(picker.engines.all(), ("prefill", "decode"), strict=True):
        engine.role = role
    request = body(json.dumps({"model": "m", "prompt": [*range(tokens)]}).encode())
    seen = dict.fromkeys(("x-prefiller-host-port", "x-encoder-hosts-ports", "x-kv-cache-source-host-port"), "forged")
    for answer in picker.talk(headers(), request, mode=mode, **subset(*allowed)):
        if not isinstance(answer, str):
            change = getattr(answer, answer.WhichOneof("response")).response.header_mutation
            seen |= {option.header.key: option.header.raw_value.decode() for option in change.set_headers}
            seen = {name: value for name, value in seen.items() if name not in change.remove_headers}
    assert seen == {"x-gateway-destination-endpoint": B, **({"x-prefiller-host-port": prefiller} if prefiller else {})}
    assert picker.running() == [0, 0]


@pytest.mark.parametrize("mode", [None, "BUFFERED"])
@pytest.mark.parametrize("place", ["header", "body"])
def test_picker_adds_the_prompt_hash_to_the_session_id_in_header_or_body(mode, place):
    picker = PickerWithEngines()
    for engine in picker.engines.all():
        engine.tag_header = VLLM_HEADER

    request = json.dumps(
        {"model": "m", "prompt": [*range(999)]} | ({"session_id": "own"} if place == "body" else {})
    ).encode()
    first = headers()
    own = {"content-length": str(len(request))} | ({VLLM_HEADER: "own"} if place == "header" else {})
    first["request_headers"]["headers"]["headers"] += [{"key": name, "value": value} for name, value in own.items()]
    pieces = [body(request)] if mode else [body(request[:9], end=False), body(request[9:])]
    answers = [message for message in picker.talk(first, *pieces, mode=mode) if not isinstance(message, str)]

    changes = [getattr(answer, answer.WhichOneof("response")).response for answer in answers]
    given = own | {
        option.header.key: option.header.raw_value.decode()
        for change in changes
        for option in change.header_mutation.set_headers
    }
    sent = (
        b"".join(change.body_mutation.body or change.body_mutation.streamed_response.body for change in changes)
        or request
    )
    value, tag = split_tag(json.loads(sent).get("session_id") or given[VLLM_HEADER])
    assert (value, tag is not None, given["content-length"]) == ("own", True, str(len(sent)))


def test_reason_names_the_missing_connector_of_the_chosen_engine() -> None:
    picker = PickerWithEngines()
    picker.engines.loads["b"] = NodeLoad(0, 100.0)
    exchange = picker.talk(headers(), body(), {"response_headers": {}})
    assert "no kvmesh connector" in str(exchange[-1])


@pytest.mark.parametrize("mode", [None, "BUFFERED"])
def test_picker_drops_the_handover_of_a_client(mode: str | None) -> None:
    forged = json.dumps(json.loads(BODY) | {"kv_transfer_params": {"kvmesh_handover": {"tp": 1}, "other": 1}}).encode()
    mutation = PickerWithEngines().talk(headers(), body(forged), mode=mode)[-1].request_body.response.body_mutation

    assert json.loads(mutation.body or mutation.streamed_response.body)["kv_transfer_params"] == {"other": 1}


def test_picker_appends_a_hint_that_sglang_drops_and_refuses_a_salt_that_it_drops() -> None:
    picker = PickerWithEngines()
    for engine in picker.engines.all():
        engine.hint_header = SGLANG_0_HEADER

    def send(**fields: Any) -> list[Any]:
        start = headers()
        start["request_headers"]["headers"]["headers"][0]["raw_value"] = b"/v1/messages"
        document = {"model": "m"} | fields  # this picker cannot tokenize a prompt
        return picker.talk(start, body(json.dumps(document).encode()))

    *_, answer, _ = send(custom_params={"kvmesh": {"label": "customer"}})
    changed = answer.request_headers.response.header_mutation.set_headers
    [value] = (each.header.raw_value.decode() for each in changed if each.header.key == SGLANG_0_HEADER)

    assert split_hint(value) == (None, b'{"label": "customer"}')
    assert refused(send(cache_salt="salt")) == (400, DROPPED_SALT)
