"""A router's load accounting for one engine, which estimates how long a new prompt would wait there.

The router knows its own requests immediately, but not those of other routers and direct clients. The engine's load
report covers all requests, but is up to a second old. So each estimate is the router's own current load plus the
foreign load: the reported load minus the router's own load at the time of the report. No I/O, no clock.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from math import inf
from typing import Final

from kvmesh.node.scoring.gpu_cache import GpuCache
from kvmesh.node.scoring.node_load import NodeLoad
from kvmesh.node.scoring.prompt import ChunkedPrompt
from kvmesh.node.scoring.score import Candidate, Interleaving, PrefillAhead, interleaving_of

ENDED_KEPT_S: Final = 5.0
"""How long an ended request is remembered, since a report may still include it."""
LATE_SHARE: Final = 0.25
"""Until its first token arrives, a streaming request is assumed to have at least this fraction of its prefill left,
even if that token is overdue."""
LATE_STREAMS_MIN: Final = 3
"""This many streaming requests with an overdue first token indicate that the engine is queueing. A single one may just
be waiting for its image to load or its grammar to compile."""
DECODE_S_ASSUMED: Final = 2.0
DECODE_NEW_SHARE: Final = 0.05
PROMPTS_SHARE: Final = 0.95
"""The fraction of an engine's KV cache that holds prompts. The rest goes to responses and partly filled blocks."""
CACHE_TOKENS_ASSUMED: Final = 1 << 20
CACHE_TOKENS_MAX: Final = 1 << 25


PAUSE_S_MAX: Final = 20.0
"""A session counts as active for this long after a response."""
CACHE_SHARE_MIN: Final = 1 / 32
"""A prompt that takes less of the KV cache is not tracked: the number of open requests balances those well."""
SESSIONS_MAX: Final = 64
SHARED_SHARE: Final = 0.75
"""A prompt continues a session if it repeats this share of its last prompt. Clients may rewrite the end."""


@dataclass(eq=False, slots=True)
class Turn:
    """The last request of a session. The chunk `key` at `index` identifies the session."""

    index: int
    key: bytes
    tokens: int
    active_until: float = inf

    def is_continued_by(self, prompt: ChunkedPrompt) -> bool:
        """Whether the prompt belongs to the same session."""
        return self.index < len(prompt.keys) and prompt.keys[self.index] == self.key

    def end(self, now: float, *, is_served: bool) -> None:
        """Record the end of the request. After a failure, the session continues on another engine."""
        self.active_until = now + PAUSE_S_MAX if is_served else now


class ActiveSessions:
    """The long sessions that one engine is serving, including those that are between two turns. It knows only this
    router's requests.

    Open requests alone hide an engine's load: an agent's session is back after a tool call of a few seconds. If more
    sessions gather on an engine than its KV cache holds, their turns wait for blocks and reload their prefixes, and
    moving one away then takes a fetch of seconds. No I/O, no clock.
    """

    def __init__(self) -> None:
        self._turns: deque[Turn] = deque(maxlen=SESSIONS_MAX)

    def begin(self, prompt: ChunkedPrompt, cache_tokens: float, now: float) -> Turn | None:
        """Record a request, which replaces its session's previous one. None if it is not tracked."""
        if not prompt.keys or prompt.tokens < CACHE_SHARE_MIN * cache_tokens:
            return None

        index = int(SHARED_SHARE * (len(prompt.keys) - 1))
        turn = Turn(index, prompt.keys[index], prompt.tokens)
        self._turns = deque([*self._others(prompt, now), turn], SESSIONS_MAX)
        return turn

    def tokens_beside(self, prompt: ChunkedPrompt, now: float) -> int:
        """The prompt tokens of the active sessions, without the one that `prompt` continues."""
        return sum(turn.tokens for turn in self._others(prompt, now))

    def _others(self, prompt: ChunkedPrompt, now: float) -> list[Turn]:
        return [turn for turn in self._turns if now < turn.active_until and not turn.is_continued_by(prompt)]


@dataclass(eq=False, slots=True)
class SentRequest:
    """One request at one engine."""

    prompt: ChunkedPrompt
    prefill_s: float
    is_stream: bool
    """The response is streamed, so the router sees its first token. If not, that token is assumed at `due_at`."""
    sequences: int = 1
    """See `InferenceRequest`. An engine counts each as an open request."""
    sent_at: float = 0.0
    due_at: float = 0.0
    begun_at: float = inf
    ended_at: float = inf
    turn: Turn | None = None
    """Set by the account if the request belongs to a long session."""

    def prefill_left_s(self, now: float) -> float:
        """The prefill time that the request still needs before its first token."""
        if now >= self.begun_at:
            return 0.0

        left_s_min = LATE_SHARE * self.prefill_s if self.is_stream else 0.0
        return min(max(self.due_at - now, left_s_min), self.prefill_s)


