"""*Late labels*: those that a chunk got after it was stored, so that its copies on other agents may lack them.

A purge finds such copies by the keys in this table. `label_delivery` sends them to all agents, in numbered *rounds*. An
agent that has missed a round is a *laggard*, and the keys stay until it has confirmed them or is gone. If the table
overflows first, the laggard has *lost* labels: when it is back, it marks its chunks as of unknown owner.

Runs on the agent's event loop, and does no I/O.
"""

from __future__ import annotations

import itertools
import math
import time
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Iterable, Iterator
from typing import Final

import msgspec

from kvmesh.turns import in_turns

LABELLED_MAX: Final = 600_000
"""The most (label, key) pairs that wait for laggards, at about 150 bytes each. Releases up to 0.5.0 saved 500,000."""
KEPT_SHARE: Final = 7 / 8
"""An overflow drops the oldest rounds until this share is left."""
KEYS_AT_ONCE: Final = 8192
LABELS_AT_ONCE: Final = 64
ANYBODY: Final = ""
"""The laggard that stands for the unknown agents while this one does not see the whole cluster."""


class Labelled(msgspec.Struct, tag="label", omit_defaults=True):
    """A label and the chunks that have it. The empty label stands for `UNKNOWN`."""

    label: str
    keys: list[bytes]
    round: int = 0
    """The round in which all but the laggards have confirmed it; 0 if it has yet to be sent."""


class Laggard(msgspec.Struct, tag="laggard", frozen=True, omit_defaults=True):
    """An agent that lacks the late labels from the round `since` on."""

    name: str
    since: int
    has_lost: bool = False
    has_disks: bool = False
    known: tuple[str, ...] = ()
    """For `ANYBODY`: the agents that it does not stand for. Each has confirmed, or is a laggard itself."""
    slot: str = ""
    """The number of the slot that it had then. The slot's later agents lack those rounds too."""


