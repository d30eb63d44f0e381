"""Tries many pairs, a few at a time, and finds the engines that are to blame for those that differ.

A pair that differs does not show whether its writer or its reader is the odd one. So in a second round, with a new
document, each of the two meets an engine of a pair that agrees.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Final, NamedTuple

from kvmesh.tools.answers.baselines import Baselines
from kvmesh.tools.answers.pairs import Pair, why_unshared
from kvmesh.tools.answers.replicas import Agents, Replica
from kvmesh.tools.answers.threads import run_in_threads
from kvmesh.tools.answers.trial import Result, try_pair

PAIRS_AT_ONCE: Final = 8


class Row(NamedTuple):
    """A pair that has been tried."""

    pair: Pair
    result: Result


type OnStep = Callable[[int, int, Pair, str], None]
"""Gets a pair's number from 1 on, the number of pairs, the pair, and the name of the step that it begins."""


def try_pairs(pairs: Sequence[Pair], agents: Agents, api_key: str, on_step: OnStep) -> list[Row]:
    """One round of trials."""
    baselines = Baselines(agents, api_key)
    jobs = [
        partial(try_pair, pair, baselines, partial(on_step, number, len(pairs), pair))
        for number, pair in enumerate(pairs, 1)
    ]
    return list(map(Row, pairs, run_in_threads(jobs, PAIRS_AT_ONCE)))


def cross_checks(rows: Sequence[Row]) -> list[Pair]:
    """The pairs of the second round: for each writer and each reader in doubt, one with an engine that is not."""
    agreeing = [row.pair for row in rows if row.result.answers_differ is False]
    differing = [row.pair for row in rows if row.result.answers_differ]
    writers = [writer for writer, _ in agreeing]
    readers = [reader for _, reader in agreeing if reader is not None]

    checks = []
    for number, (writer, reader) in enumerate(differing):
        if writer not in writers:
            checks += _first_shared(Pair(writer, other) for other in _rotated(readers, number))
        if reader not in readers:
            checks += _first_shared(Pair(other, reader) for other in _rotated(writers, number))
    return [pair for pair in dict.fromkeys(checks) if pair not in differing]


def odd_replicas(rows: Sequence[Row]) -> list[Replica]:
    """The engines that differ from a partner which agrees with others, and that agree with none in the same role."""
    agreeing = [row.pair for row in rows if row.result.answers_differ is False]
    writers = {writer for writer, _ in agreeing}
    readers = {reader for _, reader in agreeing}

    odd = []
    for writer, reader in (row.pair for row in rows if row.result.answers_differ):
        if reader in readers and writer not in writers:
            odd.append(writer)
        elif reader is not None and writer in writers and reader not in readers:
            odd.append(reader)
    return list(dict.fromkeys(odd))


def _first_shared(pairs: Iterator[Pair]) -> list[Pair]:
    for writer, reader in pairs:
        if reader is not None and reader is not writer and not why_unshared(writer, reader):
            return [Pair(writer, reader)]
    return []


def _rotated(replicas: list[Replica], steps: int) -> list[Replica]:
    """Spreads the second round over the fleet."""
    start = steps % max(len(replicas), 1)
    return replicas[start:] + replicas[:start]
