"""Derives an SGLang engine's namespaces from its configuration: everything but the tokens that affects its KV pages.

SGLang's name of a page is a hash of its tokens, of the tokens before them and of the request's `cache_salt`. All else
is in the namespace: weights and configuration by their content (so equal models share, whatever their folders are
called), the settings that change the computation, and the format of the pool. An unnecessary field only causes
cache misses between compatible engines. A missing field would give wrong outputs.

This module reads SGLang's objects and never imports them, so that tests can replace them.
"""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import torch

from kvmesh.base.errors import UnsupportedModelError
from kvmesh.config.settings import parse_url
from kvmesh.engines import format_variables
from kvmesh.engines.foreign_code import code_fingerprint, model_code, package_code
from kvmesh.engines.gpu_type import compute_capability
from kvmesh.engines.notices import Notices
from kvmesh.engines.settings import COMMON, check_settings
from kvmesh.engines.sglang.memory import DEEPSEEK_V4, HostPages
from kvmesh.engines.weights import adapter_fingerprint, config_fingerprint, local_model_path, weights_fingerprint
from kvmesh.keys.namespace import DTYPE_BYTES, Namespace, TensorSpec
from kvmesh.keys.prompts import SGLANG_LAYOUT

KV = "kv"
"""SGLang's name of the pool that every model has. There may be others: for the keys of an indexer, the cache of a draft
model, or the states of a hybrid model."""
EXTRA_CONFIG = "the storage backend's extra config"
"""The wording that error and log messages use for ``--hicache-storage-backend-extra-config``."""
PAGE = "page"
"""The name of the one tensor in each of SGLang's chunks."""
CONFIG_FILE = "config.json"

_SETTINGS = COMMON | {"engine_url": str}
_SGLANG_SETTINGS = frozenset(
    {
        "backend_name", "module_path", "class_name", "interface_v1", "tp_lcm_size", "prefetch_threshold",
        "prefetch_timeout_base", "prefetch_timeout_per_ki_token", "hicache_storage_pass_prefix_keys",
        "file_storage_path",
    }
)  # fmt: skip
"""The settings in the extra config that SGLang itself writes or reads."""
_COMPUTE_FIELDS = ("quantization", "kv_cache_dtype", "rl_quant_profile", "json_model_override_args")
"""The arguments that change how keys and values are computed."""
_RARE_FIELDS = ("modelopt_quant", "enable_precise_embedding_interpolation")
"""More arguments like `_COMPUTE_FIELDS`, which most engines do not set."""
_FROM_ELSEWHERE = ("modelopt_checkpoint_restore_path", "kt_weight_path", "forward_hooks")
"""The server arguments that load weights or code from outside the model's files."""
_FROM_FILES = frozenset(
    {
        "auto", "bitsandbytes", "fastsafetensors", "flash_rl", "gguf", "instanttensor", "layered", "mistral", "npcache",
        "pt", "runai_streamer", "safetensors", "sharded_state",
    }
)  # fmt: skip
"""The load formats whose weights come from the model's files."""
_REPLICATED = DEEPSEEK_V4 | {"MLATokenToKVPoolHost", "DSAIndexerPoolHost", "QSAIndexerPoolHost"}
"""The pools that are equal on all ranks of tensor parallelism if the model has MLA."""
_INDEXERS = DEEPSEEK_V4 | {"MHATokenToKOnlyPoolHost", "DSAIndexerPoolHost", "QSAIndexerPoolHost"}
"""The pools that may have the keys of sparse attention's indexers."""
_V4_FIELDS = (
    "dsv4_attn_backend", "enable_deepseek_v4_fp4_indexer", "enable_encoder_swa_bounded_replay",
    "enable_decoder_swa_bounded_replay",
)  # fmt: skip
"""The arguments that choose the formats of DeepSeek V4's pools
(``sglang/srt/mem_cache/deepseek_v4_memory_pool.py``)."""
_PACKAGES = ("SGLANG_EXTERNAL_MODEL_PACKAGE", "SGLANG_EXTERNAL_MM_PROCESSOR_PACKAGE")
"""The environment variables that name packages which add models to SGLang."""


@dataclass(frozen=True, slots=True)
class ServedModel:
    """The model that an engine serves."""

    name: str
    """A readable name."""
    revision: str
    draft: str = ""
    """The draft model. Its layers may be in the cache, too."""
    v4_arguments: str = ""
    """The values of `_V4_FIELDS`."""


