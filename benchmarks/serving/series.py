"""A series of runs, as their summaries. It can span machines, since it is read from folders and from JSON reports."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec

from benchmarks.serving.results import SYSTEMS, Row, Run, load_runs
from benchmarks.serving.workloads import WORKLOADS


class Series(msgspec.Struct):
    """The part of a JSON report from which the rest is computed."""

    testbed: str
    runs: list[dict[str, Any]]
    """Each run's `Run.summary`."""

    @classmethod
    def of(cls, runs: Sequence[Run]) -> Series:
        """The summaries of runs on one testbed."""
        return cls(str(runs[0].testbed), [run.summary() for run in runs])


def read_series(paths: Sequence[Path]) -> Series:
    """Join folders of results and JSON reports. Of two results for the same run, the later path's counts.

    Raises `ValueError` if a path has no results, or if the testbeds differ.
    """
    parts = [_read(path) for path in paths]
    for path, part in zip(paths, parts, strict=True):
        if part.testbed != parts[0].testbed:
            raise ValueError(f"{path} has other engines than {paths[0]}, or another pace or model")

    rows = {_position(row): row for part in parts for row in part.runs}
    return Series(parts[0].testbed, [rows[position] for position in sorted(rows)])


def _read(path: Path) -> Series:
    if path.is_file():
        try:
            return msgspec.json.decode(path.read_bytes(), type=Series)
        except msgspec.DecodeError as error:
            raise ValueError(f"{path} is not the output of --json: {error}") from None

    runs = load_runs(path)
    if not runs:
        raise ValueError(f"{path} has no results")
    return Series.of(runs)


def _position(row: Row) -> tuple[int, int, int]:
    return [*WORKLOADS].index(row["workload"]), row["seed"], [*SYSTEMS].index(row["system"])
