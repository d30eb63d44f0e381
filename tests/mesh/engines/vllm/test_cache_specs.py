"""Which vLLM KV cache types are supported or rejected, and how a cache is split into chunks and by KV head."""

from __future__ import annotations

import random
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace as Fields
from typing import Any

import pytest
import torch

from kvmesh.base.errors import UnsupportedModelError
from kvmesh.engines.vllm import identity
from kvmesh.engines.vllm.kinds import alignment, kinds_of
from kvmesh.engines.vllm.scheduler.lookup.chains import chain_of
from kvmesh.engines.vllm.sharding import head_slice, source_shards, space_of
from kvmesh.engines.vllm.worker.paged_cache import PagedCache
from tests.mesh.engines.vllm.configs import (
    CACHE,
    VERSION,
    RSWASpec,
    attention,
    cache_config_of,
    config_of,
    state,
    window,
)


# --- unsupported caches ----------------------------------------------------------------------------------------------
@pytest.mark.parametrize(
    ("changes", "specs", "reason"),
    [
        ({}, [attention(), RSWASpec()], "not support the KV cache type RSWASpec"),
        ({}, [attention(prefix_cacheable=False)], "reuses none of this model's layers"),
        ({}, [attention(), state(mamba_cache_mode="all")], "--mamba-cache-mode align"),
        ({"cache_config__enable_prefix_caching": False}, [attention()], "prefix caching is off"),
        ({"model_config__is_prefix_caching_supported": False}, [attention()], "for this model or pooling type"),
        ({"parallel_config__prefill_context_parallel_size": 2}, [attention()], "only decode context parallelism"),
    ],
)
def test_unsupported_caches_are_refused_with_a_reason(
    tmp_path: Path, changes: dict[str, Any], specs: list[Any], reason: str
) -> None:
    assert reason in str(identity.unsupported_reason(config_of(tmp_path, **changes), cache_config_of(*specs), VERSION))


def test_cache_groups_with_same_attention_type_and_window_are_merged() -> None:
    config = cache_config_of(window(64), window(64), attention(), state(), window(128))
    kinds = kinds_of(config)
    assert [(kind.groups, kind.reach, kind.is_state) for kind in kinds] == [
        ((2,), None, False), ((0, 1), 63, False), ((3,), 1, True), ((4,), 127, False)
    ]  # fmt: skip
    assert alignment(config_of(Path()), config) == 48


@pytest.mark.parametrize(
    ("reach", "needed", "places"),
    [(None, range(5), range(6, 8)), (1, range(4, 5), [7]), (17, range(4, 5), [6, 7]), (32, range(4, 5), [6, 7]),
     (33, range(3, 5), [6, 7]), (200, range(5), [6, 7])],
)  # fmt: skip
def test_sliding_window_size_determines_needed_chunks(reach: int | None, needed: range, places: list[int]) -> None:
    cache = replace(CACHE, reach=reach)
    assert cache.window.needed_chunks(5, 32) == needed
    assert cache.block_indexes(range(3, 4), 32) == list(places)


class FullAttentionManager:
    """A stub. The connector identifies vLLM's cache managers by class name."""


class SlidingWindowManager:
    """A stub of vLLM's cache manager for sliding windows."""


class AttentionSpec(Fields):
    """A stub of the attention spec of vLLM 0.35 and later."""


class SinkManager(FullAttentionManager):
    """A cache manager that keeps only some of the tokens."""


def test_vllm_035_cache_support_is_decided_by_manager_class(tmp_path: Path) -> None:
    def refusal(manager: type, *specs: Any) -> str | None:
        layers = {str(number): spec for number, spec in enumerate(specs)}
        group = Fields(kv_cache_specs=layers, manager_config=Fields(manager_cls=manager))
        return identity.unsupported_reason(config_of(tmp_path), Fields(kv_cache_groups=[group]), VERSION)

    assert refusal(FullAttentionManager, attention(), attention()) is None
    assert refusal(SlidingWindowManager, AttentionSpec()) is None
    assert "KV cache type SinkManager" in str(refusal(SinkManager, attention()))
    assert refusal(FullAttentionManager, attention(), Fields()) is None, "the format does not matter"


def test_missing_vllm_attribute_is_reported_as_unsupported_release(tmp_path: Path) -> None:
    reason = str(identity.unsupported_reason(config_of(tmp_path), Fields(kv_cache_groups=[Fields()]), "0.99.0"))
    assert reason.startswith("kvmesh does not support vLLM 0.99.0 (AttributeError: ")
    assert "kv_cache_spec" in reason


def test_lookahead_tokens_are_read_from_each_vllm_release() -> None:
    assert identity.lookahead_tokens(Fields()) == 0
    assert identity.lookahead_tokens(Fields(num_prefill_lookahead_tokens=1)) == 1, "vLLM 0.32"
    with_connector = Fields(num_prefill_lookahead_tokens=1, num_hash_lookahead_tokens=0)
    assert identity.lookahead_tokens(with_connector) == 1, "vLLM 0.33"


