"""Chooses among a quiz's questions those that depend on the document for this model. Pure functions."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from kvmesh.tools.answers.questions import Answer, Question
from kvmesh.tools.answers.quiz import Quiz

RECALLED_LOGPROB: Final = -0.7
DEPENDENCE_MIN: Final = 2.0
"""How much of its log probability a right answer should owe to the document. A model can guess some tokens."""

type Ask = Callable[[Question], Answer]


class Asked(NamedTuple):
    """A question, and one engine's answers to it: with the document, and without."""

    question: Question
    answer: Answer
    without_facts: Answer

    @property
    def dependence(self) -> float:
        """How much the right answer's log probability falls without the document; minus infinity if it is wrong."""
        return self.question.recall(self.answer) - self.without_facts.logprob_max(self.answer.text)


def choose_questions(quiz: Quiz, ask: Ask, ask_without_facts: Ask) -> list[Asked]:
    """The questions for all engines, with the answers of one."""
    chosen = []
    for candidates in [*quiz.quotes, *([question] for question in quiz.open_questions)]:
        question, answer = _best_recalled(candidates, ask)
        chosen.append(Asked(question, answer, ask_without_facts(question)))

    positions = (asked.question.position for asked in chosen if asked.dependence >= DEPENDENCE_MIN)
    covered = {position // quiz.shape.section_tokens for position in positions if position is not None}
    for section, spares in enumerate(quiz.spares):
        if section not in covered:
            chosen += _most_dependent(spares, ask, ask_without_facts)
    return chosen


def _best_recalled(candidates: Sequence[Question], ask: Ask) -> tuple[Question, Answer]:
    """The first candidate that the engine recalls well, or else the one that it recalls best."""
    tried = []
    for question in candidates:
        answer = ask(question)
        tried.append((question, answer))
        if question.recall(answer) >= RECALLED_LOGPROB:
            break
    return max(tried, key=lambda pair: pair[0].recall(pair[1]))


def _most_dependent(spares: Sequence[Question], ask: Ask, ask_without_facts: Ask) -> list[Asked]:
    """The first spare that depends enough on the document, or else the best one; none if the engine recalls none."""
    recalled = []
    for question in spares:
        answer = ask(question)
        if answer.token_id == question.token_id:
            recalled.append(Asked(question, answer, ask_without_facts(question)))
            if recalled[-1].dependence >= DEPENDENCE_MIN:
                break
    return sorted(recalled, key=lambda asked: asked.dependence)[-1:]
