"""How many tokens a 16-bit model recomputes so that its rounding, and thus its output, matches a full prefill."""

from __future__ import annotations

import pytest
import torch

from kvmesh.engines.transformers.model import MeshModel
from kvmesh.engines.transformers.rounding import tokens_to_compute
from tests.mesh.engines.support import CHUNK, MeshStandIn, make_llama, padded, prompt

pytestmark = pytest.mark.model


@pytest.mark.parametrize(
    ("missing", "of", "computed"),
    [
        (1, 160, 12),
        (12, 160, 12),
        (13, 160, 13),
        (32, 160, 32),
        (33, 160, 36),
        (65, 160, 68),
        (1, 161, 33),  # a full prefill's last query block has one token, so the suffix's must too
        (34, 161, 65),
        (1, 226, 12),  # 226 = 3 * 64 + 34
        (2, 1026, 34),
        (200, 1024, 200),
        (194, 1024, 196),  # from 192 tokens on, a query block has 64 tokens
        (3, 3, 3),
        (1, 2, 2),
        (160, 160, 160),
    ],
)
def test_recomputed_suffix_ends_in_small_query_block_only_if_full_prefill_does(
    missing: int, of: int, computed: int
) -> None:
    assert tokens_to_compute(missing, of) == computed


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
@pytest.mark.parametrize("length", [6 * CHUNK + 1, 6 * CHUNK + 3, 6 * CHUNK + 7, 10 * CHUNK + 1])
def test_16_bit_model_output_after_cache_hit_matches_plain_generate(dtype: torch.dtype, length: int) -> None:
    model, mesh, tokens = make_llama(dtype=dtype), MeshStandIn(), prompt(length)
    engine = MeshModel(model, mesh, revision="test", chunk_tokens=CHUNK)  # type: ignore[arg-type]
    engine.generate(tokens, max_new_tokens=1)
    result = engine.generate(tokens, max_new_tokens=24, do_sample=False)
    assert result.tokens_computed == tokens_to_compute(length % CHUNK, length) >= 12
    assert torch.equal(result.sequences, model.generate(tokens, max_new_tokens=24, do_sample=False))


def test_16_bit_batch_derives_recomputed_suffix_from_padded_length() -> None:
    model, mesh = make_llama(dtype=torch.bfloat16), MeshStandIn()
    tokens, mask = padded(prompt(6 * CHUNK + 5, 1), prompt(3 * CHUNK + 1, 2))
    engine = MeshModel(model, mesh, revision="test", chunk_tokens=CHUNK)  # type: ignore[arg-type]
    options = {"attention_mask": mask, "do_sample": False, "pad_token_id": 0}
    engine.generate(tokens, max_new_tokens=1, **options)
    result = engine.generate(tokens, max_new_tokens=24, **options)
    assert result.tokens_reused_by_row == (6 * CHUNK - 7, 3 * CHUNK - 11)
    assert torch.equal(result.sequences, model.generate(tokens, max_new_tokens=24, **options))


def test_float32_model_recomputes_only_the_last_token() -> None:
    mesh, tokens = MeshStandIn(), prompt(6 * CHUNK + 1)
    engine = MeshModel(make_llama(), mesh, revision="test", chunk_tokens=CHUNK)  # type: ignore[arg-type]
    engine.generate(tokens, max_new_tokens=1)
    assert engine.generate(tokens, max_new_tokens=1).tokens_computed == 1
