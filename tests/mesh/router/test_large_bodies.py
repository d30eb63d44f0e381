"""A request's cost is bounded whatever its shape. ``python -m benchmarks.router.bodies`` measures the times."""

import asyncio
import gzip
import json
import tracemalloc

import pytest

from kvmesh.base.units import MIB
from kvmesh.prompts.hashes import TEXT_BYTES_MAX
from kvmesh.router.requests import documents
from kvmesh.router.requests.documents import DocumentOrders
from kvmesh.router.requests.model_name import model_outside_json
from kvmesh.router.requests.request_body import RequestBody
from tests.mesh.router.front_door import CHAT, COMPLETIONS, RawEngine, chat, run

pytestmark = pytest.mark.long

DOCUMENT = {"type": "text", "text": "No results.", "order": "any"}


def turns(count, chars):
    return [{"role": ("user", "assistant")[number % 2], "content": "w" * chars} for number in range(count)]


def tool_turns(count):
    call = {"type": "tool_use", "id": "id", "name": "read", "input": {"path": "a.py", "lines": [1, 99]}}
    result = {"type": "tool_result", "tool_use_id": "id", "content": [{"type": "text", "text": "w" * 800}]}
    thinking = {"type": "thinking", "thinking": "w", "signature": "s"}
    return [{"role": "assistant", "content": [thinking, call]}, {"role": "user", "content": [result]}] * count


ROUTED = {
    "a million tokens": lambda: (CHAT, {"messages": turns(2001, 2000)}),
    "5,000 tool calls": lambda: ("/v1/messages", {"messages": turns(1, 9) + tool_turns(5000)}),
    "a million token ids": lambda: (COMPLETIONS, {"prompt": list(range(1_000_000))}),
    "JSON in a string": lambda: (CHAT, chat(json.dumps([{"a": ["\\", {}]}] * 300_000))),
    "a large image": lambda: (
        CHAT,
        {
            "messages": [
                *turns(2, 5000),
                {"role": "user", "content": [{"type": "image_url", "image_url": {"url": "data:" + "A" * 20 * MIB}}]},
            ]
        },
    ),
}
TOO_LARGE = {
    "empty messages": lambda: (CHAT, {"messages": [{}] * 1_000_000}),
    "marked documents": lambda: (CHAT, chat([DOCUMENT] * 100_000)),
    "numbers in a message": lambda: (CHAT, chat([1] * 1_000_000)),
    "a flat list": lambda: (COMPLETIONS, {"prompt": [1] * 3_000_000}),
    "a batch of texts": lambda: (COMPLETIONS, {"prompt": ["a"] * 600_000}),
    "SGLang's own API": lambda: ("/generate", {"input_ids": [[]] * 1_000_000}),
    "one long text": lambda: (CHAT, chat("w" * (TEXT_BYTES_MAX + 1))),
}


@pytest.mark.parametrize("case", ROUTED | TOO_LARGE)
def test_only_a_request_beyond_the_limits_is_routed_by_model_and_load(case, caplog):
    path, document = (ROUTED | TOO_LARGE)[case]()
    body = json.dumps(document | {"model": "coder"}).encode()

    async def scene(door):
        response = await door.send(path, body)

        assert (response.status, door.engines[1].got) == (200, [body])
        assert ("load only" in response.reason, "too large" in response.reason) == (case in TOO_LARGE,) * 2
        assert ("a request has more than" in caplog.text) == (case in TOO_LARGE)
        assert door.proxy.bodies.used_bytes == 0

    run(scene, RawEngine("a", "chat"), RawEngine("b", "coder"), sort_tools=True)


def test_a_few_kilobytes_of_compressed_messages_are_not_decoded():
    body = gzip.compress(b'{"model":"m","messages":[' + b"{}," * 2_700_000 + b"{}]}")

    async def scene(door):
        tracemalloc.start()
        try:
            response = await door.send(CHAT, body, content_encoding="gzip")
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()

        assert (response.status, response.reason) == (200, "load only; too large")
        assert peak_bytes < 64 * MIB

    run(scene)


def test_decompressed_bytes_count_against_the_limit_and_the_budget():
    async def scene(door):
        too_large = await door.send(CHAT, gzip.compress(b" " * 40 * MIB, 1), content_encoding="gzip")
        assert (too_large.status, f"exceeds {16 * MIB} bytes" in too_large.text) == (413, True)
        assert door.proxy.bodies.used_bytes == 0

        door.proxy.bodies.used_bytes = 30 * MIB
        no_memory = await door.send(CHAT, gzip.compress(b" " * 4 * MIB, 1), content_encoding="gzip")
        assert (no_memory.status, "--body-memory" in no_memory.text) == (503, True)

    run(scene, body_memory_bytes=32 * MIB)


@pytest.mark.parametrize(
    ("body", "encoding", "limit"),
    [
        (lambda: json.dumps(dict.fromkeys(range(600_000), 0)).encode(), "", "10,000 top-level fields"),
        (lambda: json.dumps({"kv_transfer_params": dict.fromkeys(range(20_000), 0)}).encode(), "", "10,000 top-level"),
        (lambda: gzip.compress(b"") * 2000, "gzip", "1024 gzip members"),
    ],
)
def test_what_no_api_has_is_refused_with_the_name_of_its_limit(body, encoding, limit):
    async def scene(door):
        response = await door.send(CHAT, body(), content_encoding=encoding)
        assert (response.status, limit in response.text, door.proxy.bodies.used_bytes) == (413, True, 0)

    run(scene)


@pytest.mark.parametrize("names", ["a" * 8, "abcdefgh"], ids=["equal", "distinct"])
def test_search_for_an_order_takes_steps_in_proportion_to_the_request(monkeypatch, names):
    orders = DocumentOrders()
    steps = []

    def digest_of(*arguments, real=documents._digest_of):
        steps.append(None)
        return real(*arguments)

    monkeypatch.setattr(documents, "_digest_of", digest_of)
    for shift in range(len(names)):
        parts = [DOCUMENT | {"text": name} for name in names[shift:] + names[:shift]]
        body = json.dumps({"messages": [{"role": "user", "content": parts}, *turns(3000, 10)]}).encode()
        steps.clear()
        orders.remember(asyncio.run(orders.arrange(RequestBody(body, body))).prefixes)

        assert len(steps) <= 3 * 3000


def test_form_headers_that_take_long_to_parse_are_skipped(monkeypatch):
    monkeypatch.setattr("email.message.Message.get_param", lambda *_: pytest.fail("it is quadratic"))
    body = (b'\nContent-Disposition: model"' + b";" * 4000) * 256

    assert asyncio.run(model_outside_json("/v1/audio/transcriptions", body)) == ""
