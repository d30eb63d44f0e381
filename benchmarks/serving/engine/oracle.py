"""An ideal KV connector, as an upper bound: all engines share one unbounded cache with instant loads and saves.

Engines record the hashes of their computed blocks in a shared memory-mapped file. A hit copies nothing, since the
simulated GPU (`paced_worker`) never reads its KV cache.
"""

from __future__ import annotations

import itertools
from typing import Any

import numpy as np
from vllm.distributed.kv_transfer.kv_connector.v1 import base


class OracleConnector(base.KVConnectorBase_V1):  # type: ignore[misc]
    """A connector whose cache is a shared table of block hashes. The setting `table` names the table's file."""

    def __init__(self, vllm_config: Any, role: Any, kv_cache_config: Any) -> None:
        super().__init__(vllm_config, role, kv_cache_config)
        self._table = np.memmap(vllm_config.kv_transfer_config.kv_connector_extra_config["table"]).data
        self._block_tokens = vllm_config.cache_config.block_size
        self._marked: dict[Any, int] = {}

    def get_num_new_matched_tokens(self, request: Any, computed: int) -> tuple[int, bool]:
        """Report the longest prefix that any engine has computed as a hit that needs no load."""
        hashes = request.block_hashes[: (request.num_tokens - 1) // self._block_tokens]
        known = len([*itertools.takewhile(lambda block_hash: self._table[self._slot(block_hash)], hashes)])
        self._marked[request] = known
        return max(0, known * self._block_tokens - computed), False

    def build_connector_meta(self, _step: Any) -> Any:
        """Record each request's newly computed KV blocks in the shared hash table, so that they hit on all engines."""
        for request, marked in [*self._marked.items()]:
            done = max((request.num_computed_tokens - request.num_in_flight_tokens) // self._block_tokens, marked)
            for block_hash in request.block_hashes[marked:done]:
                self._table[self._slot(block_hash)] = 1
            self._marked[request] = done
            if request.is_finished():
                del self._marked[request]
        return base.KVConnectorMetadata()

    def _slot(self, block_hash: bytes) -> int:
        return int.from_bytes(block_hash[:8], "little") % len(self._table)

    def _nothing(self, *_: Any, **__: Any) -> None: ...

    update_state_after_alloc = start_load_kv = wait_for_layer_load = save_kv_layer = wait_for_save = _nothing
