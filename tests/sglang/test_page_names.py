"""Routers compute the same hashes ("page names") that SGLang uses as storage keys for its KV pages."""

import random
from array import array

import pytest

from kvmesh.keys.prompts import page_names, page_seed
from tests.mesh.engines.sglang import support

if support.REAL:  # after the support module, which makes SGLang importable
    from sglang.srt.mem_cache.radix_cache import RadixKey
    from sglang.srt.mem_cache.utils import get_storage_hash_str


@pytest.mark.slow  # the first call compiles SGLang's hash function
@pytest.mark.timeout(600)
@pytest.mark.parametrize("is_bigram", [False, True], ids=["tokens", "EAGLE"])
@pytest.mark.parametrize(("extra_key", "salt"), [("", ""), ("", "sält"), ("adapter", ""), ("adapter", "x")])
@pytest.mark.parametrize("page", [1, 16, 64])
def test_page_names_match_sglang_hashes(is_bigram, extra_key, salt, page):
    tokens = [random.randrange(1 << 31) for _ in range(3 * page + is_bigram)]
    key = RadixKey(array("q", tokens), extra_key or None, is_bigram=is_bigram, cache_salt=salt or None)
    ours = page_names(page_seed(extra_key, salt), tokens, page, is_bigram=is_bigram)
    assert len(ours) == 3
    assert ours == get_storage_hash_str(key, page_size=page)
