"""Warns of SGLang's server arguments under which other engines miss what this one has computed."""

from __future__ import annotations

from typing import Any, Final

from kvmesh.engines.notices import Notices
from kvmesh.engines.sglang.identity import EXTRA_CONFIG

_PAGE_TOKENS_GOOD: Final = 16
_LATE_SAVES: Final = {"write_back": "when the GPU evicts it", "write_through_selective": "at its second hit"}
"""When a page is saved, by write policy (``sglang/srt/mem_cache/unified_cache/unified_tree_core.py``)."""


def warn_of_page_size(page_tokens: int, notices: Notices) -> None:
    """Warn of pages that fill the cluster index."""
    if page_tokens < _PAGE_TOKENS_GOOD:
        reason = f"SGLang's page size is {page_tokens}, and each page is an entry in the cluster index"
        notices.warn(reason, "start SGLang with --page-size 64")


def warn_of_host_pool(host_pages: int, gpu_pages: int, notices: Notices) -> None:
    """Warn of a host pool that is smaller than the GPU's cache. A size of 0 is unknown.

    SGLang passes a page to its storage only from the host pool. The flags do not show that pool's size, which SGLang
    lowers if the host is short of memory (``sglang/srt/mem_cache/hicache_auto_size.py``).
    """
    if 0 < host_pages < gpu_pages:
        notices.warn(
            f"SGLang's host pool holds only {100 * host_pages // gpu_pages} % of its GPU's KV cache, so it never saves "
            "a part of each prompt, and peers miss that",
            "set --hicache-ratio to 1 or more, and lower the agent's --memory if the host has no room for both",
        )


def warn_of_arguments(args: Any, notices: Notices, *, has_url: bool) -> None:
    """`args`: SGLang's `ServerArgs`. `has_url`: the backend has the setting `engine_url`."""
    if has_url and getattr(args, "disaggregation_mode", "null") != "null":
        notices.warn(
            "this server refuses the plain requests that kvmesh's router sends",
            f"remove engine_url from {EXTRA_CONFIG}, and put SGLang's gateway in front of prefill and decode servers",
        )

    if getattr(args, "disaggregation_decode_enable_offload_kvcache", False):
        # ``sglang/srt/disaggregation/decode_kvcache_offload_manager.py``, which has no write policy
        notices.warn(
            "prefill servers miss the pages that this decode server offloads if the model has a sparse-attention "
            "indexer, if they use EAGLE or MTP, or, except with MLA, if their tensor-parallel size differs",
            "in those cases, remove --disaggregation-decode-enable-offload-kvcache",
        )
        return

    policy = getattr(args, "hicache_write_policy", "")
    if getattr(args, "hicache_host_memory_mode", "") == "buffer_only":
        # SGLang would have to forget that it has stored a page. All ranks must do so in the same step, or their
        # collectives diverge, and a backend has no channel between them (``StorageExistenceCache``).
        notices.warn(
            "with --hicache-host-memory-mode buffer_only, a prefix that the agents have lost is not saved again while "
            "the GPU caches it, and peers miss it",
            "remove that flag",
        )
        if policy == "write_back":
            return  # SGLang writes through instead (``sglang/srt/arg_groups/hicache_hook.py``)

    if policy in _LATE_SAVES:
        notices.warn(
            f"with --hicache-write-policy {policy}, SGLang saves a page only {_LATE_SAVES[policy]}, and peers miss it "
            "until then",
            "use write_through",
        )