def test_paged_cache_rejects_unsupported_tensor_layouts() -> None:
    good = torch.zeros(8, 2, 4, 6)
    with pytest.raises(UnsupportedModelError, match="different KV cache layouts"):
        PagedCache([good, torch.zeros(8, 2, 4, 8)], 8)
    with pytest.raises(UnsupportedModelError, match="shape"):
        PagedCache([torch.zeros(2, 8, 2, 4, 6)], 8)
    with pytest.raises(UnsupportedModelError, match="shape"):
        PagedCache([good], 3)
    with pytest.raises(UnsupportedModelError, match="no KV cache"):
        PagedCache([], 3)


def test_worker_cache_spec_reports_shard_stage_heads_and_layout(tmp_path: Path) -> None:
    config = config_of(tmp_path, parallel_config__rank=3, parallel_config__tensor_parallel_size=4)
    pages = PagedCache([torch.zeros(8, 2, 16, 16)] * 2, 8)
    [kind] = kinds_of(cache_config_of(attention(num_kv_heads=2)))
    cache = identity.worker_cache_spec(config, kind, pages, "0.32.1+cpu", "CPU_ATTN vec", number=0, replicas=2)
    assert (cache.shard, cache.stage, cache.heads, cache.head_bytes) == ((1, 2), (0, 1), 2, 1024)
    assert cache.layout.startswith("vllm 0.32 CPU_ATTN vec ")
    assert cache.layout.endswith("FullAttentionSpec block 16 cache auto")


def spec_of(folder: Path, size: int, rank: int, spec: Any, *, heads: int = 4, draft: Any = None, **text: Any) -> Any:
    """One worker's cache spec, for a model with `heads` KV heads. `text`: more fields of the model's text config."""
    config = config_of(folder, parallel_config__rank=rank, parallel_config__tensor_parallel_size=size)
    config.model_config.get_total_num_kv_heads = lambda: heads
    config.model_config.hf_text_config.to_dict = lambda: {"num_key_value_heads": heads, **text}
    if draft is not None:
        config.speculative_config = Fields(draft_model_config=Fields(get_total_num_kv_heads=lambda: draft))
    [kind] = kinds_of(cache_config_of(spec))
    pages = PagedCache([torch.zeros(8, getattr(spec, "num_kv_heads", 1), 16, 16)] * 2, 8)
    return identity.worker_cache_spec(config, kind, pages, VERSION, "ANY", number=0)


def test_replicated_heads_are_stored_once_and_shared_with_fewer_ranks(tmp_path: Path) -> None:
    def spaces(size: int) -> list[bytes]:
        specs = [spec_of(tmp_path, size, rank, attention(num_kv_heads=1)) for rank in range(size)]
        return [space_of(spec, "m", "r", "", 256).digest for spec in specs]

    assert len(set(spaces(4))) == 4
    assert spaces(8) == [digest for digest in spaces(4) for _ in range(2)]


@pytest.mark.parametrize(
    ("spec", "model", "shard"),
    [
        (attention(num_kv_heads=1), {"heads": 8}, (5, 8)),
        (attention(num_kv_heads=1), {"heads": 1}, (0, 1)),
        (attention(num_kv_heads=2), {"heads": 16}, (5, 8)),
        (attention(num_kv_heads=1, max_tp_shards=1), {"heads": 128}, (0, 1)),  # MLA is replicated for any head count
        (state(), {"heads": 2}, (5, 8)),
        (attention(num_kv_heads=1), {"heads": 2, "linear_num_key_value_heads": 32}, (1, 2)),
        # Some layers have more KV heads than the model's total, so they are sharded differently:
        (window(8, num_kv_heads=1), {"swa_num_key_value_heads": 8}, (5, 8)),
        (attention(num_kv_heads=1), {"heads": 2, "num_global_key_value_heads": 4}, (2, 4)),
        (attention(num_kv_heads=1), {"per_layer_config": {"3": {"num_key_value_heads": 8}}}, (5, 8)),
        (attention(num_kv_heads=1), {"num_kv_heads_by_layer": [4, 8]}, (5, 8)),
        (attention(num_kv_heads=1), {"block_configs": [{"attention": {"n_heads_in_group": 8}}]}, (5, 8)),
        (attention(num_kv_heads=1), {"draft": 8}, (5, 8)),
        (attention(num_kv_heads=1), {"heads": 3}, (5, 8)),
    ],
)
def test_tp_ranks_share_a_shard_only_if_kv_heads_are_replicated_in_every_layer(
    tmp_path: Path, spec: Any, model: Any, shard: Any
) -> None:
    assert spec_of(tmp_path, 8, 5, spec, **model).shard == shard


