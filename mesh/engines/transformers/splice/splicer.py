"""Builds a prompt's KV cache from the token runs that it shares with known texts, at whatever position they were.

    known    [system][document A][document B][question]
    prompt   [system][document B][document A, one sentence changed][question]
              taken     moved      moved, computed, moved            computed

This is approximate. The keys are rotated to their new position, which is exact for RoPE. But a token's KV cache
also depends on the preceding text. So the first tokens of a run are recomputed (its *seam*), and a model has to
pass ``kvmesh check`` first.

Runs in the caller's thread. Knows nothing of the mesh.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import takewhile
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import torch

from kvmesh.base.errors import UnsupportedModelError
from kvmesh.engines.transformers.geometry import CacheGeometry
from kvmesh.engines.transformers.splice.gaps import Gaps, fill

if TYPE_CHECKING:
    from kvmesh.keys.namespace import Tokens

RUN_TOKENS_MIN: Final = 24
"""The shortest token match to reuse. Shorter matches are just common phrases, and are recomputed."""
SEAM_TOKENS: Final = 16
"""How many leading tokens of a run are recomputed, if other text preceded it."""
_MASKS: Final = ("sdpa", "eager")
"""The attention implementations that accept an arbitrary attention mask."""
_MOVED_BY: Final = 7
_ROUNDING: Final = {torch.float32: 1e-4}
_ROUNDING_16_BIT: Final = 0.03


@dataclass(frozen=True, slots=True, eq=False)
class KnownText:
    """Tokens, and their KV cache ``[layers, 2, kv_heads, tokens, head_dim]``."""

    tokens: Sequence[int]
    state: torch.Tensor
    first: int = 0
    """The position that `tokens[0]` had in the prompt for which `state` was computed."""
    seam: int = SEAM_TOKENS


class Run(NamedTuple):
    """Tokens that a prompt shares with a known text."""

    at: int
    """The position in the prompt."""
    known: int
    """The index of the known text."""
    start: int
    """The position in that text."""
    tokens: int


def shared_runs(prompt: Sequence[int], known: Sequence[KnownText], begin: int = 0) -> list[Run]:
    """The non-overlapping token runs of `prompt[begin:]` that occur in a known text, matched greedily left to right."""
    index = {
        tuple(text.tokens[start : start + RUN_TOKENS_MIN]): (number, start)
        for number, text in reversed(list(enumerate(known)))
        for start in range(len(text.tokens) - RUN_TOKENS_MIN, -1, -1)
    }

    runs = []
    at = begin
    while at <= len(prompt) - RUN_TOKENS_MIN:
        number, start = index.get(tuple(prompt[at : at + RUN_TOKENS_MIN]), (-1, 0))
        if number < 0:
            at += 1
            continue
        length = common_tokens(prompt[at:], known[number].tokens[start:])
        runs.append(Run(at, number, start, length))
        at += length
    return runs


def common_tokens(first: Sequence[int], second: Sequence[int]) -> int:
    """The length of the common prefix of two texts."""
    return sum(1 for _ in takewhile(lambda pair: pair[0] == pair[1], zip(first, second, strict=False)))


def texts_with_runs(prompt: Tokens, texts: Sequence[Tokens]) -> list[Tokens]:
    """The texts that share a run of at least `RUN_TOKENS_MIN` tokens with a prompt."""
    runs = _runs_of(prompt)
    return [text for text in texts if not runs.isdisjoint(_runs_of(text))]


def _runs_of(tokens: Tokens) -> set[tuple[int, ...]]:
    ids = [int(token) for token in tokens]
    return {tuple(ids[start : start + RUN_TOKENS_MIN]) for start in range(len(ids) - RUN_TOKENS_MIN + 1)}


class Splicer:
    """Splices KV caches for one model. Raises `UnsupportedModelError` if its keys cannot move to other positions."""

    def __init__(self, model: Any, geometry: CacheGeometry) -> None:
        self._model = model
        self.geometry = geometry
        self._rotary = next((part for name, part in model.named_modules() if name.endswith("rotary_emb")), None)
        reason = self._unsupported_reason()
        if reason:
            raise UnsupportedModelError(f"{type(model).__name__} cannot use non-prefix KV reuse (near=): {reason}")

    def splice(
        self, prompt: Sequence[int], known: Sequence[KnownText], prefix: torch.Tensor | None = None
    ) -> tuple[torch.Tensor, int]:
        """The KV cache of `prompt`, and how many of its tokens were computed. `prefix`: the exact KV cache of a
        prefix."""
        gaps = self.take_over(prompt, known, prefix)
        fill(self._model, gaps)
        return gaps.state, len(gaps.columns)

    def take_over(self, prompt: Sequence[int], known: Sequence[KnownText], prefix: torch.Tensor | None = None) -> Gaps:
        """Like `splice`, but only copies the reusable KV cache, and returns the positions left to compute. These always
        include the last token, whose logits are needed to sample the next one."""
        state = self.geometry.empty(len(prompt))
        is_missing = torch.ones(len(prompt), dtype=torch.bool)
        begin = 0
        if prefix is not None:
            begin = prefix.shape[3]
            state[..., :begin, :] = prefix
            is_missing[:begin] = False

        for at, number, start, length in shared_runs(prompt, known, begin):
            text = known[number]
            part = text.state[..., start : start + length, :].to(state.device)
            self._move(part, at - text.first - start, state[..., at : at + length, :])

            has_same_prefix = not text.first and at == start <= common_tokens(prompt, text.tokens)
            seam = 0 if has_same_prefix else text.seam
            is_missing[at + seam : at + length] = False

        is_missing[-1] = True
        columns = is_missing.nonzero()[:, 0]
        return Gaps(state, columns, torch.tensor(prompt)[columns])

    # --- internals -------------------------------------------------------------------------------------------------
    def _move(self, state: torch.Tensor, by: int, into: torch.Tensor) -> None:
        """Write `state`, shifted by `by` positions, to `into`. It can be as large as a prompt's KV cache, so no
        temporary copy is made."""
        into.copy_(state)
        if not by:
            return

        assert self._rotary is not None
        position = torch.tensor([[by]], device=state.device)
        scale = getattr(self._rotary, "attention_scaling", 1.0)  # undo YaRN's scaling: the keys are already scaled
        cos, sin = ((part[0] / scale).to(state.dtype) for part in self._rotary(state[:1, 0, :1].float(), position))

        half = cos.shape[-1] // 2  # some models rotate only a part of each key
        low = slice(half)
        high = slice(half, 2 * half)
        into[:, 0, ..., low].mul_(cos[..., low]).addcmul_(state[:, 0, ..., high], sin[..., low], value=-1)
        into[:, 0, ..., high].mul_(cos[..., high]).addcmul_(state[:, 0, ..., low], sin[..., high])

    def _unsupported_reason(self) -> str | None:
        config = self._model.config.get_text_config(decoder=True)
        if self.geometry.states:
            return "it is a hybrid model with recurrent layers"

        kinds = set(getattr(config, "layer_types", None) or ("full_attention",))
        if kinds != {"full_attention"} or (config_window(config) is not None):
            return "some of its layers have a sliding window"
        if not all(getattr(config, "no_rope_layers", None) or (1,)):
            return "some of its layers do not use RoPE"
        if self._rotary is None:
            return "it does not use RoPE"

        attention = getattr(config, "_attn_implementation", None)
        if attention not in _MASKS:
            return f"its attention {attention!r} takes no custom mask: load it with attn_implementation='sdpa'"
        if not self._moves_right():
            return "its RoPE does not rotate K as Llama's does"
        return None

    def _moves_right(self) -> bool:
        """Whether `_move` gives tokens the keys that the model computes at the later position. Only the first layer is
        compared, since later ones accumulate rounding error."""
        tokens = torch.arange(3, 11)
        here = self.geometry.empty(len(tokens))
        there = self.geometry.empty(_MOVED_BY + len(tokens)).zero_()
        for state, first in ((here, 0), (there, _MOVED_BY)):
            fill(self._model, Gaps(state, first + torch.arange(len(tokens)), tokens))

        moved = torch.empty_like(here[:1])
        expected = there[:1, ..., _MOVED_BY:, :].float()
        self._move(here[:1], _MOVED_BY, moved)
        tolerance = _ROUNDING.get(self.geometry.dtype, _ROUNDING_16_BIT)
        return bool((moved - expected).norm() <= tolerance * expected.norm())


def config_window(config: Any) -> int | None:
    """The model's sliding-window size in tokens; None for full attention."""
    if not getattr(config, "use_sliding_window", True):
        return None
    window = getattr(config, "sliding_window", None)
    return int(window) if window else None
