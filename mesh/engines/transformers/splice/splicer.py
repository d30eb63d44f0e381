"""Builds the cache of a prompt from the state of texts that it shares with known ones, wherever they stood there.

    known    [system][document A][document B][question]
    prompt   [system][document B][document A, one sentence changed][question]
              taken     moved      moved, computed, moved            computed

This is approximate. The keys are rotated to their new place, which is exact for rotary positions. But a token's state
also depends on what stood before it. So the first tokens of a run are computed again (its *seam*), and a model has to
pass ``kvmesh check`` first.

Runs in the caller's thread. Knows nothing of the mesh.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import takewhile
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import torch

from kvmesh.engines.transformers.geometry import CacheGeometry
from kvmesh.engines.transformers.splice.gaps import Gaps, fill
from kvmesh.transport.errors import UnsupportedModelError

if TYPE_CHECKING:
    from kvmesh.keys.namespace import Tokens

RUN_TOKENS_MIN: Final = 24
"""Shorter runs are computed: they are phrases, not texts."""
SEAM_TOKENS: Final = 16
"""Tokens at the beginning of a run that are computed again, if other text stood before it."""
_MASKS: Final = ("sdpa", "eager")
"""The attention functions that take any mask."""
_MOVED_BY: Final = 7
_ROUNDING: Final = {torch.float32: 1e-4}
_ROUNDING_16_BIT: Final = 0.03


@dataclass(frozen=True, slots=True, eq=False)
class KnownText:
    """Tokens, and their state ``[layers, 2, kv_heads, tokens, head_dim]``."""

    tokens: Sequence[int]
    state: torch.Tensor
    first: int = 0
    """The position of its first token when it was computed."""
    seam: int = SEAM_TOKENS


class Run(NamedTuple):
    """Tokens that a prompt shares with a known text."""

    at: int
    known: int
    start: int
    tokens: int


def shared_runs(prompt: Sequence[int], known: Sequence[KnownText], begin: int = 0) -> list[Run]:
    """What `prompt` shares with known texts from `begin` on, from the left, without overlaps."""
    index = {
        tuple(text.tokens[start : start + RUN_TOKENS_MIN]): (number, start)
        for number, text in reversed(list(enumerate(known)))
        for start in range(len(text.tokens) - RUN_TOKENS_MIN, -1, -1)
    }
    found, at = [], begin
    while at <= len(prompt) - RUN_TOKENS_MIN:
        number, start = index.get(tuple(prompt[at : at + RUN_TOKENS_MIN]), (-1, 0))
        if number < 0:
            at += 1
            continue
        length = common_tokens(prompt[at:], known[number].tokens[start:])
        found.append(Run(at, number, start, length))
        at += length
    return found


def common_tokens(one: Sequence[int], other: Sequence[int]) -> int:
    """How many tokens two texts begin with alike."""
    return sum(1 for _ in takewhile(lambda pair: pair[0] == pair[1], zip(one, other, strict=False)))


def texts_with_runs(prompt: Tokens, texts: Sequence[Tokens]) -> list[Tokens]:
    """Those of `texts` that share tokens enough with a prompt to take over some of their state."""
    runs = _runs_of(prompt)
    return [text for text in texts if not runs.isdisjoint(_runs_of(text))]


def _runs_of(tokens: Tokens) -> set[tuple[int, ...]]:
    ids = [int(token) for token in tokens]
    return {tuple(ids[start : start + RUN_TOKENS_MIN]) for start in range(len(ids) - RUN_TOKENS_MIN + 1)}


class Splicer:
    """Splices for one model. Raises `UnsupportedModelError` if its keys cannot be moved."""

    def __init__(self, model: Any, geometry: CacheGeometry) -> None:
        self._model = model
        self.geometry = geometry
        self._rotary = next((part for name, part in model.named_modules() if name.endswith("rotary_emb")), None)
        if reason := self._unsupported_reason():
            raise UnsupportedModelError(f"{type(model).__name__} cannot use non-prefix KV reuse (near=): {reason}")

    def splice(
        self, prompt: Sequence[int], known: Sequence[KnownText], prefix: torch.Tensor | None = None
    ) -> tuple[torch.Tensor, int]:
        """The state of `prompt`, and how many of its tokens were computed. `prefix`: the state of its beginning."""
        gaps = self.take_over(prompt, known, prefix)
        fill(self._model, gaps)
        return gaps.state, len(gaps.columns)

    def take_over(self, prompt: Sequence[int], known: Sequence[KnownText], prefix: torch.Tensor | None = None) -> Gaps:
        """As `splice`, but nothing is computed yet. The last token is always left: it gives the next one."""
        state = self.geometry.empty(len(prompt))
        is_missing = torch.ones(len(prompt), dtype=torch.bool)
        begin = 0 if prefix is None else prefix.shape[3]
        if prefix is not None:
            state[..., :begin, :] = prefix
            is_missing[:begin] = False
        for at, number, start, length in shared_runs(prompt, known, begin):
            text = known[number]
            part = text.state[..., start : start + length, :].to(state.device)
            self._move(part, at - text.first - start, state[..., at : at + length, :])
            is_behind_the_same = not text.first and at == start <= common_tokens(prompt, text.tokens)
            is_missing[at + (0 if is_behind_the_same else text.seam) : at + length] = False
        is_missing[-1] = True
        columns = is_missing.nonzero()[:, 0]
        return Gaps(state, columns, torch.tensor(prompt)[columns])

    # --- inside ----------------------------------------------------------------------------------------------------
    def _move(self, state: torch.Tensor, by: int, into: torch.Tensor) -> None:
        """Write the same state `by` places further on to `into`. It is as large as a prompt's cache, so there is no
        copy between."""
        into.copy_(state)
        if not by:
            return
        assert self._rotary is not None
        place = torch.tensor([[by]], device=state.device)
        scale = getattr(self._rotary, "attention_scaling", 1.0)  # YaRN scales cos and sin; the keys have that already
        cos, sin = ((part[0] / scale).to(state.dtype) for part in self._rotary(state[:1, 0, :1].float(), place))
        half = cos.shape[-1] // 2  # some models turn a part of each key
        low, high = slice(half), slice(half, 2 * half)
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
        if (attention := getattr(config, "_attn_implementation", None)) not in _MASKS:
            return f"its attention {attention!r} takes no custom mask: load it with attn_implementation='sdpa'"
        return None if self._moves_right() else "its RoPE does not rotate K as Llama's does"

    def _moves_right(self) -> bool:
        """Whether tokens that are computed further on have the keys that `moved` gives them. In the first layer: later
        ones add up rounding errors."""
        tokens = torch.arange(3, 11)
        here, there = self.geometry.empty(len(tokens)), self.geometry.empty(_MOVED_BY + len(tokens)).zero_()
        for state, first in ((here, 0), (there, _MOVED_BY)):
            fill(self._model, Gaps(state, first + torch.arange(len(tokens)), tokens))
        moved, right = torch.empty_like(here[:1]), there[:1, ..., _MOVED_BY:, :].float()
        self._move(here[:1], _MOVED_BY, moved)
        return bool((moved - right).norm() <= _ROUNDING.get(self.geometry.dtype, _ROUNDING_16_BIT) * right.norm())


def config_window(config: Any) -> int | None:
    """The window of a model's attention; None if it sees all tokens."""
    window = getattr(config, "sliding_window", None) if getattr(config, "use_sliding_window", True) else None
    return int(window) if window else None
