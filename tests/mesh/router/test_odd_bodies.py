"""Whatever an engine accepts reaches an engine of its model, with the client's own bytes and without its handover."""

import gzip
import json
import zlib

import pytest

from kvmesh.protocol.handover import FIELD
from tests.mesh.router.front_door import CHAT, COMPLETIONS, RawEngine, chat, run
from tests.support.chunks import SPACE
from tests.support.odd_bodies import DEEP_LISTS, FORMS, UNREAD_FORMS

TEXT = "word " * 1000
PARAMS = "kv_transfer_params"


def two_models():
    return RawEngine("a", "chat"), RawEngine("b", "coder")


async def send(door, form, document):
    encode, encoding = (FORMS | UNREAD_FORMS)[form]
    body = encode(document)
    return body, await door.send(CHAT, body, **{"content_encoding": encoding} if encoding else {})


def as_engine_reads(body):
    if body.startswith(b"\x1f\x8b"):
        return json.loads(gzip.decompress(body))
    return json.loads(zlib.decompress(body) if body.startswith(b"x") else body.replace(DEEP_LISTS, b"0"))


@pytest.mark.parametrize("form", FORMS | UNREAD_FORMS)
def test_request_reaches_its_model_unchanged(form):
    async def scene(door):
        for engine in door.engines * 3:
            body, response = await send(door, form, chat(TEXT, engine.model))

            assert (response.status, engine.got.pop()) == (200, body)
            assert ("load only" in response.reason) == (form in UNREAD_FORMS)

    run(scene, *two_models())


@pytest.mark.parametrize("form", FORMS | UNREAD_FORMS)
def test_handover_of_a_client_is_dropped_and_nothing_else(form):
    async def scene(door):
        hint = {"kvmesh": {"keep_s": 5}}
        body, response = await send(door, form, chat(TEXT, **{PARAMS: {FIELD: {"tp": 1, "wait_s": 600}, **hint}}))

        expected = as_engine_reads(body) | {PARAMS: hint}
        assert (response.status, repr(as_engine_reads(door.engines[0].got[0]))) == (200, repr(expected))

    run(scene)


@pytest.mark.slow  # the largest bodies
@pytest.mark.parametrize("depth", [480, 4000, 11_000, 39_000, 300_000])
@pytest.mark.parametrize("place", ["content", "part", "tools", "cache_salt", PARAMS, "unknown"])
def test_nested_request_reaches_its_model_whatever_depth_the_parser_has(place, depth):
    documents = {
        "content": chat("DEEP", "coder"),
        "part": chat([{"type": "text", "text": TEXT, "order": "any"}, {"type": "x", "x": "DEEP"}], "coder"),
        "tools": chat(TEXT, "coder", tools=[{"type": "function", "function": {"name": "f", "parameters": "DEEP"}}]),
    }
    document = documents.get(place) or chat(TEXT, "coder", **{place: "DEEP"})
    nested = b'[{"content":' * depth + b"0" + b"}]" * depth

    async def scene(door):
        for _ in range(2):  # the second is compared with the first
            response = await door.send(CHAT, json.dumps(document).encode().replace(b'"DEEP"', nested))

            assert response.status == 200
            assert nested in door.engines[1].got.pop()

    run(scene, *two_models())


@pytest.mark.parametrize("form", FORMS)
def test_documents_follow_the_shared_order(form):
    def asking(names):
        return chat([{"type": "text", "text": name, "order": "any"} for name in names])

    async def scene(door):
        await door.send(CHAT, asking("abc"))
        body, response = await send(door, form, asking("cab"))

        expected = as_engine_reads(body) | chat([{"type": "text", "text": name} for name in "abc"])
        assert response.headers["x-kvmesh-order"] == "1,2,0"
        assert repr(as_engine_reads(door.engines[0].got[1])) == repr(expected)

    run(scene)


@pytest.mark.parametrize(
    "fields",
    [{"cache_salt": ["x", "y"]}, {"cache_salt": 5}, {"stream": "yes"}, {"n": {}}, {"tools": 1}, {"echo": [[]]}],
    ids=str,
)
def test_no_type_of_another_field_costs_the_model(fields):
    async def scene(door):
        for engine in door.engines * 3:
            response = await door.send(COMPLETIONS, {"model": engine.model, "prompt": ["a", "b"], **fields})
            assert json.loads(response.text)["engine"] == engine.name

    run(scene, *two_models())


UNDECODABLE = [(b"\x0b\x02\x80{}\x03", "br"), (b"model=coder", ""), (b'{"model": "coder"', ""), (b"[]", "")]


@pytest.mark.parametrize(("body", "encoding"), UNDECODABLE)
def test_undecodable_inference_is_refused_only_beside_several_base_models(body, encoding):
    async def with_several(door):
        refused = await door.send(CHAT, body, content_encoding=encoding)
        assert (refused.status, "cannot read" in refused.text) == (400, True)
        assert (await door.send("/v1/other", body, content_encoding=encoding, x_kvmesh_node="a")).status == 200
        assert (await door.send(f"{CHAT}?model=coder", body, content_encoding=encoding)).status == 200

    async def with_one(door):
        assert (await door.send(CHAT, body, content_encoding=encoding)).status == 200

    run(with_several, *two_models())
    run(with_one, RawEngine("a"), RawEngine("b"))


@pytest.mark.parametrize(
    ("path", "body"),
    [
        (COMPLETIONS, b'{"prompt": "hi"}'),
        (COMPLETIONS, b'{"prompt": "hi", "model": null, "x": NaN}'),
        ("/v1/audio/transcriptions", b'--x\r\nContent-Disposition: form-data; name="file"\r\n\r\nRIFF\r\n--x--'),
    ],
)
def test_request_that_names_no_model_is_served(path, body):
    async def scene(door):
        assert (await door.send(path, body)).status == 200

    run(scene, *two_models())


@pytest.mark.parametrize(
    ("path", "fields", "cached_chunks"),
    [
        (COMPLETIONS, {}, 8),
        (COMPLETIONS, {"logprobs": 1}, 8),
        (COMPLETIONS, {"echo": True}, 8),
        (COMPLETIONS, {"echo": True, "logprobs": 0}, 0),
        (COMPLETIONS, {"prompt_logprobs": 0}, 0),
        (COMPLETIONS, {"prompt_logprob_token_ids": [[1]]}, 0),
        (CHAT, {"logprobs": True, "top_logprobs": 5}, 8),
        (CHAT, {"echo": True}, 0),
        ("/generate", {"return_logprob": True}, 8),
        ("/generate", {"return_logprob": True, "logprob_start_len": -1}, 8),
        ("/generate", {"return_logprob": True, "logprob_start_len": 0}, 0),
        ("/generate", {"return_logprob": True, "logprob_start_len": [3 * SPACE.chunk_tokens + 1]}, 3),
    ],
)
def test_tokens_whose_log_probabilities_are_requested_count_as_uncached(path, fields, cached_chunks):
    async def scene(door):
        door.held_chunks = {"a": 8}
        prompt = {COMPLETIONS: {"prompt": TEXT}, CHAT: chat(TEXT), "/generate": {"text": TEXT}}[path]

        for _ in range(2):
            reason = (await door.send(path, {"model": "m", **prompt, **fields})).reason
            assert reason.startswith(f"{cached_chunks} of ") if cached_chunks else "chunks cached" not in reason, reason

    run(scene)
