"""Tries one pair of engines: the reader answers questions with the writer's KV cache, and then with its own.

The writer's answers are not compared. They may rightly differ, on another GPU; and if they differ because its weights
do, that must not pass for noise. A trial has one request open at a time, and prefills the document three times.
"""

from __future__ import annotations

import random
import secrets
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from kvmesh.answers import transfer
from kvmesh.answers.completions import Completions, Reply
from kvmesh.answers.pairs import Pair, why_unshared
from kvmesh.answers.quiz import Quiz, document_tokens, make_quiz
from kvmesh.answers.replicas import Agents, Replica
from kvmesh.answers.verdict import Answers, NotProvenError, Probabilities, Verdict, distance, judge
from kvmesh.client.cluster import ClusterClient
from kvmesh.limits import ENGINE_SHARDINGS_S
from kvmesh.transport.errors import KVMeshError

if TYPE_CHECKING:
    from kvmesh.protocol.responses.explain import RecentGet

LOADED_SHARE_MIN: Final = 0.5
"""A shorter hit says too little about the document."""
REPORT_WAIT_S = 10.0
REPORT_POLL_S: Final = 0.1
REPORTS_SEARCHED: Final = 1000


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
    """For the last three, see `judge`."""


def try_pair(pair: Pair, agents: Agents, api_key: str, on_step: Callable[[str], None]) -> Result:
    """Run a trial, unless the engines rightly share nothing. `on_step` gets the name of each step that begins."""
    writer, reader = pair
    if reader is None:
        return Result("not_shared", "no other engine serves this model")
    if fields := why_unshared(writer, reader):
        return Result("not_shared", fields)
    if not reader.terms.loads:
        return Result("not_proven", "the reader only saves: set its kv_role to kv_both")

    result = Result()
    try:
        with agents.client(writer.node) as writers_agent, agents.client(reader.node) as readers_agent:
            trial = _Trial(_Side(writer, writers_agent, api_key), _Side(reader, readers_agent, api_key), result)
            trial.run(on_step)
    except KVMeshError as error:
        result.reason = str(error)
    return result


class _Side:
    """An engine and its agent."""

    def __init__(self, replica: Replica, agent: ClusterClient, api_key: str) -> None:
        self.replica = replica
        self.agent = agent
        self.api = Completions(replica, api_key)

    def report_of(self, reply: Reply) -> RecentGet:
        """The connector's report of a request. Unlike ``cached_tokens`` it needs no flag, and names a hit's source."""
        until = time.monotonic() + REPORT_WAIT_S
        while time.monotonic() < until:
            for get in self.agent.last_gets(REPORTS_SEARCHED)["gets"]:
                is_new = get["age_s"] <= time.monotonic() - reply.sent_at
                if is_new and sum((get.get("prompt_tokens") or {}).values()) == reply.prompt_tokens:
                    return get
            time.sleep(REPORT_POLL_S)
        raise NotProvenError(f"{self.replica.node} has no report of the request: is {self.replica.url} its engine?")


