"""The router corrects the cached-token count of a disaggregated response, in each API and however the body is split."""

import asyncio
import json

import pytest

from kvmesh.router.http.usage import UsageCorrector


def corrected(body, piece_bytes, *, is_stream):
    async def cached():
        return 256

    async def feed():
        corrector = UsageCorrector(cached, is_stream=is_stream)
        pieces = [body[start : start + piece_bytes] for start in range(0, len(body), piece_bytes)]
        return b"".join([await corrector.feed(piece) for piece in (*pieces, b"")])

    return asyncio.run(feed())


def documents(cached):
    details = {"cached_tokens": cached + 50, "cached_tokens_per_turn": [cached, 50]}
    anthropic = {"input_tokens": 1124 - cached, "cache_read_input_tokens": cached}
    return [
        {"usage": {"prompt_tokens": 1124, "prompt_tokens_details": {"cached_tokens": cached}}},
        {"response": {"usage": {"input_tokens_details": details}}},
        {"message": {"usage": anthropic}},
        {"usage": anthropic, "content": [{"input": {"usage": {"cached_tokens": 999}}, "text": '"cached_tokens":9\n'}]},
    ]


@pytest.mark.parametrize("piece_bytes", [1, 7, 10_000])
@pytest.mark.parametrize(("own", "expected"), [(1024, 256), (0, 0)])
def test_usage_correction_lowers_cached_tokens_and_changes_nothing_else(piece_bytes, own, expected):
    def stream(cached):
        events = [json.dumps(document, separators=(",", ":")) for document in documents(cached)]
        return "".join(f"event: x\r\ndata: {event}\r\n\r\n" for event in (*events, "[DONE]")).encode()

    assert corrected(stream(own), piece_bytes, is_stream=True) == stream(expected)
    for given, wanted in zip(documents(own), documents(expected), strict=True):
        assert json.loads(corrected(json.dumps(given, indent=1).encode(), piece_bytes, is_stream=False)) == wanted


@pytest.mark.parametrize("is_stream", [False, True])
@pytest.mark.parametrize(
    "body", [b'data: {"cached_tokens"', b'["cached_tokens"]', b'data: {"usage":null,"cached_tokens":1}\n', b"\xff"]
)
def test_usage_correction_leaves_an_unrecognized_body_unchanged(body, is_stream):
    assert corrected(body, 5, is_stream=is_stream) == body
