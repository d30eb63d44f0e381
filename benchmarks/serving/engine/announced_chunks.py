"""Runs `whole_reads`, with KV events for the chunks that LMCache stores: ``python announced_chunks.py ARG…``.

An LMCache 0.5.7 server announces a chunk only if it knows its tokens. It records them when it copies from a GPU, but
not in the transfer mode ``engine_driven``, which simulated GPUs need. Here that mode records them too.
"""

from __future__ import annotations

import functools
import importlib
import runpy
from pathlib import Path
from typing import Any

MODULES = "lmcache.v1.multiprocess.modules"


def record_tokens_of_stores() -> None:
    """Patch LMCache's engine-driven transfers."""
    without_gpu = importlib.import_module(f"{MODULES}.engine_driven_transfer").EngineDrivenTransferModule
    with_gpu = importlib.import_module(f"{MODULES}.lmcache_driven_transfer").LMCacheDrivenTransferModule
    prepare = without_gpu.prepare_store

    @functools.wraps(prepare)
    def prepare_store(module: Any, key: Any, *args: Any, **named: Any) -> Any:
        chunk_keys = module._resolve_single_group_obj_keys(key)  # noqa: SLF001
        with_gpu._publish_token_bindings(module, key, chunk_keys)  # noqa: SLF001
        return prepare(module, key, *args, **named)

    without_gpu.prepare_store = prepare_store


if __name__ == "__main__":
    record_tokens_of_stores()
    runpy.run_path(str(Path(__file__).with_name("whole_reads.py")), run_name="__main__")
