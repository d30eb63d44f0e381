"""Searches the highest request rate at which a system keeps its p90 TTFT under a limit. Pure functions.

Requests arrive as a Poisson process. The rate rises in fixed steps until a run misses the limit, or falls until one
meets it, and the result is interpolated between those two runs.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any, Final

SWEPT: Final = {"chat": 0.55, "agent": 1.3}
"""Each with its first rate, as a share of the system's throughput with a fixed number of requests in flight."""
TTFT_LIMIT_MS: Final = 500.0
RATE_STEP: Final = 1.25
RUNS_MAX: Final = 8

Row = Mapping[str, Any]
"""See `Run.summary`."""


def meets_limit(row: Row) -> bool:
    """Whether all requests of a run succeeded, with a p90 TTFT within the limit."""
    return not row["skipped"] and not row["failed"] and bool(row["ttft_p90_ms"] <= TTFT_LIMIT_MS)


def next_rate(rows: Sequence[Row], first_rate: float) -> float | None:
    """The rate to try after the runs `rows`, which are in the order of their making. None: the search has ended."""
    if not rows:
        return round(first_rate, 1)
    if len(rows) >= RUNS_MAX or len(set(map(meets_limit, rows))) > 1:
        return None
    return round(float(rows[-1]["rate"]) * RATE_STEP ** (1 if meets_limit(rows[-1]) else -1), 1)


def bracket(rows: Sequence[Row]) -> tuple[Row, Row] | None:
    """The fastest run that met the limit below the slowest one that missed it, and that one."""
    missed = min((row for row in rows if not meets_limit(row)), key=lambda row: row["rate"], default=None)
    met = [row for row in rows if missed is not None and row["rate"] < missed["rate"]]
    return (max(met, key=lambda row: row["rate"]), missed) if met and missed is not None else None


def rate_within_limit(met: Row, missed: Row) -> float:
    """Where p90 TTFT crosses the limit, if its logarithm is linear between two runs."""
    if missed["skipped"] or missed["failed"]:
        return float(met["rate"])
    share = math.log(TTFT_LIMIT_MS / met["ttft_p90_ms"]) / math.log(missed["ttft_p90_ms"] / met["ttft_p90_ms"])
    return float(met["rate"] + share * (missed["rate"] - met["rate"]))