class WeightSource(NamedTuple):
    """Where SGLang loads the weights of a model or a draft model from."""

    name: str
    hub_revision: str | None
    download_dir: str | None
    load_format: str

    def path(self) -> Path:
        """The file or folder on this machine. Raises `OSError`."""
        return local_model_path(self.name, self.hub_revision, self.download_dir)


def target_source(args: Any) -> WeightSource:
    """The source of the served model. `args`: SGLang's `ServerArgs`."""
    return WeightSource(args.model_path, args.revision, args.download_dir, args.load_format)


def draft_source(args: Any) -> WeightSource | None:
    """The source of the draft model; None if there is none, or its weights are in the served model's files."""
    path = args.speculative_draft_model_path
    if not (args.speculative_algorithm and path):
        return None
    load_format = getattr(args, "speculative_draft_load_format", None) or args.load_format
    return WeightSource(path, args.speculative_draft_model_revision, args.download_dir, load_format)


def settings(extra: Mapping[str, Any], notices: Notices) -> dict[str, Any]:
    """kvmesh's settings, from ``--hicache-storage-backend-extra-config``. Raises `ValueError`.

    A newer SGLang may add settings of its own, so unknown ones do not stop its start.
    """
    unknown = ", ".join(sorted(extra.keys() - _SETTINGS.keys() - _SGLANG_SETTINGS))
    if unknown:
        notices.warn(f"kvmesh ignores {unknown} in {EXTRA_CONFIG}", f"use only {', '.join(_SETTINGS)}")

    checked = check_settings({name: extra[name] for name in extra if name in _SETTINGS}, _SETTINGS, EXTRA_CONFIG)
    if checked.get("engine_url"):
        checked["engine_url"] = parse_url(checked["engine_url"], flag=f"engine_url in {EXTRA_CONFIG}")
    return checked


def check_ranks(config: Any) -> None:
    """Raises `UnsupportedModelError` if ranks would have different bytes under one key. `config`: see `space_of`."""
    if getattr(config, "dcp_size", 1) > 1:
        raise UnsupportedModelError("with decode context parallelism (--dcp-size), ranks have parts of each page")
    if getattr(config, "unified_suffixes", None) is not None or getattr(config, "unified_pool_plans", None) is not None:
        raise UnsupportedModelError("--hicache-storage-key-scheme unified is not supported: use the default")


def model_of(args: Any, *, name: str | None = None, revision: str | None = None) -> ServedModel:
    """The model in SGLang's server arguments. `name` and `revision`: as the user has set them.

    A `revision` identifies the weights, and any code that is not SGLang's. Without it, one rank per host hashes their
    files while the others wait, which may take minutes at the first start. Raises `OSError` if the files are not
    found, and `UnsupportedModelError` if the cache cannot be shared safely.
    """
    try:
        config = _config(args)
    except OSError:
        if revision is None:
            raise
        config = {}  # the files are not on this machine, but the revision is known

    config_text = json.dumps(config) + args.json_model_override_args
    if any(f'"{rope_type}"' in config_text for rope_type in ("longrope", "su")):
        raise UnsupportedModelError("with RoPE type longrope, a token's KV cache depends on the other requests")

    text_config = config.get("text_config", config)
    name = name or _default_name(text_config)
    if revision is None:
        _check_identified_by_files(args)

    computation = _computation(args, config)
    if revision is None and (code := code_fingerprint(foreign_code(args))):
        computation["code"] = code

    weights = revision or _loaded_weights(target_source(args))
    v4_arguments = " ".join(str(getattr(args, field, None)) for field in _V4_FIELDS)
    return ServedModel(name, f"{weights}-{config_fingerprint(computation)}", _draft(args, revision), v4_arguments)


def _default_name(text_config: Mapping[str, Any]) -> str:
    """A readable name, such as ``llama 32x4096``."""
    fields = ("model_type", "num_hidden_layers", "hidden_size")
    model_type, layers, hidden_size = (text_config.get(field, "?") for field in fields)
    return f"{model_type} {layers}x{hidden_size}"


def _check_identified_by_files(args: Any) -> None:
    """Raises `FileNotFoundError` if weights or code come from elsewhere than the model's files."""
    if '"pattern"' in str(getattr(args, "model_loader_extra_config", "")):
        raise FileNotFoundError("a pattern in --model-loader-extra-config selects the weight files")
    if getattr(args, "weight_cache_mode", "off") != "off":
        raise FileNotFoundError("with --weight-cache-mode, a daemon has loaded the weights at an unknown time")
    for field in _FROM_ELSEWHERE:
        if getattr(args, field, None):
            raise FileNotFoundError(f"with --{field.replace('_', '-')}, the model's files do not identify it")


