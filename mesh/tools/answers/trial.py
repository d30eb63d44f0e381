"""Tries one pair of engines: the reader loads the writer's document, and then a later turn that the writer decodes."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from kvmesh.base.errors import KVMeshError
from kvmesh.base.limits import ENGINE_SHARDINGS_S
from kvmesh.tools.answers import transfer
from kvmesh.tools.answers.baselines import Baseline, Baselines
from kvmesh.tools.answers.distances import distance, shift
from kvmesh.tools.answers.errors import NoHitError
from kvmesh.tools.answers.examinee import CACHED_SHARE_MIN, Examinee, Hit
from kvmesh.tools.answers.pairs import Pair, why_unshared
from kvmesh.tools.answers.quiz import DECODED_TOKENS, ENDING_TOKENS, Quiz
from kvmesh.tools.answers.verdict import Evidence, Judgement, Verdict, judge, judge_turn, measure

TURN_ANSWERS: Final = 8
"""How many tokens of the writer's response, beyond the later turn's last chunk, the reader must predict alike."""


@dataclass
class Result:
    """What a trial has found. A figure is None if the trial ended before it."""

    verdict: Verdict = "not_proven"
    reason: str = ""
    document_tokens: int | None = None
    loaded_tokens: int | None = None
    transferred_bytes: int | None = None
    transfer_bytes_per_s: float | None = None
    ttft_hit_s: float | None = None
    """After the transfer."""
    ttft_prefill_s: float | None = None
    distance: float | None = None
    noise: float | None = None
    sensitivity: float | None = None
    """The last three are the `distance` from the reader's own answers: of the hit, of the document's twin, and of the
    answers without the document."""
    noise_shift: float | None = None
    hit_shift: float | None = None
    replica_shift: float | None = None
    recall_loss: float | None = None
    """For the last four, see `Figures`."""
    turn_shift: float | None = None
    answers_differ: bool | None = None
    """See `Judgement.differs`."""
    untried_paths: dict[str, str] = field(default_factory=dict)
    """Why the path ``disk`` or ``decode`` was not tried."""


def try_pair(pair: Pair, baselines: Baselines, on_step: Callable[[str], None]) -> Result:
    """Run a trial, unless the engines rightly share nothing. `on_step` gets the name of each step that begins."""
    writer, reader = pair
    if reader is None:
        return Result("not_shared", "no other engine serves this model")
    if fields := why_unshared(writer, reader):
        return Result("not_shared", fields)
    if not reader.terms.loads:
        return Result("not_proven", "the reader only saves: set its kv_role to kv_both")
    if not writer.terms.saves:
        return Result("not_proven", "the writer only loads: set its kv_role to kv_both")

    trial = _Trial(baselines.examinee(writer), baselines.examinee(reader), baselines, on_step)
    try:
        judgement = trial.run()
    except KVMeshError as error:
        trial.result.reason = str(error)
    else:
        trial.result.verdict, trial.result.reason, trial.result.answers_differ = judgement
    return trial.result


class _Trial:
    """The steps of one trial, which fill `result`. They raise `KVMeshError`."""

    def __init__(
        self, writer: Examinee, reader: Examinee, baselines: Baselines, on_step: Callable[[str], None]
    ) -> None:
        self.result = Result()
        self._writer = writer
        self._reader = reader
        self._baselines = baselines
        self._on_step = on_step

    def run(self) -> Judgement:
        quiz = self._baselines.quiz(self._writer, self._reader)
        self.result.document_tokens = len(quiz.document)

        written = self._baselines.of(self._writer, quiz, partial(self._on_step, "prefill and questions on the writer"))
        evidence = self._try_document(quiz, written)
        noise = self._record(evidence)
        judgement = judge(evidence)
        if judgement.differs:
            self.result.untried_paths["decode"] = "the answers about the document differ already"
            return judgement

        self._on_step("a later turn")
        try:
            self.result.turn_shift = self._try_turn(quiz, written.copy.salt)
        except NoHitError as error:
            self.result.untried_paths["decode"] = str(error)
            return _without_turn(judgement, written)

        of_turn = judge_turn(self.result.turn_shift, noise)
        return of_turn if of_turn.differs else judgement

    def _try_document(self, quiz: Quiz, written: Baseline) -> Evidence:
        saved = self._baselines.saved(self._writer, quiz, written.copy)
        if saved.why_no_disk:
            self.result.untried_paths["disk"] = saved.why_no_disk

        own = self._baselines.of(self._reader, quiz, partial(self._on_step, "prefill and questions on the reader"))
        self.result.ttft_prefill_s = own.copy.ttft_s

        self._on_step("transfer, and questions after the hit")
        if moved := self._transfer(saved.chains):
            self.result.transferred_bytes = moved.size_bytes
            self.result.transfer_bytes_per_s = moved.size_bytes / moved.seconds
        if self._writer.replica.shards != self._reader.replica.shards:
            time.sleep(ENGINE_SHARDINGS_S)  # these may be the cluster's first chunks of the writer's size

        hit = self._reader.trace(quiz.document[:-3], written.copy.salt)
        self.result.loaded_tokens = hit.loaded_tokens
        if hit.loaded_tokens < CACHED_SHARE_MIN * len(quiz.document):
            raise NoHitError(
                f"no hit: the reader has loaded {hit.loaded_tokens} of {len(quiz.document)} tokens ({_why(hit)}). See "
                "its log, and kvmesh explain --last 20 on its host"
            )
        self.result.ttft_hit_s = hit.ttft_s

        return Evidence(
            questions=written.questions,
            writer=written.answers,
            reader=own.answers,
            hit=self._reader.answers(quiz.document, written.copy.salt, written.questions),
            without_facts=written.without_facts,
            section_tokens=quiz.shape.section_tokens,
            loaded_tokens=hit.loaded_tokens,
        )

    def _record(self, evidence: Evidence) -> float:
        """Put the figures into the result. Returns the noise."""
        result = self.result
        from_own = partial(distance, evidence.questions, evidence.reader.document)
        result.distance = from_own(evidence.hit)
        result.noise = from_own(evidence.reader.twin)
        result.sensitivity = from_own(evidence.without_facts)

        figures = measure(evidence)
        result.noise_shift = figures.noise
        result.hit_shift = figures.hit
        result.replica_shift = figures.replicas
        result.recall_loss = figures.recall_loss
        return figures.noise

    def _try_turn(self, quiz: Quiz, salt: str) -> float:
        """Have the writer decode across the end of a chunk, and the reader go on from there. Returns their `shift`.

        The writer's answers are those of its decoding, so they owe nothing to a cache. Raises `NoHitError`.
        """
        turn_end = quiz.shape.turn_end
        if turn_end is None:
            raise NoHitError("the context is too short for a later turn")

        lookahead_tokens = quiz.shape.ending_tokens - ENDING_TOKENS
        first = DECODED_TOKENS + lookahead_tokens + 1
        response = self._writer.api.complete(quiz.turn, salt, first + TURN_ANSWERS).answers
        history = quiz.turn + [answer.token_id for answer in response]
        prompts = [history[: len(quiz.turn) + index] for index in range(first, len(response))]

        with self._baselines.agents.client(self._writer.replica.node) as agent:
            chains = transfer.saved_chains(agent, self._writer.replica, prompts[0], salt)
        self._transfer(chains)
        self._load_turn(prompts[0], salt, turn_end)

        answers = [self._reader.api.complete(prompt, salt).answers[0] for prompt in prompts]
        return shift(response[first:], answers)

    def _load_turn(self, prompt: Sequence[int], salt: str, turn_end: int) -> None:
        hit = self._reader.trace(prompt, salt)
        if hit.cached_tokens <= turn_end - DECODED_TOKENS or not hit.loaded_tokens:
            raise NoHitError(f"the reader has loaded nothing of the writer's response ({_why(hit)})")

    def _transfer(self, chains: transfer.Chains) -> transfer.Transfer | None:
        if self._writer.replica.node == self._reader.replica.node:
            return None
        with self._baselines.agents.client(self._reader.replica.node) as agent:
            return transfer.prefetch(agent, chains)


def _without_turn(judgement: Judgement, written: Baseline) -> Judgement:
    if judgement.verdict == "passed" and written.is_reloaded:
        reason = "the writer's own KV cache has not kept the document, so both answers rest on kvmesh: try again"
        return Judgement("not_proven", reason)
    return judgement


def _why(hit: Hit) -> str:
    return ", ".join(hit.miss_reasons) or "no miss reason"
