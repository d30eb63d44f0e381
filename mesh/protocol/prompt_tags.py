"""Tags, by which routers learn the chunk keys of a request from the engine that has computed them.

A tag is a hash of a request's content (`kvmesh.prompts.hashes`), so all routers compute the same one. A router appends
it to a value that the engine passes on to its scheduler, such as vLLM's session id. The connector restores that value,
and reports the request's keys to its agent under the tag. The agent lists its tags for routers, and answers their
queries. A wrong entry misroutes a request, but loads no wrong bytes: engines look up their own keys. No I/O.
"""

from __future__ import annotations

import re
from typing import Annotated, Final, NamedTuple

import msgspec

from kvmesh.protocol.engine_report import Count, Seconds

TAG_BYTES: Final = 12
VLLM_HEADER: Final = "x-session-id"
SGLANG_HEADER: Final = "x-sgl-routing-key"
SGLANG_0_HEADER: Final = "x-smg-routing-key"
"""The name of `SGLANG_HEADER` before SGLang 1.0."""
RESPONSE_ID_PREFIX: Final = "resp_"
"""SGLang's ``/v1/responses`` ignores the header, so there the tag is appended to a request id with this prefix."""
CHAINS_BYTES_MAX: Final = 5 << 19
"""The size limit for one prompt's keys in one message: 2.5 MiB (3.4 MiB as JSON). Longer chains are truncated."""

_MARK: Final = "-kvmesh-"
_SUFFIX: Final = re.compile(rf"(?:[0-9a-f]{{{2 * TAG_BYTES}}}){{0,2}}")

type TagBytes = Annotated[bytes, msgspec.Meta(max_length=TAG_BYTES)]


class PromptTag(NamedTuple):
    """The tag of a request."""

    prompt: bytes
    previous: bytes = b""
    """The tag of the prompt that this one continues, whose keys are hardly needed any more. Equal to `prompt` if the
    request repeats a prompt or opens a conversation. Empty if that is unknown."""


def with_tag(value: str, tag: PromptTag | None) -> str:
    """Append `tag` to the client's `value`, in the form that the engine parses with `split_tag`. If `tag` is None, a
    value that already looks tagged is escaped."""
    if tag is not None:
        return value + _MARK + (tag.prompt + tag.previous).hex()

    looks_tagged = split_tag(value)[0] != (value or None)
    return value + _MARK if looks_tagged else value


def split_tag(value: str | None) -> tuple[str | None, PromptTag | None]:
    """Split `value` into the client's original value and the router's tag. Either is None if it is absent."""
    client_value, mark, suffix = (value or "").rpartition(_MARK)
    if not mark or not _SUFFIX.fullmatch(suffix):
        return value or None, None

    tags = bytes.fromhex(suffix)
    tag = PromptTag(tags[:TAG_BYTES], tags[TAG_BYTES:]) if tags else None
    return client_value or None, tag


class ListedPrompt(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A prompt that an engine has reported, without its keys."""

    tag: TagBytes
    previous: TagBytes
    tokens: Count
    url: str
    """The engine's URL; empty if its agent does not know it."""
    rank: Count
    age_s: Seconds
    is_prefill: bool
    """The engine has prefilled the prompt for a decode engine."""


class PromptList(msgspec.Struct):
    """The response to a `PromptListQuery`, the oldest prompt first."""

    seq: Count
    prompts: list[ListedPrompt]


class ReportedChain(msgspec.Struct, frozen=True, array_like=True):
    """A prompt's keys in one namespace, from the index `start` on."""

    space_id: bytes
    start: Count
    keys: bytes


class PromptKeys(msgspec.Struct):
    """The response to a `PromptKeysQuery`."""

    prompt: ListedPrompt
    chains: list[ReportedChain]
