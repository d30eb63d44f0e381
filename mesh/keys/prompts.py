"""The keys of a prompt in the namespace that an engine has reported, for routers and commands.

Most engines use `Namespace.chain`, with a request's salt in the tenant. SGLang names its pages itself, and a key is
`Namespace.key_of` that name in hex (``sglang/srt/mem_cache/utils.py`` and ``cpp_utils/hash_binding.cpp``):

    name[i] = SHA-256(name[i-1] + tokens of page i as little-endian uint32)

For the first page, name[i-1] is empty, or a hash of the salt. With an EAGLE draft model each token is hashed together
with the next one; the engine then reports its namespace with one lookahead token.
"""

from __future__ import annotations

import hashlib
from dataclasses import replace
from typing import TYPE_CHECKING, Final

import numpy as np

from kvmesh.base.errors import NamespaceError
from kvmesh.keys.namespace import ROOT_KEY, Namespace, salted, token_bytes, with_parents
from kvmesh.transport.limits import CHAIN_CHUNKS_MAX

if TYPE_CHECKING:
    from kvmesh.keys.namespace import Tokens

SGLANG_LAYOUT: Final = "sglang "
"""The layout prefix of SGLang's namespaces."""


def prompt_chain(space: Namespace, tokens: Tokens, salt: str = "") -> tuple[Namespace, list[bytes]]:
    """The namespace and the keys of a request's whole chunks. Raises `NamespaceError` for invalid tokens."""
    space = with_salt(space, salt)
    return space, salted_chain(space, tokens, salt)


def salted_chain(space: Namespace, tokens: Tokens, salt: str) -> list[bytes]:
    """The keys in a namespace from `with_salt`. A very long prompt is truncated to `CHAIN_CHUNKS_MAX` chunks."""
    tokens_max = CHAIN_CHUNKS_MAX * space.chunk_tokens + space.lookahead_tokens
    if len(tokens) > tokens_max:
        tokens = tokens[:tokens_max]

    keys, _ = extend(space, start_of(space, salt), tokens)
    return keys


def with_salt(space: Namespace, salt: str) -> Namespace:
    """The namespace of requests with this ``cache_salt``."""
    if not salt or _is_sglang(space):
        return space
    return replace(space, tenant=salted(space.tenant, salt))


def start_of(space: Namespace, salt: str) -> bytes:
    """The initial hash state to pass to `extend` for a prompt's first chunk."""
    return page_seed("", salt) if _is_sglang(space) else ROOT_KEY


def extend(space: Namespace, state: bytes, tokens: Tokens) -> tuple[list[bytes], bytes]:
    """Continue a hash chain from `state`. Returns the chunk keys for `tokens`, and the hash state after them."""
    if not _is_sglang(space):
        keys = space.extend(state, tokens)
        if keys:
            state = keys[-1]
        return keys, state

    names = page_names(state, tokens, space.chunk_tokens, is_bigram=space.lookahead_tokens > 0)
    chain = with_parents([space.key_of(name.encode()) for name in names])
    if names:
        state = bytes.fromhex(names[-1])
    return list(chain), state


def page_seed(extra_key: str, salt: str) -> bytes:
    """The hash that precedes SGLang's first page. `extra_key`: the request's, which names its LoRA adapter."""
    if not extra_key and not salt:
        return b""

    digest = hashlib.sha256(b"sglang-cache-namespace-v1")
    for part in (extra_key.encode(errors="replace"), salt.encode(errors="replace")):
        if part:
            digest.update(b"\1" + len(part).to_bytes(8, "little") + part)
        else:
            digest.update(b"\0")
    return digest.digest()


def page_names(before: bytes, tokens: Tokens, page_tokens: int, *, is_bigram: bool = False) -> list[str]:
    """SGLang's hex hashes of the whole pages in `tokens`, chained from the previous page's hash `before`."""
    view = token_bytes(tokens)
    step = 4 * page_tokens
    if is_bigram:
        view = np.frombuffer(view, "<u4").repeat(2)[1:-1].view("u1").data
        step *= 2
    if len(view) // step > CHAIN_CHUNKS_MAX:
        raise NamespaceError(f"the prompt has more than {CHAIN_CHUNKS_MAX} pages of {page_tokens} tokens")

    names = []
    for first in range(0, len(view) - step + 1, step):
        before = hashlib.sha256(before + view[first : first + step]).digest()
        names.append(before.hex())
    return names


def _is_sglang(space: Namespace) -> bool:
    return space.layout.startswith(SGLANG_LAYOUT)
