"""A request for inference, and its prompt as an engine sees it: the keys of its chunks in that engine's namespace.

An engine reports to its agent which models it serves, each with its namespace, as JSON. With these and the tokens of a
prompt, a router can compute the keys. Without the tokens it takes the keys of an earlier prompt (`history`). If an
engine reports nothing, the load alone decides.
"""

from __future__ import annotations

import functools
from array import array
from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple

from kvmesh.base.errors import NamespaceError
from kvmesh.base.limits import CHUNK_TOKENS_DEFAULT
from kvmesh.keys import descriptions
from kvmesh.keys.namespace import Namespace
from kvmesh.keys.namespace_set import AttentionWindow, NamespaceSet
from kvmesh.keys.prompts import salted_chain, with_salt
from kvmesh.node.scoring.history import History, KnownPrompt
from kvmesh.protocol.blobs import unpack_keys
from kvmesh.transport.limits import KEY_BYTES

SPACES_KEPT: Final = 4096
"""The size of the cache of namespaces, which has one entry for each model and salt."""
SALT_CHARS_KEPT: Final = 256
"""The namespace of a longer salt is not cached, but built for each request."""


class InferenceRequest(NamedTuple):
    """The parts of a request on which the choice of an engine depends."""

    model: str = ""
    """The name of a model or an adapter. Empty: the only one that the engine has."""
    salt: str = ""
    tokens: Sequence[int] | None = None
    """The token ids of the prompt; None if they are unknown."""
    is_stream: bool = False
    """The response is streamed, so its start marks the time of the first token."""
    more_tokens: int = 0
    """The estimated number of tokens that follow `tokens`, which ends at the first image. If `tokens` is None, the
    estimated length of the whole prompt."""
    has_transfer_params: bool = False
    """The client has set ``kv_transfer_params``."""
    may_disaggregate: bool = False
    """The request has one prompt, whose KV cache an engine could take from another engine."""
    is_inference: bool = True
    """The request needs the model to run."""
    fallback: str = ""
    """Why `tokens` are unknown: see `kvmesh.router.statistics.FALLBACKS`."""
    response_id: str = ""
    """The stored response that the request continues or retrieves."""
    history: History | None = None
    """How the request relates to earlier prompts; None if it has no hashes."""
    is_estimated: bool = False
    """The prompt was not tokenized, because `history` suffices to route it."""
    sequences: int = 1
    """The number of an engine's batch slots that the request takes: its prompts times ``n``."""
    batch_tokens: int = 0
    """The estimated tokens that the later prompts of a batch add to the prefill."""
    output_tokens: int = 0
    """The request's limit on its response; 0 if it has none."""
    refused_context_tokens: int = 0
    """The ``max_model_len`` of an engine that has refused the request, which may be too long for it."""
    alias: str = ""
    """The request's name for the model, if no engine lists it and `model` was left empty."""
    cached_tokens_max: int | None = None
    """The engine computes the tokens from here on, since their log probabilities are requested."""
    experts_start: int = 0
    """An engine that returns routed experts loads only the tokens before this one."""
    is_undecodable: bool = False
    """The body may name a model, but the router cannot read it."""
    has_unknown_key: bool = False
    """The request's engines want an API key, and have not accepted this client's."""
    dropped_hint: bytes = b""
    """The JSON of the request's retention hint, if SGLang drops that in its API."""
    has_salt_in_messages: bool = False
    """The request has a salt in ``/v1/messages``, where SGLang drops it before 1.0."""
    digest: bytes = b""
    """Equal for a request and its client's repeats of it."""

    @property
    def is_blind(self) -> bool:
        """Whether the request has neither tokens nor a matching earlier prompt from which to derive chunk keys."""
        return self.tokens is None and not self.is_estimated


def _no_chains() -> list[tuple[Namespace, Sequence[bytes], AttentionWindow]]:
    return []


class ChunkedPrompt(NamedTuple):
    """The keys of a prompt's whole chunks, and the number of its tokens."""

    keys: Sequence[bytes]
    tokens: int
    chunk_tokens: int = CHUNK_TOKENS_DEFAULT
    chunk_bytes: int = 1
    """The size of one chunk, summed over all namespaces that a hit needs from its first chunk on."""
    space: Namespace | None = None
    """The namespace of the keys, if it is known."""
    window_bytes: int = 0
    """The additional bytes that a cache hit must load for sliding-window layers and recurrent states."""
    is_local: bool = False
    """The engine loads all chunks of a hit through its own agent, which can thus prefetch them."""
    chains: Callable[[], list[tuple[Namespace, Sequence[bytes], AttentionWindow]]] = _no_chains
    """Returns the prompt's chunk keys in each of the engine's namespaces; an empty list unless `is_local`. If the keys
    come from `earlier`, a namespace has no keys if only an agent, not this router, knows them."""
    earlier: KnownPrompt | None = None
    """The earlier prompt from which `keys` were taken, if the request was not tokenized."""

    def for_account(self) -> ChunkedPrompt:
        """A lightweight copy for an `EngineAccount` to keep: plain `bytes` keys, without the token ids or the salt."""
        return ChunkedPrompt([bytes(key) for key in self.keys], self.tokens, self.chunk_tokens)


