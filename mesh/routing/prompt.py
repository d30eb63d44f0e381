"""A request for inference, and its prompt as an engine sees it: the keys of its chunks in that engine's namespace.

An engine reports to its agent which models it serves, each with its namespace, as JSON. With these and the tokens of a
prompt, a router can compute the keys. If an engine reports nothing, the load alone decides.
"""

from __future__ import annotations

import functools
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from kvmesh.keys import descriptions
from kvmesh.keys.namespace import Namespace
from kvmesh.keys.prompts import extend, start_of, with_salt
from kvmesh.limits import CHUNK_TOKENS_DEFAULT
from kvmesh.transport.errors import NamespaceError

SPACES_KEPT: Final = 4096
"""Namespaces in the cache: one for each model and salt."""
SALT_CHARS_KEPT: Final = 256
"""The namespace of a longer salt is made anew for each request."""


class InferenceRequest(NamedTuple):
    """The parts of a request on which the choice of an engine depends."""

    model: str = ""
    """The name of a model or an adapter. Empty: the only one that the engine has."""
    salt: str = ""
    tokens: Sequence[int] | None = None
    """None: unknown."""
    is_stream: bool = False
    """The answer is to begin with its first token."""
    more_tokens: int = 0
    """About how many follow `tokens`, from the first image on."""
    has_transfer_params: bool = False
    """The client has set ``kv_transfer_params``."""
    may_disaggregate: bool = False
    """It has one prompt, whose cache an engine could take from another one."""
    is_inference: bool = True
    """The model has to run for it."""
    fallback: str = ""
    """Why `tokens` are unknown: see `kvmesh.router.statistics.FALLBACKS`."""
    response_id: str = ""
    """The stored response that it continues, or asks for."""


class ChunkedPrompt(NamedTuple):
    """The keys of a prompt's whole chunks, and the number of its tokens."""

    keys: Sequence[bytes]
    tokens: int
    chunk_tokens: int = CHUNK_TOKENS_DEFAULT
    chunk_bytes: int = 1
    space: Namespace | None = None
    """The namespace of the keys, if it is known."""


def description_of(model: str, serves: Mapping[str, str]) -> str:
    """The namespace of a model that an engine serves, as JSON; empty if the engine has not reported it."""
    if model or len(set(serves.values())) != 1:
        return serves.get(model, "")
    return next(iter(serves.values()))


def prompt_of(request: InferenceRequest, description: str, length: int) -> ChunkedPrompt:
    """The prompt of `length` tokens, for engines whose chunks are in the namespace `description`."""
    find = _space_of if len(request.salt) <= SALT_CHARS_KEPT else _space_of.__wrapped__
    space = find(description, request.salt) if description and request.tokens is not None else None
    if space is not None:
        try:
            keys, _ = extend(space, start_of(space, request.salt), request.tokens or ())
            return ChunkedPrompt(keys, length, space.chunk_tokens, space.chunk_bytes, space)
        except NamespaceError:  # some numbers are not tokens, or there are too many
            pass
    return ChunkedPrompt((), length)


@functools.lru_cache(SPACES_KEPT)
def _space_of(description: str, salt: str) -> Namespace | None:
    """`description`: comes from an agent, so it may be anything."""
    try:
        return with_salt(descriptions.namespace_from_json(description.encode()), salt)
    except NamespaceError:
        return None
