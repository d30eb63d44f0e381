"""The SGLang classes that the storage backend uses: the real ones if installed (`make test-sglang`), else stubs.

The backend's tests run against both, which checks the stubs against SGLang. Importing this module makes `sglang`
importable.
"""

from __future__ import annotations

import hashlib
import importlib
import importlib.metadata
import json
import sys
import threading
import warnings
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from enum import StrEnum
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import torch

PAGE = 4
LAYERS = 3
HEADS = 2
HEAD_DIM = 8
PAGES = 12
Fields = SimpleNamespace


def installed() -> bool:
    """Whether the real SGLang is installed."""
    try:
        importlib.metadata.version("sglang")
    except importlib.metadata.PackageNotFoundError:
        return False
    return True


REAL = installed()
LAYOUTS = ["layer_first", "page_first", *(["page_first_direct", "page_head"] if REAL else [])]


# --- stubs -----------------------------------------------------------------------------------------------------------
class _Storage:
    """A stub of `HiCacheStorage`, with its non-abstract methods."""

    def register_mem_pool_host(self, mem_pool_host: Any) -> None:
        self.mem_pool_host = mem_pool_host

    def register_mem_host_pool_v2(self, host_pool: Any, host_pool_name: Any) -> None:
        self.registered_pools = {**getattr(self, "registered_pools", {}), host_pool_name: host_pool}


class _Policy(StrEnum):
    ALL_PAGES = "all_pages"
    TRAILING_PAGES = "trailing_pages"
    BLOCK_GROUPS = "block_groups"


@dataclass
class _Result:
    kv_hit_pages: int
    extra_pool_hit_pages: dict[str, int]
    restorable_prefix_pages: list[int] | None = None


@dataclass
class _Metrics:
    prefetch_pgs: list[int] = field(default_factory=list)
    backup_pgs: list[int] = field(default_factory=list)
    prefetch_bandwidth: list[float] = field(default_factory=list)
    backup_bandwidth: list[float] = field(default_factory=list)


class _Pool:
    """A stub of SGLang's host pool for multi-head attention."""

    def __init__(self, layout: str) -> None:
        self.layout = layout
        self.page_size = PAGE
        self.dtype = torch.bfloat16
        self.layer_num = LAYERS
        self.target_layer_num = LAYERS
        self.head_num = HEADS
        self.head_dim = HEAD_DIM
        self.start_layer = 0
        self.end_layer = LAYERS
        tokens = self.size = PAGES * PAGE
        order = {"layer_first": (LAYERS, tokens), "page_first": (tokens, LAYERS)}
        if layout not in order:
            raise ValueError(f"no such layout: {layout}")
        self.kv_buffer = torch.zeros(2, *order[layout], HEADS, HEAD_DIM, dtype=self.dtype)

    def _page(self, index: int) -> torch.Tensor:
        return self.kv_buffer.narrow(2 if self.layout == "layer_first" else 1, int(index), PAGE)

    def get_data_page(self, index: int, flat: bool = True) -> torch.Tensor:
        return self._page(index).flatten()

    def get_page_buffer_meta(self, indices: torch.Tensor) -> tuple[list[int], list[int]]:
        runs: list[torch.Tensor] = []
        for index in indices[::PAGE].tolist():
            keys, values = self._page(index)
            if self.layout == "layer_first":
                runs += [part for pair in zip(keys, values, strict=True) for part in pair]
            else:
                runs += [keys, values]
        return [run.data_ptr() for run in runs], [run.nbytes for run in runs]


_Pool.__name__ = "MHATokenToKVPoolHost"  # kvmesh's storage backend identifies SGLang's host pools by class name


def _stand_in() -> None:
    contents: dict[str, dict[str, Any]] = {
        "sglang": {},
        "sglang.version": {"__version__": "0.5.23"},
        "sglang.srt": {},
        "sglang.srt.mem_cache": {},
        "sglang.srt.mem_cache.hicache_storage": {
            "HiCacheStorage": _Storage,
            "PoolHitPolicy": _Policy,
            "PoolTransferResult": _Result,
        },
        "sglang.srt.runtime_context": {"get_server_args": None},
        "sglang.srt.observability": {},
        "sglang.srt.observability.metrics_collector": {"StorageMetrics": _Metrics},
    }
    for name, content in contents.items():
        module = ModuleType(name)
        module.__spec__ = ModuleSpec(name, None, is_package=True)
        module.__path__ = []
        vars(module).update(content)
        sys.modules[name] = module
        if "." in name:
            setattr(sys.modules[name.rpartition(".")[0]], name.rpartition(".")[2], module)


def _without_torchvision() -> None:
    """Stub torchvision: SGLang needs it only for images, and its CPU build is not on PyPI."""
    from transformers.utils import is_torchvision_available

    # Call this before stubbing torchvision: transformers caches the result, and so never imports the stub.
    assert not is_torchvision_available()

    class Absent(ModuleType):
        def __getattr__(self, name: str) -> Any:
            if name.startswith("__"):
                raise AttributeError(name)
            return type(name, (), {})

    for name in ("torchvision", "torchvision.transforms", "torchvision.transforms.functional"):
        sys.modules[name] = Absent(name)
        sys.modules[name].__path__ = []


if REAL:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # SGLang's kernel modules warn that there is no GPU
        _without_torchvision()
        for name in ("managers.cache_controller", "mem_cache.pool_host.mha"):
            importlib.import_module(f"sglang.srt.{name}")
else:
    _stand_in()


