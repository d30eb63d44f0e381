"""Each SGLang release has what kvmesh reads and wraps in order to know an engine's weights, and to follow purges."""

import re
from pathlib import Path

import pytest

from kvmesh.engines.sglang.hooks import HOOKS
from kvmesh.engines.sglang.updates import HARMLESS_REQUESTS
from tests.mesh.engines.engine_source import every_release

USED = {
    "Scheduler": "__init__ tp_worker draft_worker weight_updater forward_ct forward_stream _request_dispatcher "
    f"flush_wrapper is_fully_idle {' '.join(HOOKS)}",
    "SchedulerFlushWrapper": "_flush_cache _send_output",
    "FlushCacheReqInput": "rid",
    "BasePrefixCache": "supports_prefix_sharing",
    "HiCacheStorageConfig": "dp_rank",
    "GenerateReqInput": "routing_key",
    "TokenizedGenerateReqInput": "routing_key",
    "SchedulerWeightUpdaterManager": "offload_tags _session",
    "TpModelWorker": "weight_update_runners",
    "BaseSpecWorker": "weight_update_runners",
    "ModelRunner": "model eplb_manager",
    "ExpertLocationMetadata": "num_local_physical_experts physical_to_logical_map_cpu",
    "TokenizerManager": "_tokenize_one_request generate_request server_args",
    "HiCacheController": "reset",
    "MultiModalStaticCache": "clear",
    "TypeBasedDispatcher": "__call__",
    "Memory": "enable_hierarchical_cache hicache_storage_backend",
}
TEXTS = {
    "srt/constants.py": ['GPU_MEMORY_TYPE_WEIGHTS = "weights"'],
    "srt/plugins/__init__.py": ['"sglang.srt.plugins"'],
    "srt/managers/scheduler.py": [
        "    load_plugins()",
        "self._request_dispatcher(recv_req)",
        "self.forward_ct += 1",
        "local_reqs = self._poll_timeout_aborts()",
        "recv_requests(local_reqs=local_reqs)",
        "def send_control_output(self, output, recv_req)",
        "def process_input_requests(self, recv_reqs",
    ],
    "srt/entrypoints/openai/serving_responses.py": ["extra_key=request.extra_key", "cache_salt=request.cache_salt"],
    "srt/managers/cache_controller.py": ["class HiCacheController"],
    "srt/managers/mm_schedule.py": ["embedding_cache = MultiModalStaticCache("],
    "srt/eplb/expert_location.py": ["def get_global_expert_location_metadata("],
    "srt/eplb/eplb_manager.py": ["model.routed_experts_weights_of_layer"],
    "srt/runtime_context.py": ['"moe_ep_rank"', '"moe_tp_rank"'],
}
RARE_REQUESTS = re.compile(
    "Weight|FlushCache|MemoryOccupation|ContinueGeneration|Checkpoint|Rpc|UpdateCacheLinker|SlowDown|PdRoleSwitch|"
    "FreezeGC|SetInternalState|ConfigureLogging|ScaleElasticEP|DumperControl"
)
"""Trainers and operators send these. Each costs a checksum of the weights."""

pytestmark = pytest.mark.slow  # they read SGLang's source


@every_release("sglang")
def test_release_has_every_name(release):
    missing = [
        f"{owner}.{name}" for owner in USED for name in USED[owner].split() if name not in release.members(owner)
    ]
    missing += [text for file in TEXTS for text in TEXTS[file] if text not in release.texts[Path(file)]]
    assert not missing


@every_release("sglang")
def test_messages_api_has_a_salt_and_pipeline_stages_vote_on_a_flush_from_1_0_on(release):
    is_new = release.version >= (1,)
    assert ("cache_salt" in release.members("AnthropicMessagesRequest")) == is_new
    assert ("prepare_pp_probe" in release.members("SchedulerFlushWrapper")) == is_new


@every_release("sglang")
def test_scheduler_gets_no_frequent_request_that_would_cost_a_checksum(release):
    source = release.texts[Path("srt/managers/scheduler.py")]
    table = source.partition("self._request_dispatcher = TypeBasedDispatcher(")[2].partition("\n    def ")[0]
    requests = set(re.findall(r"\(\s*([A-Z]\w+),", table))

    assert "FlushCacheReqInput" in requests
    assert not [name for name in requests - HARMLESS_REQUESTS if not RARE_REQUESTS.search(name)]


@every_release("sglang")
def test_adapter_that_is_read_again_gets_a_random_id(release):
    named = {path.name for path, text in release.texts.items() if "deterministic_id(" in text and "srt" in path.parts}
    assert named == {"lora_registry.py", "lora_hook.py", "uno_lora.py"}, "only adapters in the server's arguments"
    assert "lambda: uuid4().hex" in release.texts[Path("srt/lora/lora_registry.py")]
