"""Deriving a prompt's chunk keys in a namespace that an engine reports.

tests/sglang compares the page hashes with those that SGLang itself computes."""

from dataclasses import replace

import pytest

from kvmesh.base.errors import NamespaceError
from kvmesh.keys.namespace import Namespace, salted
from kvmesh.keys.prompts import extend, page_names, prompt_chain, start_of
from kvmesh.transport.limits import CHAIN_CHUNKS_MAX

PLAIN = Namespace(model="m", revision="1", dtype="float32", layers=1, kv_heads=1, head_dim=8, chunk_tokens=4)
SGLANG = replace(PLAIN, layout="sglang 1.0.1 kv")
TOKENS = list(range(14))


def test_salt_is_part_of_tenant_except_in_sglang():
    space, chain = prompt_chain(PLAIN, TOKENS, "x")
    assert (space.tenant, chain) == (salted("", "x"), space.chain(TOKENS))
    space, chain = prompt_chain(SGLANG, TOKENS, "x")
    assert space == SGLANG
    assert not set(chain) & set(prompt_chain(SGLANG, TOKENS)[1])


def test_sglang_chunk_keys_derive_from_sglang_page_hashes():
    assert prompt_chain(SGLANG, TOKENS)[1] == [SGLANG.key_of(name.encode()) for name in page_names(b"", TOKENS, 4)]


@pytest.mark.parametrize("space", [PLAIN, SGLANG], ids=["plain", "sglang"])
@pytest.mark.parametrize("ahead", [0, 1])
def test_chain_can_be_extended_incrementally(space, ahead):
    space, whole = prompt_chain(replace(space, lookahead_tokens=ahead), TOKENS, "x")
    first, state = extend(space, start_of(space, "x"), TOKENS[: 4 + ahead])
    assert first + extend(space, state, TOKENS[4:])[0] == whole
    assert (len(whole), prompt_chain(space, [])[1]) == (3, [])


def test_overlong_prompt_is_truncated_to_chain_limit():
    tokens = [0] * (CHAIN_CHUNKS_MAX + 9) * SGLANG.chunk_tokens
    chain = prompt_chain(SGLANG, tokens)[1]
    assert (len(chain), chain[:2]) == (CHAIN_CHUNKS_MAX, prompt_chain(SGLANG, tokens[: 2 * SGLANG.chunk_tokens])[1])


def test_prompt_with_negative_token_ids_is_rejected():
    with pytest.raises(NamespaceError):
        prompt_chain(SGLANG, [-1] * 8)
