"""A question about the document, and an engine's answer."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import NamedTuple


class Answer(NamedTuple):
    """The next token of a prompt."""

    token_id: int
    """The likeliest one."""
    logprobs: Mapping[str, float]
    """Of the likeliest few, by their text."""

    @property
    def text(self) -> str:
        """The text of the likeliest token."""
        return max(self.logprobs, key=self.logprobs.__getitem__)

    def logprob_max(self, text: str) -> float:
        """The log probability of a token. One that is not listed is no likelier than the last one that is."""
        return self.logprobs.get(text, min(self.logprobs.values()))


class Question(NamedTuple):
    """Tokens that continue the document. For a quote, the right answer is `token_id`, which is at `position`."""

    tokens: list[int]
    position: int | None = None
    token_id: int | None = None

    def recall(self, answer: Answer) -> float:
        """The log probability of an answer if it is right; otherwise minus infinity."""
        return answer.logprobs[answer.text] if answer.token_id == self.token_id else -math.inf
