"""What names a vLLM engine's chunks: two engines share if they compute the same, and never else (pitfalls 8 and 9)."""

from __future__ import annotations

import json
import random
import threading
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace as Fields
from typing import Any

import pytest
import torch

from kvmesh.engines.vllm import identity, media
from kvmesh.engines.vllm.kinds import alignment, kinds_of
from kvmesh.engines.vllm.lookups import chain_of
from kvmesh.engines.vllm.messages import WorkerCacheSpec
from kvmesh.engines.vllm.paged_cache import PagedCache
from kvmesh.engines.vllm.sharding import head_slice, source_shards, space_of
from kvmesh.engines.vllm.spaces import CacheSpaces
from kvmesh.engines.weights import weight_files
from kvmesh.transport.errors import UnsupportedModelError
from tests.support.waiting import wait_until


class FullAttentionSpec(Fields):
    """By its name alone vLLM's specs are told apart."""


class SlidingWindowSpec(Fields):
    """The same."""


class MambaSpec(Fields):
    """The same."""


class RSWASpec(Fields):
    """The same."""


VERSION = "0.35.0"
CACHE = WorkerCacheSpec(0, (0, 1), (0, 1), 2, 4, 8, 1024, 16, "float32", "vllm test")


def config_of(folder: Path, **changes: Any) -> Any:
    """As much of vLLM's configuration as is read. `changes`: by section and field, ``parallel__rank=1``."""
    text = Fields(model_type="llama", num_hidden_layers=2, hidden_size=64)
    config = Fields(
        model_config=Fields(
            model=str(folder),
            revision=None,
            code_revision=None,
            trust_remote_code=False,
            architecture="LlamaForCausalLM",
            registry=Fields(models={"LlamaForCausalLM": Fields(module_name="vllm.model_executor.models.llama")}),
            dtype=torch.float32,
            quantization=None,
            is_prefix_caching_supported=True,
            hf_text_config=text,
            hf_config=Fields(to_dict=lambda: {"rope_theta": 10_000.0, "_name_or_path": str(folder)}),
        ),
        load_config=Fields(load_format="auto", download_dir=None),
        parallel_config=Fields(rank=0, tensor_parallel_size=1, pipeline_parallel_size=1),
        cache_config=Fields(cache_dtype="auto", calculate_kv_scales=False, enable_prefix_caching=True),
        speculative_config=None,
    )
    for name, value in changes.items():
        section, field = name.split("__")
        setattr(getattr(config, section), field, value)
    return config


def cache_config_of(*specs: Any, **more: Any) -> Any:
    return Fields(kv_cache_groups=[Fields(kv_cache_spec=spec) for spec in specs], **more)


def attention(**changes: Any) -> Any:
    fields = {"block_size": 16, "dtype": torch.float32, "head_size": 8, "num_kv_heads": 4, "page_size_bytes": 4096}
    return FullAttentionSpec(**(fields | changes))


def window(tokens: int, **changes: Any) -> Any:
    fields = attention(sliding_window=tokens, extra_retained_tokens=0, **changes)
    return SlidingWindowSpec(**vars(fields))


def state(**changes: Any) -> Any:
    fields = {"block_size": 48, "mamba_cache_mode": "align", "num_speculative_blocks": 0}
    return MambaSpec(**(fields | changes))


@pytest.fixture
def weights(tmp_path: Path) -> Callable[[str, bytes], Path]:
    def make(name: str, content: bytes) -> Path:
        folder = tmp_path / name
        folder.mkdir()
        (folder / "model.safetensors").write_bytes(content)
        return folder

    return make


# --- the revision ----------------------------------------------------------------------------------------------------
def test_equal_weights_in_other_folders_are_one_revision(weights: Callable[[str, bytes], Path]) -> None:
    here, there = weights("here", b"123"), weights("there", b"123")
    assert identity.model_revision(config_of(here)) == identity.model_revision(config_of(there))


