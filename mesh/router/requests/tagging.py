"""Puts a request's tag where its engine's connector finds it (`kvmesh.protocol.prompt_tags`). No I/O.

| engine | request | the tag is appended to |
|---|---|---|
| vLLM | any | the header ``X-Session-ID`` |
| | with ``session_id`` in its body, which overrides the header | that field |
| SGLang | ``/v1/responses``, which ignores the header | a new ``request_id``, which is also the response's id |
| | ``/generate``, which ignores headers | the field ``routing_key`` |
| | any other | the routing key's header |

An engine that does not report a `tag_header` gets no tag.

In two APIs SGLang drops a retention hint, so that is appended too (`kvmesh.protocol.routed_hints`), if the engine
reports a `hint_header`: to that header for ``/v1/messages``, and to the field ``extra_key`` for ``/v1/responses``.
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
from kvmesh.protocol.routed_hints import with_hint

TAG_HEADERS = (VLLM_HEADER, SGLANG_HEADER, SGLANG_0_HEADER)
"""The only headers that an engine's report can make the router change."""
ARGUMENTS_BYTES_MAX = 1 << 20
"""Larger ``vllm_xargs`` would take too long to decode, so their request gets no tag."""
_INVALID = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)


class TaggedRequest(NamedTuple):
    """The result of tagging a request: the headers to set, and the body to send."""

    headers: dict[str, str]
    """The headers that replace the client's."""
    body: bytes


def tagged(tag_header: str, tag: PromptTag | None, path: str, headers: Mapping[str, str], body: bytes) -> TaggedRequest:
    """Add `tag` to a client's request, for an engine that accepts tags in `tag_header` (empty: it accepts none)."""
    if not tag_header:
        return TaggedRequest({}, body)

    client_value = headers.get(tag_header, "")
    if tag_header == VLLM_HEADER:
        return _for_vllm(tag, client_value, body)
    return _for_sglang(tag_header, tag, path, client_value, body)


def hinted(
    hint_header: str, hint: bytes, path: str, headers: Mapping[str, str], request: TaggedRequest
) -> TaggedRequest:
    """Add the JSON text `hint`, which may be empty, to a request that has its tag. `headers`: the client's."""
    if not (hint_header and hint):
        return request

    if path != RESPONSES:
        value = request.headers.get(hint_header, headers.get(hint_header))
        return request._replace(headers=request.headers | {hint_header: with_hint(value, hint)})

    fields = _fields(request.body)
    if not fields:
        return request
    extra_key = with_hint(_text(fields, "extra_key"), hint)
    return request._replace(body=msgspec.json.encode(fields | {"extra_key": extra_key}))


def _for_vllm(tag: PromptTag | None, client_value: str, body: bytes) -> TaggedRequest:
    if b'"session_id"' not in body:
        return _in_header(VLLM_HEADER, tag, client_value, body)

    fields = _fields(body)
    if _text(fields, "session_id"):
        return TaggedRequest({}, _in_field("session_id", tag, fields, body))

    # vLLM ignores the session id in ``vllm_xargs`` if the header is set, so copy that id into the header that we add.
    if not client_value:
        arguments = fields.get("vllm_xargs", b"")
        if len(arguments) > ARGUMENTS_BYTES_MAX:
            return TaggedRequest({}, body)

        client_value = _text(_fields(arguments), "session_id")
        if not (client_value.isascii() and client_value.isprintable() and client_value == client_value.strip()):
            return TaggedRequest({}, body)
    return _in_header(VLLM_HEADER, tag, client_value, body)


def _for_sglang(tag_header: str, tag: PromptTag | None, path: str, client_value: str, body: bytes) -> TaggedRequest:
    if path == RESPONSES:
        if tag is not None:
            body = _with_request_id(body, tag)
        return TaggedRequest({}, body)

    if path == GENERATE and (fields := _fields(body)):
        body = _in_field("routing_key", tag, fields, body)
        if not client_value:  # if the client sent the header, tag it too: SGLang may be set to prefer it
            return TaggedRequest({}, body)
    return _in_header(tag_header, tag, client_value, body)


def _in_header(name: str, tag: PromptTag | None, client_value: str, body: bytes) -> TaggedRequest:
    value = with_tag(client_value, tag)
    if tag is None and value == client_value:
        return TaggedRequest({}, body)
    return TaggedRequest({name: value}, body)


def _in_field(name: str, tag: PromptTag | None, fields: dict[str, Any], body: bytes) -> bytes:
    """Return `body` with the tag appended to its JSON field `name`. `fields` is the already decoded `body`."""
    client_value = _text(fields, name)
    value = with_tag(client_value, tag)
    if value == client_value:
        return body
    return msgspec.json.encode(fields | {name: value})


def with_rank(path: str, body: bytes, rank: int) -> bytes:
    """Add the data-parallel rank to the body of an SGLang ``/generate`` request, which ignores the rank header."""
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
    """The fields of a JSON object, with their values left as raw JSON; empty if `text` is not an object."""
    try:
        return msgspec.json.decode(text, type=dict[str, msgspec.Raw])
    except _INVALID:
        return {}


def _text(fields: dict[str, Any], name: str) -> str:
    try:
        return msgspec.json.decode(fields.get(name, b'""'), type=str)
    except _INVALID:
        return ""