def _loaded_weights(source: WeightSource) -> str:
    """The fingerprint of the weights that SGLang has loaded from `source`. Raises `OSError`."""
    if source.load_format not in _FROM_FILES:
        raise FileNotFoundError(f"load_format is {source.load_format}: the weights do not come from the model's files")
    return weights_fingerprint(source.path(), source.load_format)


def _computation(args: Any, config: Mapping[str, Any]) -> dict[str, Any]:
    """All that changes the KV cache besides weights and code. Its keys and values are hashed into the revision."""
    computation: dict[str, Any] = {field: getattr(args, field, None) for field in _COMPUTE_FIELDS}
    for field in _RARE_FIELDS:
        if value := getattr(args, field, None):
            computation[field] = value

    implementation = str(getattr(args, "model_impl", "auto")).lower()
    if implementation not in ("auto", "sglang"):
        computation["implementation"] = implementation  # its KV cache may differ from SGLang's native model's
    is_fused = getattr(args, "enable_dsa_fused_indexer", None)
    if is_fused is not None:
        computation["fused indexer"] = is_fused  # on gfx950 it decides whether the indexer's keys are rotated

    computation["config"] = config
    if args.dtype == "auto":
        computation["computed in"] = config.get("dtype", config.get("torch_dtype"))
    else:
        computation["computed in"] = args.dtype
    if args.quantization_param_path:
        computation["scales"] = Path(args.quantization_param_path).read_text()

    # SGLang's page names cover only the name that a LoRA adapter has on this machine, not its weights.
    adapters = adapter_paths(args.lora_paths).items()
    computation["adapters"] = sorted([name, adapter_fingerprint(local_model_path(path))] for name, path in adapters)
    return computation


def space_of(
    config: Any, version: str, pages: HostPages, pool_name: str, model: ServedModel, *, tenant: str, key_tokens: int = 0
) -> Namespace:
    """Build the namespace for the pages of one host pool.

    `config`: SGLang's `HiCacheStorageConfig`.
    `version`: SGLang's version string.
    `key_tokens`: the number of tokens that one key covers, if that differs from the pool's page size. For example, a
        recurrent state takes a single slot in its pool.
    """
    pool = pages.pool
    replicated = getattr(config, "is_rank_replicated", config.is_mla_model) and pages.kind in _REPLICATED
    layers = pool.layer_num if hasattr(pool, "layer_num") else pool.num_mamba_layers
    drafted = pool_name.startswith("draft") or getattr(pool, "target_layer_num", layers) != layers
    revision = f"{model.revision} draft {model.draft}" if drafted else model.revision
    shard = (0, 1) if replicated else (config.tp_rank, config.tp_size)

    dtype = str(pool.dtype).removeprefix("torch.")
    if dtype not in DTYPE_BYTES:
        dtype = "uint8"

    layout = _layout(config, version, pages, pool_name)
    if pages.kind in DEEPSEEK_V4:
        layout += _v4_format(config, model)

    return Namespace(
        model=model.name,
        revision=revision,
        dtype=dtype,
        layers=max(layers, 1),
        kv_heads=getattr(pool, "head_num", 1),
        head_dim=getattr(pool, "head_dim", getattr(pool, "kv_cache_dim", 1)),
        layout=layout,
        chunk_tokens=key_tokens or pages.page_tokens,
        shard=shard,
        tenant=tenant,
        tensors={PAGE: TensorSpec("uint8", (pages.page_bytes,))},
    )


def _layout(config: Any, version: str, pages: HostPages, pool_name: str) -> str:
    """The namespace's layout: the engine and its page format. It includes SGLang's release (three numbers), since a
    release may change the format without notice."""
    pool = pages.pool
    release = ".".join(version.split("+")[0].split(".")[:3])
    text = f"{SGLANG_LAYOUT}{release} {pool_name} {pages.kind} {pool.layout}"
    text += f" layers {getattr(pool, 'start_layer', 0)}-{getattr(pool, 'end_layer', None)}"

    state_dtype = getattr(pool, "temporal_dtype", None)
    if state_dtype is not None:
        text += f" states {state_dtype}"
    device_dtype = str(getattr(getattr(pool, "device_pool", None), "dtype", ""))
    if "float8" in device_dtype:
        text += f" {device_dtype}"  # only indexer pools expose the fp8 dtype
    if torch.version.hip and pool.dtype.itemsize == 1:
        text += f" rocm {_rocm_fp8_dtype()}"
    if not torch.version.hip and torch.cuda.is_available() and _is_packed(pages, device_dtype):
        text += f" {compute_capability()}"

    if config.pp_size > 1:
        text += f" stage {config.pp_rank}/{config.pp_size}"
    if config.attn_cp_size > 1:
        text += f" context {config.attn_cp_rank}/{config.attn_cp_size}"
    return text + _environment(is_indexer=pages.kind in _INDEXERS)


