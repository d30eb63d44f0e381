"""Finds and loads the texts whose KV cache a prompt may reuse: warmed documents, and earlier prompts.

A document is prefilled twice. Directly after the common prefix of all prompts (their *front*), its KV cache is exact
for the prompts in which it comes first. After the front and a filler text, its KV cache resembles that of a document
that follows others. Both are stored as ordinary prompts, in chunks of 16 tokens: with longer ones, the end of each
document would be lost. KV cache that is computed on top of a spliced one has its own namespace, so ordinary prefix
lookups never return this approximate data.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import replace
from functools import cached_property
from hashlib import blake2b
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import torch

from kvmesh.base.errors import CallerError
from kvmesh.engines.link import AgentLink
from kvmesh.engines.transformers.cache import LoadResult
from kvmesh.engines.transformers.geometry import CacheGeometry
from kvmesh.engines.transformers.splice.splicer import KnownText, common_tokens, texts_with_runs
from kvmesh.keys.namespace import Namespace, token_bytes
from kvmesh.keys.recipes import derived

if TYPE_CHECKING:
    from kvmesh.keys.namespace import Tokens

PIECE_TOKENS: Final = 16
SPLICED: Final = "spliced 2"
"""Marks the namespace of KV cache computed on top of a spliced cache. Bump the number if splicing changes."""
PIECE_SEAM_TOKENS: Final = 3
"""How many leading tokens of a warmed document are recomputed: they depend most on the preceding text."""
NEUTRAL: Final = (
    "The old mill stands behind the hill. Its upper room has high windows, and the floor is made of oak. People who "
    "come in the morning find a place near the stove; later it is full. The sacks stand along the wall, and a small "
    "card names the farmer to whom each of them belongs.\n\n"
    "A field needs water in the evening rather than at noon. The soil keeps it longer then, and the leaves do not "
    "burn. Those who plant beans put them next to the maize, which gives them something to climb on. Weeds are pulled "
    "out by hand.\n\n"
)
"""Filler text that stands in for preceding documents: two passages on unrelated everyday topics. A filler that merely
announces documents gives results that are a third worse."""


class Piece(NamedTuple):
    """A warm-up prompt: one document with the tokens around it, as it is prefilled ahead of time."""

    tokens: list[int]
    begin: int
    """The index in `tokens` of the document's first token."""

    @classmethod
    def of(cls, document: Tokens, front: Tokens, neutral: Sequence[int], *, is_first: bool = False) -> Piece:
        """The prompt that warms `document`. Filler pads it to a whole chunk, since the document's end would be lost
        otherwise. The filler's last token is never loaded."""
        before = _ids(front) if is_first else [*_ids(front), *neutral]
        whole = [*before, *_ids(document)]
        return cls([*whole, *neutral[: -len(whole) % PIECE_TOKENS + 1]], len(before))

    @property
    def first(self) -> int:
        """The first token of the chunk in which the document begins."""
        return self.begin // PIECE_TOKENS * PIECE_TOKENS


class NearText(NamedTuple):
    """A text that overlaps with a prompt: an earlier prompt, or a document."""

    tokens: list[int]
    pieces: list[Piece]
    """The candidate warm-up prompts under which the text's KV cache may be stored."""


class NearTexts:
    """Maps documents to the warm-up prompts under which their KV cache is stored. For documents warmed by another
    process or model, it reconstructs those prompts from the tokens that precede the request's first document."""

    def __init__(self, model: Any, tokenizer: Any = None) -> None:
        self._model = model
        self._tokenizer = tokenizer
        self._pieces: dict[bytes, Piece] = {}

    def add_document(self, document: Tokens, front: Tokens) -> list[torch.Tensor]:
        """Register a document, and return the two prompts with which it is prefilled."""
        if self._neutral is None:
            raise CallerError(
                "warm() needs the model's tokenizer, which is not in its directory: MeshModel(model, tokenizer=…)"
            )

        piece = self._pieces[_name(document)] = Piece.of(document, front, self._neutral)
        first_piece = Piece.of(document, front, self._neutral, is_first=True)
        return [torch.tensor(first_piece.tokens), torch.tensor(piece.tokens)]

    def beginnings(self, prompt: list[int], texts: Sequence[Tokens]) -> list[list[int]]:
        """The prompts with which the first document of `prompt` may have been warmed."""
        return [
            Piece.of(text, front, self._neutral or (), is_first=True).tokens
            for front in _fronts(prompt, texts)
            for text in texts
            if _ids(text[:PIECE_TOKENS]) == prompt[len(front) : len(front) + PIECE_TOKENS]
        ]

    def find(self, prompt: list[int], texts: Sequence[Tokens], *, behind: int) -> list[NearText]:
        """The candidate warm-up prompts of each text that occurs after the prompt's first `behind` tokens. A wrong
        candidate only causes a cache miss, since the chunk keys also hash the tokens before the document."""
        near_texts = []
        fronts = _fronts(prompt, texts)
        for text in texts_with_runs(prompt[behind:], texts):
            warmed = self._pieces.get(_name(text))
            if warmed is not None:
                candidates = [warmed]
            else:
                candidates = [Piece.of(text, front, self._neutral) for front in fronts if self._neutral is not None]
            near_texts.append(NearText(_ids(text), candidates))
        return near_texts

    @cached_property
    def _neutral(self) -> list[int] | None:
        """The tokens of `NEUTRAL`. None if the model has no tokenizer."""
        tokenizer = self._tokenizer
        if tokenizer is None:
            from transformers import AutoTokenizer

            try:
                tokenizer = AutoTokenizer.from_pretrained(self._model.name_or_path)
            except (OSError, ValueError):
                return None
        return list(tokenizer(NEUTRAL, add_special_tokens=False)["input_ids"])


