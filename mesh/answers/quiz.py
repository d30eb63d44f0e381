"""A document of random facts that no engine has cached, and questions whose answers depend on all parts of it."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Final, NamedTuple

from kvmesh.answers.verdict import NotProvenError

DOCUMENT_TOKENS: Final = 3072
"""Sparse attention uses its index only beyond its top-k, which is often 2,048 tokens."""
CHUNKS_MIN: Final = 3
"""A hybrid model has long chunks, and with a draft model its hit ends a chunk early."""
ENDING_TOKENS: Final = 16
"""The tokens after the document's last chunk. A draft model's KV cache depends on some of them."""
QUESTION_TOKENS_MAX: Final = 64
FACT_TOKENS_MIN: Final = 3
RECALLED_FACTS: Final = 16

_THINGS: Final = (
    "apple", "river", "candle", "horse", "window", "paper", "stone", "garden", "violin", "bridge", "pepper", "cloud",
    "engine", "forest", "mirror",
)  # fmt: skip
_OPEN_QUESTIONS: Final = (
    "\n\nQuestion: What is this list about?\nAnswer:",
    "\n\nQuestion:",
    "\n\nIn summary,",
    "\n\nWhich",
    "\n\nHow many",
    "\n\nThis list",
    "\n\nI think that",
    "\n\n",
)
"""A large model recalls facts with certainty even from a related checkpoint's cache. These have no certain answer."""


class Quiz(NamedTuple):
    """Token ids. Each question continues the document."""

    document: list[int]
    questions: list[list[list[int]]]
    """In two groups: those that recall a fact, and open ones."""

    @property
    def without_facts(self) -> list[int]:
        """The document's first token, which may be a special one, and its ending."""
        return self.document[:1] + self.document[-ENDING_TOKENS:]


def document_tokens(chunk_tokens: int, context_tokens: int | None) -> int:
    """The length of a document of whole chunks and an ending. Raises `NotProvenError` if none fits the context."""
    chunks = max(-(-DOCUMENT_TOKENS // chunk_tokens), CHUNKS_MIN)
    if context_tokens is not None:
        chunks = min(chunks, (context_tokens - ENDING_TOKENS - QUESTION_TOKENS_MAX) // chunk_tokens)

    if chunks < 1:
        raise NotProvenError(f"a context of {context_tokens} tokens is too short for a chunk and a question")
    return chunks * chunk_tokens + ENDING_TOKENS


def make_quiz(tokens: int, tokenize: Callable[[str, bool], list[int]], rng: random.Random) -> Quiz:
    """A quiz whose document has `tokens` tokens. `tokenize` gets a text, and whether that begins a prompt."""
    count = tokens // FACT_TOKENS_MIN
    subjects = [f"\n{_name(rng)} has the" for _ in range(count)]
    facts = [f"{subject} {rng.choice(_THINGS)}." for subject in subjects]

    token_ids = tokenize("".join(facts).lstrip(), True)
    if len(token_ids) < tokens:
        raise NotProvenError(f"the engine's tokenizer has made only {len(token_ids)} tokens of {count} sentences")

    included = count * tokens // len(token_ids)
    recalled = [included * (2 * part + 1) // (2 * RECALLED_FACTS) for part in range(RECALLED_FACTS)]
    quotes = [facts[index - 1] + subjects[index] for index in recalled]
    questions = [[tokenize(question, False) for question in group] for group in (quotes, _OPEN_QUESTIONS)]
    return Quiz(token_ids[:tokens], questions)


def _name(rng: random.Random) -> str:
    """An invented name. Small models confuse numbers, so their answers would hardly depend on the document."""
    return "".join(rng.choice("bdfgklmnprstvz") + rng.choice("aeiou") for _ in range(3)).title()
