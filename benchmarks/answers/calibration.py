"""Runs the real quiz and verdict on one document, for healthy and faulty replicas of an emulated model.

The writer always has another tensor-parallel size than the reader, so even a healthy pair rounds differently.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import torch
from tokenizers import Tokenizer
from torch import Tensor

from benchmarks.answers.faults import BLOCK_TOKENS, CHUNK_TOKENS, OTHER_PROMPT, wrong_caches
from benchmarks.answers.model import Format, Model, fp8, nvfp4, scaled_fp8
from kvmesh.tools.answers.baselines import RECALLED_LOGPROB, Asked, choose_questions
from kvmesh.tools.answers.completions import LIKELIEST_TOKENS
from kvmesh.tools.answers.questions import Answer, Question
from kvmesh.tools.answers.quiz import CANDIDATES, Quiz, make_quiz, shape_of
from kvmesh.tools.answers.verdict import Evidence, Figures, OwnAnswers, Verdict, judge, measure

HEALTHY: Final = "healthy"
FORMATS: Final = {
    "bfloat16": Format(),
    "fp8 cache": Format(cache=fp8),
    "fp8 products and cache": Format(cache=fp8, attention=scaled_fp8, mlp=scaled_fp8),
    "NVFP4 MLPs, fp8 cache": Format(cache=fp8, mlp=nvfp4),
}
FORMATS_WITH_FAULTS: Final = ("bfloat16", "fp8 cache")


class Checkpoints(NamedTuple):
    """The folders of a model, and of the base model that it was tuned from."""

    tuned: Path
    base: Path


class Outcome(NamedTuple):
    """The result of one emulated pair."""

    format: str
    case: str
    verdict: Verdict
    figures: Figures


def outcomes_of(checkpoints: Checkpoints, seed: int) -> list[Outcome]:
    """All cases, on the document with this seed. It uses one core."""
    torch.set_num_threads(1)
    tokenizer = Tokenizer.from_file(str(checkpoints.tuned / "tokenizer.json"))
    quiz = make_quiz(shape_of(CHUNK_TOKENS, 0, None), lambda text, _: tokenizer.encode(text).ids, random.Random(seed))
    other_prompt = tokenizer.encode(OTHER_PROMPT).ids[: BLOCK_TOKENS + CHUNK_TOKENS]

    with torch.inference_mode():
        return [
            Outcome(name, case, judge(evidence).verdict, measure(evidence))
            for name in FORMATS
            for case, evidence in _cases(checkpoints, name, quiz, other_prompt, seed)
        ]


def _cases(
    checkpoints: Checkpoints, format_name: str, quiz: Quiz, other_prompt: Sequence[int], seed: int
) -> Iterator[tuple[str, Evidence]]:
    formats = FORMATS[format_name]
    reader = _Replica(Model(checkpoints.tuned, formats), quiz)
    chosen = reader.choose()
    questions = [asked.question for asked in chosen]
    own = OwnAnswers([asked.answer for asked in chosen], reader.twin_answers(questions))
    without_facts = [asked.without_facts for asked in chosen]

    def evidence(written: OwnAnswers, loaded: Tensor) -> Evidence:
        hit = reader.answers(loaded, questions)
        return Evidence(questions, written, own, hit, without_facts, CHUNK_TOKENS, quiz.shape.cached_tokens)

    writer = _Replica(Model(checkpoints.tuned, formats, shards=2), quiz)
    written = writer.own_answers(questions)
    yield HEALTHY, evidence(written, writer.cache)
    if format_name not in FORMATS_WITH_FAULTS:
        return

    other_chunk = reader.model.prefill(other_prompt)[..., BLOCK_TOKENS:, :]
    for case, cache in wrong_caches(writer.cache, other_chunk, seed):
        yield case, evidence(written, cache)

    for case, folder, rope_factor in [
        ("the writer's rope_theta is 1.3 times larger", checkpoints.tuned, 1.3),
        ("the writer has the base model's weights", checkpoints.base, 1.0),
    ]:
        writer = _Replica(Model(folder, formats, shards=2, rope_factor=rope_factor), quiz)
        yield case, evidence(writer.own_answers(questions), writer.cache)


class _Replica:
    """A model that has prefilled the document."""

    def __init__(self, model: Model, quiz: Quiz) -> None:
        self.model = model
        self.cache = model.prefill(quiz.document[: quiz.shape.cached_tokens])
        self._quiz = quiz

    def choose(self) -> list[Asked]:
        """Runs `choose_questions`. Most of what that will ask is answered ahead, in a few large batches."""
        quiz = self._quiz
        with_facts = _Batched(partial(self.answers, self.cache))
        without_facts = _Batched(partial(self.answers, self.model.prefill(quiz.without_facts[:1])))

        quotes = quiz.quotes
        for index in range(CANDIDATES):
            batch = [candidates[index] for candidates in quotes] + quiz.open_questions
            with_facts.answer_ahead(batch)
            without_facts.answer_ahead(batch)
            quotes = [each for each in quotes if each[index].recall(with_facts.ask(each[index])) < RECALLED_LOGPROB]
        return choose_questions(quiz, with_facts.ask, without_facts.ask)

    def own_answers(self, questions: Sequence[Question]) -> OwnAnswers:
        return OwnAnswers(self.answers(self.cache, questions), self.twin_answers(questions))

    def twin_answers(self, questions: Sequence[Question]) -> list[Answer]:
        quiz = self._quiz
        pairs = enumerate(zip(quiz.document, quiz.twin, strict=True))
        shared = next(position for position, (ours, theirs) in pairs if ours != theirs)
        return _likeliest(self.model, self.cache[..., :shared, :], quiz.twin[shared:], questions)

    def answers(self, cache: Tensor, questions: Sequence[Question]) -> list[Answer]:
        """The answers from any replica's cache."""
        return _likeliest(self.model, cache, self._quiz.document[self._quiz.shape.cached_tokens :], questions)


class _Batched:
    """Remembers the answers from one cache."""

    def __init__(self, answer_all: Callable[[Sequence[Question]], list[Answer]]) -> None:
        self._answer_all = answer_all
        self._known: dict[tuple[int, ...], Answer] = {}

    def answer_ahead(self, questions: Sequence[Question]) -> None:
        new = [question for question in questions if tuple(question.tokens) not in self._known]
        if new:
            self._known.update(zip((tuple(question.tokens) for question in new), self._answer_all(new), strict=True))

    def ask(self, question: Question) -> Answer:
        self.answer_ahead([question])
        return self._known[tuple(question.tokens)]


def _likeliest(model: Model, cache: Tensor, ending: Sequence[int], questions: Sequence[Question]) -> list[Answer]:
    logprobs, token_ids = model.logprobs(cache, ending, [each.tokens for each in questions]).topk(LIKELIEST_TOKENS)
    return [
        Answer(ids[0], dict(zip(map(str, ids), values, strict=True)))
        for values, ids in zip(logprobs.tolist(), token_ids.tolist(), strict=True)
    ]
