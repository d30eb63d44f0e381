"""Classifies every function of vLLM 0.32 to 0.36 that asks whether the engine has a connector.

`test_connector_places` fails if vLLM has one that is not listed here. If a new one lets a client do more than without a
connector, switch that off in `kvmesh.engines.vllm.client_inputs`. `request_inputs` has the fields that vLLM reads.

A row is a file in vLLM's package, and functions in it.
"""

SWITCHED_OFF = """
config/vllm.py _resolve_mm_embedding_inputs
distributed/kv_transfer/kv_connector/utils.py get_transferred_mrope_position_delta
entrypoints/generate/base/serving.py __init__ _with_kv_transfer_rejection_cleanup
renderers/online_renderer.py _has_prompt_token_id_reuse_connector
"""

HARMLESS = {
    "needs allow_missing_mm_embeddings, which stays off": """
        entrypoints/scale_out/token_in_token_out/serving.py build_engine_input
    """,
    "hashes media by content instead of numbering them, which accepts no further input": """
        renderers/base.py _process_mm_uuids
    """,
    "frees prompt embeddings later, since a failed load computes them again": """
        v1/worker/gpu/model_states/default.py __init__
    """,
    "only for the role ec_producer, which runs no language model": """
        config/ec_transfer.py is_encode_only
        config/vllm.py _resolve_mm_encoder_only _resolve_mm_processor_device _resolve_mm_video_decode_device
        v1/worker/gpu_model_runner.py get_kv_cache_spec
    """,
    "logs, metrics and metadata for frontends": """
        v1/attention/selector.py __repr__
        v1/engine/core.py _make_ready_response add_request
        v1/metrics/loggers.py __init__
        v1/utils.py report_usage_stats
    """,
    "runs a connector's hooks, with what the connector has decided": """
        distributed/ec_transfer/ec_transfer_state.py ensure_ec_transfer_initialized
        distributed/kv_transfer/kv_transfer_state.py _sync_engine_id_across_tp ensure_kv_transfer_initialized
        model_executor/layers/attention/kv_transfer_utils.py maybe_transfer_kv_layer wrapper
        v1/core/sched/scheduler.py _allocate_encoder_inputs _build_kv_connector_meta _connector_finished
        v1/core/sched/scheduler.py _drain_deferred_loads _ec_transfer_pending _enqueue_waiting_request
        v1/core/sched/scheduler.py _free_encoder_input _free_request _get_local_prefix_cache_hit
        v1/core/sched/scheduler.py _load_restores_replay_window _publish_ec_events _try_schedule_encoder_inputs
        v1/core/sched/scheduler.py _update_from_kv_xfer_finished _update_waiting_for_remote_kv add_request
        v1/core/sched/scheduler.py get_ec_connector get_kv_connector has_finished_requests has_requests
        v1/core/sched/scheduler.py reset_connector_cache reset_encoder_cache reset_prefix_cache schedule shutdown
        v1/core/sched/scheduler.py update_from_output
        v1/engine/checkpoint_resources.py prepare restore
        v1/engine/core.py _handle_shutdown _set_kv_connector_handshake_metadata checkpoint_prepare
        v1/worker/cpu/ec_connector.py get_ec_connector
        v1/worker/cpu/kv_connector.py get_kv_connector
        v1/worker/cpu/standalone_model_runner.py initialize_kv_cache
        v1/worker/ec_connector_model_runner_mixin.py maybe_get_ec_connector_output maybe_save_ec_to_connector
        v1/worker/gpu/ec_connector.py get_ec_connector
        v1/worker/gpu/kv_connector.py get_kv_connector
        v1/worker/gpu/model_runner.py initialize_kv_cache
        v1/worker/gpu_model_runner.py execute_model initialize_kv_cache
        v1/worker/gpu_worker.py checkpoint_prepare checkpoint_restore discard get_kv_connector_handshake_metadata
        v1/worker/gpu_worker.py get_simple_cpu_offload_num_cpu_blocks initialize_from_config load_model sleep wake_up
        v1/worker/kv_connector_model_runner_mixin.py finalize_kv_connector maybe_get_kv_connector_output
        v1/worker/worker_base.py notify_kv_cache_ready
    """,
    "only an operator's settings matter: start-up checks, layouts, kernels and sizes": """
        config/kv_transfer.py hisparse_host_pool_gib
        config/vllm.py __post_init__ _build_hisparse_kv_transfer_config _post_init_kv_transfer_config
        config/vllm.py _resolve_extensible_kv_cache _resolve_num_hash_lookahead_tokens _validate_kv_checksum
        config/vllm.py _validate_mm_processor_device _verify_aux_output_compatibility _verify_kv_transfer_compat
        config/vllm.py _verify_prefill_hold adjust_dcp_kv_cache_interleave_size compile_factors compute_hash
        config/vllm.py num_hash_lookahead_tokens validate_block_size validate_mamba_cached_kernel
        distributed/aux_output_connector/connector.py _cpu_tier_tokens retained_objects
        distributed/kv_transfer/kv_checksum/checksum.py kv_checksum_enabled
        distributed/kv_transfer/kv_checksum/scheduler.py __init__
        distributed/kv_transfer/kv_connector/factory.py create_connector get_connector_class kv_cache_access
        distributed/kv_transfer/kv_connector/factory.py supports_hma_config
        distributed/kv_transfer/kv_connector/utils.py get_kv_connector_cache_layout kv_connector_may_load_foreign_kv
        engine/arg_utils.py add_cli_args create_engine_config
        entrypoints/cli/snapshot.py validate_create_args
        entrypoints/llm.py __init__
        model_executor/layers/attention/sparse_mla_attention.py __init__
        model_executor/models/config.py _configure_v2 _verify_prefix_lm_serving verify_and_update_config
        models/deepseek_v4/amd/rocm.py __init__ _aiter_sparse_mla_enabled _aiter_sparse_mla_prefill_enabled
        models/deepseek_v4/amd/rocm.py _trust_dsv4_extra_cache_nan_free
        models/deepseek_v4/compressor.py dsv4_swa_replay_enabled
        models/deepseek_v41/amd/model.py _validate_pcp_config
        models/deepseek_v41/amd/rocm.py __init__ _aiter_sparse_mla_enabled _trust_dsv4_extra_cache_nan_free
        models/deepseek_v41/nvidia/model.py __init__
        models/deepseek_v41/nvidia/specialized_decode/__init__.py unsupported
        models/ergo/nvidia/specialized_decode/__init__.py unsupported
        models/hy_v4/common/dfly_speculator.py __init__
        models/kimi_k3/amd/specialized_decode/runtime/__init__.py unsupported
        models/minimax_m3/amd/mono/dispatch.py config_refusal
        models/minimax_m3/amd/specialized_decode/runtime/spec.py refusal_reasons
        models/minimax_m3/nvidia/specialized_decode/__init__.py unsupported
        models/mistral/mistral_large4/amd/specialized_decode/runtime/spec.py refusal_reasons
        models/muse_spark/amd/mono/decoder.py deployment_refusals
        models/muse_spark/nvidia/specialized_decode/runtime/__init__.py unsupported
        models/qwen3_5/xpu/specialized_decode/config.py validate_deployment
        models/step5/amd/checks.py verify_kv_transfer_compatibility
        models/step5/nvidia/model.py _verify_step5_dsa_kv_transfer_compatibility
        platforms/cpu.py check_and_update_config
        platforms/rocm.py _get_backend_priorities get_valid_backends
        platforms/xpu.py check_and_update_config
        utils/ompmultiprocessing.py __init__
        v1/attention/backend.py validate_configuration
        v1/attention/backends/mla/rocm_aiter_mla.py validate_configuration
        v1/attention/backends/mla/rocm_aiter_mla_sparse.py validate_configuration
        v1/attention/backends/rocm_aiter_unified_attn.py _kv_connector_enabled supported_kv_cache_layouts
        v1/attention/backends/utils.py resolve_kv_cache_layout
        v1/attention/selector.py get_attn_backend
        v1/core/kv_cache_utils.py resolve_kv_cache_block_sizes
        v1/core/sched/scheduler.py __init__
        v1/engine/core.py __init__ _initialize_kv_caches run_engine_core
        v1/engine/utils.py _apply_dp_identity_suffix
        v1/executor/abstract.py disable_extensible_kv_cache
        v1/executor/cuda_checkpoint_executor.py __init__
        v1/executor/ray_executor.py _init_executor
        v1/hisparse/layout.py create_hisparse_layout get_hisparse_host_pool_bytes
        v1/worker/cpu/standalone_model_runner.py __init__
        v1/worker/extensible_kv_cache.py _release_for_weight_update extend_kv_cache kv_cache_export_handle_types
        v1/worker/extensible_kv_cache.py kv_cache_lent_for_weight_update registers_kv_cache_memory
        v1/worker/gpu/kv_connector.py __init__
        v1/worker/gpu/model_runner.py __init__
        v1/worker/worker_base.py __init__
    """,
}
"""By the reason why a client gains nothing there."""
