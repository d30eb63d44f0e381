"""Extracts from vLLM's configuration everything that determines the bytes of an engine's KV cache.

Engines share chunks if they compute keys and values in the same way. They must have equal weights (by the bytes of
their files), an equal model configuration, with overrides, and equal dtype, quantization, KV cache dtype and attention
backend. A needless field costs hits between engines that could have shared. A missing field would cause wrong output.

vLLM decides whether prefixes can be reused at all. If its own prefix cache is off, nothing is shared.

This module reads vLLM's objects and never imports them, so that tests can replace them.
"""

from __future__ import annotations

import contextlib
import json
import math
import platform
import re
import secrets
from collections.abc import Iterator, Mapping, Sequence
from itertools import takewhile
from pathlib import Path
from typing import Any, Protocol
from urllib.parse import urlsplit

import torch

from kvmesh.base.errors import UnsupportedModelError
from kvmesh.base.limits import CHUNK_TOKENS_DEFAULT
from kvmesh.config.settings import parse_url
from kvmesh.engines import format_variables
from kvmesh.engines.foreign_code import class_code, code_fingerprint
from kvmesh.engines.gpu_type import compute_capability
from kvmesh.engines.settings import COMMON, check_settings
from kvmesh.engines.vllm import kinds
from kvmesh.engines.vllm.kinds import LayerKind
from kvmesh.engines.vllm.media import NAMED_BY_CLIENT
from kvmesh.engines.vllm.messages import WorkerCacheSpec
from kvmesh.engines.vllm.model_files import NO_DRAFT_LAYERS, foreign_code, loaded_weights, model_folder
from kvmesh.engines.weights import config_fingerprint, processor_fingerprint
from kvmesh.keys.namespace import DTYPE_BYTES
from kvmesh.protocol.handover import ROLES

_THIS_ENGINE = secrets.token_hex(16)
_NO_EXPERTS_AFTER_LOADS = ("0.32.", "0.33.", "0.34.")
"""With routed experts, the first of these releases raises in its worker after a load, and the others discard hits."""
_FP8_PER_TENSOR = 1
"""vLLM's `KVQuantMode` of an fp8 cache whose scales belong to the model, and are not in the blocks."""
_PLAIN_FP8_BACKENDS = frozenset(
    {
        "FLASH_ATTN", "FLASHINFER", "TRITON_ATTN",
        "CUTLASS_MLA", "FLASH_ATTN_MLA", "FLASHINFER_MLA", "FLASHMLA", "TRITON_MLA",
    }
)  # fmt: skip
"""The attention backends that are known to store such a cache as one byte for each number, on every GPU."""
_KV_HEADS = re.compile(r"^(?!linear_).*(key_value_heads|kv_heads?|head_kv|query_group|attention_groups)")
"""Matches the config fields that count KV heads. Those of linear attention describe recurrent states instead."""
_RARE_SETTINGS = (
    ("model_config", "quantization_config"),
    ("model_config", "model_class_overrides"),
    ("cache_config", "kv_cache_dtype_skip_layers"),
    ("attention_config", "use_non_causal"),
    ("attention_config", "indexer_kv_dtype"),
    ("lora_config", "target_modules"),
    ("lora_config", "enable_tower_connector_lora"),
)
"""Rarely used settings that change the KV cache, as (vLLM config section, field)."""
NOTHING_TO_SHARE = "vLLM does not support prefix caching for this model or pooling type"


class CacheShape(Protocol):
    """The sizes and the device of a worker's `PagedCache`."""

    device: torch.device
    heads: int
    head_bytes: int

    @property
    def layers(self) -> int:
        """The number of layers."""


def unsupported_reason(config: Any, cache_config: Any, vllm_version: str) -> str | None:
    """Why this engine cannot share its cache, and what to do about it; None if it can."""
    try:
        return _unsupported_reason(config, cache_config, vllm_version)
    except AttributeError as error:
        return unknown_release(vllm_version, error)


def unknown_release(vllm_version: str, error: Exception) -> str:
    """The reason for not sharing, if this vLLM release lacks something that kvmesh needs."""
    cause = f"{type(error).__name__}: {error}"
    return f"kvmesh does not support vLLM {vllm_version} ({cause}): upgrade kvmesh, or use an older vLLM"


