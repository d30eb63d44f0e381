"""A document of invented names that no engine has cached, and questions whose answers depend on each of its chunks.

A question quotes the document, and its answer is the token that follows there. A model can only copy that token from
its KV cache, so a wrong chunk makes the answer unlikely. The document quotes itself in the same way now and then,
because small models stop copying in a long text in which nothing is repeated. Pure functions.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple

from kvmesh.tools.answers.errors import NotProvenError
from kvmesh.tools.answers.questions import Question

DOCUMENT_TOKENS: Final = 3072
"""Sparse attention uses its index only beyond its top-k, which is often 2,048 tokens."""
CHUNKS_MIN: Final = 3
"""A hybrid model has long chunks, and with a draft model its hit ends a chunk early."""
ENDING_TOKENS: Final = 4
"""The tokens after the document's last chunk, beside those that a draft model reads ahead."""
QUESTION_TOKENS_MAX: Final = 64
SECTION_TOKENS_MIN: Final = 64
"""A section is a chunk, or as many short ones as make up this length. Each has its own questions."""
QUOTES: Final = 48
QUOTE_TOKENS: Final = 14
EXAMPLE_TOKENS: Final = 20
"""The length of the document's own quotes. A model learns where they end, so a question must be shorter."""
CANDIDATES: Final = 3
"""How many consecutive tokens are tried for one that the model recalls."""
SPARES: Final = 12
TWIN_DIFFERS_TOKENS: Final = 128
"""How far before the end of its chunks the document differs from its twin."""
TURN_TOKENS_MIN: Final = 320
"""SGLang loads no hit of less than 256 tokens."""
DECODED_TOKENS: Final = 24
"""How many tokens of the later turn's last chunk the writer generates."""

_OPEN_QUESTIONS: Final = (
    "\n\nQuestion: What is this list about?\nAnswer:",
    "\n\nQuestion:",
    "\n\nIn summary,",
    "\n\nWhich",
    "\n\nHow many",
    "\n\nThis list",
    "\n\nI think that",
    "\n\nThe names",
)
"""A large model copies with certainty even from a related checkpoint's cache. These have no certain answer."""

type Tokenize = Callable[[str, bool], list[int]]
"""Gets a text, and whether that begins a prompt."""


class Shape(NamedTuple):
    """The lengths of a quiz, in tokens."""

    section_tokens: int
    cached_tokens: int
    """The document's whole chunks."""
    ending_tokens: int
    turn_end: int | None
    """The end of the later turn's last chunk; None if the context is too short for a turn."""


class Quiz(NamedTuple):
    """Token ids. Each question continues the document."""

    shape: Shape
    document: list[int]
    twin: list[int]
    """The document with one other token, which no question is about. It means the same, but the engine rounds all that
    follows differently. So it shows the noise even of an engine that repeats itself exactly."""
    quotes: list[list[Question]]
    """The candidates for each quote."""
    spares: list[list[Question]]
    """For each section, further quotes, in case the model recalls none of the others."""
    open_questions: list[Question]
    turn: list[int]
    """The prompt of a later turn. It ends with a quote, `DECODED_TOKENS` before the end of a chunk."""

    @property
    def without_facts(self) -> list[int]:
        """The document's first token, which may be a special one, and its ending."""
        return self.document[:1] + self.document[self.shape.cached_tokens :]