def _is_packed(pages: HostPages, device_dtype: str) -> bool:
    """Whether the pages hold quantized numbers and their scales, for kernels that SGLang selects by the GPU."""
    if pages.kind in DEEPSEEK_V4:
        return False  # `_v4_format` names the GPU
    if pages.kind == "DSAIndexerPoolHost":
        return True  # its `dtype` may be that of the main pool
    return "float4" in device_dtype or (pages.kind in _INDEXERS and pages.pool.dtype.itemsize == 1)


def _v4_format(config: Any, model: ServedModel) -> str:
    """The layout suffix for DeepSeek V4's pools, which are plain bytes.

    SGLang chooses their formats by its arguments, and where these are "auto" by the GPU. From 1.0 on, its name of the
    model ends with the KV cache dtype that it has chosen.
    """
    _, has_dtype, dtype = (config.model_name or "").rpartition("dtype_")
    parts = [model.v4_arguments, dtype if has_dtype else ""]
    if torch.cuda.is_available():
        gpu = _rocm_architecture() if torch.version.hip else str(torch.cuda.get_device_capability())
        parts.append(gpu)

    digest = hashlib.blake2b(" ".join(parts).encode(), digest_size=8).hexdigest()
    return f" format {digest}{format_variables.changed_variables(format_variables.SGLANG_V4)}"


def _environment(*, is_indexer: bool) -> str:
    """The environment variables that change a pool's bytes. On AMD GPUs their effect depends on the architecture, and
    so does an indexer's format without any of them: only gfx950 has a fused writer that rotates its keys."""
    text = format_variables.changed_variables(format_variables.SGLANG)
    if is_indexer:
        text += format_variables.changed_variables(format_variables.SGLANG_INDEXER)

    if torch.version.hip and (text or is_indexer):
        text += format_variables.changed_variables(format_variables.SGLANG_AITER)
        text += f" {_rocm_architecture()}"
    return text


def _rocm_architecture() -> str:
    """The AMD GPU's architecture, such as ``gfx950``, without its feature flags."""
    properties = torch.cuda.get_device_properties(torch.cuda.current_device())
    return str(properties.gcnArchName).partition(":")[0]


def _rocm_fp8_dtype() -> str:
    """The fp8 format on ROCm, whichever ``--kv-cache-dtype fp8_…`` is set: e4m3, and fnuz on MI300. A host pool shows
    only uint8."""
    from sglang.kernels.ops.quantization import fp8_kernel

    return str(fp8_kernel.fp8_dtype)


def _config(args: Any) -> dict[str, Any]:
    """The model's config.json. Empty for a single file, which contains its configuration."""
    path = target_source(args).path()
    if path.is_file():
        return {}
    config: dict[str, Any] = json.loads((path / CONFIG_FILE).read_bytes())
    return config


def foreign_code(args: Any) -> set[Path]:
    """The files of the model's code that is not SGLang's: its own, and those of packages that add models."""
    files = model_code(target_source(args).path()) if args.trust_remote_code else set()
    for variable in _PACKAGES:
        if package := os.environ.get(variable):
            files |= package_code(package, "sglang")
    return files


def _draft(args: Any, revision: str | None) -> str:
    """Identifies the draft model; empty if there is none. `revision`: user-set; replaces the weights' hash."""
    if not args.speculative_algorithm:
        return ""

    source = draft_source(args)
    weights = revision or (_loaded_weights(source) if source else "its own")
    return f"{args.speculative_algorithm} {weights}"


def adapter_paths(given: Any) -> dict[str, str]:
    """The paths in ``--lora-paths`` by the names of the adapters. SGLang accepts and keeps them in several forms."""
    if isinstance(given, Mapping):
        return {str(name): str(getattr(adapter, "lora_path", adapter)) for name, adapter in given.items()}

    paths = {}
    for item in given or ():
        if isinstance(item, str):
            name, equals, path = item.partition("=")
            paths[name] = path if equals else item
        else:
            fields = item if isinstance(item, Mapping) else vars(item)
            paths[str(fields["lora_name"])] = str(fields["lora_path"])
    return paths
