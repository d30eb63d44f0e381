"""Stubs of vLLM's connector interface and block pool, on which the real `MeshConnector` runs without vLLM."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Callable, Iterator
from enum import Enum
from types import ModuleType
from types import SimpleNamespace as Fields
from typing import Any

import pytest

CONNECTOR = "kvmesh.engines.vllm.connector"


class _Base:
    """A stub of vLLM's ``KVConnectorBase_V1``."""

    def __init__(self, vllm_config: Any, role: Any, kv_cache_config: Any) -> None:
        self._connector_metadata: Any = None
        self._vllm_config = vllm_config
        self._kv_transfer_config = vllm_config.kv_transfer_config
        self._kv_cache_config = kv_cache_config
        self._kv_cache_manager: Any = None

    def bind_connector_metadata(self, metadata: Any) -> None:
        self._connector_metadata = metadata

    def clear_connector_metadata(self) -> None:
        self._connector_metadata = None

    def get_transfer_results(self, finished_req_ids: set[str]) -> Any:
        sent, received = self.get_finished(finished_req_ids)
        return Fields(finished_sending=sent, finished_recving=received, failed_recving=set())


class _Stats:
    def __init__(self, data: dict[str, Any] | None = None) -> None:
        self.data = data or {}


@pytest.fixture
def connector(monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """The connector's module, imported against stubs of vLLM's modules."""
    install_stubs(monkeypatch)
    before = set(sys.modules)
    yield importlib.import_module(CONNECTOR)
    for name in set(sys.modules) - before:
        del sys.modules[name]


def install_stubs(monkeypatch: pytest.MonkeyPatch) -> None:
    v1 = "vllm.distributed.kv_transfer.kv_connector.v1"
    empty = ("KVConnectorMetadata", "KVConnectorWorkerMetadata", "SupportsHMA")
    role = Enum("KVConnectorRole", ["SCHEDULER", "WORKER"])
    contents: dict[str, dict[str, Any]] = {
        "vllm": {"__version__": "0.99.0"},
        "vllm.distributed.kv_transfer.kv_connector.factory": {
            "KVConnectorFactory": Fields(register_connector=lambda *_: None)
        },
        f"{v1}.base": {
            "KVConnectorBase_V1": _Base, "KVConnectorRole": role, **{name: type(name, (), {}) for name in empty}
        },
        f"{v1}.metrics": {"KVConnectorStats": _Stats, "KVConnectorPromMetrics": object},
        "vllm.model_executor.offloader": {"get_offloader": object},
        "vllm.distributed.parallel_state": {"get_ep_group": lambda: Fields(rank_in_group=1)},
        "vllm.v1.metrics.cache_hit_source": {"CacheHitSource": Enum("CacheHitSource", ["HOST", "P2P"])},
    }  # fmt: skip
    for name in contents:
        parts = name.split(".")
        for length in range(1, len(parts) + 1):
            path = ".".join(parts[:length])
            if path not in sys.modules or length == len(parts):
                module = ModuleType(path)
                module.__path__ = []
                monkeypatch.setitem(sys.modules, path, module)
                if length > 1:
                    monkeypatch.setattr(
                        sys.modules[".".join(parts[: length - 1])], parts[length - 1], module, raising=False
                    )
        for field, value in contents[name].items():
            monkeypatch.setattr(sys.modules[name], field, value, raising=False)


def kv_cache_manager(pool: Any, get_block_ids: Callable[[str], Any]) -> Any:
    """A stub of vLLM's ``KVCacheManager``, whose prefix cache has no hits."""

    def miss(request: Any) -> tuple[Any, int]:
        return Fields(blocks=()), 0

    return Fields(
        block_pool=pool, get_block_ids=get_block_ids, coordinator=Fields(single_type_managers=()),
        get_computed_blocks=miss, get_computed_blocks_for_connector=miss,
    )  # fmt: skip


class BlockPool:
    """A stub of vLLM's block pool, with reference counts and reuse callbacks."""

    def __init__(self, blocks: int) -> None:
        self.blocks = [Fields(ref_cnt=0, block_id=number, block_hash=None) for number in range(blocks)]
        self.watchers: dict[int, Callable[[Any], None]] = {}

    def get_num_free_blocks(self) -> int:
        return sum(not block.ref_cnt for block in self.blocks)

    def touch(self, blocks: list[Any]) -> None:
        for block in blocks:
            block.ref_cnt += 1

    def free_blocks(self, blocks: list[Any]) -> None:
        raise NotImplementedError

    def cache_full_blocks(self, request: Any, blocks: list[Any], num_cached_blocks: int, num_full_blocks: int) -> None:
        for block in blocks[num_cached_blocks:num_full_blocks]:
            block.block_hash = request.request_id

    def cache_partial_block(self, request: Any, block: Any) -> Any:
        block.block_hash = request.request_id
        return block.block_hash

    def move_block_hashes(self, src_block: Any, dst_block: Any) -> None:
        dst_block.block_hash, src_block.block_hash = src_block.block_hash, None

    def evict_blocks(self, block_ids: set[int]) -> None:
        for block_id in block_ids:
            self.blocks[block_id].block_hash = None

    def unpin_blocks(self, blocks: list[Any], on_reuse: Callable[[Any], None]) -> None:
        for block in blocks:
            block.ref_cnt -= 1
            self.watchers[block.block_id] = on_reuse
