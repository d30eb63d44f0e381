"""KV cache groups whose layers differ in format ("form"), such as in head count or head size.

These tests use the cache specs of vLLM up to 0.34. For 0.35 see `test_families`."""

from dataclasses import replace
from types import SimpleNamespace as Fields

import pytest
import torch

from kvmesh.engines.vllm.sharding import source_shards, space_of
from kvmesh.engines.vllm.worker import forms
from tests.mesh.engines.vllm.configs import CACHE, FullAttentionSpec, Layer, attention, config_of, state, window


def mixed(**layers):
    return Fields(layer_names=list(layers), kv_cache_spec=Fields(kv_cache_specs=layers))


def plain(spec, *names):
    return Fields(layer_names=list(names), kv_cache_spec=spec)


def caches_of(folder, *groups, tp=1, **parallel):
    """The specs of the last worker."""
    config = config_of(folder, parallel_config__tensor_parallel_size=tp, parallel_config__rank=tp - 1)
    vars(config.parallel_config).update(parallel)
    config.model_config.get_total_num_kv_heads = lambda: 1
    config.model_config.hf_text_config = None
    specs = {
        name: getattr(group.kv_cache_spec, "kv_cache_specs", {}).get(name, group.kv_cache_spec)
        for group in groups
        for name in group.layer_names
    }
    config.compilation_config = Fields(static_forward_context=dict.fromkeys(specs, Layer()))
    tensors = {name: torch.zeros(4, spec.num_kv_heads, 16, spec.head_size) for name, spec in specs.items()}
    cache_config = Fields(kv_cache_groups=groups, num_blocks=4)
    return [spec for spec, _ in forms.worker_caches(config, cache_config, tensors, "0.32.0", chunk_tokens=32)]


def test_each_layer_format_in_a_cache_group_is_stored_separately(tmp_path):
    heads, keys = attention(), attention(num_kv_heads=1, head_size=4)
    found = caches_of(tmp_path, mixed(a=heads, a_keys=keys, b=heads, b_keys=keys), plain(window(64), "c"))
    assert [(spec.layers, spec.heads, spec.groups) for spec in found] == [(2, 4, (0,)), (2, 1, (0,)), (1, 4, (1,))]
    assert len({spec.id for spec in found}) == 3
    assert [" layers " in spec.layout for spec in found] == [True, True, False]


def test_layout_omits_layer_list_if_all_layers_have_one_format(tmp_path):
    [found] = caches_of(tmp_path, mixed(a=attention(), b=attention(is_index_group_leader=True)))
    assert found.layout.endswith(" FullAttentionSpec block 16 cache auto")


def test_layouts_of_recurrent_model_on_cpu_are_marked_as_aligned(tmp_path):
    recurrent = state(block_size=16, num_kv_heads=1, head_size=8, page_size_bytes=512)
    found = caches_of(tmp_path, plain(attention(), "a"), plain(recurrent, "b"))
    assert [" aligned" in spec.layout for spec in found] == [True, True]


def test_same_shape_layers_with_different_kv_quantization_get_own_namespaces(tmp_path):
    found = caches_of(tmp_path, plain(window(64), "a"), plain(window(64, kv_quant_mode=1), "b"))
    assert len({space_of(spec, "m", "r", "", 32).digest for spec in found}) == 2


def test_replicated_and_sharded_layers_of_same_shape_are_stored_separately(tmp_path):
    sharded = attention(num_kv_heads=1, head_size_v=0)
    found = caches_of(tmp_path, mixed(a=FullAttentionSpec(**vars(sharded), max_tp_shards=1), b=sharded), tp=2)
    assert [spec.shard for spec in found] == [(0, 1), (1, 2)]


def test_replicated_layers_map_to_one_source_shard_at_larger_writer_tp_size():
    cache = replace(CACHE, heads=1, shards_max=1)
    space = space_of(cache, "m", "r", "", 32)
    assert source_shards(cache, space, 4) == [(space, (0, 1), (0, 1))]


@pytest.mark.parametrize(
    ("groups", "parallel", "are_named"),
    [
        ([plain(attention(), "l.9", "l.10", "draft.0")], {}, [False]),
        ([plain(attention(), "l.9", "l.11"), plain(window(64), "l.8", "l.10")], {}, [False, False]),
        ([plain(attention(), "l.3"), plain(window(64), "l.0", "l.2"), plain(window(64), "l.1")], {}, [False, True]),
        ([plain(attention(), "l.1"), plain(window(64, num_kv_heads=2), "l.0")], {}, [True, True]),
        *(([plain(attention(), "l.4")], {"pipeline_parallel_size": 3, "rank": at}, [at == 1]) for at in range(3)),
    ],
    ids=["one group", "in order", "by group", "other heads", "first stage", "middle stage", "last stage"],
)
def test_layout_lists_layers_only_if_layer_count_is_ambiguous(tmp_path, groups, parallel, are_named):
    assert [" layers " in spec.layout for spec in caches_of(tmp_path, *groups, **parallel)] == are_named


def test_separate_k_and_v_slots_are_not_mistaken_for_two_kv_heads(tmp_path):
    [heads], [slots] = (caches_of(tmp_path, plain(attention(num_kv_heads=2, num_head_slots=n), "a")) for n in (None, 2))
    assert heads.layout != slots.layout
    assert (heads.sliceable, slots.sliceable) == (True, False)


def test_decode_context_parallelism_gives_each_rank_its_own_mla_shard(tmp_path):
    mla = attention(num_kv_heads=1, max_tp_shards=1, dcp_sharded=True)
    [found] = caches_of(tmp_path, plain(mla, "a"), tp=4, decode_context_parallel_size=2, cp_kv_cache_interleave_size=16)
    assert (found.shard, found.block_tokens) == ((3, 4), 32)
    assert found.layout.endswith(" dcp 2 interleave 16")
    assert not source_shards(found, space_of(found, "m", "r", "", 32), 2)