def _unsupported_reason(config: Any, cache_config: Any, vllm_version: str) -> str | None:
    if not config.model_config.is_prefix_caching_supported:  # first, because vLLM then turns prefix caching off
        return NOTHING_TO_SHARE
    if not config.cache_config.enable_prefix_caching:
        return "vLLM's prefix caching is off: start vLLM without --no-enable-prefix-caching"
    if returns_routed_experts(config):
        if vllm_version.startswith(_NO_EXPERTS_AFTER_LOADS):
            return "this vLLM cannot return routed experts after a load: use vLLM 0.35 or newer"
        if getattr(config.aux_output_config, "object_key_prefix", None):
            return "loaded tokens would lack their objects of routed experts: start vLLM without object_key_prefix"

    size = getattr(config.parallel_config, "prefill_context_parallel_size", 1)
    if size > 1:
        return f"prefill_context_parallel_size is {size}, and only decode context parallelism is supported: set it to 1"
    return kinds.unsupported_reason(cache_config)


def returns_routed_experts(config: Any) -> bool:
    """Whether responses list the experts of their tokens. vLLM knows those only for tokens that it has computed."""
    outputs = getattr(config, "aux_output_config", None)
    return outputs is not None and bool(outputs.enabled)


def lookahead_tokens(config: Any) -> int:
    """How many tokens after a chunk also affect its bytes, because a draft model with its own KV cache reads ahead."""
    # vLLM 0.32 has only the first attribute. In 0.33 and 0.34 the second one is 0 if there is a connector.
    names = ("num_prefill_lookahead_tokens", "num_hash_lookahead_tokens")
    return max(int(getattr(config, name, 0)) for name in names)


