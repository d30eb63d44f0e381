"""Index arithmetic for a left-padded batch of prompts, as laid out in a transformers KV cache: one row per prompt.

A cache has *columns*, the same number for all rows. `generate` pads on the left, so that all prompts end together:

    column   0   1   2   3   4   5   6   7
    row 0    a   b   c   d   e   f   g   h       padding 0
    row 1    ·   ·   ·   a   b   c   d   x       padding 3

Positions count from a row's first real token. So a row has the same chunks as its prompt would have unbatched, only
shifted by the padding. A forward pass computes the same columns of all rows, so it can skip only the leading columns
that *every* row has cached. One uncached prompt thus makes the chunks of all others useless. If that costs much, the
prompts are first prefilled one by one (`plan_separate_prefills`), each from where its chunks end. A shared prefix is
prefilled once.

Pure arithmetic: this module uses neither the mesh nor a model.
"""

from __future__ import annotations

from collections.abc import Sequence, Set
from dataclasses import dataclass

import torch


@dataclass(frozen=True, slots=True, eq=False)
class Row:
    """One prompt: `padding` masked columns, and then its `tokens`, ``[tokens]`` on the CPU."""

    padding: int
    tokens: torch.Tensor


def rows_of(input_ids: torch.Tensor, attention_mask: torch.Tensor | None) -> list[Row]:
    """The prompts in `input_ids`, ``[rows, columns]``. The mask, of the same shape, is 0 in the padding, then 1."""
    tokens = input_ids.cpu()
    if attention_mask is None:
        return [Row(0, row) for row in tokens]

    paddings = (attention_mask == 0).sum(dim=1).tolist()
    return [Row(padding, row[padding:]) for padding, row in zip(paddings, tokens, strict=True)]


def common_columns(rows: Sequence[Row], held_tokens: Sequence[int]) -> int:
    """How many leading columns every row can fill, if row `i` has the KV cache of its first `held_tokens[i]` tokens.

    0 if these columns would be only padding.
    """
    columns = min(row.padding + held for row, held in zip(rows, held_tokens, strict=True))
    return columns if columns > min(row.padding for row in rows) else 0


def chunks_needed(row: Row, columns: int, chunk_tokens: int) -> int:
    """How many chunks `row` needs for the first `columns` columns. The last one may be longer than needed."""
    return -(-max(columns - row.padding, 0) // chunk_tokens)


@dataclass(frozen=True, slots=True)
class PromptPart:
    """The tokens from `start` to before `stop` of the prompt in row `row`."""

    row: int
    start: int
    stop: int


def plan_separate_prefills(
    rows: Sequence[Row], chains: Sequence[Sequence[bytes]], keys: Set[bytes], columns: int, chunk_tokens: int
) -> list[PromptPart]:
    """Plan the single-prompt prefills, in order, that fill the first `columns` columns, given the cached chunks `keys`.

    Later prefills reuse the chunks that earlier ones have computed. The longest prompt comes first, since it covers
    the most of any shared prefix.
    """
    known = set(keys)
    parts = []
    for index in sorted(range(len(rows)), key=lambda index: rows[index].padding):
        start = prefix_length(chains[index], known) * chunk_tokens
        stop = columns - rows[index].padding
        if start < stop:
            parts.append(PromptPart(index, start, stop))
            known.update(chains[index][: stop // chunk_tokens])
    return parts


def prefix_length(chain: Sequence[bytes], keys: Set[bytes]) -> int:
    """How many leading chunks of `chain` are in `keys`."""
    return next((index for index, key in enumerate(chain) if key not in keys), len(chain))


def without_filling(tokens: torch.Tensor, pad_token_id: int | None) -> torch.Tensor:
    """Strip from the 1-D `tokens` the trailing padding that `generate` adds to a row that finishes early.

    The first trailing pad token is kept, because the pad token may also be the EOS token.
    """
    if pad_token_id is None:
        return tokens

    real_columns = (tokens != pad_token_id).nonzero()
    if not len(real_columns):
        return tokens[:1]
    return tokens[: int(real_columns[-1]) + 2]
