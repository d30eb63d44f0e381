"""Checks traces in Mooncake's format.

Published traces share their field names but differ in units, so this module detects where a trace does not match the
assumed block size, id scheme or time unit.
"""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from kvmesh.cli.inputs.trace_files import EPOCH_S, TraceFiles
from kvmesh.cli.output.printing import human_age
from kvmesh.tools.replay.model import TracedRequest

FITTING_SHARE_MIN: Final = 0.9
REQUESTS_PER_S_MAX: Final = 500
"""At a higher request rate, the timestamps are more likely seconds than milliseconds."""


def read_trace(path: Path) -> list[TracedRequest]:
    """The requests of a trace in Mooncake's format, sorted by timestamp. Raises `SettingsError`."""
    return TraceFiles([path]).published


def fits(requests: Sequence[TracedRequest], chunk_tokens: int) -> bool:
    """Whether `chunk_tokens` tokens per hash id is consistent with the `input_length` of most requests.

    A trailing partial chunk may or may not have an id.
    """
    fitting = sum(abs(request.input_length / chunk_tokens - len(request.hash_ids)) <= 1 for request in requests)
    return fitting >= FITTING_SHARE_MIN * len(requests)


def tokens_per_id(requests: Sequence[TracedRequest]) -> int | None:
    """The tokens per hash id, inferred from the prompt lengths; None if no size fits."""
    median = statistics.median(request.input_length / len(request.hash_ids) for request in requests)
    sizes = sorted((1 << power for power in range(17)), key=lambda size: abs(size - median))
    return next((size for size in (*sizes[:2], max(round(median), 1)) if fits(requests, size)), None)


def chain_ids(requests: Sequence[TracedRequest]) -> bool:
    """If ids identify single blocks, replace them by ids of whole prefixes. Returns whether they were replaced."""
    parents: dict[int, int] = {}
    pairs = (pair for request in requests for pair in zip(request.hash_ids, (-1, *request.hash_ids), strict=False))
    if all(parents.setdefault(hash_id, parent) == parent for hash_id, parent in pairs):
        return False

    chained: dict[tuple[int, int], int] = {}
    for request in requests:
        parent = -1
        hash_ids = []
        for hash_id in request.hash_ids:
            parent = chained.setdefault((parent, hash_id), len(chained))
            hash_ids.append(parent)
        request.hash_ids = hash_ids
    return True


def separate_tenants(requests: Sequence[TracedRequest]) -> None:
    """If the trace has tenants, convert their names to strings and renumber hash ids so that tenants share no chunk."""
    if any(request.tenant is not None for request in requests):
        ids: dict[tuple[str, int], int] = {}
        for request in requests:
            request.tenant = "" if request.tenant is None else str(request.tenant)
            request.hash_ids = [ids.setdefault((request.tenant, hash_id), len(ids)) for hash_id in request.hash_ids]


def doubt_of_milliseconds(requests: Sequence[TracedRequest]) -> str:
    """A reason to suspect that the timestamps are in seconds rather than milliseconds; empty if there is none."""
    first = requests[0].timestamp
    span_s = (requests[-1].timestamp - first) / 1000
    if EPOCH_S[0] < first < EPOCH_S[1]:
        return "the timestamps look like Unix times in seconds"
    if first < EPOCH_S[0] and span_s and len(requests) >= 100 and len(requests) / span_s > REQUESTS_PER_S_MAX:
        return f"with timestamps in milliseconds, {len(requests):,} requests arrive in {human_age(span_s)}"
    return ""
