"""One engine under test. Its agent's reports show where the KV cache of each request has come from.

Methods raise `KVMeshError`. Thread-safe.
"""

from __future__ import annotations

import secrets
import threading
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from kvmesh.tools.answers.completions import Completions, Reply
from kvmesh.tools.answers.errors import NotProvenError
from kvmesh.tools.answers.questions import Answer, Question
from kvmesh.tools.answers.replicas import Agents, Replica

if TYPE_CHECKING:
    from kvmesh.protocol.responses.explain import RecentGet

CACHED_SHARE_MIN: Final = 0.5
"""A shorter hit says too little about the document."""
REPORT_WAIT_S = 10.0
REPORT_POLL_S: Final = 0.05
REPORTS_SEARCHED: Final = 1000


class Copy(NamedTuple):
    """One engine's prefill of the document. Its own ``cache_salt`` keeps it apart from all others."""

    salt: str
    ttft_s: float


class Hit(NamedTuple):
    """The sources of one prompt's KV cache."""

    cached_tokens: int
    loaded_tokens: int
    """Those that came through kvmesh, and not from the engine's own prefix cache."""
    miss_reasons: list[str]
    ttft_s: float


class Examinee:
    """`node_lock` is shared by all engines of a node, whose reports can be told apart only by their time and length."""

    def __init__(self, replica: Replica, agents: Agents, api_key: str, node_lock: threading.Lock) -> None:
        self.replica = replica
        self.api = Completions(replica, api_key)
        self._agents = agents
        self._node_lock = node_lock

    def prefill(self, document: Sequence[int]) -> Copy:
        """Have the engine prefill the document under a fresh salt."""
        salt = f"kvmesh-doctor-{secrets.token_hex(16)}"
        warm_up = document[:2]  # the first log probabilities may compile a kernel, which is no part of TTFT
        self.api.complete(warm_up, salt)

        hit = self.trace(document[:-1], salt)
        if hit.cached_tokens > len(warm_up):
            raise NotProvenError(
                f"the full prefill on {self.replica} had a hit of {hit.cached_tokens} tokens: the engine, or a proxy "
                "before it, ignores cache_salt"
            )
        return Copy(salt, hit.ttft_s)

    def trace(self, prompt: Sequence[int], salt: str) -> Hit:
        """Send a prompt whose length no question has, and find the sources of its KV cache."""
        with self._node_lock:
            reply = self.api.complete(prompt, salt)
            report = self._report_of(reply)

        sources = report["prompt_tokens"] or {}
        cached = len(prompt) - sources.get("computed", 0) if reply.cached_tokens is None else reply.cached_tokens
        loaded = sum(sources.get(source, 0) for source in ("memory", "disk", "peer"))
        reasons = list(dict.fromkeys(miss["reason"] for miss in report["misses"]))
        return Hit(cached, min(loaded, cached), reasons, reply.seconds)

    def answers(self, document: list[int], salt: str, questions: Sequence[Question]) -> list[Answer]:
        """The answers to these questions about a cached document."""
        return [self.answer(document, salt, question) for question in questions]

    def answer(self, document: list[int], salt: str, question: Question) -> Answer:
        """The answer to a question about a document that must be cached, or the engine would use its own prefill."""
        reply = self.api.complete(document + question.tokens, salt)

        cached = reply.cached_tokens
        if cached is None:
            sources = self._report_of(reply)["prompt_tokens"] or {}
            cached = reply.prompt_tokens - sources.get("computed", 0)
        if cached < CACHED_SHARE_MIN * len(document):
            raise NotProvenError(f"{self.replica} has evicted the document between two questions: try again")
        return reply.answers[0]

    def _report_of(self, reply: Reply) -> RecentGet:
        """The connector's report of a request. Unlike ``cached_tokens`` it needs no flag, and names a hit's source."""
        until = time.monotonic() + REPORT_WAIT_S
        with self._agents.client(self.replica.node) as agent:
            while time.monotonic() < until:
                for get in agent.last_gets(REPORTS_SEARCHED)["gets"]:
                    is_new = get["age_s"] <= time.monotonic() - reply.sent_at
                    if is_new and sum((get["prompt_tokens"] or {}).values()) == reply.prompt_tokens:
                        return get
                time.sleep(REPORT_POLL_S)
        raise NotProvenError(f"{self.replica.node} has no report of the request: is {self.replica.url} its engine?")
