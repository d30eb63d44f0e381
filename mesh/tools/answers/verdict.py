"""Judges a reader's answers after a hit. Pure functions.

Two questions are kept apart. Does the hit give what the writer answers from the same KV cache? If not, the bytes are
wrong, or mean something else to the reader. And do the two engines agree after their own prefills? If not, their
weights or settings differ.

Every tolerance is a multiple of the *noise*: how far rounding alone moves these engines' answers in this run. A figure
passes up to its first limit, fails beyond its second, and proves nothing in between. `benchmarks.answers` shows where
healthy and faulty replicas lie.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final, Literal, NamedTuple

from kvmesh.base.wording import counted
from kvmesh.tools.answers.distances import shift
from kvmesh.tools.answers.questions import Answer, Question

Verdict = Literal["passed", "failed", "not_proven", "not_shared"]


class Limits(NamedTuple):
    """Multiples of the noise."""

    passes: float
    fails: float


NOISE_MIN: Final = 0.05
"""The noise of bfloat16. An engine in float32 has almost none, while its peer may use TF32."""
SAME_CACHE: Final = Limits(1.5, 3.0)
"""For two engines with the same KV cache, which round only the question differently."""
OWN_CACHES: Final = Limits(3.5, 7.0)
"""For two engines that have also rounded the document differently, or one that decodes and one that prefills."""
RECALL: Final = Limits(6.0, 12.0)
"""For the loss in the log probability of one right answer."""
RECALL_NOISE_MIN: Final = 0.08

_SEPARATE: Final = 'give them different values of "revision", and purge the model'
_WRONG_CACHE: Final = (
    f"Compare these engines' releases and settings, and please report this. Until it is explained, {_SEPARATE}"
)
_UNCLEAR: Final = (
    "Compare their checkpoints, releases and settings. If those are equal, try each with a replica of its own GPU type "
    "and TP size (--pair), and compare the two on your own evaluation set"
)


class OwnAnswers(NamedTuple):
    """An engine's answers from its own prefill: of the document, and of its twin."""

    document: Sequence[Answer]
    twin: Sequence[Answer]

    @property
    def noise(self) -> float:
        """How far rounding moves this engine's answers."""
        return shift(self.document, self.twin)


class Evidence(NamedTuple):
    """The answers of one pair of engines, each list in the order of `questions`."""

    questions: Sequence[Question]
    writer: OwnAnswers
    reader: OwnAnswers
    hit: Sequence[Answer]
    """The reader's, from the writer's KV cache."""
    without_facts: Sequence[Answer]
    section_tokens: int
    loaded_tokens: int


class Figures(NamedTuple):
    """Differences in log probabilities."""

    noise: float
    hit: float
    """The `shift` between the hit and the writer's own answers."""
    replicas: float
    """Between the two engines' own answers."""
    change: float
    """Between the hit and the reader's own answers."""
    recall_loss: float
    """The largest loss of a right answer after the hit, against the worst of both engines' own answers."""


class Judgement(NamedTuple):
    """`differs`: the engines' answers are further apart than rounding explains."""

    verdict: Verdict
    reason: str = ""
    differs: bool = False


class _Recall(NamedTuple):
    """What becomes of the log probability of one quote's right answer."""

    position: int
    loss_by_hit: float
    loss_without_facts: float


def measure(evidence: Evidence) -> Figures:
    """The figures on which `judge` rests."""
    writer, reader = evidence.writer, evidence.reader
    return Figures(
        noise=max(writer.noise, reader.noise),
        hit=shift(evidence.hit, writer.document),
        replicas=shift(reader.document, writer.document),
        change=shift(evidence.hit, reader.document),
        recall_loss=max([0.0, *(recall.loss_by_hit for recall in _recalls(evidence))]),
    )


def judge(evidence: Evidence) -> Judgement:
    """The verdict on the hit of a document."""
    figures = measure(evidence)
    return _failure(evidence, figures) or _doubt(figures) or _blind_spot(evidence, figures) or Judgement("passed")


def judge_turn(turn_shift: float, noise: float) -> Judgement:
    """The verdict on a later turn. `turn_shift`: between the hit and what the writer has answered while decoding."""
    noise = max(noise, NOISE_MIN)
    finding = (
        f"after a hit on what the writer has saved while decoding, log probabilities differ from the writer's by "
        f"{turn_shift:.2f}, and rounding explains {noise:.2f}"
    )
    if turn_shift > OWN_CACHES.fails * noise:
        return Judgement("failed", f"{finding}. {_WRONG_CACHE}", differs=True)
    if turn_shift > OWN_CACHES.passes * noise:
        return Judgement("not_proven", f"{finding}. Try this pair again; if it stays, please report it", differs=True)
    return Judgement("passed")


