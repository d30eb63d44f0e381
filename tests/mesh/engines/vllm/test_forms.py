"""Layers of several forms in one KV cache group, as vLLM up to 0.34 describes them. For 0.35 see `test_families`."""

from dataclasses import replace
from types import SimpleNamespace as Fields

import pytest
import torch

from kvmesh.engines.vllm.sharding import source_shards, space_of
from kvmesh.engines.vllm.worker import forms
from tests.mesh.engines.vllm.configs import CACHE, FullAttentionSpec, attention, config_of, state, window


class Layer:
    __module__ = "vllm"

    def get_attn_backend(self):
        return Layer

    @staticmethod
    def get_name():
        return "ANY"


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


def test_each_form_is_stored_by_itself(tmp_path):
    heads, keys = attention(), attention(num_kv_heads=1, head_size=4)
    found = caches_of(tmp_path, mixed(a=heads, a_keys=keys, b=heads, b_keys=keys), plain(window(64), "c"))
    assert [(one.layers, one.heads, one.groups) for one in found] == [(2, 4, (0,)), (2, 1, (0,)), (1, 4, (1,))]
    assert len({one.id for one in found}) == 3
    assert [" layers " in one.layout for one in found] == [True, True, False]


def test_the_namespace_of_a_single_form_does_not_name_its_layers(tmp_path):
    [found] = caches_of(tmp_path, mixed(a=attention(), b=attention(is_index_group_leader=True)))
    assert found.layout.endswith(" FullAttentionSpec block 16 cache auto")


def test_recurrent_cpu_model_ignores_chunks_saved_without_pinned_block_size(tmp_path):
    recurrent = state(block_size=16, num_kv_heads=1, head_size=8, page_size_bytes=512)
    found = caches_of(tmp_path, plain(attention(), "a"), plain(recurrent, "b"))
    assert [" aligned" in one.layout for one in found] == [True, True]


def test_kinds_that_look_alike_have_their_own_keys(tmp_path):
    found = caches_of(tmp_path, plain(window(64), "a"), plain(window(64, kv_quant_mode=1), "b"))
    assert len({space_of(one, "m", "r", "", 32).digest for one in found}) == 2


def test_a_replicated_form_does_not_hide_a_sharded_one_of_the_same_shape(tmp_path):
    sharded = attention(num_kv_heads=1, head_size_v=0)
    found = caches_of(tmp_path, mixed(a=FullAttentionSpec(**vars(sharded), max_tp_shards=1), b=sharded), tp=2)
    assert [one.shard for one in found] == [(0, 1), (1, 2)]


def test_replicated_form_is_found_for_any_writer_tp_size():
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
def test_layers_are_named_only_where_their_number_does_not_identify_them(tmp_path, groups, parallel, are_named):
    assert [" layers " in one.layout for one in caches_of(tmp_path, *groups, **parallel)] == are_named


def test_slots_for_k_and_v_are_not_taken_for_two_heads(tmp_path):
    [heads], [slots] = (caches_of(tmp_path, plain(attention(num_kv_heads=2, num_head_slots=n), "a")) for n in (None, 2))
    assert heads.layout != slots.layout
    assert (heads.sliceable, slots.sliceable) == (True, False)


def test_with_decode_context_parallelism_each_rank_has_its_own_chunks_also_of_mla(tmp_path):
    mla = attention(num_kv_heads=1, max_tp_shards=1, dcp_sharded=True)
    [found] = caches_of(tmp_path, plain(mla, "a"), tp=4, decode_context_parallel_size=2, cp_kv_cache_interleave_size=16)
    assert (found.shard, found.block_tokens) == ((3, 4), 32)
    assert found.layout.endswith(" dcp 2 interleave 16")
    assert not source_shards(found, space_of(found, "m", "r", "", 32), 2)