def test_whatever_changes_the_numbers_changes_the_revision(weights: Callable[[str, bytes], Path]) -> None:
    folder = weights("one", b"123")
    rope = Fields(to_dict=lambda: {"rope_theta": 500_000.0})
    drafts = Fields(method="eagle3", model="draft")
    changed = [
        config_of(weights("two", b"124")),
        config_of(folder, model_config__dtype=torch.bfloat16),
        config_of(folder, model_config__quantization="fp8"),
        config_of(folder, model_config__hf_config=rope),
    ]
    long = Fields(to_dict=lambda: {"rope_parameters": {"rope_type": "longrope"}})
    changed += [
        config_of(folder, model_config__hf_config=long, model_config__max_model_len=size) for size in (4096, 8192)
    ]
    with_drafts = config_of(folder)
    with_drafts.speculative_config = drafts
    revisions = {identity.model_revision(config) for config in [config_of(folder), *changed, with_drafts]}
    assert len(revisions) == 8
    # Words of the prompt that are repeated as drafts have no layers: the cache is the same.
    with_drafts.speculative_config = Fields(method="ngram", model=None)
    assert identity.model_revision(with_drafts) in revisions


def test_what_changes_only_some_layers_changes_the_revision(weights: Callable[[str, bytes], Path]) -> None:
    folder, scales = weights("one", b"123"), [weights(name, b"") / "scales.json" for name in ("a", "b")]
    for number, file in enumerate(scales):
        file.write_text(f'{{"layer": {number}}}')
    plain = config_of(folder)
    plain.lora_config = Fields(target_modules=None, enable_tower_connector_lora=False)
    plain.attention_config = Fields(use_non_causal=False, indexer_kv_dtype="auto")
    changed = [config_of(folder, cache_config__kv_cache_dtype_skip_layers=[layer]) for layer in ("0", "2")]
    for fields in ({"target_modules": ["o_proj"]}, {"enable_tower_connector_lora": True}):
        changed.append(config_of(folder))
        changed[-1].lora_config = Fields(**fields)
    for fields in ({"use_non_causal": True}, {"indexer_kv_dtype": "fp8"}):
        changed.append(config_of(folder))
        changed[-1].attention_config = Fields(**fields)
    for file in scales:
        encoder = Fields(mm_encoder_attn_dtype="fp8", mm_encoder_fp8_scale_path=str(file))
        changed.append(config_of(folder, model_config__multimodal_config=encoder))
    revisions = [identity.model_revision(config) for config in (config_of(folder), plain, *changed)]
    assert revisions[0] == revisions[1]
    assert len(set(revisions)) == 9


def test_a_given_revision_stands_for_the_weights_alone(weights: Callable[[str, bytes], Path]) -> None:
    folder, other = weights("one", b"1"), weights("two", b"2")
    assert identity.model_revision(config_of(folder), "v1") == identity.model_revision(config_of(other), "v1")
    rope = Fields(to_dict=lambda: {"rope_theta": 500_000.0})
    changed = [config_of(folder, model_config__hf_config=rope), config_of(folder, model_config__dtype=torch.float16)]
    assert len({identity.model_revision(config, "v1") for config in [config_of(folder), *changed]}) == 3
    assert identity.model_revision(config_of(folder), "v2") != identity.model_revision(config_of(folder), "v1")
    identity.model_revision(config_of(folder, load_config__load_format="dummy"), "v1")  # the user has named them


def test_a_draft_model_is_known_by_its_content(weights: Callable[[str, bytes], Path]) -> None:
    folder = weights("model", b"0")

    def revision(draft: Path) -> str:
        config = config_of(folder)
        hf_config = Fields(to_dict=lambda: {"_name_or_path": str(draft)})
        draft_config = Fields(model=str(draft), revision=None, hf_config=hf_config)
        config.speculative_config = Fields(method="eagle3", model=str(draft), draft_model_config=draft_config)
        return identity.model_revision(config)

    one, same, other = weights("one", b"1"), weights("same", b"1"), weights("other", b"2")
    assert revision(one) == revision(same) != revision(other)


