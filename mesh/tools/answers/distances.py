"""How far two engines' answers to the same questions are apart. Pure functions."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from statistics import fmean
from typing import Final

from kvmesh.tools.answers.questions import Answer, Question

OUTLIER_SHARE: Final = 1 / 8
"""Rounding alone changes some answers entirely, for example where it tips a mixture of experts."""


def shift(first: Sequence[Answer], second: Sequence[Answer]) -> float:
    """The mean difference in the log probabilities of the likeliest tokens, without the questions where it is largest.

    Unlike a difference in probabilities, it is about the same for certain and uncertain answers. So a few dozen
    questions measure it to within a tenth.
    """
    shifts = sorted(_shift(ours.logprobs, theirs.logprobs) for ours, theirs in zip(first, second, strict=True))
    return fmean(shifts[: len(shifts) - int(OUTLIER_SHARE * len(shifts))])


def distance(questions: Sequence[Question], first: Sequence[Answer], second: Sequence[Answer]) -> float:
    """The mean total variation distance over the likeliest tokens: of the quotes or the open questions, if larger."""
    by_kind: dict[bool, list[float]] = {}
    for question, ours, theirs in zip(questions, first, second, strict=True):
        variation = _difference(_probabilities(ours), _probabilities(theirs)) / 2
        by_kind.setdefault(question.position is None, []).append(variation)
    return max(map(fmean, by_kind.values()))


def _shift(ours: Mapping[str, float], theirs: Mapping[str, float]) -> float:
    return _difference(ours, theirs) / max(len(ours), len(theirs))


def _probabilities(answer: Answer) -> dict[str, float]:
    return {text: math.exp(logprob) for text, logprob in answer.logprobs.items()}


def _difference(ours: Mapping[str, float], theirs: Mapping[str, float]) -> float:
    shared = sum(abs(ours[text] - theirs[text]) for text in ours.keys() & theirs.keys())
    return shared + _unlisted(ours, theirs) + _unlisted(theirs, ours)


def _unlisted(ours: Mapping[str, float], theirs: Mapping[str, float]) -> float:
    """The least difference in the tokens that `theirs` lacks: there they are no likelier than its last one."""
    last = min(theirs.values())
    return sum(max(ours[text] - last, 0.0) for text in ours.keys() - theirs.keys())
