"""Classifies a model's layers in vLLM's KV cache into kinds, by how many preceding tokens a prefix hit needs.

vLLM puts layers into KV cache groups, and a request has a list of block ids for each group. A group's *manager* says
which blocks a prefix hit needs. vLLM releases the others while the request still runs, and puts the null block (id 0)
into their place in the list.

    manager                 a hit of n tokens needs              `reach`
    full attention          all n                                None
    sliding window W        the last W-1                         W-1
    chunked attention A     those since the last multiple of A   A-1, and `restarts`
    recurrent state         the state after the last one         1

What a block contains does not matter here: heads, MLA's latent vectors, an indexer's keys or compressed tokens are all
copied as bytes (`forms`). So a new model shares as long as it uses these managers. Any other manager is refused, even a
subclass, since a subclass exists precisely because its blocks follow different rules.

Groups that vLLM's own prefix cache skips are left out. A ring buffer is empty at a block boundary, and vLLM
recomputes a replayed window after each hit, ours included (``get_loaded_kv_cache_group_ids``).

Layers of one kind are stored together, apart from those of other kinds. So a full agent can evict sliding-window chunks
alone: most of them are never at the end of a hit.

This module reads vLLM's objects and never imports them, so that tests can replace them.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

_FULL: Final = "FullAttentionManager"
_WINDOW: Final = "SlidingWindowManager"
_CHUNKED: Final = "ChunkedLocalAttentionManager"
_STATE: Final = "MambaManager"

_MANAGER_OF_SPEC: Final = {
    "FullAttentionSpec": _FULL,
    "MLAAttentionSpec": _FULL,
    "SlidingWindowSpec": _WINDOW,
    "SlidingWindowMLASpec": _WINDOW,
    "ChunkedLocalAttentionSpec": _CHUNKED,
    "MambaSpec": _STATE,
}
"""Up to vLLM 0.34 a group does not name its manager: the class of its layers' `KVCacheSpec` implies it."""


@dataclass(frozen=True)
class LayerKind:
    """A set of layers that vLLM manages alike: same attention type, window and block size."""

    groups: tuple[int, ...]
    """vLLM's KV cache groups of such layers."""
    spec: Any
    """The `KVCacheSpec` of the first layer. All layers of the kind have its block size."""
    reach: int | None
    """How many preceding tokens the next token attends to at most; None: all."""
    is_state: bool
    restarts: bool = False
    """The window does not slide: it starts anew after every `reach` + 1 tokens."""

    def rows_of(self, all_groups: Sequence[Any], layers: Iterable[str]) -> dict[str, int]:
        """Map each of `layers` that belongs to this kind to the index of its group in `groups`, preserving order."""
        if len(all_groups) == 1:
            return dict.fromkeys(layers, 0)
        rows = {name: row for row, group in enumerate(self.groups) for name in all_groups[group].layer_names}
        return {name: rows[name] for name in layers if name in rows}


def kinds_of(cache_config: Any) -> list[LayerKind]:
    """The kinds of layers that are shared, the same in all stages of a pipeline. Full attention comes first."""
    by_first_group: dict[int, tuple[Any, LayerKind]] = {}
    for number, group in _shared_groups(cache_config):
        specs = _specs(group)
        manager = _manager(group)
        # Up to vLLM 0.34, a stage knows only its own layers of a mixed group. So these groups are not compared.
        is_mixed = hasattr(getattr(group, "kv_cache_spec", None), "kv_cache_specs")
        rules = number if is_mixed else (specs, getattr(group, "manager_config", None))

        first = next((first for first, (other, _) in by_first_group.items() if other == rules), None)
        if first is None:
            kind = LayerKind((number,), specs[0], _reach(group), manager == _STATE, manager == _CHUNKED)
            by_first_group[number] = rules, kind
        else:
            kind = by_first_group[first][1]
            by_first_group[first] = rules, replace(kind, groups=(*kind.groups, number))

    return sorted((kind for _, kind in by_first_group.values()), key=lambda kind: kind.reach is not None)


def has_states(cache_config: Any) -> bool:
    """Whether the model has recurrent layers."""
    return any(kind.is_state for kind in kinds_of(cache_config))


def alignment(config: Any, cache_config: Any) -> int:
    """The least common multiple of all groups' block sizes, in tokens. vLLM's own cache hits are aligned to it too."""
    return math.lcm(*(block_tokens(config, _specs(group)[0]) for group in _model_groups(cache_config)))


