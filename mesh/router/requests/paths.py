"""What each HTTP route of the supported vLLM and SGLang releases does. ``make test-releases`` fails on a new one.

A path counts for all methods, since SGLang also changes its state on a GET. `control` says where each kind goes.
"""

from __future__ import annotations

from typing import Final

from yarl import URL

from kvmesh.prompts.body import PATHS
from kvmesh.router.requests.stored_responses import id_in_path

INFERENCE: Final = frozenset((
    *PATHS, "/v1/embeddings", "/v1/audio/transcriptions", "/v1/audio/translations", "/v1/rerank", "/v1/score",
    "/v1/classify", "/v1/decisions", "/v1/systemone", "/v2/embed", "/classify", "/invocations",
    # vLLM
    "/v1/chat/completions/batch", "/v2/rerank", "/rerank", "/score", "/pooling", "/inference/v1/generate",
    "/cohere/v2/chat", "/generative_scoring",
    # SGLang
    "/generate", "/encode", "/vertex_generate", "/api/chat", "/api/generate",
))  # fmt: skip
"""Their requests wait in an engine's queue."""
HARMLESS: Final = frozenset((
    "/tokenize", "/detokenize", "/v1/messages/count_tokens", "/v1/models", "/v1/realtime", "/health",
    "/health_generate", "/ping", "/server_info",
    # vLLM
    *(f"{path}/render" for path in (*PATHS, "/cohere/v2/chat")), "/v1/chat/completions/derender",
    "/v1/completions/derender", "/inference/v1/render_fingerprint", "/tokenizer_info", "/version", "/load", "/docs",
    "/kv_event_sources", "/get_world_size", "/weight_info",
    # SGLang
    "", "/v1/tokenize", "/v1/detokenize", "/parse_function_call", "/separate_reasoning", "/api/show", "/api/tags",
    "/ready", "/model_info", "/get_model_info", "/get_server_info", "/v1/loads", "/list_external_corpora",
    "/get_hicache_l3_cache_layout", "/remote_instance_transfer_engine_info",
    "/get_remote_instance_transfer_engine_info", "/get_weights_by_name",
))  # fmt: skip
"""They run no model and change nothing."""
REPEATABLE: Final = INFERENCE | HARMLESS
LOADS_ADAPTER: Final = ("/v1/load_lora_adapter", "/load_lora_adapter", "/load_lora_adapter_from_tensors")
UNLOADS_ADAPTER: Final = ("/v1/unload_lora_adapter", "/unload_lora_adapter")
CHANGES: Final = frozenset((
    "/update_weight_version", "/start_profile", "/stop_profile", "/scale_elastic_ep", "/checkpoint/prepare",
    "/checkpoint/restore",
    # vLLM
    "/sleep", "/wake_up", "/pause", "/resume", "/reset_prefix_cache", "/reset_mm_cache", "/reset_encoder_cache",
    "/release_kv_cache_memory", "/collective_rpc", "/init_weight_transfer_engine", "/shutdown_weight_transfer_engine",
    "/start_weight_update", "/start_draft_weight_update", "/update_weights", "/finish_weight_update", "/weight_checker",
    "/abort_requests", "/inference/v1/abort_requests", "/fault_tolerance/apply", "/v1/fault_tolerance/apply",
    # SGLang
    "/pause_generation", "/continue_generation", "/release_memory_occupation", "/resume_memory_occupation",
    "/flush_cache", "/hicache/storage-backend", "/hicache/storage-backend/clear", "/unified-cache/external-linker",
    "/begin_weight_update", "/end_weight_update", "/update_weights_from_disk", "/update_weights_from_distributed",
    "/update_weights_from_ipc", "/update_weights_from_tensor", "/plugin_weight_update", "/init_weights_update_group",
    "/destroy_weights_update_group", "/init_weights_send_group_for_remote_instance", "/send_weights_to_remote_instance",
    "/weights_checker", "/abort_request", "/open_session", "/close_session", "/add_external_corpus",
    "/remove_external_corpus", "/configure_logging", "/set_trace_level", "/set_internal_state", "/slow_down",
    "/freeze_gc", "/pd_role_switch", "/start_expert_distribution_record", "/stop_expert_distribution_record",
    "/dump_expert_distribution_record",
))  # fmt: skip
_DUMPER: Final = "/dumper/"
"""The paths below it change SGLang too."""
QUESTIONS: Final = frozenset((
    "/metrics", "/is_sleeping", "/is_paused", "/is_scaling_elastic_ep", "/checkpoint/status", "/fault_tolerance/status",
    "/v1/fault_tolerance/status",
))  # fmt: skip
"""The answer of an arbitrary engine would mislead."""
_CONTROL: Final = frozenset((*LOADS_ADAPTER, *UNLOADS_ADAPTER, *CHANGES, *QUESTIONS))
MODEL_PREFIX: Final = "/v1/models/"


def normalized(target: str) -> str:
    """A request's path as engines route it: percent-decoded, without query or trailing slash."""
    path = target.partition("?")[0]
    if "%" in path:
        path = URL.build(path=path, encoded=True).path
    return path.rstrip("/")


def is_control(path: str) -> bool:
    """Whether a `normalized` path changes one engine, or queries its state."""
    return path in _CONTROL or path.startswith(_DUMPER)


def is_known(path: str) -> bool:
    """Whether a supported release has this `normalized` path."""
    return path in REPEATABLE or is_control(path) or path.startswith(MODEL_PREFIX) or bool(id_in_path(path))