class NearLoader:
    """Loads KV cache for one call, as much as arrives within `deadline_s`. `loaded` has the statistics."""

    def __init__(self, link: AgentLink, geometry: CacheGeometry, deadline_s: float) -> None:
        self._link = link
        self._geometry = geometry
        self._until = time.monotonic() + deadline_s
        self.loaded = LoadResult()

    def prefix(self, space: Namespace, prompt: list[int], beginnings: Sequence[list[int]]) -> torch.Tensor:
        """The exact KV cache of the longest cached prefix of `prompt`.

        `beginnings`: the prompts with which its first document may have been warmed.
        """
        state = self._state(space, prompt)
        for tokens in beginnings:
            first = state.shape[3] // PIECE_TOKENS * PIECE_TOKENS
            common = common_tokens(prompt, tokens)
            if common <= state.shape[3]:
                continue

            more = self._state(pieces(space), tokens[: common + PIECE_TOKENS - 1], first)
            if first + more.shape[3] > state.shape[3]:
                more = more[..., : common - first, :]
                state = torch.cat([state[..., :first, :], more], dim=3) if first else more
        return state

    def text(self, space: Namespace, text: NearText) -> KnownText:
        """The KV cache of a text. After a miss the result has no tokens."""
        for piece in text.pieces:
            state = self._state(pieces(space), piece.tokens, piece.first)
            tokens = piece.tokens[piece.first : piece.first + state.shape[3]]
            if tokens:
                return KnownText(tokens, state, piece.first, PIECE_SEAM_TOKENS)

        states = [self._state(source, text.tokens) for source in (space, spliced(space))]
        best = max(states, key=lambda state: state.shape[3])
        return KnownText(text.tokens[: best.shape[3]], best)

    def _state(self, space: Namespace, tokens: Tokens, first: int = 0) -> torch.Tensor:
        """The KV cache of `tokens` from `first` on, in whole chunks."""
        size = space.chunk_tokens
        chain = space.chain(tokens)[first // size :]
        state = self._geometry.empty(len(chain) * size)
        if not chain:
            return state

        def copy(index: int, view: torch.Tensor) -> None:
            state[..., index * size : (index + 1) * size, :].copy_(view)

        result = self._link.load(space, chain, copy, deadline_s=max(0.0, self._until - time.monotonic()))
        self.loaded.tokens_fetched += result.fetched * size
        self.loaded.bytes_moved += result.bytes_moved
        if result.error is not None:
            self.loaded.errors.append(str(result.error))
        return state[..., : result.count * size, :]


def _fronts(prompt: list[int], texts: Sequence[Tokens]) -> list[list[int]]:
    """Guess the `front` (such as a system prompt) that documents were warmed with: the tokens before the first of
    `texts` in `prompt`. If a text is at position 0, either the front is empty or that text is an earlier prompt, so the
    tokens before the second text are a candidate too."""
    beginnings = {tuple(_ids(text[:PIECE_TOKENS])) for text in texts}
    starts = (start for start in range(len(prompt)) if tuple(prompt[start : start + PIECE_TOKENS]) in beginnings)
    first_starts = list(islice(starts, 2))
    if first_starts[:1] != [0]:
        first_starts = first_starts[:1]
    return [prompt[:start] for start in first_starts]


def pieces(space: Namespace) -> Namespace:
    """The namespace of warmed documents."""
    return replace(space, chunk_tokens=PIECE_TOKENS, tensors={})


def spliced(space: Namespace) -> Namespace:
    """The namespace of KV cache that is computed on top of a spliced one."""
    return derived(space, SPLICED)


def _ids(tokens: Tokens) -> list[int]:
    return [int(token) for token in tokens]


def _name(tokens: Tokens) -> bytes:
    return blake2b(token_bytes(tokens), digest_size=16).digest()
