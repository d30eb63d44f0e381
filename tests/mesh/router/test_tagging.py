"""Where the router puts a request's tag (a hash of its text), and how the engine extracts the tag again."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvmesh.prompts.body import CHAT, RESPONSES
from kvmesh.prompts.generate import as_completion
from kvmesh.protocol.prompt_tags import SGLANG_HEADER, VLLM_HEADER, PromptTag, split_tag, with_tag
from kvmesh.router.requests.tagging import tagged, with_rank

TAG = PromptTag(b"p" * 12, b"e" * 12)
PIECES = st.sampled_from(["a", "-kvmesh-", "0" * 24, "-", "0" * 23])


@given(st.lists(PIECES).map("".join), st.sampled_from([None, TAG, PromptTag(TAG.prompt)]))
def test_any_client_value_survives_tagging_and_is_never_mistaken_for_a_tag(value, tag):
    assert split_tag(with_tag(value, tag)) == (value or None, tag)


def test_request_is_unchanged_for_an_engine_without_tag_support():
    assert tagged("", TAG, CHAT, {VLLM_HEADER: "x-kvmesh-"}, b'{"session_id": "s"}') == ({}, b'{"session_id": "s"}')


@pytest.mark.parametrize("header", [VLLM_HEADER, SGLANG_HEADER])
def test_tag_goes_in_the_header_and_the_body_is_unchanged(header):
    headers, body = tagged(header, TAG, CHAT, {header: "own"}, b'{"seed": 1e400}')
    assert (split_tag(headers[header]), body) == (("own", TAG), b'{"seed": 1e400}')


def test_tag_goes_in_the_bodys_session_id_since_vllm_prefers_that():
    headers, body = tagged(VLLM_HEADER, TAG, CHAT, {VLLM_HEADER: "header"}, b'{"seed":1.10,"session_id":"own"}')
    assert (headers, split_tag(json.loads(body)["session_id"]), b"1.10" in body) == ({}, ("own", TAG), True)


@pytest.mark.parametrize(("own", "expected"), [("own", ("own", TAG)), ("two\nlines", (None, None))])
def test_tag_header_does_not_override_a_session_id_in_vllm_xargs(own, expected):
    headers, _ = tagged(VLLM_HEADER, TAG, CHAT, {}, json.dumps({"vllm_xargs": {"session_id": own}}).encode())
    assert split_tag(headers.get(VLLM_HEADER)) == expected


def test_tag_goes_in_a_new_request_id_for_sglangs_responses_api():
    ids = [json.loads(tagged(SGLANG_HEADER, TAG, RESPONSES, {}, b'{"input": "x"}').body)["request_id"] for _ in "12"]
    assert (ids[0] != ids[1], ids[0].startswith("resp_"), split_tag(ids[0])[1]) == (True, True, TAG)
    assert tagged(SGLANG_HEADER, TAG, RESPONSES, {}, b'{"request_id": "own"}') == ({}, b'{"request_id": "own"}')


def test_sglang_generate_request_carries_tag_and_dp_rank_in_the_body():
    headers, body = tagged(SGLANG_HEADER, TAG, "/generate", {}, b'{"text": "a", "routing_key": "own"}')
    fields = json.loads(with_rank("/generate", body, 3))

    assert (headers, split_tag(fields.pop("routing_key"))) == ({}, ("own", TAG))
    assert fields == {"text": "a", "routed_dp_rank": 3}


@pytest.mark.parametrize(
    ("path", "body"), [("/generate", b'{"routed_dp_rank": 1}'), ("/generate", b"["), (CHAT, b'{"a": 1}')]
)
def test_dp_rank_is_added_only_to_generate_requests_that_lack_one(path, body):
    assert with_rank(path, body, 3) is body


@pytest.mark.parametrize(
    ("fields", "prompt"),
    [
        ({"text": "a"}, "a"),
        ({"input_ids": [1, 2]}, [1, 2]),
        ({"text": "a", "image_data": "x"}, None),
        ({"text": 1}, None),
    ],
)
def test_generate_request_is_read_as_a_completion(fields, prompt):
    found = as_completion(json.dumps(fields).encode(), None)
    assert (found and found.prompt) == prompt
