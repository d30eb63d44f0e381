"""Groups a worker's layers into *forms*: sets of layers of one kind (see `kinds`) whose blocks have the same shape.

One KV cache group may hold layers of several forms, such as MLA beside the keys of a sparse-attention indexer, or a
draft model with other heads. Each form has its own `PagedCache` and namespace. All forms of a group use its block ids,
and a prefix is a hit only as far as all forms have it.

A namespace describes a form's shape, which does not always determine which layers a chunk holds, or their order. In
those cases it also includes a hash of the layer names: if a kind has several forms, if two kinds have the same
namespace otherwise, or if `_order_may_vary`. Other namespaces omit the hash, so that chunks already on users' disks
keep their keys.

This module reads vLLM's objects and never imports them, so that tests can replace them.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple

import torch

from kvmesh.base.errors import UnsupportedModelError
from kvmesh.engines.vllm import identity, kinds
from kvmesh.engines.vllm.kinds import LayerKind
from kvmesh.engines.vllm.messages import WorkerCacheSpec, saved_blocks
from kvmesh.engines.vllm.sharding import space_of
from kvmesh.engines.vllm.worker.paged_cache import PagedCache
from kvmesh.engines.vllm.worker.staging import StagingBuffers

FORMS_MAX: Final = 64
"""The maximum number of block formats (forms) per kind of layers. Form f of kind k is numbered ``k * FORMS_MAX + f``,
so a number refers to the same kind in every pipeline stage, even if the stages have different forms."""


class _Form(NamedTuple):
    number: int
    kind: LayerKind
    """The layers' kind, with their own `KVCacheSpec`."""
    layers: dict[str, int]
    """By layer name, the index of the layer's group in `kind.groups`."""
    is_alone: bool
    """Whether all of this worker's layers of the kind have this one block format."""


def worker_caches(
    config: Any, cache_config: Any, tensors: Mapping[str, torch.Tensor], vllm_version: str, *, chunk_tokens: int
) -> list[tuple[WorkerCacheSpec, PagedCache]]:
    """Build a spec and a `PagedCache` for each set of this worker's layers that share a kind and a block format.

    `tensors`: the KV cache tensors, by layer name. Raises `UnsupportedModelError`.
    """
    caches: list[tuple[WorkerCacheSpec, PagedCache]] = []
    spaces: set[bytes] = set()
    replay = kinds.replay_tokens(cache_config)
    forms = list(_forms(config, cache_config, tensors))
    staging = StagingBuffers() if len(forms) > 1 else None

    for number, kind, layers, is_alone in forms:
        block_tokens = kinds.block_tokens(config, kind.spec)
        cache = PagedCache(
            layers=[tensors[name] for name in layers],
            num_blocks=cache_config.num_blocks,
            rows=list(layers.values()),
            chunk_blocks=saved_blocks(chunk_tokens, block_tokens, kind.reach),
            staging=staging,
        )
        spec = identity.worker_cache_spec(
            config=config,
            kind=kind,
            cache=cache,
            vllm_version=vllm_version,
            backend=identity.attention_backend(config, next(iter(layers))),
            number=number,
            replicas=getattr(cache_config, "kv_tp_replicas", 1),
            fp8_dtype=_fp8_dtype(cache),
            is_alone=is_alone,
        )

        if replay:  # KV cache after a replayed window differs slightly from that of a full prefill
            spec = replace(spec, layout=f"{spec.layout} replay {replay}")
        if cache.device.type == "cpu" and kinds.has_states(cache_config):
            # Chunks that were stored without `internals.pin_block_size` may be wrong.
            spec = replace(spec, layout=f"{spec.layout} aligned")

        space = space_of(spec, "model", "", "", chunk_tokens).digest
        if not is_alone or space in spaces or _order_may_vary(cache_config, list(layers), spec.stage):
            names = hashlib.blake2b(" ".join(layers).encode(), digest_size=8).hexdigest()
            spec = replace(spec, layout=f"{spec.layout} layers {names}")
        spaces.add(space)
        caches.append((spec, cache))

    if not caches:
        raise UnsupportedModelError("a worker has no KV cache to share")
    return caches


def _order_may_vary(cache_config: Any, layers: Sequence[str], stage: tuple[int, int]) -> bool:
    """Whether another engine of this model could store chunks of the same shape with different or reordered layers."""
    if 0 < stage[0] < stage[1] - 1:
        return True  # VLLM_PP_LAYER_PARTITION says where a middle stage begins
    if len(cache_config.kv_cache_groups) == 1:
        return False

    # vLLM distributes the layers of a kind over several groups, and orders them by group. If the kinds differ in their
    # heads, it groups them by other rules for some values of VLLM_KV_CACHE_LAYOUT (``_get_packed_kv_cache_groups``).
    specs = [kind.spec for kind in kinds.kinds_of(cache_config)]
    heads = {tuple(getattr(spec, name, None) for name in ("num_kv_heads", "head_size", "dtype")) for spec in specs}
    numbered = [re.sub(r"\d+", lambda number: number[0].zfill(8), name) for name in layers]
    return len(heads) > 1 or numbered != sorted(numbered)


def _forms(config: Any, cache_config: Any, tensors: Mapping[str, torch.Tensor]) -> Iterator[_Form]:
    groups = cache_config.kv_cache_groups
    tp_size = config.parallel_config.tensor_parallel_size
    for number, kind in enumerate(kinds.kinds_of(cache_config)):
        rows = kind.rows_of(groups, tensors)  # empty if the kind's layers are in another pipeline stage
        layer_specs = {name: spec for group in kind.groups for name, spec in kinds.layer_specs(groups[group]).items()}

        # Several layers may share one KV cache tensor. Copy it only once, under the last such layer's name.
        memory_of = {name: (row, tensors[name].data_ptr(), tensors[name].shape) for name, row in rows.items()}
        spec_by_memory = {memory_of[name]: layer_specs[name] for name in rows if name in layer_specs}
        name_by_memory = {memory_of[name]: name for name in rows}

        forms: dict[Any, tuple[Any, dict[str, int]]] = {}
        for memory, name in name_by_memory.items():
            tensor = tensors[name]
            spec = spec_by_memory.get(memory, kind.spec)
            shards = min(tp_size, getattr(spec, "max_tp_shards", None) or tp_size)
            form = (tensor.shape, tensor.stride(), tensor.dtype, shards, getattr(spec, "num_kv_heads", None))
            _, layers = forms.setdefault(form, (spec, {}))
            layers[name] = rows[name]

        if len(forms) > FORMS_MAX:
            raise UnsupportedModelError(f"its layers have more than {FORMS_MAX} KV cache layouts")
        for index, (spec, layers) in enumerate(forms.values()):
            yield _Form(number * FORMS_MAX + index, replace(kind, spec=spec), layers, len(forms) == 1)


def _fp8_dtype(cache: PagedCache) -> str:
    if cache.gpu is None:
        return ""
    from vllm.platforms import current_platform

    return str(current_platform.fp8_dtype())