def test_how_images_are_prepared_is_in_the_revision(weights: Callable[[str, bytes], Path]) -> None:
    folder, same, other = weights("one", b"1"), weights("same", b"1"), weights("other", b"1")
    for path, size in ((folder, 224), (same, 224), (other, 448)):
        (path / "preprocessor_config.json").write_text(json.dumps({"size": size}))

    def revision(folder: Path, **pixels: int) -> str:
        media = Fields(mm_processor_kwargs=pixels or None, media_io_kwargs={})
        return identity.model_revision(config_of(folder, model_config__multimodal_config=media))

    assert revision(folder) == revision(same)
    assert len({revision(folder), revision(other), revision(folder, max_pixels=9)}) == 3


def test_which_parts_of_a_video_are_left_out_is_in_the_revision(weights: Callable[[str, bytes], Path]) -> None:
    folder = weights("one", b"1")

    def revision(**more: Any) -> str:
        media = Fields(mm_processor_kwargs=None, media_io_kwargs={}, **more)
        return identity.model_revision(config_of(folder, model_config__multimodal_config=media))

    assert revision() == revision(video_pruning_rate=None, video_pruning_method="evs", mm_encoder_attn_dtype=None)
    kinds = [{"video_pruning_rate": 0.5}, {"video_pruning_rate": 0.7}, {"mm_encoder_attn_dtype": "fp8"}]
    kinds += [{"video_pruning_rate": 0.5, "video_pruning_method": "vidcom2"}]
    assert len({revision(), *(revision(**kind) for kind in kinds)}) == 5


