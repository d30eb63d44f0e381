"""What each engine answers without kvmesh's help. It is found once, however many pairs the engine is in.

All engines of a model get the same document and questions, each under a salt of its own. So one prefill is both an
engine's own reference and the copy that another engine loads. Methods raise `KVMeshError`. Thread-safe.
"""

from __future__ import annotations

import random
import threading
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, NamedTuple

from kvmesh.protocol.queries.member_meta import DISKS_META
from kvmesh.tools.answers import transfer
from kvmesh.tools.answers.examinee import Copy, Examinee
from kvmesh.tools.answers.questions import Answer, Question
from kvmesh.tools.answers.quiz import Quiz, make_quiz, shape_of
from kvmesh.tools.answers.replicas import Agents, Replica
from kvmesh.tools.answers.threads import Once
from kvmesh.tools.answers.verdict import OwnAnswers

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


class Baseline(NamedTuple):
    """One engine's own prefill of the document."""

    copy: Copy
    questions: list[Question]
    answers: OwnAnswers
    without_facts: list[Answer]
    """The answers without the document, of the engine that has chosen the questions."""
    is_reloaded: bool
    """The engine's prefix cache has not kept the document, so even these answers come from saved and loaded chunks."""


class Saved(NamedTuple):
    """The chunks of a writer's copy."""

    chains: transfer.Chains
    why_no_disk: str
    """Empty if they have been written to a disk and read again."""


class Baselines:
    """The quizzes and the baselines of one round of trials."""

    def __init__(self, agents: Agents, api_key: str) -> None:
        self.agents = agents
        self._api_key = api_key
        self._node_locks: Once[threading.Lock] = Once()
        self._examinees: Once[Examinee] = Once()
        self._quizzes: Once[Quiz] = Once()
        self._chosen: Once[tuple[Examinee, list[Asked]]] = Once()
        self._baselines: Once[Baseline] = Once()
        self._saved: Once[Saved] = Once()

    def examinee(self, replica: Replica) -> Examinee:
        """The one client of this engine."""
        node_lock = self._node_locks.get(replica.node, threading.Lock)
        return self._examinees.get(replica, lambda: Examinee(replica, self.agents, self._api_key, node_lock))

    def quiz(self, writer: Examinee, reader: Examinee) -> Quiz:
        """The quiz of all pairs of this model and context length."""
        contexts = []
        for engine in (writer, reader):
            contexts.append(engine.api.context_tokens())
            engine.api.check_awake()

        space = writer.replica.space
        lookahead_tokens = max(kind.lookahead_tokens for kind in (space, *writer.replica.spaces.kinds()))
        shape = shape_of(space.chunk_tokens, lookahead_tokens, min(filter(None, contexts), default=None))
        return self._quizzes.get(
            (space.model, space.revision, shape), lambda: make_quiz(shape, reader.api.tokenize, random.SystemRandom())
        )

    def of(self, engine: Examinee, quiz: Quiz, on_start: Callable[[], None]) -> Baseline:
        """An engine's baseline. `on_start` is called if this call measures it."""

        def measure() -> Baseline:
            on_start()
            return self._measure(engine, quiz)

        return self._baselines.get((engine, id(quiz)), measure)

    def saved(self, writer: Examinee, quiz: Quiz, copy: Copy) -> Saved:
        """Wait for a writer's saves, and pass them through its agent's disk if it has one."""
        return self._saved.get(copy.salt, lambda: self._wait_for_saves(writer.replica, quiz, copy))

    def _measure(self, engine: Examinee, quiz: Quiz) -> Baseline:
        copy = engine.prefill(quiz.document)

        def ask_without_facts(question: Question) -> Answer:
            return engine.api.complete(quiz.without_facts + question.tokens, copy.salt).answers[0]

        def choose() -> tuple[Examinee, list[Asked]]:
            return engine, choose_questions(quiz, partial(engine.answer, quiz.document, copy.salt), ask_without_facts)

        chooser, chosen = self._chosen.get(id(quiz), choose)
        questions = [asked.question for asked in chosen]
        answers = [asked.answer for asked in chosen]
        if chooser is not engine:
            answers = engine.answers(quiz.document, copy.salt, questions)
        is_reloaded = engine.trace(quiz.document[:-2], copy.salt).loaded_tokens > len(quiz.document) / 2

        engine.api.complete(quiz.twin, copy.salt)
        twin_answers = engine.answers(quiz.twin, copy.salt, questions)
        without_facts = [asked.without_facts for asked in chosen]
        return Baseline(copy, questions, OwnAnswers(answers, twin_answers), without_facts, is_reloaded)

    def _wait_for_saves(self, writer: Replica, quiz: Quiz, copy: Copy) -> Saved:
        meta = self.agents.meta(writer.node)
        with self.agents.client(writer.node) as agent:
            chains = transfer.saved_chains(agent, writer, quiz.document, copy.salt)
            if meta.get(DISKS_META, "0") == "0":
                return Saved(chains, "the writer's agent has none")
            if not transfer.pass_through_disk(agent, chains):
                return Saved(chains, "the writer's agent has not written the document")
        return Saved(chains, "")
