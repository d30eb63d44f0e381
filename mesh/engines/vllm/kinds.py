"""The kinds of layers that a model has in vLLM's cache, and how far each looks back.

vLLM puts layers into KV cache groups, and a request has a list of block ids for each group. Full attention reads all
tokens, so its blocks stay until the request ends. A sliding window reads only the last tokens. A recurrent state
summarizes all tokens, and takes one block. vLLM releases blocks that no later token needs while the request still runs,
and puts the null block (id 0) into their place in the list.

    layers              a hit of n chunks needs          `reach`
    full attention      all n                            None
    sliding window W    the last W-1 tokens of them      W-1
    recurrent state     the state after the last one     1

Layers of one kind are stored together, apart from those of other kinds. So an agent that needs room can evict windows
alone: most of them are never the end of a hit.

This module reads vLLM's objects and never imports them, so that tests can replace them.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any

_FULL = {"FullAttentionSpec", "MLAAttentionSpec", "AttentionSpec", "FullAttentionManager"}
"""vLLM's classes for layers whose blocks depend only on the tokens so far, and stay until the request ends.

They are the layers' formats and, from vLLM 0.35 on, also the managers of their blocks."""
_WINDOW = {"SlidingWindowSpec", "AttentionSpec", "SlidingWindowManager"}
"""The same for sliding windows."""
_STATE = {"MambaSpec", "MambaManager"}
"""The same for recurrent states."""


@dataclass(frozen=True)
class LayerKind:
    """Layers of one kind."""

    groups: tuple[int, ...]
    """vLLM's KV cache groups of such layers."""
    spec: Any
    """Their format."""
    reach: int | None
    """How many of the tokens so far the next token needs; None: all."""
    is_state: bool

    def rows_of(self, all_groups: Sequence[Any], layers: Iterable[str]) -> dict[str, int]:
        """For each of `layers` that is of this kind, in their order, the index of its group in `groups`."""
        if len(all_groups) == 1:
            return dict.fromkeys(layers, 0)
        rows = {name: row for row, group in enumerate(self.groups) for name in all_groups[group].layer_names}
        return {name: rows[name] for name in layers if name in rows}


def kinds_of(cache_config: Any) -> list[LayerKind]:
    """The kinds of layers of a model. Full attention comes first."""
    found: list[tuple[Any, LayerKind]] = []
    for number, group in enumerate(cache_config.kv_cache_groups):
        form = (_specs(group), getattr(group, "manager_config", None))
        for index, (other, kind) in enumerate(found):
            if form == other:
                found[index] = other, replace(kind, groups=(*kind.groups, number))
                break
        else:
            found.append((form, LayerKind((number,), form[0][0], _reach(group), _class_names(group) <= _STATE)))
    return sorted((kind for _, kind in found), key=lambda kind: kind.reach is not None)


def alignment(kinds: Sequence[LayerKind]) -> int:
    """The smallest number of tokens that is whole blocks of every kind."""
    return math.lcm(*(kind.spec.block_size for kind in kinds))


def unsupported_reason(cache_config: Any) -> str | None:
    """Why the cache of this model's layers cannot be shared; None if it can."""
    for group in cache_config.kv_cache_groups:
        names = _class_names(group)
        if not getattr(group, "prefix_cacheable", True):
            return f"vLLM does not support prefix caching for {', '.join(sorted(names))}"
        if names <= _STATE:
            how = getattr(getattr(group, "manager_config", None), "params", _specs(group)[0])
            if getattr(how, "mamba_cache_mode", "align") != "align":
                return f"mamba_cache_mode is {how.mamba_cache_mode!r}: start vLLM with --mamba-cache-mode align"
            if how.num_speculative_blocks:
                return "the recurrent state's blocks hold draft tokens: start vLLM without speculative decoding"
        elif not names <= _FULL and not names <= _WINDOW:
            return f"kvmesh does not support the KV cache type {', '.join(sorted(names))}"
    return None


def _specs(group: Any) -> list[Any]:
    """The different formats of a group's layers.

    Up to vLLM 0.34 a group has one format. From then on, a stage of a pipeline may have none of the layers itself.
    """
    each = getattr(group, "kv_cache_specs", None)
    specs = [group.kv_cache_spec] if each is None else list(each.values()) or list(group.unprojected_specs)
    return [spec for index, spec in enumerate(specs) if spec not in specs[:index]]


def _class_names(group: Any) -> set[str]:
    names = {type(spec).__name__ for spec in _specs(group)}
    if (manager := getattr(group, "manager_config", None)) is not None:
        names.add(manager.manager_cls.__name__)
    return names


def _reach(group: Any) -> int | None:
    names = _class_names(group)
    if names <= _FULL:
        return None
    if names <= _STATE:
        return 1
    reach = getattr(group, "sliding_window_reach", None)  # vLLM 0.35
    if reach is None:
        reach = group.kv_cache_spec.sliding_window - 1 + group.kv_cache_spec.extra_retained_tokens
    return max(1, int(reach))
