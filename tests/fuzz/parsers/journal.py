"""A follower of a journal, whose node sends wrong and damaged answers.

The cluster index stays within its limit, and its totals stay true. When the node has restarted and answers honestly,
the replica becomes equal to its journal: no answer does lasting harm.
"""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Iterator
from pathlib import Path

import msgspec

from kvmesh.base.errors import ProtocolError
from kvmesh.discovery.events import CallAnswered, CallFailed, TimerFired
from kvmesh.discovery.head import Head
from kvmesh.discovery.journal.follower import FOLLOW_RETRY_S_MAX
from kvmesh.discovery.messages import Answer, decode_answer
from kvmesh.discovery.packing import ADMIT, DESCRIBE, EVICT, HELD, TIERS, EntryHeader, PackedEntries, pack
from kvmesh.transport.codec import encode
from tests.discovery.support import OTHER_SPACE, SIZE, SPACE, Pair, key

from .choices import Case, Choices
from .values import typed

KEYS = [key(number, first=number % 2) for number in range(8)]
SPACES = [SPACE, OTHER_SPACE]
STEPS_MAX = 24


@contextlib.contextmanager
def open_cases(_folder: Path) -> Iterator[list[Case]]:
    yield [journal_answers]


def journal_answers(choices: Choices) -> str:
    entries_max = choices.of((100, 3))
    pair = Pair(ring_entries=6, batch_entries=4, page_entries=2, entries_max=entries_max)

    for _ in range(choices.below(STEPS_MAX)):
        choices.some(lambda: _change_journal(choices, pair), most=choices.of((1, 8)))
        pair.now += 2 * FOLLOW_RETRY_S_MAX
        pair.feed(TimerFired())
        pair.announce_head()
        if pair.requests:
            _answer(choices, pair)
        _check_index(pair, entries_max)

    outcome = "malformed" if pair.follower.counters.malformed else "accepted"
    if pair.table.epoch == pair.epoch:  # an answer with a later epoch means a restart, which the follower must believe
        _check_recovery(pair)
    return outcome


def _change_journal(choices: Choices, pair: Pair) -> None:
    number = choices.below(len(KEYS))
    match choices.of(("admit", "admit", "evict", "describe")):
        case "admit":
            pair.journal.admit(KEYS[number], SPACES[number % 2], SIZE, choices.of(TIERS))
        case "evict":
            pair.journal.evict(KEYS[number], choices.of(TIERS))
        case "describe":
            pair.journal.describe(choices.of(SPACES), bytes([number]))


def _answer(choices: Choices, pair: Pair) -> None:
    request = pair.requests.pop()
    answer = pair.answer_to(request) or pair.publisher.nothing_new()
    if choices.one_in(2):
        answer = _changed(choices, answer)

    try:
        event = CallAnswered(request.tag, decode_answer(choices.maybe_damaged(encode(answer), 6)))
    except ProtocolError:
        event = CallFailed(request.tag)
    pair.feed(event)


def _changed(choices: Choices, answer: Answer) -> Answer:
    """`answer` with one field changed, or an answer of any type."""
    head = Head.from_bytes(answer.head)
    wrong_head = dataclasses.replace(head, **{choices.of(("seq", "count")): choices.of((0, 1, 9, 2**64 - 1))})
    known = {
        "head": [wrong_head.to_bytes(), answer.head],
        "packed": [_packed(choices)],
        "resume_after": [b"", *KEYS, *SPACES],
        "namespace_ids": [SPACE, SPACE + OTHER_SPACE, OTHER_SPACE + SPACE],
    }
    if choices.one_in(4):
        return typed(choices, Answer, known)

    field = choices.of(answer.__struct_fields__)
    other = typed(choices, type(answer), known)
    return msgspec.structs.replace(answer, **{field: getattr(other, field)})


def _packed(choices: Choices) -> PackedEntries:
    def entry() -> tuple[EntryHeader, bytes]:
        kind = choices.of((ADMIT, HELD, EVICT, DESCRIBE))
        tiers = choices.of((2, 1, 4, 7, 0))
        return EntryHeader(kind, tiers, choices.of(SPACES), choices.of((SIZE, 0, 1))), choices.of(KEYS)

    return pack(choices.some(entry, most=3))


def _check_index(pair: Pair, entries_max: int) -> None:
    held = dict(pair.table.holdings.items())
    assert pair.map.entries == len(held) <= entries_max
    assert all(pair.map.has("a", chunk_key) == (chunk_key in held) for chunk_key in KEYS)

    pair.map.summary()
    pair.map.described()


def _check_recovery(pair: Pair) -> None:
    pair.requests.clear()
    pair.restart()
    pair.fill(3)
    pair.announce_head()
    pair.settle()

    assert pair.is_equal(), "the replica differs from an honest journal"
    assert pair.map.entries == pair.map.chunks_by_node(SPACE)["a"] == 3, "the totals keep something of a wrong answer"
