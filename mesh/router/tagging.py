"""Puts a request's tag where its engine's connector finds it (`kvmesh.protocol.prompt_tags`). No I/O.

| engine | request | the tag ends |
|---|---|---|
| vLLM | any | the header ``X-Session-ID`` |
| | with ``session_id`` in its body, which overrides the header | that field |
| SGLang | ``/v1/responses``, which ignores the header | a new ``request_id``, which is also the response's id |
| | ``/generate``, which ignores headers | the field ``routing_key`` |
| | any other | the routing key's header |

An engine that does not report a `tag_header` gets the request as it came.
"""

from __future__ import annotations

import secrets
from collections.abc import Mapping
from typing import Any, NamedTuple

import msgspec

from kvmesh.prompts.body import RESPONSES
from kvmesh.prompts.generate import GENERATE
from kvmesh.protocol.prompt_tags import (
    RESPONSE_ID_PREFIX,
    SGLANG_0_HEADER,
    SGLANG_HEADER,
    VLLM_HEADER,
    PromptTag,
    with_tag,
)

TAG_HEADERS = (VLLM_HEADER, SGLANG_HEADER, SGLANG_0_HEADER)
"""No report of an engine makes the router change another header."""
_INVALID = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)


class TaggedRequest(NamedTuple):
    """What the engine gets."""

    headers: dict[str, str]
    """Those that replace the client's."""
    body: bytes


def tagged(tag_header: str, tag: PromptTag | None, path: str, headers: Mapping[str, str], body: bytes) -> TaggedRequest:
    """A client's request for an engine that takes tags in `tag_header`."""
    if not tag_header:
        return TaggedRequest({}, body)

    own = headers.get(tag_header, "")
    if tag_header != VLLM_HEADER and path == RESPONSES:
        return TaggedRequest({}, body if tag is None else _with_request_id(body, tag))

    if tag_header != VLLM_HEADER and path == GENERATE and (fields := _fields(body)):
        key = _text(fields, "routing_key")
        if (value := with_tag(key, tag)) != key:
            body = msgspec.json.encode(fields | {"routing_key": value})
        if not own:  # SGLang may be set to prefer headers, so a client's own one gets the tag too
            return TaggedRequest({}, body)

    if tag_header == VLLM_HEADER and b'"session_id"' in body:
        fields = _fields(body)
        if session_id := _text(fields, "session_id"):
            value = with_tag(session_id, tag)
            return TaggedRequest(
                {}, body if value == session_id else msgspec.json.encode(fields | {"session_id": value})
            )

        # This one counts only without the header, which would hide it.
        if not own and (extra := _text(_fields(fields.get("vllm_xargs", b"")), "session_id")):
            if not (extra.isascii() and extra.isprintable() and extra == extra.strip()):
                return TaggedRequest({}, body)
            own = extra

    value = with_tag(own, tag)
    return TaggedRequest({} if tag is None and value == own else {tag_header: value}, body)


def with_rank(path: str, body: bytes, rank: int) -> bytes:
    """A request for one data-parallel rank. SGLang's ``/generate`` ignores the rank's header, and takes a field."""
    fields = _fields(body) if path == GENERATE else {}
    if not fields or "routed_dp_rank" in fields or "data_parallel_rank" in fields:
        return body
    return msgspec.json.encode(fields | {"routed_dp_rank": rank})


def _with_request_id(body: bytes, tag: PromptTag) -> bytes:
    fields = _fields(body)
    if not fields or "request_id" in fields:
        return body
    return msgspec.json.encode(fields | {"request_id": with_tag(RESPONSE_ID_PREFIX + secrets.token_hex(8), tag)})


def _fields(text: bytes | msgspec.Raw) -> dict[str, Any]:
    """The fields of a JSON object, which keep their bytes; none if it is no object."""
    try:
        return msgspec.json.decode(text, type=dict[str, msgspec.Raw])
    except _INVALID:
        return {}


def _text(fields: dict[str, Any], name: str) -> str:
    try:
        return msgspec.json.decode(fields.get(name, b'""'), type=str)
    except _INVALID:
        return ""