@pytest.mark.parametrize(
    ("cache_dtype", "dtype", "on_nvidia"),
    [
        ("fp8", torch.uint8, "fp8 torch.float8_e4m3fn"),
        ("auto", torch.bfloat16, "auto"),
        ("auto", torch.uint8, "auto sm90 LBNHC"),
    ],
    ids=["fp8", "bfloat16", "an indexer's"],
)
def test_nvidia_and_each_amd_format_have_their_own_layout(tmp_path, monkeypatch, cache_dtype, dtype, on_nvidia):
    config = config_of(tmp_path, cache_config__cache_dtype=cache_dtype)
    [kind] = kinds_of(cache_config_of(attention(dtype=dtype, kv_quant_mode=int(cache_dtype == "fp8"))))
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda _: (9, 0))
    pages = Fields(device=torch.device("cuda", 0), layers=2, heads=4, head_bytes=1024)
    found = []
    for hip, fp8 in ((None, "torch.float8_e4m3fn"), ("7.0", "torch.float8_e4m3fn"), ("7.0", "torch.float8_e4m3fnuz")):
        monkeypatch.setattr(torch.version, "hip", hip)
        spec = identity.worker_cache_spec(config, kind, pages, VERSION, "TRITON_ATTN", number=0, fp8_dtype=fp8)
        found.append(spec.layout)
    assert len(set(found)) == 3
    assert found[0] == f"vllm 0.35 TRITON_ATTN cuda FullAttentionSpec block 16 cache {on_nvidia}"


# --- chunks ----------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize(
    ("block", "wanted", "chunk"), [(16, None, 256), (128, None, 256), (96, None, 192), (400, None, 400), (16, 50, 48)]
)
def test_chunk_size_is_a_multiple_of_vllm_block_size(block: int, wanted: int | None, chunk: int) -> None:
    assert identity.chunk_tokens(block, wanted) == chunk


def test_source_shards_map_kv_heads_between_tensor_parallel_sizes() -> None:
    whole = space_of(CACHE, "m", "r", "", 32)
    right = replace(CACHE, rank=1, shard=(1, 2), heads=2)
    of_one = source_shards(right, space_of(right, "m", "r", "", 32), 1)
    assert of_one == [(whole, (2, 4), (0, 2))]
    assert head_slice(whole, [], *of_one[0][1:]).byte_range == (2 * 2 * 2 * 1024, 4 * 2 * 2 * 1024)
    assert [(space.shard, theirs, ours) for space, theirs, ours in source_shards(CACHE, whole, 2)] == [
        ((0, 2), (0, 2), (0, 2)),
        ((1, 2), (0, 2), (2, 4)),
    ]
    assert source_shards(CACHE, whole, 3) == []
    assert source_shards(replace(CACHE, sliceable=False), whole, 2) == []


def test_paged_cache_copies_whole_blocks_when_kernel_block_size_is_smaller(rng: random.Random) -> None:
    generator = torch.Generator().manual_seed(rng.randrange(1 << 30))
    first, second = (torch.rand(24, 4, 8, 6, generator=generator) for _ in range(2))
    pages, other = PagedCache([first, second], 12), PagedCache([torch.zeros_like(first), torch.zeros_like(second)], 12)
    assert pages.head_bytes == 2 * 8 * 6 * 4
    chunk = torch.zeros(4, 2, 3, pages.head_bytes, dtype=torch.uint8)
    pages.read([[5, 0, 7]], [chunk])
    # A chunk stores a block head by head, each head with both of its kernel blocks.
    assert chunk[3, 1, 2].view(torch.float32).tolist() == second[14:16, 3].flatten().tolist()
    other.write([chunk[1:3]], (1, 3), 1, [[2, 9]])()
    again = torch.zeros_like(chunk)
    other.read([[0, 2, 9]], [again])
    assert torch.equal(again[1:3, :, 1:], chunk[1:3, :, 1:])
    assert not again[0].any()
    assert not again[:, :, 0].any()


def test_chunk_keys_depend_on_image_identity_and_position() -> None:
    space = space_of(CACHE, "m", "r", "", 32)
    tokens = list(range(160))
    plain = chain_of(space, tokens)
    cat, dog = (chain_of(space, tokens, [(40, 70, name)]) for name in (b"cat", b"dog"))
    assert plain == space.chain(tokens)
    assert cat[0] == dog[0] == plain[0]
    assert len({*plain, *cat, *dog}) == 1 + 3 * 4
    assert chain_of(space, tokens, [(41, 71, b"cat")])[1] != cat[1]
    # A chain that is continued from a parent has the same keys.
    assert chain_of(space, tokens[32:], [(40, 70, b"cat")], parent=cat[0], first=32) == cat[1:]
