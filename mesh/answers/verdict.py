"""Judges next-token probabilities after a hit, beside those after a full prefill. Pure functions."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import fmean
from typing import Final, Literal

from kvmesh.transport.errors import KVMeshError

ROUNDING_MAX: Final = 0.05
"""The distance that is always accepted. An engine may repeat itself exactly, while another GPU rounds differently."""
NOISE_FACTOR: Final = 2.5
TOLERANCE_MAX: Final = 0.1
"""A larger tolerance could hide a wrong KV cache, such as one from a related checkpoint."""

Verdict = Literal["passed", "failed", "not_proven", "not_shared"]
Probabilities = Mapping[str, float]
"""The likeliest next tokens of one prompt."""
Answers = Sequence[Sequence[Probabilities]]
"""The replies to a quiz, by group of questions."""


class NotProvenError(KVMeshError):
    """A trial lacks the evidence for a verdict. The message says what to do."""


def distance(first: Answers, second: Answers) -> float:
    """The mean total variation distance over the likeliest tokens, in the group of questions where it is largest.

    A fault shows in what a small model recalls, but in what a large one guesses. One mean would dilute both.
    """
    return max(fmean(map(_variation, ours, theirs)) for ours, theirs in zip(first, second, strict=True))


def _variation(ours: Probabilities, theirs: Probabilities) -> float:
    shared = sum(abs(ours[token] - theirs[token]) for token in ours.keys() & theirs.keys())
    return (shared + _unlisted(ours, theirs) + _unlisted(theirs, ours)) / 2


def _unlisted(ours: Probabilities, theirs: Probabilities) -> float:
    """The least difference in the tokens that `theirs` lacks: there they are no likelier than its last one."""
    last = min(theirs.values())
    return sum(max(ours[token] - last, 0.0) for token in ours.keys() - theirs.keys())


def judge(hit: float, noise: float, sensitivity: float) -> tuple[Verdict, str]:
    """The verdict and its reason. Each argument is a distance from the reader's full prefill.

    `hit`: with the writer's KV cache. `noise`: with a second full prefill. `sensitivity`: without the document.
    """
    tolerance = max(ROUNDING_MAX, NOISE_FACTOR * noise)
    if hit > tolerance:
        return "failed", (
            f"the hit changes next-token probabilities by {hit:.3f}, and a second prefill by {noise:.3f}. Give "
            'these engines different values of "revision", and purge the model. If their weights are equal, please '
            "report this"
        )
    if tolerance > TOLERANCE_MAX:
        return "not_proven", f"too much noise: two full prefills differ by {noise:.3f}. Try again with less traffic"
    if sensitivity < 2 * tolerance:
        return "not_proven", (
            f"the model's answers hardly depend on the document ({sensitivity:.3f}), so a wrong cache would not show"
        )
    return "passed", ""
