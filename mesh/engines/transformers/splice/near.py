"""The texts whose state a prompt may take over: documents that were warmed, and earlier prompts.

A document is computed twice. Right behind the beginning that prompts have (their *front*), its state is exact for the
prompts in which it comes first. Behind the front and a neutral text, its state is like that of a document that stands
behind others. Both are stored as ordinary prompts, in chunks of 16 tokens: with longer ones, the end of each document
would be lost. What is computed on top of spliced state has a namespace of its own, where no exact get finds it."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import replace
from functools import cached_property
from hashlib import blake2b
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import torch

from kvmesh.engines.link import AgentLink
from kvmesh.engines.transformers.cache import LoadResult
from kvmesh.engines.transformers.geometry import CacheGeometry
from kvmesh.engines.transformers.splice.splicer import KnownText, common_tokens, texts_with_runs
from kvmesh.keys.namespace import Namespace, token_bytes
from kvmesh.keys.recipes import derived
from kvmesh.transport.errors import CallerError

if TYPE_CHECKING:
    from kvmesh.keys.namespace import Tokens

PIECE_TOKENS: Final = 16
SPLICED: Final = "spliced 2"
"""The recipe of what is computed on top of spliced state. Another way to splice gets another number."""
PIECE_SEAM_TOKENS: Final = 3
"""The first tokens of a warmed document, which are computed again: they depend most on what stands before them."""
NEUTRAL: Final = (
    "The old mill stands behind the hill. Its upper room has high windows, and the floor is made of oak. People who "
    "come in the morning find a place near the stove; later it is full. The sacks stand along the wall, and a small "
    "card names the farmer to whom each of them belongs.\n\n"
    "A field needs water in the evening rather than at noon. The soil keeps it longer then, and the leaves do not "
    "burn. Those who plant beans put them next to the maize, which gives them something to climb on. Weeds are pulled "
    "out by hand.\n\n"
)
"""Two documents about nothing in particular. A text that only says that documents follow is a third worse."""


class Piece(NamedTuple):
    """A document, in the prompt with which it is computed ahead of time."""

    tokens: list[int]
    begin: int
    """Where the document begins."""

    @classmethod
    def of(cls, document: Tokens, front: Tokens, neutral: Sequence[int], *, is_first: bool = False) -> Piece:
        """The end of the document would be lost if it were not at the end of a chunk. So some more text follows, of
        which the last token is never loaded."""
        before = _ids(front) if is_first else [*_ids(front), *neutral]
        whole = [*before, *_ids(document)]
        return cls([*whole, *neutral[: -len(whole) % PIECE_TOKENS + 1]], len(before))

    @property
    def first(self) -> int:
        """The first token of the chunk in which the document begins."""
        return self.begin // PIECE_TOKENS * PIECE_TOKENS


class NearText(NamedTuple):
    """A text that a prompt has parts of: an earlier prompt, or a document."""

    tokens: list[int]
    pieces: list[Piece]
    """The prompts with which it may have been warmed."""


class NearTexts:
    """Knows how documents were warmed. Those of another process or model are found by the front of the prompt."""

    def __init__(self, model: Any, tokenizer: Any = None) -> None:
        self._model = model
        self._tokenizer = tokenizer
        self._pieces: dict[bytes, Piece] = {}

    def add_document(self, document: Tokens, front: Tokens) -> list[torch.Tensor]:
        """The prompts with which a document is computed."""
        if self._neutral is None:
            raise CallerError(
                "warm() needs the model's tokenizer, which is not in its directory: MeshModel(model, tokenizer=…)"
            )
        piece = self._pieces[_name(document)] = Piece.of(document, front, self._neutral)
        return [torch.tensor(one.tokens) for one in (Piece.of(document, front, self._neutral, is_first=True), piece)]

    def beginnings(self, prompt: list[int], texts: Sequence[Tokens]) -> list[list[int]]:
        """The prompts with which the first document of `prompt` may have been warmed."""
        return [
            Piece.of(text, front, self._neutral or (), is_first=True).tokens
            for front in _fronts(prompt, texts)
            for text in texts
            if _ids(text[:PIECE_TOKENS]) == prompt[len(front) : len(front) + PIECE_TOKENS]
        ]

    def find(self, prompt: list[int], texts: Sequence[Tokens], *, behind: int) -> list[NearText]:
        """Where to look for the state of each text that the prompt has `behind` so many tokens. A wrong guess finds
        nothing, since keys cover the front."""
        found = []
        fronts = _fronts(prompt, texts)
        for text in texts_with_runs(prompt[behind:], texts):
            if (own := self._pieces.get(_name(text))) is not None:
                candidates = [own]
            else:
                candidates = [Piece.of(text, front, self._neutral) for front in fronts if self._neutral is not None]
            found.append(NearText(_ids(text), candidates))
        return found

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
    """Loads state for one call, as far as the mesh gives it within `deadline_s`. `loaded` tells what that took."""

    def __init__(self, link: AgentLink, geometry: CacheGeometry, deadline_s: float) -> None:
        self._link = link
        self._geometry = geometry
        self._until = time.monotonic() + deadline_s
        self.loaded = LoadResult()

    def prefix(self, space: Namespace, prompt: list[int], beginnings: Sequence[list[int]]) -> torch.Tensor:
        """The exact state of the beginning of `prompt`: of earlier prompts, and of `beginnings` that were warmed."""
        state = self._state(space, prompt)
        for tokens in beginnings:
            first, common = state.shape[3] // PIECE_TOKENS * PIECE_TOKENS, common_tokens(prompt, tokens)
            if common <= state.shape[3]:
                continue
            more = self._state(pieces(space), tokens[: common + PIECE_TOKENS - 1], first)
            if first + more.shape[3] > state.shape[3]:
                more = more[..., : common - first, :]
                state = torch.cat([state[..., :first, :], more], dim=3) if first else more
        return state

    def text(self, space: Namespace, text: NearText) -> KnownText:
        """The state of a text. It has no tokens if there is none."""
        for piece in text.pieces:
            state = self._state(pieces(space), piece.tokens, piece.first)
            if tokens := piece.tokens[piece.first : piece.first + state.shape[3]]:
                return KnownText(tokens, state, piece.first, PIECE_SEAM_TOKENS)
        states = [self._state(one, text.tokens) for one in (space, spliced(space))]
        best = max(states, key=lambda state: state.shape[3])
        return KnownText(text.tokens[: best.shape[3]], best)

    def _state(self, space: Namespace, tokens: Tokens, first: int = 0) -> torch.Tensor:
        """The state of `tokens` from `first` on, in whole chunks."""
        chain, size = space.chain(tokens)[first // space.chunk_tokens :], space.chunk_tokens
        state = self._geometry.empty(len(chain) * size)
        if not chain:
            return state

        def copy(index: int, view: torch.Tensor) -> None:
            state[..., index * size : (index + 1) * size, :].copy_(view)

        found = self._link.load(space, chain, copy, deadline_s=max(0.0, self._until - time.monotonic()))
        self.loaded.tokens_fetched += found.fetched * size
        self.loaded.bytes_moved += found.bytes_moved
        if found.error is not None:
            self.loaded.errors.append(str(found.error))
        return state[..., : found.count * size, :]


def _fronts(prompt: list[int], texts: Sequence[Tokens]) -> list[list[int]]:
    """What may stand before all documents of a prompt. A text at its very beginning is an earlier prompt, or there is
    no front."""
    beginnings = {tuple(_ids(text[:PIECE_TOKENS])) for text in texts}
    starts = (start for start in range(len(prompt)) if tuple(prompt[start : start + PIECE_TOKENS]) in beginnings)
    first = list(islice(starts, 2))
    return [prompt[:start] for start in (first if first[:1] == [0] else first[:1])]


def pieces(space: Namespace) -> Namespace:
    """The namespace of warmed documents."""
    return replace(space, chunk_tokens=PIECE_TOKENS, tensors={})


def spliced(space: Namespace) -> Namespace:
    """The namespace of what is computed on top of spliced state."""
    return derived(space, SPLICED)


def _ids(tokens: Tokens) -> list[int]:
    return [int(token) for token in tokens]


def _name(tokens: Tokens) -> bytes:
    return blake2b(token_bytes(tokens), digest_size=16).digest()