class EngineAccount:
    """Tracks the requests and the load of one engine.

    `has_cache`: the engine has its own GPU prefix cache. Only simulated engines of `replay` may have none.
    """

    def __init__(self, *, has_cache: bool = True) -> None:
        self.open: dict[SentRequest, None] = {}
        """This router's open requests, the oldest first."""
        self._open_sequences = 0
        self.gpu = GpuCache()
        self._sessions = ActiveSessions()
        self._has_cache = has_cache
        self._ended: deque[SentRequest] = deque()

        self._load = NodeLoad()
        self._reported: list[SentRequest] = []
        """This router's requests that the last report includes."""
        self._reported_sequences = 0
        self._reported_prefill_s = 0.0
        self._was_prefilling = False
        """Whether a reported request had no output yet. If it was overdue, `_reported_prefill_s` may still be 0."""
        self._foreign_tokens = 0.0
        """The tokens of KV cache that other clients' requests occupy."""

        self._rate = inf
        self._slowdown = 0.0
        self._decode_s = DECODE_S_ASSUMED
        """A moving average of the time from a request's first token to its end."""
        self._decoded = 0

    def add(self, request: SentRequest, now: float) -> None:
        """Record a request that is sent."""
        request.due_at = now + self._prefill_wait_s(now) + request.prefill_s
        request.sent_at = now
        self.open[request] = None
        self._open_sequences += request.sequences
        self._add_to_gpu(request.prompt)
        self._track_session(request)

    def replace_prompt(self, request: SentRequest, prompt: ChunkedPrompt) -> None:
        """Replace a request's expected keys by those that the engine has reported. The request may have ended."""
        if request not in self.open:
            self.add_cached(prompt)
            return

        self._add_to_gpu(prompt)
        self.gpu.end(request.prompt, is_cached=False)
        request.prompt = prompt
        self._track_session(request)

    def add_cached(self, prompt: ChunkedPrompt) -> None:
        """Record that the engine has just served this prompt, perhaps for another router."""
        self._add_to_gpu(prompt)
        self.gpu.end(prompt, is_cached=True)

    def end(self, request: SentRequest, now: float) -> None:
        """Record the end of a request, successful or not."""
        del self.open[request]
        self._open_sequences -= request.sequences
        request.ended_at = now
        self.gpu.end(request.prompt, is_cached=self._has_cache and request.begun_at <= now)
        if request.prompt.keys:  # requests that wait for KV blocks take these at once
            self.gpu.evict(self._own_cache_tokens, request.prompt.chunk_tokens)

        if request.turn is not None:
            request.turn.end(now, is_served=request.begun_at <= now)

        self._ended.append(request)
        while self._ended[0].ended_at < now - ENDED_KEPT_S:
            self._ended.popleft()

        if request.begun_at <= now:
            first_token_at = request.begun_at if request.is_stream else request.due_at
            decode_s = max(now - first_token_at, 0.0)
            self._decoded += 1
            self._decode_s += max(DECODE_NEW_SHARE, 1 / self._decoded) * (decode_s - self._decode_s)

    def end_overdue(self, now: float) -> None:
        """Treat requests whose first token is overdue as served, and end them. For callers that never see responses."""
        for request in [sent for sent in self.open if sent.due_at <= now]:
            request.begun_at = request.due_at
            self.end(request, request.due_at)

    def correct(self, load: NodeLoad, prefill_tokens_per_s: float, slowdown: float = 0.0) -> None:
        """Apply the engine's latest report, and its `PrefillCost`. Call this before reading an estimate."""
        self._rate = prefill_tokens_per_s
        self._slowdown = slowdown
        if load is self._load:
            return

        self._load = load
        reported_at = load.reported_at
        self._reported = [sent for sent in (*self._ended, *self.open) if sent.sent_at <= reported_at < sent.ended_at]
        self._reported_sequences = sum(sent.sequences for sent in self._reported)
        self._reported_prefill_s = sum(sent.prefill_left_s(reported_at) for sent in self._reported)
        self._was_prefilling = any(sent.prefill_s and sent.begun_at > reported_at for sent in self._reported)

        used_tokens = (load.report.blocks - load.report.free_blocks) * load.report.block_tokens
        self._foreign_tokens = max(used_tokens, 0) * self._foreign_requests / max(load.open_requests, 1)

    @property
    def requests(self) -> float:
        """The number of open requests from all clients, per data-parallel rank."""
        return self._open_sequences / self._load.ranks + self._foreign_requests

    def wait_s(self, now: float, prompt: ChunkedPrompt | None = None) -> float:
        """The time until the engine would begin to prefill one more prompt."""
        block_wait_s = 0.0 if prompt is None else self._block_wait_s(prompt)
        return max(self._prefill_wait_s(now) + block_wait_s, self._slot_wait_s(now))

    def awaits(self, key: bytes) -> bool:
        """Whether the chunk may still be awaiting prefill: open requests contain it, but none has produced output."""
        if key not in self.gpu.used:
            return False

        has_output = [request.begun_at < inf for request in self.open if key in request.prompt.keys]
        return bool(has_output) and not any(has_output)

    def candidate(self, node: str, prompt: ChunkedPrompt, now: float) -> Candidate:
        """The engine as a candidate for `NodeSelector`."""
        cached_chunks = self.gpu.cached_chunks(prompt.keys)
        return Candidate(
            node,
            self.wait_s(now, prompt) * self._rate,
            self._rate,
            self._load.paths,
            self.requests,
            assumed_chunks=cached_chunks,
            gpu_chunks=cached_chunks if self._has_cache else None,
            slowdown=self._slowdown,
            interleaving=self._interleaving(prompt, now),
            crowding=self._sessions.tokens_beside(prompt, now) / (self._cache_tokens or inf),
            total_bytes_per_s=self._load.total_bytes_per_s,
        )

    def _interleaving(self, prompt: ChunkedPrompt, now: float) -> Interleaving | None:
        """The delay from sharing engine steps with other prefills; None if the prompt must queue behind them.

        The result is also None if the prompt would wait for a batch slot or for KV blocks, because the prefills ahead
        of it may be holding those.
        """
        report = self._load.report
        if not report.prefill_slice_tokens or self._load.ranks > 1:
            return None
        if self._block_wait_s(prompt) or self._slot_wait_s(now):
            return None

        def token_s(position: int) -> float:
            return (1 + self._slowdown * position) / self._rate

        own = [(request.prefill_left_s(now), request.prompt.tokens) for request in self.open if request.begun_at > now]
        ahead = [PrefillAhead(left_s, token_s(tokens)) for left_s, tokens in own if left_s]

        # The report does not say how many of the other clients' requests are prefilling, so they count as one.
        foreign_s = self._prefill_wait_s(now) - sum(left_s for left_s, _ in own)
        if self._foreign_requests and foreign_s > 0:
            ahead.append(PrefillAhead(foreign_s, token_s(report.queue_position)))

        return interleaving_of(report, ahead, self.requests) if ahead else None

    def _track_session(self, request: SentRequest) -> None:
        if request.turn is not None:  # its prompt was a guess
            request.turn.end(request.sent_at, is_served=False)
        request.turn = self._sessions.begin(request.prompt, self._cache_tokens or inf, request.sent_at)

    def _add_to_gpu(self, prompt: ChunkedPrompt) -> None:
        self.gpu.add(prompt, self._own_cache_tokens)

    @property
    def _own_cache_tokens(self) -> float:
        """The part of the engine's KV cache that other clients' requests leave."""
        return (self._cache_tokens or CACHE_TOKENS_ASSUMED) - self._foreign_tokens

    @property
    def _cache_tokens(self) -> float:
        """The capacity of the engine's KV cache for prompts, in tokens; 0 if unknown."""
        report = self._load.report
        return min(PROMPTS_SHARE * report.blocks * report.block_tokens * self._load.ranks, CACHE_TOKENS_MAX)

    def _block_wait_s(self, prompt: ChunkedPrompt) -> float:
        """The time until enough requests have ended for the prompt to fit into the KV cache.

        Assumes that a full cache is freed once per average decode duration.
        """
        used = self.gpu.used_tokens + self._foreign_tokens
        capacity = self._cache_tokens
        if not capacity or not used:
            return 0.0

        excess = used + self.gpu.needed_tokens(prompt) - capacity
        if excess <= 0:
            return 0.0
        return self._decode_s * (excess + used / max(self.requests, 1) / 2) / capacity

    @property
    def _foreign_requests(self) -> float:
        return max(self._load.open_requests - self._reported_sequences / self._load.ranks, 0.0)

    def _prefill_wait_s(self, now: float) -> float:
        own_s = sum(sent.prefill_left_s(now) for sent in self.open if sent.begun_at > now) / self._load.ranks
        is_all_ours = self._was_prefilling and not self._foreign_requests
        if is_all_ours and all(sent.begun_at <= now for sent in self._reported):
            return own_s  # the reported queue held only our requests, and all have finished prefill since

        reported_s = self._load.queue_work(self._slowdown) / self._rate
        return own_s + max(reported_s - self._reported_prefill_s / self._load.ranks, 0.0)

    def _slot_wait_s(self, now: float) -> float:
        report = self._load.report
        if not report.slots:
            late = [now - sent.due_at for sent in self.open if sent.is_stream and sent.begun_at > now]
            return late[LATE_STREAMS_MIN - 1] if len(late) >= LATE_STREAMS_MIN else 0.0

        ahead = self.requests - report.slots + 1
        if ahead <= 0:
            return 0.0
        return max(report.oldest_wait_s, self._decode_s * ahead / report.slots)
