"""A router's queries about the prompts that engines have reported."""

from __future__ import annotations

from typing import Annotated

import msgspec

from kvmesh.protocol.prompt_tags import TagBytes
from kvmesh.protocol.queries.base import Query
from kvmesh.transport.limits import CHAIN_CHUNKS_MAX


class PromptBreakQuery(Query, frozen=True, tag="prompt_break"):
    """A router's report of a prefix-cache break: the prompt with this tag cannot reuse `lost_tokens` tokens of its
    previous turn. ``explain --last`` shows it."""

    tag: TagBytes
    cause: Annotated[str, msgspec.Meta(pattern=r"^[a-z_]{1,40}\Z")]
    lost_tokens: Annotated[int, msgspec.Meta(ge=0, lt=1 << 40)]


class PromptListQuery(Query, frozen=True, tag="prompt_list"):
    """List the prompts that this agent's engines have reported since sequence number `seq`. Returns a `PromptList`."""

    seq: Annotated[int, msgspec.Meta(ge=0)]


class PromptKeysQuery(Query, frozen=True, tag="prompt_keys"):
    """Return the `PromptKeys` of a tag, or null if the tag is unknown. If a chain's first `known_chunks` keys end with
    `last_known_key`, the caller already has them, and only the rest is sent."""

    tag: TagBytes
    known_chunks: Annotated[int, msgspec.Meta(ge=0, le=CHAIN_CHUNKS_MAX)] = 0
    last_known_key: bytes = b""
    all_chains: bool = False
    """Also send the chains of the other shards and layer types, for a prefetch."""
