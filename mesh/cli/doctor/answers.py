"""``kvmesh doctor --answers``: runs the trials of `kvmesh.answers`, and shows their progress and results."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any, Final, NamedTuple

from kvmesh.answers.pairs import Pair, default_pairs, named_pair
from kvmesh.answers.replicas import Agents, Replica
from kvmesh.answers.trial import Result, try_pair
from kvmesh.answers.verdict import Verdict
from kvmesh.cli.output import Column, human_duration, print_json, print_line, print_note, print_table, wrapped
from kvmesh.cli.warm import API_KEY
from kvmesh.client.cluster import ClusterClient
from kvmesh.client.controller_client import ControllerClient
from kvmesh.wording import counted

EXIT_CODES: Final[dict[Verdict, int]] = {"passed": 0, "failed": 1, "not_proven": 2}


class _Row(NamedTuple):
    pair: Pair
    result: Result


def check_answers(entry: ClusterClient, key_file: Path | None, named: Sequence[str], *, as_json: bool) -> int:
    """Try the `named` pairs, or else the default ones. Returns the exit code."""
    agents = Agents(entry, lambda address: ControllerClient(address, key_file))
    replicas, untried = agents.replicas()
    if named:
        pairs = [named_pair(text, replicas, untried) for text in named]
        untried = []
    else:
        pairs = list(default_pairs(replicas))

    rows = [_run(number, pair, len(pairs), agents) for number, pair in enumerate(pairs, 1)]
    verdict, summary = _summary(rows, untried)
    if as_json:
        print_json({"verdict": verdict, "summary": summary, "pairs": list(map(_document, rows)), "untried": untried})
    else:
        _print_rows(rows, untried, summary)
    return EXIT_CODES[verdict]


def _run(number: int, pair: Pair, total: int, agents: Agents) -> _Row:
    def show(step: str) -> None:
        print_note(f"pair {number} of {total}, {_name(pair.writer)} to {_name(pair.reader)}: {step}")

    return _Row(pair, try_pair(pair, agents, os.environ.get(API_KEY, ""), show))


def _summary(rows: Sequence[_Row], untried: Sequence[str]) -> tuple[Verdict, str]:
    counts = Counter(row.result.verdict for row in rows)
    if counts["failed"]:
        return "failed", f"FAILED: sharing changes the answers of {counted(counts['failed'], 'pair')}"

    passed = counted(counts["passed"], "pair")
    if counts["not_proven"] or untried:
        return "not_proven", f"not proven: {passed} passed, and the rest could not be checked"
    if not counts["passed"]:
        return "not_proven", "not proven: this needs two running engines that share a model. See kvmesh nodes"
    return "passed", f"{passed} passed: sharing works, and changes answers no more than rounding"


def _document(row: _Row) -> dict[str, Any]:
    def engine(replica: Replica | None) -> dict[str, Any] | None:
        if replica is None:
            return None
        return {name: getattr(replica, name) for name in ("node", "url", "rank", "gpu", "shards")}

    writer, reader = row.pair
    return {"model": writer.model, "writer": engine(writer), "reader": engine(reader), **asdict(row.result)}


def _print_rows(rows: Sequence[_Row], untried: Sequence[str], summary: str) -> None:
    columns: list[Column[_Row]] = [
        Column("writer", lambda row: _name(row.pair.writer), name=True),
        Column("reader", lambda row: _name(row.pair.reader), name=True),
        Column("tokens", lambda row: _number(row.result.loaded_tokens, ","), number=True),
        Column("GB/s", lambda row: _number(row.result.transfer_bytes_per_s, ".3g", unit=1e9), number=True),
        Column("TTFT hit", lambda row: human_duration(row.result.ttft_hit_s), number=True),
        Column("no hit", lambda row: human_duration(row.result.ttft_prefill_s), number=True),
        Column("distance", lambda row: _number(row.result.distance, ".3f"), number=True, wide=True),
        Column("noise", lambda row: _number(row.result.noise, ".3f"), number=True, wide=True),
        Column("verdict", lambda row: row.result.verdict.replace("_", " ")),
    ]
    for model in dict.fromkeys(row.pair.writer.model for row in rows):
        _print_wrapped(f"model {model}")
        print_table(columns, [row for row in rows if row.pair.writer.model == model])
        print_line("")

    for row in rows:
        if row.result.reason:
            _print_wrapped(f"{' to '.join(map(str, filter(None, row.pair)))}: {row.result.reason}")
    for sentence in [*untried, summary]:
        _print_wrapped(sentence)


def _print_wrapped(sentence: str) -> None:
    print_line("\n".join(wrapped(sentence)))


def _name(replica: Replica | None) -> str:
    if replica is None:
        return "-"

    shards = f"TP{replica.shards}" if replica.shards > 1 else ""
    return " ".join(filter(None, (replica.node, replica.gpu, shards)))


def _number(value: float | None, style: str, unit: float | None = None) -> str:
    if value is None:
        return "-"
    return format(value / unit if unit else value, style)
