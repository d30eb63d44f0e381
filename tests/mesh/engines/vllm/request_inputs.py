"""Classifies every input of a vLLM request by whether it changes the KV cache.

`test_request_inputs` fails if vLLM has an input that is not listed here. If a new input changes the KV cache, add it to
the chunk keys or to `kvmesh.engines.vllm.scheduler.sharing_rules`, and record that here.
"""

TRANSFER_PARAMS_THAT_CHANGE = {
    "mrope_position_delta": "ignored (`client_inputs`); beside other connectors, bypassed and salted (`sharing_rules`)",
    "prompt_token_ids": "they become the prompt, which the keys cover",
    "prompt_features": "they become the media, which the keys cover",
}
TRANSFER_PARAMS_THAT_DO_NOT = """
do_remote_decode do_remote_prefill remote_prefill_cached_tokens max_offload_tokens kv_checksums transfer_id
remote_num_tokens
"""

EXTRA_ARGS_THAT_CHANGE = {
    "kv_transfer_params": "by its keys in TRANSFER_PARAMS_THAT_CHANGE",
    "diffusion_read_only": "bypassed and salted (`sharing_rules`)",
    "prefix_lm_len": "these models refuse KV connectors",
    "segment_lengths": "these models run without a prefix cache, and so without kvmesh",
    "<key>": "ming_v3_asr's options for the audio processor, which the media's identifier covers",
}
EXTRA_ARGS_THAT_DO_NOT = """
ec_transfer_params kv_cache_report_mode
diffusion_canvas_length diffusion_constrained diffusion_max_steps diffusion_pinned diffusion_seed_canvas
ngram_size whitelist_token_ids window_size no_repeat_ngram_size eos_token_id max_page_tokens page_token_id <name>
"""
"""Keys of ``extra_args`` that do not change the KV cache; the listed options of diffusion models and logits processors
only affect sampling. ``<name>`` stands for a key that vLLM reads from a variable called ``name``."""

FIELDS_THAT_CHANGE = {
    **dict.fromkeys(
        ("prompt_token_ids", "all_token_ids", "_all_token_ids", "output_token_ids", "_output_token_ids"), "in the keys"
    ),
    "mm_features": "in the keys, by identifier and position",
    "lora_request": "in the namespace, by the adapter's files",
    "cache_salt": "in the namespace",
    **dict.fromkeys(("prompt_embeds", "prompt_is_token_ids", "_prompt_embeds_per_block_hashes"), "bypassed"),
    **dict.fromkeys(("resumable", "streaming_queue"), "bypassed"),
    "spec_token_ids": "only accepted tokens are saved",
    "replay_start": "the window that is replayed is in the layout",
    "kv_transfer_params": "by its keys in TRANSFER_PARAMS_THAT_CHANGE",
    "sampling_params": "only by its extra_args in EXTRA_ARGS_THAT_CHANGE",
    "pooling_params": "pooling that changes attention turns vLLM's prefix cache off, and kvmesh with it",
}
FIELDS_THAT_DO_NOT = """
request_id client_index priority arrival_time status events stop_reason max_tokens structured_output_request
trace_headers session_id kv_hints abort_immediately ec_transfer_params aux_objects kv_cache_report_mode
num_prompt_tokens num_computed_tokens num_output_placeholders num_output_placeholder_steps num_stale_output_tokens
drop_stale_output num_in_flight_tokens next_decode_eligible_step last_sched_seq is_prefill_chunk num_preemptions
num_nans_in_logits prefill_stats spec_decode_metrics block_hashes _block_hasher has_failed_kv_load
skip_reading_prefix_cache shared_prefix_boundary prefix_cache_hit_limit mrope_position_delta
"""
"""Fields of vLLM's `Request` that do not change the KV cache. The field `mrope_position_delta` is an output that a
prefill engine derives from the request's media, unlike the client's ``kv_transfer_params`` key of the same name."""
