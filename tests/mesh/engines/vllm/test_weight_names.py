"""Each vLLM release has what kvmesh reads and wraps in order to know an engine's weights."""

import fnmatch
import re

import pytest

from kvmesh.engines.vllm.weight_watch import ENGINE_CALLS, POLLED_WORKER_CALL, UPDATE_CALLS
from kvmesh.engines.weights import SUBFOLDERS
from tests.mesh.engines.engine_source import every_release

USED = {
    "EngineCore": " ".join([*ENGINE_CALLS, "collective_rpc set_weight_version add_lora model_executor"]),
    "Executor": "__init__ collective_rpc sleeping_tags",
    "Worker": " ".join([*UPDATE_CALLS, "get_model get_draft_model model_runner"]),
    "GPUModelRunner": "eplb_state lora_manager",
    "EplbState": "model_states",
    "EplbModelState": "model physical_to_logical_map",
    "MixtureOfExperts": "expert_weights num_local_physical_experts",
    "GroupCoordinator": "rank_in_group",
    "PrefetchOffloader": "module_offloaders",
    "_ModuleOffloader": "_param_offloaders",
    "_BaseParamOffloader": "_param _cpu_storage",
    "SharedWeightParameter": "partitions",
    "WorkerLoRAManager": "_load_adapter _adapter_manager",
    "LRUCacheLoRAModelManager": "list_adapters lora_index_to_id modules",
    "LoRAModel": "loras",
    "LoRALayerWeights": "lora_a lora_b",
    "BaseLinearLayerWithLoRA": "lora_a_stacked lora_b_stacked",
    "FusedMoEWithLoRA": "w13_lora_a_stacked w13_lora_b_stacked w2_lora_a_stacked w2_lora_b_stacked",
    "Request": "_block_hasher block_hashes update_block_hashes",
}
RARE_WORKER_CALLS = {
    "update_max_model_len", "notify_kv_cache_ready", "flush_aux_output", "compute_weight_checksums",
    "synchronize_device", "checkpoint_prepare", "checkpoint_restore",
}  # fmt: skip
"""The engine core makes these at its start, at a pause or on request. Each costs a checksum of the weights."""

pytestmark = pytest.mark.slow  # they read vLLM's source


@every_release("vllm")
def test_release_has_every_name(release):
    missing = [
        f"{owner}.{name}" for owner in USED for name in USED[owner].split() if name not in release.members(owner)
    ]
    assert not missing


@every_release("vllm")
def test_engine_core_makes_no_frequent_worker_call_that_would_cost_a_checksum(release):
    calls = re.findall(r'self\.collective_rpc\(\s*"(\w+)"', (release.folder / "v1/engine/core.py").read_text())
    assert {*calls} <= RARE_WORKER_CALLS | {POLLED_WORKER_CALL}


@every_release("vllm", "sglang")
def test_models_load_weights_from_no_unknown_subfolder(release):
    models = (
        text for path, text in release.texts.items() if "models" in path.parts and "multimodal_gen" not in path.parts
    )
    loaders = "".join(text for text in models if "secondary_weights" in text or "allow_patterns_overrides" in text)
    patterns = re.findall(r'subfolder="([^"]+)"', loaders) + re.findall(r'"([^"/ ]+)/\*\.safetensors"', loaders)

    assert patterns
    assert [pattern for pattern in patterns if not fnmatch.filter(SUBFOLDERS, pattern)] == []