class LateLabels:
    """The late labels that one agent answers for."""

    def __init__(self) -> None:
        self.by_label: dict[str, dict[bytes, int]] = {}
        """The round of each key."""
        self.laggards: dict[str, Laggard] = {}
        self._pairs = 0
        self._pairs_by_round: Counter[int] = Counter()
        self._open_round = int(time.time())
        """Rounds follow the wall clock, only so that those of a drained peer sort among this agent's by their age."""
        self._unsent: dict[int, defaultdict[str, list[bytes]]] = {}
        self._has_taken_over = False
        """Sent rounds have arrived, perhaps for further laggards, since it was decided which rounds to drop."""

    def __len__(self) -> int:
        return self._pairs

    def add(self, label: str, keys: Iterable[bytes], sent_round: int = 0) -> list[bytes]:
        """Enter keys for the next round, or as sent in `sent_round`. Returns those that were not in so late a round."""
        self._open_round = max(self._open_round, sent_round + 1)
        self._has_taken_over |= sent_round > 0
        number = sent_round or self._open_round
        rounds = self.by_label.get(label, {})
        new = [bytes(key) for key in dict.fromkeys(keys) if rounds.get(key, 0) < number]
        if not new:
            return new

        self._uncount(rounds[key] for key in new if key in rounds)
        self._pairs += len(new)
        self._pairs_by_round[number] += len(new)
        self.by_label.setdefault(label, rounds).update(dict.fromkeys(new, number))
        if not sent_round:
            self._unsent.setdefault(number, defaultdict(list))[label] += new
        return new

    def add_laggard(self, laggard: Laggard) -> None:
        """Record that an agent lacks some rounds, beside those that it is known to lack."""
        earlier = self.laggards.get(laggard.name, laggard)
        self.laggards[laggard.name] = Laggard(
            laggard.name,
            since=min(earlier.since, laggard.since),
            has_lost=earlier.has_lost or laggard.has_lost,
            has_disks=earlier.has_disks or laggard.has_disks,
            known=tuple(sorted(set(earlier.known).intersection(laggard.known))),
            slot=earlier.slot or laggard.slot,
        )

    def forget(self, label: str | None) -> None:
        """Drop a label whose chunks were purged on all agents. None: all chunks were purged."""
        for name in list(self.by_label) if label is None else [label]:
            self._uncount(self.by_label.pop(name, {}).values())
            for unsent in self._unsent.values():
                unsent.pop(name, None)

        if label is None:
            self.laggards.clear()

    def close_round(self) -> list[int]:
        """Begin a new round. Returns the earlier ones that have yet to be sent."""
        self._open_round = max(self._open_round + 1, int(time.time()))
        return list(self._unsent)

    def unsent(self, rounds: Iterable[int]) -> list[Labelled]:
        """The labels of these rounds."""
        return [Labelled(label, keys) for number in rounds for label, keys in self._unsent[number].items()]

    def sent(self, rounds: Iterable[int]) -> None:
        """Record that all but the laggards have confirmed these rounds."""
        for number in rounds:
            del self._unsent[number]

    async def since(self, first_round: int) -> list[Labelled]:
        """What a laggard lacks."""
        pieces = [
            Labelled(label, [key for key in keys if rounds.get(key, 0) >= first_round])
            async for label, rounds, keys in self._pieces()
        ]
        return [piece for piece in pieces if piece.keys]

    async def prune(self) -> int:
        """Drop the rounds that no laggard lacks. Returns how many pairs that were."""
        needed = min((laggard.since for laggard in self.laggards.values()), default=math.inf)
        return await self._drop({number for number in self._sent_rounds() if number < needed})

    async def trim(self) -> int:
        """Drop the oldest rounds if the table has overflowed. Returns how many pairs that were."""
        pairs = len(self)
        if pairs <= LABELLED_MAX:
            return 0

        dropped = set()
        for number in sorted(self._sent_rounds()):
            if pairs > KEPT_SHARE * LABELLED_MAX:
                pairs -= self._pairs_by_round[number]
                dropped.add(number)

        last_dropped = max(dropped, default=0)
        for laggard in list(self.laggards.values()):
            if laggard.since <= last_dropped:
                self.add_laggard(msgspec.structs.replace(laggard, has_lost=True))
        return await self._drop(dropped)

    def facts(self) -> Iterator[Labelled]:
        """A snapshot. Another thread may iterate over it, which does most of the work."""
        by_label = {label: rounds.copy() for label, rounds in self.by_label.items()}
        unsent = set(self._unsent)
        return (
            Labelled(label, list(keys), 0 if number in unsent else number)
            for label, rounds in by_label.items()
            for number, keys in itertools.groupby(rounds, rounds.__getitem__)
        )

    def _sent_rounds(self) -> set[int]:
        return self._pairs_by_round.keys() - self._unsent.keys()

    async def _drop(self, numbers: set[int]) -> int:
        if not numbers:
            return 0

        dropped = 0
        self._has_taken_over = False
        async for label, rounds, keys in self._pieces():
            if self._has_taken_over:
                break

            ended = [rounds.pop(key) for key in keys if rounds.get(key) in numbers]
            dropped += len(ended)
            self._uncount(ended)
            if not rounds:
                del self.by_label[label]
        return dropped

    async def _pieces(self) -> AsyncIterator[tuple[str, dict[bytes, int], Iterable[bytes]]]:
        """The table in pieces, between which the event loop runs."""
        async for labels in in_turns(list(self.by_label), LABELS_AT_ONCE):
            for label in labels:
                rounds = self.by_label.get(label, {})
                async for keys in in_turns(list(rounds), KEYS_AT_ONCE):
                    if self.by_label.get(label) is rounds:
                        yield label, rounds, keys

    def _uncount(self, numbers: Iterable[int]) -> None:
        for number, count in Counter(numbers).items():
            self._pairs -= count
            self._pairs_by_round[number] -= count
            if not self._pairs_by_round[number]:
                del self._pairs_by_round[number]


def in_pages(facts: Iterable[Labelled], keys_max: int) -> Iterator[list[Labelled]]:
    """Divide labels into messages of at most about `keys_max` keys."""
    page: list[Labelled] = []
    room = keys_max
    for fact in facts:
        for start in range(0, len(fact.keys), keys_max):
            keys = fact.keys[start : start + keys_max]
            if page and len(keys) > room:
                yield page
                page = []
                room = keys_max

            page.append(Labelled(fact.label, keys, fact.round))
            room -= len(keys) + 1 + len(fact.label) // 8  # a character takes up to six bytes in JSON
    if page:
        yield page