def dcp_size(config: Any) -> int:
    """Over how many ranks decode context parallelism (DCP) spreads the tokens of a request."""
    return int(getattr(config.parallel_config, "decode_context_parallel_size", 1))


def block_tokens(config: Any, spec: Any) -> int:
    """The number of tokens per block id. With decode context parallelism, each rank holds a block with that id and a
    part of the tokens (vLLM's ``resolve_dcp_kv_block_size``)."""
    size = dcp_size(config)
    if size > 1 and spec.dcp_sharded:
        return int(spec.block_size) * size
    return int(spec.block_size)


def replay_tokens(cache_config: Any) -> int:
    """How many tokens vLLM recomputes after a hit, to rebuild windows that it does not cache."""
    return max(int(_about(group, "prefix_replay_tokens", 0)) for group in cache_config.kv_cache_groups)


def layer_specs(group: Any) -> Mapping[str, Any]:
    """The `KVCacheSpec` of each of a group's layers in this pipeline stage. Empty if they all have the group's."""
    specs: Mapping[str, Any] = _about(group, "kv_cache_specs", {})
    return specs


def unsupported_reason(cache_config: Any) -> str | None:
    """Why the cache of this model's layers cannot be shared; None if it can."""
    groups = cache_config.kv_cache_groups
    if any(
        getattr(group, "host_resident", False) or not getattr(group, "enable_kv_transfer", True) for group in groups
    ):
        return "vLLM keeps a part of the KV cache in host memory: start it without HiSparse"

    shared = [group for _, group in _shared_groups(cache_config)]
    if not shared:
        return "vLLM's prefix cache reuses none of this model's layers"

    for group in shared:
        manager = _manager(group)
        if manager not in (_FULL, _WINDOW, _CHUNKED, _STATE):
            return f"kvmesh does not support the KV cache type {manager}"
        if manager == _STATE:
            params = _parameters(group)
            if getattr(params, "mamba_cache_mode", "align") != "align":
                return f"mamba_cache_mode is {params.mamba_cache_mode!r}: start vLLM with --mamba-cache-mode align"
            if not getattr(params, "enable_prefix_caching", True):
                return "vLLM's prefix cache does not keep this model's recurrent states"
    return None


def _model_groups(cache_config: Any) -> Sequence[Any]:
    """The KV cache groups of the whole model. From vLLM 0.36 on, `kv_cache_groups` covers only this pipeline stage."""
    groups: Sequence[Any] = getattr(cache_config, "global_kv_cache_groups", ()) or cache_config.kv_cache_groups
    return groups


def _shared_groups(cache_config: Any) -> Iterator[tuple[int, Any]]:
    groups = enumerate(_model_groups(cache_config))
    return ((number, group) for number, group in groups if _about(group, "prefix_cacheable", default=True))


def _about(group: Any, name: str, default: Any) -> Any:
    """An attribute of a group. Up to vLLM 0.34 it is on the group's `KVCacheSpec`."""
    return getattr(getattr(group, "kv_cache_spec", group), name, default)


def _specs(group: Any) -> list[Any]:
    """The distinct `KVCacheSpec`s of a group's layers: of all pipeline stages, as far as vLLM exposes them."""
    specs = getattr(group, "unprojected_specs", ()) or list(layer_specs(group).values()) or [group.kv_cache_spec]
    return [spec for index, spec in enumerate(specs) if spec not in specs[:index]]


def _manager(group: Any) -> str:
    config = getattr(group, "manager_config", None)
    if config is not None:
        return str(config.manager_cls.__name__)
    names = {type(spec).__name__ for spec in _specs(group)}
    return ", ".join(sorted({_MANAGER_OF_SPEC.get(name, name) for name in names}))


def _parameters(group: Any) -> Any:
    return getattr(getattr(group, "manager_config", None), "params", _specs(group)[0])


def _reach(group: Any) -> int | None:
    manager = _manager(group)
    params = _parameters(group)
    if manager == _FULL:
        return None
    if manager == _STATE:
        return 1
    if manager == _CHUNKED:
        return int(params.attention_chunk_size) - 1

    reach = getattr(group, "sliding_window_reach", None)  # vLLM 0.35
    if reach is None:
        reach = params.sliding_window - 1 + params.extra_retained_tokens
    return max(1, int(reach))
