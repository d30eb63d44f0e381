"""``kvmesh doctor --answers``: runs the trials of `kvmesh.tools.answers`, and shows their progress and results."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple
from urllib.parse import urlsplit

from kvmesh.base.wording import counted, listed
from kvmesh.cli.flags.options import API_KEY
from kvmesh.cli.output.printing import Column, human_duration, print_json, print_line, print_note, print_table, wrapped
from kvmesh.client.cluster import ClusterClient
from kvmesh.client.controller_client import ControllerClient
from kvmesh.tools.answers.pairs import Pair, default_pairs, named_pair, not_reading
from kvmesh.tools.answers.replicas import Agents, Replica
from kvmesh.tools.answers.rounds import Row, cross_checks, odd_replicas, try_pairs
from kvmesh.tools.answers.verdict import Verdict

EXIT_CODES: Final[dict[Verdict, int]] = {"passed": 0, "failed": 1, "not_proven": 2}
PATH_NAMES: Final = {"disk": "chunks from a disk", "decode": "chunks saved while decoding"}
NEVER_TRIED: Final = ("LoRA adapters", "images", "tails", "handovers", "cache nodes")


class _Report(NamedTuple):
    rows: list[Row]
    untried: list[str]
    """The engines that should have been tried, and could not."""
    left_out: list[str]
    """The engines that have not read by design."""
    odd: list[Replica]


def check_answers(
    open_entry: Callable[[], ClusterClient], key_file: Path | None, named: Sequence[str], *, as_json: bool
) -> int:
    """Try the `named` pairs, or else all engines. Returns the exit code."""
    agents = Agents(open_entry, lambda address: ControllerClient(address, key_file))
    api_key = os.environ.get(API_KEY, "")
    report = _try_named(named, agents, api_key) if named else _try_all(agents, api_key)

    verdict, summary = _summary(report)
    if as_json:
        print_json({"verdict": verdict, "summary": summary, **_document(report)})
    else:
        _print_report(report, summary)
    return EXIT_CODES[verdict]


def _try_all(agents: Agents, api_key: str) -> _Report:
    census = agents.census()
    pairs = list(default_pairs(census.replicas))

    rows = try_pairs(pairs, agents, api_key, partial(_show_step, "pair"))
    rows += try_pairs(cross_checks(rows), agents, api_key, partial(_show_step, "cross-check"))
    return _Report(rows, census.untried, census.left_out + not_reading(census.replicas, pairs), odd_replicas(rows))


def _try_named(named: Sequence[str], agents: Agents, api_key: str) -> _Report:
    census = agents.census()
    obstacles = census.untried + census.left_out
    pairs = list(dict.fromkeys(named_pair(text, census.replicas, obstacles) for text in named))

    rows = try_pairs(pairs, agents, api_key, partial(_show_step, "pair"))
    tried = {replica for pair in pairs for replica in pair}
    others = [str(replica) for replica in census.replicas if replica not in tried]
    left_out = [f"--pair does not name {listed(others)}"] if others else []
    return _Report(rows, [], obstacles + left_out, odd_replicas(rows))


def _show_step(noun: str, number: int, total: int, pair: Pair, step: str) -> None:
    print_note(f"{noun} {number} of {total}, {_name(pair.writer)} to {_name(pair.reader)}: {step}")


def _summary(report: _Report) -> tuple[Verdict, str]:
    counts = Counter(row.result.verdict for row in report.rows)
    odd = f". Unlike the others: {listed(list(map(str, report.odd)))}" if report.odd else ""
    if counts["failed"]:
        return "failed", f"FAILED: sharing changes the answers of {counted(counts['failed'], 'pair')}{odd}"

    passed = counted(counts["passed"], "pair")
    if counts["not_proven"] or report.untried:
        return "not_proven", f"not proven: {passed} passed, and the rest could not be checked{odd}"
    if not counts["passed"]:
        return "not_proven", "not proven: this needs two running engines that share a model. See kvmesh nodes"

    readers = counted(len({row.pair.reader for row in report.rows if row.result.verdict == "passed"}), "engine")
    return "passed", f"{passed} passed: on the {readers} that read, a hit changes answers no more than rounding"


def _document(report: _Report) -> dict[str, Any]:
    def engine(replica: Replica | None) -> dict[str, Any] | None:
        if replica is None:
            return None
        return {name: getattr(replica, name) for name in ("node", "url", "rank", "gpu", "shards")}

    pairs = [
        {"model": writer.model, "writer": engine(writer), "reader": engine(reader), **asdict(result)}
        for (writer, reader), result in report.rows
    ]
    return {
        "pairs": pairs,
        "untried": report.untried,
        "left_out": report.left_out,
        "odd": list(map(engine, report.odd)),
        "never_tried": NEVER_TRIED,
    }


def _print_report(report: _Report, summary: str) -> None:
    columns: list[Column[Row]] = [
        Column("writer", lambda row: _name(row.pair.writer), name=True),
        Column("reader", lambda row: _name(row.pair.reader), name=True),
        Column("tokens", lambda row: _number(row.result.loaded_tokens, ","), number=True),
        Column("GB/s", lambda row: _number(row.result.transfer_bytes_per_s, ".3g", unit=1e9), number=True),
        Column("TTFT hit", lambda row: human_duration(row.result.ttft_hit_s), number=True),
        Column("no hit", lambda row: human_duration(row.result.ttft_prefill_s), number=True),
        Column("shift", lambda row: _number(row.result.hit_shift, ".2f"), number=True, wide=True),
        Column("noise", lambda row: _number(row.result.noise_shift, ".2f"), number=True, wide=True),
        Column("verdict", lambda row: row.result.verdict.replace("_", " ")),
    ]
    for model in dict.fromkeys(row.pair.writer.model for row in report.rows):
        _print_wrapped(f"model {model}")
        print_table(columns, [row for row in report.rows if row.pair.writer.model == model])
        print_line("")

    for row in report.rows:
        if row.result.reason:
            _print_wrapped(f"{' to '.join(map(str, filter(None, row.pair)))}: {row.result.reason}")

    left_out = [f"left out: {sentence}" for sentence in report.left_out]
    for sentence in [*report.untried, *left_out, *_untried_paths(report.rows), summary]:
        _print_wrapped(sentence)


def _untried_paths(rows: Sequence[Row]) -> Iterator[str]:
    counts = Counter(path for row in rows for path in row.result.untried_paths.items())
    for (path, why), count in counts.items():
        yield f"not tried in {counted(count, 'pair')}: {PATH_NAMES[path]} ({why})"
    if any(row.result.answers_differ is not None for row in rows):
        yield f"never tried: {', '.join(NEVER_TRIED)}"


def _print_wrapped(sentence: str) -> None:
    print_line("\n".join(wrapped(sentence)))


def _name(replica: Replica | None) -> str:
    if replica is None:
        return "-"

    port = urlsplit(replica.url).port
    node = f"{replica.node}:{port}" if replica.has_neighbours and port else replica.node
    rank = f"DP{replica.rank}" if replica.rank else ""
    shards = f"TP{replica.shards}" if replica.shards > 1 else ""
    return " ".join(filter(None, (node, rank, replica.gpu, shards)))


def _number(value: float | None, style: str, unit: float | None = None) -> str:
    if value is None:
        return "-"
    return format(value / unit if unit else value, style)
