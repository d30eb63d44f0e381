"""Serves this node's journal: decides when each request of a follower gets its response.

A request for entries is a long poll. It stays open until the journal changes, and the open polls are then answered
together, in a *round*. Rounds are rate-limited. `kvmesh.discovery.journal.publisher` builds the responses.

Sans-IO. `kvmesh.discovery.core` feeds it the events.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from kvmesh.base.errors import ProtocolError
from kvmesh.discovery.alarms import Alarms
from kvmesh.discovery.events import NEVER, Action, Refuse, Reply
from kvmesh.discovery.journal.journal import Journal
from kvmesh.discovery.journal.publisher import Publisher
from kvmesh.discovery.limits import LONG_POLL_S, SLOW_POLL_S
from kvmesh.discovery.messages import Answer, Entries, EntriesRequest, JournalRequest, SlowEntriesRequest
from kvmesh.transport.limits import CALLS_SERVED_MAX, KEY_BYTES

LONG_POLLS_MAX: Final = CALLS_SERVED_MAX // 2
"""The maximum number of long polls that a node holds open, which leaves RPC slots free for pings and snapshots. A poll
beyond the limit is answered immediately, and the follower retries later."""
ANSWER_DELAY_PER_FOLLOWER_S: Final = 0.001
"""After a change, wait this long for each long poll that is open, then answer them all together. New entries collect
meanwhile. Otherwise a busy journal with many followers would answer each of them for each entry."""
ANSWER_DELAY_S_MAX: Final = 0.25
ANSWER_INTERVAL_S: Final = 0.25
"""How often the open long polls are answered while the journal keeps changing. Each response takes CPU time from chunk
transfers on both ends, and every node responds to every other one. With five reading nodes, an interval of 0.02 s cost
a fifth of the transfer time, and 0.1 s still cost a few percent."""
QUICK_ANSWERS: Final = 16
"""The burst size, in responses, of a token bucket that refills in one second. It lets a node with few followers answer
more often than `ANSWER_INTERVAL_S`, so that peers learn of each of several consecutive puts immediately. If the number
of followers exceeds half this value, only `ANSWER_INTERVAL_S` applies."""
FOLLOW_GATHER_ENTRIES: Final = 256
"""A batch of at least this many entries is sent at once, so a follower that is catching up does not wait."""


class JournalServer:
    """Holds followers' long polls open, and rate-limits the responses. Without a journal, it refuses every request.

    `count_followed` returns the number of nodes whose journals this node replicates.
    """

    def __init__(self, journal: Journal | None, count_followed: Callable[[], int]) -> None:
        self.publisher = None if journal is None else Publisher(journal)
        self._journal = journal
        self._count_followed = count_followed

        self._long_polls: dict[int, EntriesRequest] = {}
        """The open long polls by token, oldest first."""
        self._poll_ends = Alarms[int]()
        self._gather_until = NEVER
        """When to answer all long polls with the entries that were collected."""
        self._refilled_at = -NEVER
        """When the token bucket of `QUICK_ANSWERS` is full again."""

    def wake_at(self) -> float:
        """When `tick` is due next."""
        return min(self._poll_ends.next_at(), self._gather_until)

    def serve(self, token: int, request: JournalRequest, now: float) -> list[Action]:
        """Answer a request, or hold it open as a long poll."""
        if self.publisher is None:
            return [Refuse(token, "this process has no journal")]

        try:
            answer = self.publisher.answer(request, now)
        except ProtocolError as error:
            return [Refuse(token, str(error))]

        if isinstance(request, EntriesRequest) and len(self._long_polls) < LONG_POLLS_MAX:
            if answer is None:
                self._hold(token, request, now)
                return []
            round_at = self._next_round_at(request.seq, now)
            if now < round_at and _is_small_batch(answer):
                self._hold(token, request, now)
                self._gather_until = min(self._gather_until, round_at)
                return []

        if answer is None:
            return [Reply(token, self.publisher.nothing_new())]
        self._count_round(now)
        return [Reply(token, answer)]

    def cancel(self, token: int) -> None:
        """Forget a long poll whose follower has stopped waiting."""
        self._long_polls.pop(token, None)
        self._poll_ends.set(token, NEVER)

    def journal_changed(self, now: float) -> None:
        """Schedule answering the open long polls: soon after the first change, then periodically while changes last."""
        if not self._long_polls:
            return

        oldest = next(iter(self._long_polls.values()))
        gathered_at = now + min(ANSWER_DELAY_PER_FOLLOWER_S * len(self._long_polls), ANSWER_DELAY_S_MAX)
        round_at = max(gathered_at, self._next_round_at(oldest.seq, now))
        self._gather_until = min(self._gather_until, round_at)

    def tick(self, now: float) -> list[Action]:
        """Answer all long polls if the batching delay has ended; otherwise answer only those that have timed out."""
        if now < self._gather_until:
            return self._answer(self._poll_ends.due(now), now)

        self._gather_until = NEVER
        self._count_round(now)
        return self.answer_all(now)

    def answer_all(self, now: float) -> list[Action]:
        """Answer every open long poll."""
        return self._answer(list(self._long_polls), now)

    def _hold(self, token: int, request: EntriesRequest, now: float) -> None:
        self._long_polls[token] = request
        timeout_s = SLOW_POLL_S if isinstance(request, SlowEntriesRequest) else LONG_POLL_S
        self._poll_ends.set(token, now + timeout_s)

    def _answer(self, tokens: list[int], now: float) -> list[Action]:
        actions: list[Action] = []
        for token in tokens:
            assert self.publisher is not None
            request = self._long_polls.pop(token)
            self._poll_ends.set(token, NEVER)

            answer = self.publisher.answer(request, now) or self.publisher.nothing_new()
            actions.append(Reply(token, answer))
        return actions

    def _next_round_at(self, seq: int, now: float) -> float:
        """The earliest time at which the rate limit allows sending a follower the entries after `seq`.

        A batch of only evictions is delayed. In a full cache, evictions precede every put, and sending them at once
        would spend the rate-limit token that is needed to announce the put's new chunks.
        """
        if self._journal is not None and self._journal.admitted_seq <= seq:
            return now + ANSWER_INTERVAL_S
        rounds, interval_s = self._bucket()
        return self._refilled_at - (rounds - 1) * interval_s

    def _count_round(self, now: float) -> None:
        rounds, interval_s = self._bucket()
        self._refilled_at = min(max(self._refilled_at, now) + interval_s, now + rounds * interval_s)

    def _bucket(self) -> tuple[int, float]:
        """The token bucket's capacity, and the seconds it takes to refill one token. One token covers answering all
        open long polls once."""
        followers = max(len(self._long_polls), self._count_followed(), 1)  # nodes we follow also follow us
        return max(QUICK_ANSWERS // followers, 1), min(followers / QUICK_ANSWERS, ANSWER_INTERVAL_S)


def _is_small_batch(answer: Answer) -> bool:
    return isinstance(answer, Entries) and len(answer.packed.keys) < FOLLOW_GATHER_ENTRIES * KEY_BYTES
