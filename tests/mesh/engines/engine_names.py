"""Every attribute that kvmesh's connectors read from vLLM's or SGLang's objects with a fallback default.

If the engine renames such an attribute, the default hides the change: the setting drops out of the chunk
keys, and nothing fails. So `test_engine_names` checks that this table is complete, and that each engine
release has these attributes.
"""

from typing import NamedTuple


class Read(NamedTuple):
    owners: str
    """Names of engine classes, separated by spaces. Each attribute in `names` must belong to at least one class."""
    names: str
    since: tuple = ()
    before: tuple = (999,)
    """The first engine version that lacks these attributes. In versions outside ``since <= version < before``, the
    connector's fallback default is correct, or the connector reads another attribute."""


READ = {
    "vllm": [
        Read("VllmConfig", "num_prefill_lookahead_tokens kv_events_config speculative_config lora_config"),
        Read("VllmConfig", "attention_config model_config cache_config shutdown_timeout"),
        Read("VllmConfig", "aux_output_config"),
        Read("AuxOutputConfig", "object_key_prefix", since=(0, 36)),
        Read("MultiModalConfig", "allow_missing_mm_embeddings"),
        Read("MultiModalFeatureSpec", "skip_mm_cache", since=(0, 35)),
        Read("VllmConfig", "num_hash_lookahead_tokens", since=(0, 33)),
        Read("ModelConfig", "quantization quantization_config model_class_overrides hf_text_config served_model_name"),
        Read("ModelConfig", "multimodal_config revision model_weights"),
        Read("CacheConfig", "kv_cache_dtype_skip_layers"),
        Read("AttentionConfig", "use_non_causal indexer_kv_dtype"),
        Read("LoRAConfig", "target_modules enable_tower_connector_lora"),
        Read("ParallelConfig", "data_parallel_index data_parallel_master_ip data_parallel_rpc_port"),
        Read("EngineCoreProc", "is_running"),
        Read("LoadConfig", "load_format download_dir model_loader_extra_config"),
        Read("ParallelConfig", "decode_context_parallel_size prefill_context_parallel_size"),
        Read("SpeculativeConfig", "draft_model_config draft_load_config"),
        Read("MultiModalConfig", "mm_processor_kwargs media_io_kwargs video_pruning_rate video_pruning_method"),
        Read("MultiModalConfig", "mm_encoder_attn_dtype mm_encoder_fp8_scale_path"),
        Read("_LazyRegisteredModel", "module_name"),
        Read("KVCacheConfig", "kv_tp_replicas"),
        Read("KVCacheConfig", "global_kv_cache_groups", since=(0, 36)),
        Read("KVCacheGroup KVCacheGroupSpec", "host_resident enable_kv_transfer"),
        Read("KVCacheGroupSpec", "kv_cache_spec", before=(0, 35)),
        Read("KVCacheGroup", "manager_config sliding_window_reach", since=(0, 35)),
        Read("KVCacheGroup", "unprojected_specs", since=(0, 35), before=(0, 36)),
        Read("ManagerConfig", "params", since=(0, 35)),
        Read("KVCacheGroup UniformTypeKVCacheSpecs", "prefix_cacheable prefix_replay_tokens kv_cache_specs"),
        Read("AttentionSpec FullAttentionSpec", "dtype page_size_bytes head_size head_size_v num_kv_heads"),
        Read("AttentionSpec", "max_tp_shards num_head_slots kv_quant_mode state_content_bytes"),
        Read("MambaSpec", "shapes"),
        Read("MambaSpec", "mamba_cache_mode", before=(0, 35)),
        Read("MambaManager.Params", "enable_prefix_caching", since=(0, 35)),
        Read("Request", "kv_transfer_params shared_prefix_boundary session_id"),
        Read("Request", "skip_reading_prefix_cache", before=(0, 34)),
        Read("Request", "skip_reading_external_kv", since=(0, 34)),
        Read("SchedulerOutput", "kv_connector_block_state"),
        Read("BlockPool", "hash_block_size"),
        Read("ProcessorInputs", "mm_uuid_items"),
        Read("EngineCore", "set_weight_version scheduler preprocess_add_request is_sleeping model_executor"),
        Read("PrefetchOffloader", "module_offloaders"),
        Read("FusedMoEWithLoRA", "w13_lora_a_stacked"),
        Read("Scheduler", "defer_block_free update_from_output"),
        Read("Worker", "determine_available_memory init_snapshot requested_memory peak_activation_memory"),
        Read("GPUModelRunner", "extensible_kv_cache", since=(0, 34)),
        Read("ExtensibleKVCache", "reserved_headroom_bytes torch_reserve_growth_bytes", since=(0, 34)),
        Read("CacheConfig", "resolved_gpu_memory_utilization", since=(0, 34)),
        Read("KVCacheConfig", "needs_kv_cache_zeroing hisparse_host_num_blocks"),
        Read("KVTransferConfig", "enable_kv_checksum", since=(0, 36)),
    ],
    "sglang": [
        # SGLang assembles `ServerArgs` from several classes of fields, so those classes are listed too.
        Read(
            "ServerArgs Model ExecKernel ExecMoe Observability Serving",
            "quantization kv_cache_dtype rl_quant_profile json_model_override_args modelopt_quant model_impl "
            "enable_precise_embedding_interpolation modelopt_checkpoint_restore_path kt_weight_path forward_hooks "
            "served_model_name",
        ),
        Read("ServerArgs Model Spec", "model_loader_extra_config speculative_draft_load_format"),
        Read("ServerArgs ExecKernel", "enable_dsa_fused_indexer"),
        Read("ServerArgs ExecKernel", "dsv4_attn_backend enable_deepseek_v4_fp4_indexer"),
        Read("ServerArgs ExecFeatures", "enable_encoder_swa_bounded_replay enable_decoder_swa_bounded_replay"),
        Read("ServerArgs Disagg", "disaggregation_mode disaggregation_decode_enable_offload_kvcache"),
        Read("ServerArgs Serving Parallel", "port dist_init_addr node_rank"),
        Read("ServerArgs Memory", "hicache_write_policy hicache_host_memory_mode radix_eviction_policy"),
        Read("SWATokenToKVPoolAllocator", "full_available_size"),
        Read("Scheduler", "_engine_paused", before=(1,)),
        Read("Scheduler PauseState", "pause_state paused", since=(1,)),
        Read("Req", "return_logprob logprob_start_len"),
        Read("GenerateReqInput", "mm_hashes"),
        Read("TokenizedGenerateReqInput", "extra_key"),
        Read("FlushCacheReqInput", "pp_probe", since=(1,)),
        Read("LoRARef", "lora_path"),
        Read("HiCacheStorageConfig", "dcp_size"),
        Read("HiCacheStorageConfig", "unified_suffixes unified_pool_plans is_rank_replicated", since=(1,)),
        Read("HiCacheStorageExtraInfo", "prefix_keys"),
        Read("MHATokenToKVPoolHost", "storage_format_tag target_layer_num head_num head_dim layer_num"),
        Read("MHATokenToKVPoolHost", "start_layer end_layer"),
        Read("MLATokenToKVPoolHost", "kv_cache_dim"),
        Read("MHATokenToKOnlyPoolHost DSAIndexerPoolHost", "device_pool"),
        Read("KVCache", "dtype"),
        Read("HostKVCache", "size"),
        Read("DSAIndexerPoolHost HostKVCache", "storage_pages_per_key", since=(1,)),
        Read("MambaPoolHost", "temporal_dtype"),
        Read("UnifiedRadixCache", "tree_core"),
        Read("ServerArgs Model", "weight_cache_mode"),
        Read("Scheduler", "weight_updater"),
    ],
}

NOT_OF_A_CLASS = {
    "vllm": {
        **dict.fromkeys(("isa", "cpu_linear"), "the CPU backend sets it on a layer from outside"),
        **dict.fromkeys(("f_back", "f_locals", "__wrapped__"), "Python's"),
        **dict.fromkeys(
            ("num_hidden_layers", "hidden_size", "model_type", "vision_config", "deepstack_visual_indexes"),
            "a model's config.json has it or not",
        ),
    },
    "sglang": {"__version__": "Python's", "_json": "Starlette's"},
}
