"""Decodes a request's body: the fields that any request may have, and those of its prompt. No I/O.

No field's value may cost a request its model, since an engine may accept what this module does not expect. So the types
of the common fields are checked only where they are used.
"""

from __future__ import annotations

import json
from contextlib import suppress
from typing import Any, Final, NamedTuple

import msgspec
from msgspec.structs import fields as fields_of

from kvmesh.node.scoring.prompt import InferenceRequest
from kvmesh.prompts.body import CHAT, MESSAGES, Body
from kvmesh.prompts.json_shape import Fields
from kvmesh.protocol.routed_hints import DROPPING_PATHS, UNREADABLE_HINT
from kvmesh.router.requests.request_body import NOT_STANDARD, RequestBody
from kvmesh.router.requests.request_size import SEQUENCES_MAX, count_in
from kvmesh.router.requests.stored_responses import ID_CHARS_MAX

HEAD_FIELD_BYTES_MAX: Final = 4096
"""Of a body that cannot be decoded whole, only so small fields are read."""
_ABSENT: Final = msgspec.Raw()
_RAW_FIELDS: Final = ("kv_transfer_params", "custom_params")


class _CustomParams(msgspec.Struct):
    kvmesh: msgspec.Raw = _ABSENT


class Head(msgspec.Struct):
    """The fields that any request may have."""

    model: Any = None
    cache_salt: Any = None
    """SGLang takes a list for a batch."""
    stream: Any = None
    kv_transfer_params: msgspec.Raw = _ABSENT
    custom_params: msgspec.Raw = _ABSENT
    prompt_logprobs: Any = None
    prompt_logprob_token_ids: Any = None
    echo: Any = None
    logprobs: Any = None
    top_logprobs: Any = 0
    return_logprob: Any = None
    logprob_start_len: Any = None
    routed_experts_prompt_start: Any = None
    use_beam_search: Any = None
    background: Any = None
    previous_response_id: Any = None
    prompt_cache_key: Any = None
    n: Any = None
    max_completion_tokens: Any = None
    max_tokens: Any = None
    max_output_tokens: Any = None
    sampling_params: Any = None
    """Where SGLang's ``/generate`` has ``n`` and the limit on its response."""
    extra_key: Any = None
    lora_path: Any = None

    @property
    def model_name(self) -> str:
        """Empty if the request names none."""
        return self.model if isinstance(self.model, str) else ""

    @property
    def has_private_keys(self) -> bool:
        """Whether SGLang hashes further fields into its keys, in ways that only it knows."""
        return bool(self.extra_key or self.lora_path or (self.cache_salt and not isinstance(self.cache_salt, str)))

    @property
    def hint(self) -> bytes:
        """The JSON of the retention hint for SGLang; empty if there is none."""
        if not self.custom_params:
            return b""

        try:
            hint = bytes(msgspec.json.decode(self.custom_params, type=_CustomParams).kvmesh)
        except NOT_STANDARD:
            return UNREADABLE_HINT if b'"kvmesh"' in bytes(self.custom_params) else b""
        return b"" if hint == b"null" else hint

    @property
    def may_disaggregate(self) -> bool:
        """False for per-prompt-token results, beam search, and background responses."""
        has_prompt_results = self.prompt_logprobs is not None or self.prompt_logprob_token_ids is not None or self.echo
        return not (has_prompt_results or self.use_beam_search or self.background)

    def cached_tokens_max(self, path: str) -> int | None:
        """How many tokens the engine takes from a cache at most; None for all. It computes those whose log
        probabilities are requested (vLLM's ``skip_reading_prefix_cache``, SGLang's ``logprob_start_len``)."""
        echoed_logprobs = self.top_logprobs if path == CHAT else self.logprobs
        if self.prompt_logprobs is not None or self.prompt_logprob_token_ids is not None:
            return 0
        if self.echo and echoed_logprobs is not None:
            return 0

        start = self.logprob_start_len
        if isinstance(start, list) and start:  # that of a batch's first prompt
            start = start[0]
        return start if self.return_logprob and isinstance(start, int) and start >= 0 else None


class Decoded(NamedTuple):
    """A request's fields."""

    head: Head
    prompt: Body | None = None
    """None if they were not asked for, or cannot be read."""
    text: bytes = b""
    """The standard JSON from which they were decoded; empty if only `head` was."""


_FIELDS: Final = {field.name: (field.name, field.type, field.default) for field in (*fields_of(Head), *fields_of(Body))}
_head: Final = msgspec.json.Decoder(Head)
_head_and_body: Final = msgspec.json.Decoder(msgspec.defstruct("HeadAndBody", _FIELDS.values()))


async def decode(body: RequestBody, *, has_prompt: bool) -> Decoded | None:
    """As much of a body as can be read within the limits. None unless it is a JSON object."""
    if not body.excess:
        decoded = await _decode_standard(body, body.text, has_prompt=has_prompt)
        if decoded is None and (text := await body.standard_text()) is not None:
            decoded = await _decode_standard(body, text, has_prompt=has_prompt)
        if decoded is not None:
            return decoded

    fields = await body.fields()
    return None if fields is None else Decoded(_head_in(fields))


def with_head(request: InferenceRequest, head: Head, path: str) -> InferenceRequest:
    """Add what the common fields say."""
    sampling = head.sampling_params if isinstance(head.sampling_params, dict) else {}
    output_limits = (
        head.max_completion_tokens,
        head.max_tokens,
        head.max_output_tokens,
        sampling.get("max_new_tokens"),
    )
    request = request._replace(
        sequences=min(count_in(head.n, sampling.get("n"), 1), SEQUENCES_MAX),
        output_tokens=count_in(*output_limits),
        model=head.model_name,
        salt=head.cache_salt if isinstance(head.cache_salt, str) else "",
        is_stream=head.stream is True,
        has_transfer_params=len(head.kv_transfer_params) > 0,
        cached_tokens_max=head.cached_tokens_max(path),
        experts_start=count_in(head.routed_experts_prompt_start),
        dropped_hint=head.hint if path in DROPPING_PATHS else b"",
        has_salt_in_messages=path == MESSAGES and bool(head.cache_salt),
    )
    if isinstance(head.previous_response_id, str):
        return request._replace(response_id=head.previous_response_id[:ID_CHARS_MAX])
    return request


async def _decode_standard(body: RequestBody, text: bytes, *, has_prompt: bool) -> Decoded | None:
    """Decode all fields in a single pass, since the text may be long."""
    if has_prompt:
        with suppress(*NOT_STANDARD):
            both = _head_and_body.decode(text)
            head, prompt = ([getattr(both, name) for name in kind.__struct_fields__] for kind in (Head, Body))
            return Decoded(Head(*head), Body(*prompt), text)
        await body.pause()

    with suppress(*NOT_STANDARD):
        return Decoded(_head.decode(text), None, text)

    await body.pause()
    return None


def _head_in(fields: Fields) -> Head:
    head = Head(**{name: fields[name] for name in _RAW_FIELDS if name in fields})
    for name in (fields.keys() - _RAW_FIELDS).intersection(Head.__struct_fields__):
        if len(fields[name]) <= HEAD_FIELD_BYTES_MAX:
            with suppress(ValueError, RecursionError):
                value = json.loads(bytes(fields[name]))
                setattr(head, name, value.encode(errors="replace").decode() if isinstance(value, str) else value)
    return head