def test_the_name_of_images_does_not_depend_on_the_order_of_files(
    weights: Callable[[str, bytes], Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = weights("one", b"1")
    (folder / "other.safetensors").write_bytes(b"2")
    before = media._content.__wrapped__(str(folder))
    monkeypatch.setattr(media, "weight_files", lambda path: weight_files(path)[::-1])
    assert media._content.__wrapped__(str(folder)) == before


def test_images_are_named_by_weights_that_are_downloaded_after_the_first_name(tmp_path: Path) -> None:
    early, late = tmp_path / "early", tmp_path / "late"
    for folder in (early, late):
        folder.mkdir()
    assert media.model_content(str(early)) == "early"
    for folder in (early, late):
        (folder / "model.safetensors").write_bytes(b"1")
    assert media.model_content(str(early)) == media.model_content(str(late))


def test_random_weights_have_no_name(tmp_path: Path) -> None:
    for load_format in ("dummy", "tensorizer", "somebody's own"):
        with pytest.raises(FileNotFoundError, match="do not come from the model's files"):
            identity.model_revision(config_of(tmp_path, load_config__load_format=load_format))
        assert identity.model_revision(config_of(tmp_path, load_config__load_format=load_format), "v1")
    with pytest.raises(FileNotFoundError, match="no weight files"):
        identity.model_revision(config_of(tmp_path))


# --- what is refused -------------------------------------------------------------------------------------------------
@pytest.mark.parametrize(
    ("changes", "specs", "reason"),
    [
        ({}, [attention(), RSWASpec()], "not support the KV cache type RSWASpec"),
        ({}, [attention(prefix_cacheable=False)], "reuses none of this model's layers"),
        ({}, [attention(), state(mamba_cache_mode="all")], "--mamba-cache-mode align"),
        ({"cache_config__enable_prefix_caching": False}, [attention()], "prefix caching is off"),
        ({"model_config__is_prefix_caching_supported": False}, [attention()], "for this model or pooling type"),
        ({"cache_config__calculate_kv_scales": True}, [attention()], "first request"),
        ({"parallel_config__decode_context_parallel_size": 2}, [attention()], "splits a block across workers"),
    ],
)
def test_caches_that_are_refused(tmp_path: Path, changes: dict[str, Any], specs: list[Any], reason: str) -> None:
    assert reason in str(identity.unsupported_reason(config_of(tmp_path, **changes), cache_config_of(*specs), VERSION))


def test_layers_of_one_kind_are_stored_together() -> None:
    config = cache_config_of(window(64), window(64), attention(), state(), window(128))
    kinds = kinds_of(config)
    assert [(kind.groups, kind.reach, kind.is_state) for kind in kinds] == [
        ((2,), None, False), ((0, 1), 63, False), ((3,), 1, True), ((4,), 127, False)
    ]  # fmt: skip
    assert alignment(config) == 48


@pytest.mark.parametrize(
    ("reach", "needed", "places"),
    [(None, range(5), range(6, 8)), (1, range(4, 5), [7]), (17, range(4, 5), [6, 7]), (32, range(4, 5), [6, 7]),
     (33, range(3, 5), [6, 7]), (200, range(5), [6, 7])],
)  # fmt: skip
def test_what_a_hit_needs_of_layers_that_forget(reach: int | None, needed: range, places: list[int]) -> None:
    cache = replace(CACHE, reach=reach)
    assert cache.needed_chunks(5, 32) == needed
    assert cache.block_indexes(range(3, 4), 32) == list(places)


class FullAttentionManager:
    """As the specs."""


class SlidingWindowManager:
    """The same."""


class AttentionSpec(Fields):
    """The same."""


class SinkManager(FullAttentionManager):
    """Keeps a part of the tokens."""


def test_layers_of_vllm_035_are_told_apart_by_their_manager_too(tmp_path: Path) -> None:
    def refusal(manager: type, *specs: Any) -> str | None:
        layers = {str(number): spec for number, spec in enumerate(specs)}
        group = Fields(kv_cache_specs=layers, manager_config=Fields(manager_cls=manager))
        return identity.unsupported_reason(config_of(tmp_path), Fields(kv_cache_groups=[group]), VERSION)

    assert refusal(FullAttentionManager, attention(), attention()) is None
    assert refusal(SlidingWindowManager, AttentionSpec()) is None
    assert "KV cache type SinkManager" in str(refusal(SinkManager, attention()))
    assert refusal(FullAttentionManager, attention(), Fields()) is None, "the format does not matter"


def test_a_release_that_lacks_something_is_not_the_models_fault(tmp_path: Path) -> None:
    reason = str(identity.unsupported_reason(config_of(tmp_path), Fields(kv_cache_groups=[Fields()]), "0.99.0"))
    assert reason.startswith("kvmesh does not support vLLM 0.99.0 (AttributeError: ")
    assert "kv_cache_spec" in reason


def test_a_draft_model_reads_ahead() -> None:
    assert identity.lookahead_tokens(Fields()) == 0
    assert identity.lookahead_tokens(Fields(num_prefill_lookahead_tokens=1)) == 1, "vLLM 0.32"
    with_connector = Fields(num_prefill_lookahead_tokens=1, num_hash_lookahead_tokens=0)
    assert identity.lookahead_tokens(with_connector) == 1, "vLLM 0.33"


def test_caches_of_another_form_are_refused() -> None:
    good = torch.zeros(8, 2, 4, 6)
    with pytest.raises(UnsupportedModelError, match="different KV cache layouts"):
        PagedCache([good, torch.zeros(8, 2, 4, 8)], 8)
    with pytest.raises(UnsupportedModelError, match="shape"):
        PagedCache([torch.zeros(2, 8, 2, 4, 6)], 8)
    with pytest.raises(UnsupportedModelError, match="shape"):
        PagedCache([good], 3)
    with pytest.raises(UnsupportedModelError, match="no KV cache"):
        PagedCache([], 3)


def test_a_worker_says_what_its_cache_is(tmp_path: Path) -> None:
    config = config_of(tmp_path, parallel_config__rank=3, parallel_config__tensor_parallel_size=4)
    pages = PagedCache([torch.zeros(8, 2, 16, 16)] * 2, 8)
    [kind] = kinds_of(cache_config_of(attention(num_kv_heads=2)))
    cache = identity.worker_cache_spec(config, kind, pages, "0.32.1+cpu", "CPU_ATTN vec", number=0, replicas=2)
    assert (cache.shard, cache.stage, cache.heads, cache.head_bytes) == ((1, 2), (0, 1), 2, 1024)
    assert cache.layout.startswith("vllm 0.32 CPU_ATTN vec ")
    assert cache.layout.endswith("FullAttentionSpec block 16 cache auto")


def spec_of(folder: Path, size: int, rank: int, spec: Any, *, heads: int = 4, draft: Any = None, **text: Any) -> Any:
    """That of one worker of a model with so many KV heads. `text`: further fields of its configuration."""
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
        return [space_of(one, "m", "r", "", 256).digest for one in specs]

    assert len(set(spaces(4))) == 4
    assert spaces(8) == [one for one in spaces(4) for _ in range(2)]


@pytest.mark.parametrize(
    ("spec", "model", "shard"),
    [
        (attention(num_kv_heads=1), {"heads": 8}, (5, 8)),
        (attention(num_kv_heads=1), {"heads": 1}, (0, 1)),
        (attention(num_kv_heads=2), {"heads": 16}, (5, 8)),
        (attention(num_kv_heads=1, max_tp_shards=1), {"heads": 128}, (0, 1)),  # MLA, whatever is beside it
        (state(), {"heads": 2}, (5, 8)),
        (attention(num_kv_heads=1), {"heads": 2, "linear_num_key_value_heads": 32}, (1, 2)),
        # Some layers have more heads than the model says, so their ranks differ:
        (window(8, num_kv_heads=1), {"swa_num_key_value_heads": 8}, (5, 8)),
        (attention(num_kv_heads=1), {"heads": 2, "num_global_key_value_heads": 4}, (2, 4)),
        (attention(num_kv_heads=1), {"per_layer_config": {"3": {"num_key_value_heads": 8}}}, (5, 8)),
        (attention(num_kv_heads=1), {"num_kv_heads_by_layer": [4, 8]}, (5, 8)),
        (attention(num_kv_heads=1), {"block_configs": [{"attention": {"n_heads_in_group": 8}}]}, (5, 8)),
        (attention(num_kv_heads=1), {"draft": 8}, (5, 8)),
        (attention(num_kv_heads=1), {"heads": 3}, (5, 8)),
    ],
)
def test_ranks_are_replicas_only_if_that_holds_for_every_layer(
    tmp_path: Path, spec: Any, model: Any, shard: Any
) -> None:
    assert spec_of(tmp_path, 8, 5, spec, **model).shard == shard


@pytest.mark.parametrize(("cache_dtype", "layouts"), [("fp8", 2), ("fp8_e4m3", 2), ("auto", 1)])
def test_fp8_of_nvidia_and_of_amd_are_two_layouts(tmp_path: Path, cache_dtype: str, layouts: int) -> None:
    config = config_of(tmp_path, cache_config__cache_dtype=cache_dtype)
    [kind] = kinds_of(cache_config_of(attention()))
    pages = Fields(device=torch.device("cuda", 0), layers=2, heads=4, head_bytes=1024)
    found = {
        identity.worker_cache_spec(config, kind, pages, VERSION, "TRITON_ATTN", number=0, fp8_dtype=fp8).layout
        for fp8 in ("torch.float8_e4m3fn", "torch.float8_e4m3fnuz")
    }
    assert len(found) == layouts
    assert layouts == 2 or found == {"vllm 0.35 TRITON_ATTN cuda FullAttentionSpec block 16 cache auto"}


# --- chunks ----------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize(
    ("block", "wanted", "chunk"), [(16, None, 256), (128, None, 256), (96, None, 192), (400, None, 400), (16, 50, 48)]
)
def test_a_chunk_is_whole_blocks(block: int, wanted: int | None, chunk: int) -> None:
    assert identity.chunk_tokens(block, wanted) == chunk


def test_heads_are_found_whatever_the_writers_size() -> None:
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


def test_pages_are_copied_whole_with_kernel_blocks_that_are_smaller(rng: random.Random) -> None:
    generator = torch.Generator().manual_seed(rng.randrange(1 << 30))
    first, second = (torch.rand(24, 4, 8, 6, generator=generator) for _ in range(2))
    pages, other = PagedCache([first, second], 12), PagedCache([torch.zeros_like(first), torch.zeros_like(second)], 12)
    assert pages.head_bytes == 2 * 8 * 6 * 4
    chunk = torch.zeros(4, 2, 3, pages.head_bytes, dtype=torch.uint8)
    pages.read([[5, 0, 7]], chunk)
    # A block's heads one after the other, each with both of its kernel blocks.
    assert chunk[3, 1, 2].view(torch.float32).tolist() == second[14:16, 3].flatten().tolist()
    other.write(chunk[1:3], (1, 3), 1, [[2, 9]])
    again = torch.zeros_like(chunk)
    other.read([[0, 2, 9]], again)
    assert torch.equal(again[1:3, :, 1:], chunk[1:3, :, 1:])
    assert not again[0].any()
    assert not again[:, :, 0].any()


def test_an_image_is_part_of_the_keys_of_its_chunks() -> None:
    space = space_of(CACHE, "m", "r", "", 32)
    tokens = list(range(160))
    plain = chain_of(space, tokens)
    cat, dog = (chain_of(space, tokens, [(40, 70, name)]) for name in (b"cat", b"dog"))
    assert plain == space.chain(tokens)
    assert cat[0] == dog[0] == plain[0]
    assert len({*plain, *cat, *dog}) == 1 + 3 * 4
    assert chain_of(space, tokens, [(41, 71, b"cat")])[1] != cat[1]
    # A chain that goes on later is the same.
    assert chain_of(space, tokens[32:], [(40, 70, b"cat")], parent=cat[0], first=32) == cat[1:]


# --- tenants and adapters --------------------------------------------------------------------------------------------
def spaces_of(revision: str | Callable[[], str], tenant: str = "") -> CacheSpaces:
    return CacheSpaces({CACHE.id: CACHE}, model="m", revision=revision, tenant=tenant, chunk_tokens=32)


def test_a_salt_is_a_tenant_of_its_own() -> None:
    digests = {
        spaces_of("r", tenant).of(salt, None)()[CACHE.id].digest
        for tenant, salt in [
            ("", None), ("", "a"), ("", "b"), ("t", None), ("t", "a"), ("ta", None),
            ("", "t"), ("", "t\na"),  # a client that guesses the name of a tenant
        ]
    }  # fmt: skip
    assert len(digests) == 8


def test_an_adapter_is_known_by_its_content(weights: Callable[[str, bytes], Path]) -> None:
    spaces = spaces_of("r")

    def revision(number: int, folder: Path) -> str:
        adapter = Fields(lora_int_id=number, lora_name=folder.name, lora_path=str(folder), load_inplace=False)
        return spaces.of(None, adapter)()[CACHE.id].revision

    one, same, other, scaled = weights("one", b"1"), weights("same", b"1"), weights("other", b"2"), weights("s", b"1")
    for folder, alpha in ((one, 16), (same, 16), (other, 16), (scaled, 32)):
        config = {"r": 8, "lora_alpha": alpha, "base_model_name_or_path": str(folder)}
        (folder / "adapter_config.json").write_text(json.dumps(config))
    assert revision(1, one) == revision(2, same)
    assert len({revision(1, one), revision(3, other), revision(4, scaled)}) == 3
    assert spaces.of(None, None)()[CACHE.id].revision == "r"


def test_an_adapter_whose_files_were_replaced_gets_another_name(weights: Callable[[str, bytes], Path]) -> None:
    """Nobody knows when the engine loads them, unless the request says so."""
    folder = weights("one", b"1")
    (folder / "adapter_config.json").write_text("{}")

    def revision(spaces: CacheSpaces, *, inplace: bool = False, number: int = 1) -> str:
        adapter = Fields(lora_int_id=number, lora_name="sql", lora_path=str(folder), load_inplace=inplace)
        return spaces.of(None, adapter)()[CACHE.id].revision

    one, two = spaces_of("r"), spaces_of("r")
    old = revision(one)
    assert revision(one) == revision(two) == old
    (folder / "notes.txt").write_text("the content of the adapter is the same")
    assert revision(one) == old
    (folder / "model.safetensors").write_bytes(b"2")
    replaced = revision(one)
    assert replaced == revision(one)
    assert len({old, replaced, revision(two)}) == 3, "the two may use other files than these"
    assert revision(one, inplace=True) == revision(one, inplace=True) == replaced, "vLLM's cache has blocks of the old"
    assert revision(one, number=2) == replaced, "it was unloaded, and loaded again"
    assert len({replaced, revision(two, inplace=True), revision(spaces_of("r"))}) == 3


def test_routers_are_told_the_model_and_the_adapters_of_requests(weights: Callable[[str, bytes], Path]) -> None:
    spaces = spaces_of("r", "t")
    assert spaces.served(["chat"]) == {"chat": spaces.of(None, None)()[CACHE.id]}
    folder = weights("one", b"1")
    (folder / "adapter_config.json").write_text("{}")
    here, gone = (
        Fields(lora_int_id=1, lora_name=name, lora_path=path, load_inplace=False)
        for name, path in (("poet", str(folder)), ("gone", "/nowhere"))
    )
    spaces.of("salt", here)
    spaces.of("salt", gone)
    served = spaces.served(["chat", "other name"])
    assert list(served) == ["chat", "other name", "poet"]
    assert served["poet"] == spaces.of(None, here)()[CACHE.id] != served["chat"] == served["other name"]


def test_routers_are_told_the_names_of_a_model_with_a_draft_model_too() -> None:
    config = Fields(model_config=Fields(model="/m", served_model_name=["a", "b"]))
    assert identity.served_names(config) == ["a", "b"]
    assert identity.served_names(Fields(model_config=Fields(model="/m", served_model_name=None))) == ["/m"]
    config.num_prefill_lookahead_tokens = 1
    assert identity.served_names(config) == ["a", "b"]


def test_until_the_weights_are_read_nothing_has_a_name(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "vllm.kvmesh")
    read = threading.Event()

    def revision() -> str:
        read.wait(10)
        return "found"

    spaces = spaces_of(revision)
    find = spaces.of(None, None)
    with pytest.raises(UnsupportedModelError, match="being read"):
        find()
    assert spaces.served(["chat"]) == {}
    assert "has read the weights" not in caplog.text
    read.set()
    wait_until(lambda: "has read the weights" in caplog.text, 10, "the weights are read")
    assert find()[CACHE.id].revision == "found"


def test_weights_that_cannot_be_found_are_shared_with_nobody(caplog: pytest.LogCaptureFixture) -> None:
    def revision() -> str:
        raise FileNotFoundError("there are none")

    both = [spaces_of(revision), spaces_of(revision)]
    wait_until(lambda: caplog.text.count('set "revision"') == 2, 10, "it is said")
    assert both[0].of(None, None)()[CACHE.id] != both[1].of(None, None)()[CACHE.id]


def test_after_a_reset_the_weights_are_others() -> None:
    spaces = spaces_of("r")
    before = spaces.of(None, None)
    spaces.change_revision("reset 1")
    assert before()[CACHE.id].revision == "r"  # the requests of before go on with the old ones
    assert spaces.of(None, None)()[CACHE.id].revision == "r reset 1"


# --- settings --------------------------------------------------------------------------------------------------------
def test_settings_are_checked() -> None:
    assert identity.settings({"socket": "/x", "chunk_tokens": 64}) == {"socket": "/x", "chunk_tokens": 64}
    with pytest.raises(ValueError, match="valid: socket, model"):
        identity.settings({"sockets": "/x"})
    for wrong in ({"chunk_tokens": "64"}, {"chunk_tokens": True}, {"fixed_weights": 1}):
        with pytest.raises(ValueError, match="cannot be"):
            identity.settings(wrong)