def shape_of(chunk_tokens: int, lookahead_tokens: int, context_tokens: int | None) -> Shape:
    """The lengths for an engine. Raises `NotProvenError` if no document fits its context."""
    section_tokens = _rounded_up(SECTION_TOKENS_MIN, chunk_tokens)
    ending_tokens = ENDING_TOKENS + lookahead_tokens
    cached_tokens = max(_rounded_up(DOCUMENT_TOKENS, section_tokens), CHUNKS_MIN * section_tokens)
    turn_end = cached_tokens + _rounded_up(TURN_TOKENS_MIN, chunk_tokens)
    if context_tokens is None:
        return Shape(section_tokens, cached_tokens, ending_tokens, turn_end)

    room_tokens = context_tokens - ending_tokens - QUESTION_TOKENS_MAX
    if room_tokens < section_tokens:
        raise NotProvenError(f"a context of {context_tokens} tokens is too short for a chunk and a question")

    cached_tokens = min(cached_tokens, room_tokens // section_tokens * section_tokens)
    return Shape(section_tokens, cached_tokens, ending_tokens, turn_end if turn_end <= room_tokens else None)


def make_quiz(shape: Shape, tokenize: Tokenize, rng: random.Random) -> Quiz:
    """A new quiz. Raises `NotProvenError`."""
    document_tokens = shape.cached_tokens + shape.ending_tokens
    tokens = max(document_tokens, shape.turn_end or 0)
    text = tokenize(" ".join(_name(rng) for _ in range(tokens)), True)
    if len(text) < tokens or len(set(text[1 : shape.cached_tokens])) < 2:
        raise NotProvenError(f"the engine's tokenizer has made too few different tokens of {tokens} invented words")

    opening = tokenize("\n\n", False)
    positions = _positions(shape, rng)
    asked = {position + offset for position in positions for offset in range(-QUOTE_TOKENS, CANDIDATES)}
    copied = _insert_examples(text, shape, opening, tokenize("\n", False), asked, rng)
    twin_position = _twin_position(shape, asked)
    unfit = copied | set(range(twin_position, twin_position + QUOTE_TOKENS + 1))

    def quote(position: int) -> Question:
        return Question(opening + text[position - QUOTE_TOKENS : position], position, text[position])

    document = text[:document_tokens]
    quotes = [[quote(position + offset) for offset in range(CANDIDATES)] for position in positions]
    spares = [list(map(quote, section)) for section in _spare_positions(shape, unfit, rng)]
    open_questions = [Question(tokenize(question, False)) for question in _OPEN_QUESTIONS]

    turn = []
    if shape.turn_end is not None:
        last_quote = quote(document_tokens + QUOTE_TOKENS).tokens
        turn = text[: shape.turn_end - DECODED_TOKENS - len(last_quote)] + last_quote
    return Quiz(shape, document, _twin(document, twin_position), quotes, spares, open_questions, turn)


def _positions(shape: Shape, rng: random.Random) -> list[int]:
    """The positions that the quotes ask for: equally many in each section, and each at another offset in it.

    So a fault that spoils the same block of every chunk meets several questions, too.
    """
    sections = shape.cached_tokens // shape.section_tokens
    count = _rounded_up(min(QUOTES, shape.cached_tokens // SECTION_TOKENS_MIN), sections)
    order = rng.sample(range(sections), sections)

    positions = []
    for number in range(count):
        offset = number * (shape.section_tokens - CANDIDATES) // max(count - 1, 1)
        positions.append(max(order[number % sections] * shape.section_tokens + offset, QUOTE_TOKENS + 1))
    return sorted(positions)


def _spare_positions(shape: Shape, unfit: set[int], rng: random.Random) -> Iterator[list[int]]:
    for start in range(0, shape.cached_tokens, shape.section_tokens):
        section = range(max(start, QUOTE_TOKENS + 1), start + shape.section_tokens)
        fit = [position for position in section if position not in unfit]
        yield rng.sample(fit, min(SPARES, len(fit)))


def _insert_examples(
    text: list[int], shape: Shape, opening: list[int], closing: list[int], asked: set[int], rng: random.Random
) -> set[int]:
    """Overwrite parts of `text` with quotes of earlier ones, and return the positions of both.

    No token in `asked` gets a copy, which could stand in for it.
    """
    copied: set[int] = set()
    length = len(opening) + EXAMPLE_TOKENS + len(closing)
    sources: list[int] = []
    start = 1
    next_start = SECTION_TOKENS_MIN
    while start + length <= shape.cached_tokens:
        if not asked.isdisjoint(range(start, start + length)):
            start += 1
        elif start < next_start or not sources:
            sources.append(start)
            start += length
        else:
            source = rng.choice(sources)
            text[start : start + length] = opening + text[source : source + EXAMPLE_TOKENS] + closing
            copied.update(range(source, source + EXAMPLE_TOKENS), range(start, start + length))
            next_start = start + SECTION_TOKENS_MIN
            start += length
    return copied


def _twin_position(shape: Shape, asked: set[int]) -> int:
    before = range(max(shape.cached_tokens - TWIN_DIFFERS_TOKENS, 1), 0, -1)
    return next((position for position in before if position not in asked), 1)


def _twin(document: Sequence[int], position: int) -> list[int]:
    twin = list(document)
    twin[position] = next(token for token in reversed(document) if token != document[position])
    return twin


def _name(rng: random.Random) -> str:
    """An invented name. Small models copy these better than numbers, words or longer names."""
    return "".join(rng.choice("bdfgklmnprstvz") + rng.choice("aeiou") for _ in range(2)).title()


def _rounded_up(count: int, unit: int) -> int:
    return -(-count // unit) * unit