class _Trial:
    """The steps of one trial, which fill `result`. They raise `KVMeshError`."""

    def __init__(self, writer: _Side, reader: _Side, result: Result) -> None:
        self._writer = writer
        self._reader = reader
        self._result = result

    def run(self, on_step: Callable[[str], None]) -> None:
        result = self._result

        # This also warms the reader up: its first log probabilities may compile a kernel, which is no part of TTFT.
        on_step("questions without the document")
        quiz = self._make_quiz()
        without_facts = self._answers(quiz.without_facts, quiz)

        on_step("prefill on the writer")
        self._writer.api.complete(quiz.document)

        on_step("transfer")
        self._transfer(quiz)
        if self._writer.replica.shards != self._reader.replica.shards:
            time.sleep(ENGINE_SHARDINGS_S)  # these may be the cluster's first chunks of the writer's size

        on_step("questions after the hit")
        self._load(quiz)
        with_hit = self._answers(quiz.document, quiz)

        on_step("full prefill on the reader")
        salt, result.ttft_prefill_s = self._prefill(quiz.document[:-1])
        reference = self._answers(quiz.document, quiz, salt)
        result.distance = distance(reference, with_hit)

        # A prefill in two parts rounds differently, as it would in other batches.
        on_step("second prefill, for the noise")
        salt, _ = self._prefill(quiz.document[: len(quiz.document) * 3 // 7])
        self._reader.api.complete(quiz.document, salt)
        result.noise = distance(reference, self._answers(quiz.document, quiz, salt))
        result.sensitivity = distance(reference, without_facts)

        result.verdict, result.reason = judge(result.distance, result.noise, result.sensitivity)

    def _make_quiz(self) -> Quiz:
        contexts = []
        for side in (self._writer, self._reader):
            contexts.append(side.api.context_tokens())
            side.api.check_awake()

        tokens = document_tokens(self._writer.replica.space.chunk_tokens, min(filter(None, contexts), default=None))
        self._result.document_tokens = tokens
        return make_quiz(tokens, self._reader.api.tokenize, random.SystemRandom())

    def _transfer(self, quiz: Quiz) -> None:
        chains = transfer.saved_chains(self._writer.agent, self._writer.replica, quiz.document)
        if self._writer.replica.node == self._reader.replica.node:
            return

        moved = transfer.prefetch(self._reader.agent, chains)
        self._result.transferred_bytes = moved.size_bytes
        self._result.transfer_bytes_per_s = moved.size_bytes / moved.seconds

    def _load(self, quiz: Quiz) -> None:
        """Have the reader load the document. Reports are found by a prompt's length, so this one has its own."""
        reply = self._reader.api.complete(quiz.document[:-2])
        report = self._reader.report_of(reply)

        sources = report.get("prompt_tokens") or {}
        loaded = sum(sources.get(source, 0) for source in ("memory", "disk", "peer"))
        if reply.cached_tokens is not None:
            loaded = min(loaded, reply.cached_tokens)
        self._result.loaded_tokens = loaded

        if loaded < LOADED_SHARE_MIN * len(quiz.document):
            reasons = ", ".join(dict.fromkeys(miss["reason"] for miss in report["misses"])) or "no miss reason"
            raise NotProvenError(
                f"no hit: the reader has loaded {loaded} of {len(quiz.document)} tokens ({reasons}). See its log, and "
                "kvmesh explain --last 20 on its host"
            )
        self._result.ttft_hit_s = reply.ttft_s

    def _prefill(self, prompt: Sequence[int]) -> tuple[str, float]:
        """Have the reader prefill a prompt under a fresh salt. Returns that salt, and the TTFT."""
        salt = f"kvmesh-doctor-{secrets.token_hex(16)}"
        reply = self._reader.api.complete(prompt, salt)

        sources = self._reader.report_of(reply).get("prompt_tokens") or {}
        cached = reply.cached_tokens or len(prompt) - sources.get("computed", 0)
        if cached:
            raise NotProvenError(
                f"the full prefill had a hit of {cached} tokens: the engine, or a proxy before it, ignores cache_salt"
            )
        return salt, reply.ttft_s

    def _answers(self, document: list[int], quiz: Quiz, salt: str = "") -> Answers:
        """The reader's replies to the questions. The quiz's own document must be cached, or each would prefill it."""

        def answer(question: list[int]) -> Probabilities:
            reply = self._ask(document + question, salt)
            if document is quiz.document and self._cached_tokens(reply) < LOADED_SHARE_MIN * len(document):
                raise NotProvenError("the reader has evicted the document between two questions: try again")
            return reply.probabilities

        return [[answer(question) for question in group] for group in quiz.questions]

    def _ask(self, prompt: Sequence[int], salt: str) -> Reply:
        reply = self._reader.api.complete(prompt, salt)
        if not reply.probabilities:
            raise NotProvenError("the reader returns no log probabilities")
        return reply

    def _cached_tokens(self, reply: Reply) -> int:
        if reply.cached_tokens is not None:
            return reply.cached_tokens

        sources = self._reader.report_of(reply).get("prompt_tokens") or {}
        return reply.prompt_tokens - sources.get("computed", 0)