def _failure(evidence: Evidence, figures: Figures) -> Judgement | None:
    """A hit fails only if it is far from the reader's own answers, too: otherwise sharing does the reader no harm."""
    noise = max(figures.noise, NOISE_MIN)
    is_far = figures.hit > SAME_CACHE.fails * noise or figures.replicas > OWN_CACHES.fails * noise
    changes_all = is_far and figures.change > SAME_CACHE.fails * noise
    lost = [
        recall.position
        for recall in _recalls(evidence)
        if recall.loss_by_hit > RECALL.fails * max(noise, RECALL_NOISE_MIN)
    ]
    if not (changes_all or lost):
        return None

    if figures.replicas > OWN_CACHES.passes * noise:
        reason = (
            f"these replicas differ: after their own prefills, log probabilities are {figures.replicas:.2f} apart, and "
            f"rounding explains {noise:.2f}. The hit moves the reader's by {figures.change:.2f}. So they have other "
            f"weights or settings: {_SEPARATE}"
        )
    elif lost:
        reason = (
            f"the hit is wrong: the reader cannot recall {counted(len(lost), 'token')} that both engines recall from "
            f"their own prefills, the first at position {lost[0]:,}. {_WRONG_CACHE}"
        )
    else:
        reason = (
            f"the hit is wrong: from the same KV cache, the reader's log probabilities are {figures.hit:.2f} from the "
            f"writer's, and rounding explains {noise:.2f}. {_WRONG_CACHE}"
        )
    return Judgement("failed", reason, differs=True)


def _doubt(figures: Figures) -> Judgement | None:
    noise = max(figures.noise, NOISE_MIN)
    if figures.hit > SAME_CACHE.passes * noise or figures.replicas > OWN_CACHES.passes * noise:
        reason = (
            f"these replicas differ: log probabilities are {figures.replicas:.2f} apart after their own prefills, and "
            f"{figures.hit:.2f} from the same KV cache. Rounding explains {noise:.2f}, so the cause may be other "
            f"kernels or other weights. {_UNCLEAR}"
        )
        return Judgement("not_proven", reason, differs=True)

    if figures.recall_loss > RECALL.passes * max(noise, RECALL_NOISE_MIN):
        reason = (
            f"the hit leaves one right answer {math.exp(-figures.recall_loss):.0%} of its probability, which may be "
            "rounding or a few wrong tokens. Try this pair again; if it stays, please report it"
        )
        return Judgement("not_proven", reason, differs=True)
    return None


def _blind_spot(evidence: Evidence, figures: Figures) -> Judgement | None:
    """A pair passes only if each loaded section has a quote that would have failed without that section."""
    # Engines that round alike show a fault that is smaller than their noise.
    noise = min(figures.noise, max(figures.hit, figures.replicas))
    needed_loss = RECALL.fails * max(noise, RECALL_NOISE_MIN)

    sections = range(evidence.loaded_tokens // evidence.section_tokens)
    checked = {
        recall.position // evidence.section_tokens
        for recall in _recalls(evidence)
        if recall.loss_without_facts > needed_loss
    }
    unchecked = len(set(sections) - checked)
    if not unchecked:
        return None

    where = f"{unchecked} of the document's {counted(len(sections), 'part')}"
    if noise <= 2 * RECALL_NOISE_MIN:
        return Judgement("not_proven", f"the model recalls too little of {where}, so a wrong chunk would not show")

    reason = (
        f"these replicas differ by {figures.replicas:.2f} in log probabilities, which their own rounding "
        f"({figures.noise:.2f}) can explain. But so much noise could hide other weights, or a wrong chunk in {where}. "
        "Try two idle replicas of one GPU type and TP size (--pair), which round alike"
    )
    return Judgement("not_proven", reason)


def _recalls(evidence: Evidence) -> list[_Recall]:
    """The quotes that the writer recalls."""
    own_answers = zip(*evidence.writer, *evidence.reader, strict=True)
    rows = zip(evidence.questions, own_answers, evidence.hit, evidence.without_facts, strict=True)

    recalls = []
    for question, own, hit, without_facts in rows:
        if question.position is not None and own[0].token_id == question.token_id:
            text = own[0].text
            worst = min(answer.logprob_max(text) for answer in own)
            losses = (worst - answer.logprob_max(text) for answer in (hit, without_facts))
            recalls.append(_Recall(question.position, *losses))
    return recalls