def description_of(model: str, serves: Mapping[str, str]) -> str:
    """The namespace of a model that an engine serves, as JSON; empty if the engine has not reported it."""
    if model or len(set(serves.values())) != 1:
        return serves.get(model, "")
    return next(iter(serves.values()))


def space_for(request: InferenceRequest, description: str) -> Namespace | None:
    """The namespace `description` with the salt of a request; None if it is empty or invalid."""
    if not description:
        return None
    if len(request.salt) > SALT_CHARS_KEPT:
        return _space_of.__wrapped__(description, request.salt)
    return _space_of(description, request.salt)


def prompt_of(
    request: InferenceRequest, description: str, length: int, sets: tuple[NamespaceSet, ...] = ()
) -> ChunkedPrompt:
    """Build the `ChunkedPrompt` of a request that has `length` tokens.

    `description`: the namespace that the engine reports, as JSON.
    `sets`: the namespace sets that the engine's node reports.
    """
    space = None if request.is_blind else space_for(request, description)
    if space is None:
        return ChunkedPrompt((), length)

    try:
        keys = _keys_in(space, request)
        whole = _set_of(description, sets)
        chunk_bytes, window_bytes = whole.hit_bytes(len(keys))
    except NamespaceError:  # the request has invalid token ids
        return ChunkedPrompt((), length)

    chains = functools.partial(_chains, request, space, whole)
    earlier = request.history.keyed if request.history and request.is_estimated else None
    return ChunkedPrompt(
        keys, length, space.chunk_tokens, chunk_bytes, space, window_bytes, whole.is_local, chains, earlier
    )


def with_set(
    prompt: ChunkedPrompt, base: bytes, description: str, sets: tuple[NamespaceSet, ...]
) -> ChunkedPrompt | None:
    """A copy of `prompt` whose byte sizes cover all namespaces of the engine's `NamespaceSet`.

    `base` is the unsalted id of the prompt's namespace. Returns None if `description` is a different namespace.
    """
    space = _space_of(description, "")
    if space is None or space.id_bytes != base:
        return None

    chunk_bytes, window_bytes = _set_of(description, sets).hit_bytes(len(prompt.keys))
    return prompt._replace(chunk_bytes=chunk_bytes, window_bytes=window_bytes)


def _keys_in(space: Namespace, request: InferenceRequest) -> Sequence[bytes]:
    """The keys of a request in `space`, which has the request's salt."""
    keys: Sequence[bytes]
    if request.tokens is not None:
        keys = salted_chain(space, request.tokens, request.salt)
    elif request.history is not None and request.history.keyed is not None:
        packed = request.history.keyed.chains.get(space.id_bytes, b"")
        keys = unpack_keys(packed[: request.history.shared_tokens // space.chunk_tokens * KEY_BYTES])
    else:
        return ()

    return keys if request.cached_tokens_max is None else keys[: request.cached_tokens_max // space.chunk_tokens]


def _chains(
    request: InferenceRequest, first: Namespace, whole: NamespaceSet
) -> list[tuple[Namespace, Sequence[bytes], AttentionWindow]]:
    if request.tokens is not None:
        request = request._replace(tokens=array("I", request.tokens))  # converted once for all namespaces
    spaces = whole.spaces(first) if whole.is_local else []
    return [(space, _keys_in(space, request), window) for space, window in spaces]


@functools.lru_cache(SPACES_KEPT)
def _set_of(description: str, sets: tuple[NamespaceSet, ...]) -> NamespaceSet:
    return NamespaceSet.among(sets, descriptions.namespace_from_json(description.encode()))


@functools.lru_cache(SPACES_KEPT)
def _space_of(description: str, salt: str) -> Namespace | None:
    """Parse and salt a namespace. `description` comes from an agent, so it may be invalid."""
    try:
        return with_salt(descriptions.namespace_from_json(description.encode()), salt)
    except NamespaceError:
        return None