def chunk_tokens(block_tokens: int, wanted: int | None = None) -> int:
    """The length of a chunk: as many whole blocks as fit into `wanted` tokens, but at least one."""
    return max(1, (wanted or CHUNK_TOKENS_DEFAULT) // block_tokens) * block_tokens


def worker_cache_spec(
    config: Any,
    kind: LayerKind,
    cache: CacheShape,
    vllm_version: str,
    backend: str,
    *,
    number: int,
    replicas: int = 1,
    fp8_dtype: str = "",
    is_alone: bool = True,
) -> WorkerCacheSpec:
    """Describe one worker's KV cache for a set of layers with the same block format (a *form*, see `worker.forms`).

    `backend`: the attention backend.
    `number`: the index of the form.
    `replicas`: how many workers hold the same heads of all layers, as reported by vLLM.
    `fp8_dtype`: the fp8 variant that this platform uses.
    `is_alone`: whether all layers of `kind` have this form.

    Raises `UnsupportedModelError`.
    """
    parallel = config.parallel_config
    spec = kind.spec
    # With decode context parallelism, ranks with the same heads hold different tokens. So each rank stores its own
    # chunks, which only the same rank of another engine can load.
    has_all_tokens = kinds.dcp_size(config) == 1
    if has_all_tokens:
        replicas = max(replicas, _replicas(config, kind, is_alone=is_alone))
        shards_max = getattr(spec, "max_tp_shards", None)
    else:
        replicas = 1
        shards_max = None

    has_heads = cache.heads == getattr(spec, "num_kv_heads", None)  # a recurrent state has none
    stage, tensor_rank = divmod(parallel.rank, parallel.tensor_parallel_size)
    dtype = str(getattr(spec, "dtype", "")).removeprefix("torch.")
    if spec.block_size <= 0 or cache.heads * cache.head_bytes > getattr(spec, "page_size_bytes", 1 << 62):
        raise UnsupportedModelError("its KV cache blocks are larger than vLLM reports")

    return WorkerCacheSpec(
        rank=parallel.rank,
        shard=(tensor_rank // replicas, parallel.tensor_parallel_size // replicas),
        stage=(stage % parallel.pipeline_parallel_size, parallel.pipeline_parallel_size),
        layers=cache.layers,
        heads=cache.heads,
        head_dim=getattr(spec, "head_size", 1),
        head_bytes=cache.head_bytes,
        block_tokens=kinds.block_tokens(config, spec),
        dtype=dtype if dtype in DTYPE_BYTES else "uint8",
        layout=_layout(config, kind, cache, vllm_version, backend, fp8_dtype),
        sliceable=has_all_tokens and has_heads and not _has_slots_like_heads(spec),
        kind=number,
        groups=kind.groups,
        reach=kind.reach,
        is_state=kind.is_state,
        restarts=kind.restarts,
        shards_max=shards_max,
    )


def _has_slots_like_heads(spec: Any) -> bool:
    """Whether the backend's per-block slots could be mistaken for KV heads, because their counts are equal. For
    example, AITER's shuffled layout has one slot for K and one for V, which looks like a block with two heads."""
    slots = getattr(spec, "num_head_slots", None)
    return slots is not None and slots == spec.num_kv_heads


def _replicas(config: Any, kind: LayerKind, *, is_alone: bool) -> int:
    """How many consecutive ranks of tensor parallelism hold the same heads of these layers.

    vLLM reports this only for MLA. Other attention is replicated if the model has fewer KV heads than ranks. The layers
    of a model and of its draft model may differ in their KV heads, and vLLM does not expose the count per layer. So
    ranks count as replicas only if that holds for every KV head count found in either model's configuration.
    """
    size: int = config.parallel_config.tensor_parallel_size
    if size == 1 or kind.is_state:
        return 1

    shards = getattr(kind.spec, "max_tp_shards", None)
    if shards:
        return max(1, size // int(shards))

    is_indexer = not is_alone and not getattr(kind.spec, "head_size_v", 0)  # its heads are not the model's KV heads
    if getattr(kind.spec, "num_kv_heads", None) != 1 or is_indexer:
        return 1

    draft = getattr(getattr(config, "speculative_config", None), "draft_model_config", None)
    heads: list[Any] = []
    for model in filter(None, (config.model_config, draft)):
        text = getattr(model, "hf_text_config", None)
        heads.append(model.get_total_num_kv_heads())
        if text:
            heads += _kv_head_fields(text.to_dict())

    if not all(isinstance(count, int) and count > 0 and size % count == 0 for count in heads):
        return 1
    return math.gcd(*(size // count for count in heads))


def _kv_head_fields(value: Any, name: str = "") -> Iterator[Any]:
    """The values of all config fields that count KV heads. 0 for a field that gives the count only indirectly."""
    if isinstance(value, dict):
        for key, child in value.items():
            yield from _kv_head_fields(child, str(key))
    elif isinstance(value, list):
        for child in value:
            yield from _kv_head_fields(child, name)
    elif value is not None and _KV_HEADS.search(name):
        yield value
    elif value is not None and "heads_in_group" in name:
        yield 0


def attention_backend(config: Any, layer_name: str) -> str:
    """Identifies the attention backend: its name, its code if that is not vLLM's, and on a CPU the instruction set for
    which it packs the blocks."""
    layer = config.compilation_config.static_forward_context[layer_name]
    backend = layer.get_attn_backend()
    parts = [backend.get_name(), code_fingerprint(class_code(backend, "vllm")), getattr(layer, "isa", "")]
    return " ".join(filter(None, parts))


def _layout(config: Any, kind: LayerKind, cache: CacheShape, vllm_version: str, backend: str, fp8_dtype: str) -> str:
    """Engine, backend and block format. Includes vLLM's release, which may change the format without notice."""
    release = ".".join(vllm_version.split("+")[0].split(".")[:2])
    machine = platform.machine() if cache.device.type == "cpu" else cache.device.type
    cache_dtype = config.cache_config.cache_dtype
    spec = kind.spec
    layout = f"vllm {release} {backend} {machine} {type(spec).__name__} block {spec.block_size} cache {cache_dtype}"

    is_fp8 = "fp8" in cache_dtype or "float8" in str(getattr(spec, "dtype", ""))
    if machine == "cuda" and torch.version.hip:
        # torch calls ROCm "cuda", too. Its backends have NVIDIA's names and other formats, also in caches that are
        # declared as uint8, and MI300 has another fp8.
        layout += f" rocm {fp8_dtype}"
    elif machine == "cuda" and is_fp8 and not kind.is_state:
        layout += f" {fp8_dtype}"

    if machine == "cuda" and not _is_plain_array(kind, backend):
        layout += f" {compute_capability(cache.device)} {config.cache_config.kv_cache_layout}"

    if _has_slots_like_heads(spec):
        layout += f" slots {spec.num_head_slots}"

    size = kinds.dcp_size(config)
    if size > 1:
        # Read in a worker: beside NixlConnector, vLLM changes the interleave size after the configuration was made.
        layout += f" dcp {size} interleave {config.parallel_config.cp_kv_cache_interleave_size}"

    if kind.reach is not None:
        layout += f" {'restart' if kind.restarts else 'reach'} {kind.reach + kind.restarts}"
    if hasattr(spec, "shapes"):  # of the tensors that a recurrent state has
        layout += f" states {[*zip(spec.shapes, spec.dtypes, strict=True)]}"
        layout += format_variables.changed_variables(format_variables.VLLM_STATES)
    return layout + format_variables.changed_variables(format_variables.VLLM)


def _is_plain_array(kind: LayerKind, backend: str) -> bool:
    """Whether a block is known to be an array of heads, tokens and numbers, whose order `PagedCache` converts.

    Other blocks are opaque bytes, which depend on vLLM's order and on the GPU's kernels. For example, an indexer's
    scales are exponents on Blackwell and floats elsewhere (``mqa_logits_use_mx_scales``).
    """
    spec = kind.spec
    if kind.is_state or spec.dtype.itemsize > 1:
        return True

    is_fp8 = getattr(spec, "kv_quant_mode", None) == _FP8_PER_TENSOR
    is_packed = getattr(spec, "state_content_bytes", None) or getattr(spec, "num_head_slots", None)
    return is_fp8 and not is_packed and backend in _PLAIN_FP8_BACKENDS


def model_name(config: Any) -> str:
    """A readable name, e.g. ``llama 30x576``. It does not contain the path, which differs between machines."""
    text = config.model_config.hf_text_config
    layers = getattr(text, "num_hidden_layers", "?")
    width = getattr(text, "hidden_size", "?")
    return f"{getattr(text, 'model_type', 'model')} {layers}x{width}"


def served_names(config: Any, arguments: Sequence[str] = ()) -> list[str]:
    """The served model names, which clients use in requests.

    vLLM's configuration keeps only the first ``--served-model-name``, and with ``HF_HUB_OFFLINE`` it replaces a Hub id
    by a local path. Both are recovered from the command line `arguments`, if these agree with the configuration.
    """
    model = config.model_config
    names = getattr(model, "served_model_name", None) or model.model
    if not isinstance(names, str):
        return list(names)

    given = _names_in(arguments)
    if given[:1] == [names]:
        return given

    if snapshot := re.search(r"/models--([^/]+)/snapshots/[^/]+$", names):
        hub_id = snapshot[1].replace("--", "/")
        values = {argument.rpartition("=")[2] for argument in arguments}
        if hub_id in values and names not in values:
            return [hub_id]
    return [names]


def _names_in(arguments: Sequence[str]) -> list[str]:
    """The values that follow the last ``--served-model-name``. vLLM also accepts underscores in its flags."""
    names: list[str] = []
    for index, argument in enumerate(arguments):
        if argument.replace("_", "-") == "--served-model-name":
            names = list(takewhile(lambda value: not value.startswith("-"), arguments[index + 1 :]))
    return names


def model_revision(config: Any, revision: str | None = None) -> str:
    """A fingerprint of everything that the KV cache depends on: weights, configuration, dtype.

    `revision`: the user's name for the weights, those of a draft model included, and for code that is not vLLM's.
    Without one, the files are read, which may take seconds. Raises `OSError` if they are not found.
    """
    model = config.model_config
    inputs = _model_inputs(config)
    weights = revision or loaded_weights(model, config.load_config)

    speculative = getattr(config, "speculative_config", None)
    if speculative is not None and speculative.method not in NO_DRAFT_LAYERS:  # the draft's layers are cached, too
        inputs["draft"] = [speculative.method, _draft(config, speculative, revision)]

    media = getattr(model, "multimodal_config", None)
    if media is not None:
        inputs |= _media_inputs(config, media)

    if revision is None:
        code = code_fingerprint(foreign_code(model, model_folder(model, config.load_config)))
        if code:
            inputs["code"] = code
    return f"{weights}-{config_fingerprint(inputs)}"


def _model_inputs(config: Any) -> dict[str, Any]:
    """The model's configuration, and the engine's settings that change its keys and values."""
    model = config.model_config
    inputs: dict[str, Any] = {
        "config": model.hf_config.to_dict(),
        "computed in": str(model.dtype),
        "quantization": getattr(model, "quantization", None),
    }
    for section, name in _RARE_SETTINGS:
        chosen = getattr(getattr(config, section, None), name, None)
        if chosen and chosen != "auto":
            inputs[name] = str(chosen)

    if model.using_transformers_backend():  # its KV cache may differ from that of vLLM's own implementation
        inputs["implementation"] = model.architecture
    if '"longrope"' in json.dumps(inputs["config"], default=str):
        inputs["max_model_len"] = model.max_model_len  # selects LongRoPE's short or long factors
    return inputs


def _media_inputs(config: Any, media: Any) -> dict[str, Any]:
    """The settings and files that change how multimodal inputs are preprocessed and encoded."""
    inputs: dict[str, Any] = {
        "media": [getattr(media, name, None) for name in ("mm_processor_kwargs", "media_io_kwargs")]
    }
    if getattr(media, "video_pruning_rate", None):
        inputs["video"] = [media.video_pruning_rate, getattr(media, "video_pruning_method", None)]

    encoder_dtype = getattr(media, "mm_encoder_attn_dtype", None)
    if encoder_dtype:
        scales = getattr(media, "mm_encoder_fp8_scale_path", None)
        if scales:
            scales = Path(scales).read_text()
        inputs["encoder"] = [encoder_dtype, scales]

    with contextlib.suppress(OSError):
        inputs["processor"] = processor_fingerprint(model_folder(config.model_config, config.load_config))
    return inputs


def _draft(config: Any, speculative: Any, revision: str | None) -> Any:
    """The configuration and weights that a draft model's KV cache depends on."""
    draft = getattr(speculative, "draft_model_config", None)
    if draft is None or _is_part_of(draft, config.model_config):
        return "in the model"
    if revision:
        return [draft.hf_config.to_dict(), None]

    load = getattr(speculative, "draft_load_config", None) or config.load_config
    return [draft.hf_config.to_dict(), loaded_weights(draft, load)]


def _is_part_of(draft: Any, model: Any) -> bool:
    """Whether a draft's weights are in the model's own files, as with MTP."""
    return (
        draft.model == model.model
        and getattr(draft, "model_weights", "") in ("", getattr(model, "model_weights", ""))
        and getattr(draft, "revision", None) in (None, getattr(model, "revision", None))
    )


def media_marks(features: Any) -> list[tuple[int, int, bytes]]:
    """The multimodal inputs of a prompt: (first token, end, identifier)."""
    marks = []
    for feature in features or ():
        first = feature.mm_position.offset
        name = str(feature.identifier)
        if NAMED_BY_CLIENT in name:  # the clients of another engine may give this name to other content
            name += _THIS_ENGINE
        marks.append((first, first + feature.mm_position.length, name.encode()))
    return marks


def settings(extra: Mapping[str, Any]) -> dict[str, Any]:
    """The connector's own settings, from ``kv_connector_extra_config``. Raises `ValueError`."""
    where = "kv_connector_extra_config"
    types = {
        "chunk_tokens": int,
        "checkpoint_tokens": int,
        "training_run": str,
        "engine_url": str,
        "engine_ports": int,
        "tails": bool,
        "role": str,
    }
    checked = check_settings(extra, COMMON | types, where)

    if checked.get("checkpoint_tokens", 1) < 1:
        raise ValueError(f"{where}: 'checkpoint_tokens' must be 1 or more; without it, the model's sizes decide")
    if checked.get("role", "both") not in ROLES:
        raise ValueError(f"{where}: 'role' cannot be {checked['role']!r}; valid: {', '.join(ROLES)}")

    url = checked.get("engine_url")
    if url:
        checked["engine_url"] = parse_url(url, flag=f"engine_url in {where}")
    if "engine_ports" in checked and not urlsplit(checked.get("engine_url", "")).port:
        raise ValueError(f"{where}: 'engine_ports' needs 'engine_url' with the port of the host's first rank")
    return checked
