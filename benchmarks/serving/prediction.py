"""Predicts a run's prefilled tokens with the simulator ``kvmesh replay``, from the router's recorded request trace."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks.serving.testbed import (
    DISK_TOKENS,
    REFERENCE_DISK_BYTES_PER_S,
    REFERENCE_TOKEN_BYTES,
    Profile,
    Testbed,
)

WARM_UP_GAP_MS = 10_000
"""The spacing of warm-up requests in the trace for ``kvmesh replay``.

The benchmark speeds up prefill during its warm-up, so at their recorded times these requests would queue in the replay.
"""
SETTLING_MS = 60_000


def cluster_flags(testbed: Testbed, profile: Profile, *, has_disks: bool) -> list[str]:
    """The ``kvmesh replay`` flags that describe the full-size cluster which the scaled-down testbed simulates."""
    timing = testbed.timing(profile)
    values = {
        "nodes": testbed.engines,
        "kv-bytes-per-token": REFERENCE_TOKEN_BYTES,
        "memory": profile.host_tokens * REFERENCE_TOKEN_BYTES,
        "disk": f"{DISK_TOKENS * REFERENCE_TOKEN_BYTES >> 30}GiB" if has_disks else 0,
        "disk-rate": REFERENCE_DISK_BYTES_PER_S / 1e9,
        "link": testbed.link_bits_per_s(profile, is_encrypted=True) * testbed.shrink_factor(profile) / 1e9,
        "prefill": 1 / timing["first_token_s"],
        "prefill-halves-at": round(1 / timing["slowdown"]),
        "output-token-ms": 1000 * timing["step_s"],
    }
    return [f"--{name}={value}" for name, value in values.items()]


def predicted_computed_tokens(trace: Path, requests: int, flags: Sequence[str]) -> int:
    """How many prompt tokens ``kvmesh replay`` prefills for the last `requests` requests of the trace.

    The earlier requests only warm the simulated caches.
    """
    lines = sorted(map(json.loads, trace.read_text().splitlines()), key=lambda line: line["timestamp"])
    warm_up = lines[:-requests]

    ends_ms = lines[-requests]["timestamp"] - SETTLING_MS
    for age, line in enumerate(reversed(warm_up)):
        line["timestamp"] = ends_ms - age * WARM_UP_GAP_MS
    return round(_computed_tokens(lines, flags) - _computed_tokens(warm_up, flags))


def _computed_tokens(lines: Sequence[dict[str, Any]], flags: Sequence[str]) -> float:
    command = [sys.executable, "-m", "kvmesh.cli", "replay", "-", "--json", *flags]
    text = "".join(f"{json.dumps(line)}\n" for line in lines)
    replayed = subprocess.run(command, input=text, capture_output=True, text=True, check=True)

    hit_rate: float = json.loads(replayed.stdout)["hit_rate"]
    return (1 - hit_rate) * sum(int(line["input_length"]) for line in lines)