# --- helpers for tests -----------------------------------------------------------------------------------------------
def memory_to_spare() -> AbstractContextManager[None]:
    """A context in which SGLang's host pools can be created on a machine with little free RAM. By default SGLang
    requires 10 GB to stay free."""
    if not REAL:
        return nullcontext()
    from sglang.srt.mem_cache.pool_host.base import host_memory_budget_scope

    scope: AbstractContextManager[None] = host_memory_budget_scope(1 << 30)
    return scope


def host_pool(layout: str, seed: int = 0) -> Any:
    """An SGLang host KV pool with `PAGES` pages of `PAGE` tokens each, filled with random values."""
    with memory_to_spare():
        pool = _real_pool(layout) if REAL else _Pool(layout)
    content = torch.randn(pool.kv_buffer.shape, generator=torch.Generator().manual_seed(seed))
    pool.kv_buffer.copy_(content)
    return pool


def _real_pool(layout: str) -> Any:
    from sglang.srt.mem_cache.device_pool_info import KVBufferLayout, KVBuffers, MHABufferInfo
    from sglang.srt.mem_cache.pool_host.mha import MHATokenToKVPoolHost

    on_device = tuple(torch.zeros(PAGE, HEADS, HEAD_DIM, dtype=torch.bfloat16) for _ in range(LAYERS))
    pointers = torch.tensor([part.data_ptr() for part in on_device], dtype=torch.uint64)
    info = MHABufferInfo(
        buffers=KVBuffers(
            k=on_device, v=on_device, k_data_ptrs=pointers, v_data_ptrs=pointers, layout=KVBufferLayout.NHD
        ),
        page_size=PAGE,
        head_num=HEADS,
        head_dim=HEAD_DIM,
        v_head_dim=HEAD_DIM,
        dtype=torch.bfloat16,
        device=torch.device("cpu"),
    )
    return MHATokenToKVPoolHost(
        info, 1.0, 0, PAGE, layout, pin_memory=False,
        device_capacity_tokens=PAGE, start_layer=0, end_layer=LAYERS, host_token_capacity=PAGES * PAGE,
    )  # fmt: skip


def storage_config(extra: dict[str, Any], **changes: Any) -> Any:
    """The `HiCacheStorageConfig` that SGLang passes to a backend."""
    fields: dict[str, Any] = {
        "tp_rank": 0, "tp_size": 1, "pp_rank": 0, "pp_size": 1, "attn_cp_rank": 0, "attn_cp_size": 1,
        "is_mla_model": False, "enable_storage_metrics": False, "is_page_first_layout": True, "model_name": "served",
        "extra_config": extra,
    }  # fmt: skip
    fields |= changes
    if REAL:
        from sglang.srt.mem_cache.hicache_storage import HiCacheStorageConfig

        return HiCacheStorageConfig(**fields)
    return SimpleNamespace(**fields, is_storage_writer=not fields["is_mla_model"] or fields["tp_rank"] == 0)


def server_args(model: Path, **changes: Any) -> Any:
    """A stub of `ServerArgs`, with the fields that the backend reads."""
    fields: dict[str, Any] = {
        "model_path": str(model), "revision": None, "download_dir": None, "load_format": "auto", "dtype": "auto",
        "quantization": None, "kv_cache_dtype": "auto", "rl_quant_profile": None, "json_model_override_args": "{}",
        "quantization_param_path": None, "lora_paths": None, "speculative_algorithm": None,
        "speculative_draft_model_path": None, "speculative_draft_model_revision": None, "trust_remote_code": False,
    }  # fmt: skip
    return SimpleNamespace(**fields | changes)


def save_model(folder: Path, weights: bytes = b"weights", **config: Any) -> Path:
    """Create a model folder that can be fingerprinted, but not loaded."""
    folder.mkdir(exist_ok=True)
    fields = {"model_type": "llama", "num_hidden_layers": LAYERS, "hidden_size": 64, "torch_dtype": "bfloat16"}
    (folder / "config.json").write_text(json.dumps(fields | config))
    (folder / "model.safetensors").write_bytes(weights)
    # This file lets tests use the model folder as a LoRA adapter too.
    (folder / "adapter_config.json").write_text('{"lora_alpha": 16}')
    return folder


def page_names(count: int, prompt: str = "prompt") -> list[str]:
    """Fake hashes for the first `count` KV pages of a prompt. As in SGLang, each is a SHA-256 hex digest that depends
    on the previous page's hash."""
    names: list[str] = []
    for page in range(count):
        names.append(hashlib.sha256(f"{names[-1:]} {prompt} {page}".encode()).hexdigest())
    return names


def places(*pages: int) -> torch.Tensor:
    """The token indices that the given pages occupy in an SGLang host pool."""
    return torch.cat([torch.arange(page * PAGE, (page + 1) * PAGE) for page in pages])


def contents(pool: Any, *pages: int) -> list[torch.Tensor]:
    """Copies of the given KV pages of a host pool, read with the pool's `get_data_page`."""
    return [pool.get_data_page(page * PAGE, flat=True).clone() for page in pages]


def equal(some: list[torch.Tensor], others: list[torch.Tensor]) -> bool:
    """Whether two lists of KV pages have equal contents."""
    return len(some) == len(others) and all(map(torch.equal, some, others))


def weights_read() -> None:
    """Wait for the threads in which the storage backends hash the model's weights."""
    for thread in threading.enumerate():
        if thread.name == "kvmesh-weights":
            thread.join(10)
