"""Reads the trace of ``kvmesh replay``. Published traces have the same field names and other units, so this says where
a trace does not fit what was assumed."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import msgspec

from kvmesh.cli.files import json_items, read_text
from kvmesh.cli.output import human_age
from kvmesh.replay.replay import TracedRequest
from kvmesh.transport.errors import SettingsError

FORM: Final = "a trace is JSON lines with timestamp, input_length, output_length and hash_ids, which name prefixes"
FITTING_SHARE_MIN: Final = 0.9
REQUESTS_PER_S_MAX: Final = 500
"""A trace with more is more likely in seconds."""
EPOCH_S: Final = (1e9, 1e10)


def read_trace(path: Path) -> list[TracedRequest]:
    """The requests of a trace, sorted by their time. Exports write whole numbers as 27.0. Raises `SettingsError` with
    the number of an invalid line."""
    text, requests = read_text(path, "TRACE"), []
    if text.strip() and not text.lstrip().startswith(("{", "[")):
        is_csv = any(mark in text.lstrip().partition("\n")[0] for mark in ",;\t")
        raise SettingsError(f"TRACE {path}, line 1, is {'CSV' if is_csv else 'not JSON'}: {FORM}")
    for where, item in json_items(text, f"TRACE {path}"):
        try:
            requests.append(msgspec.convert(item, TracedRequest, strict=False))
        except msgspec.ValidationError as error:
            raise SettingsError(f"{where}: {error}; {FORM}") from None
    if not requests:
        raise SettingsError(f"TRACE {path} has no requests")
    return sorted(requests, key=lambda request: request.timestamp)


def fits(requests: Sequence[TracedRequest], chunk_tokens: int) -> bool:
    """Whether the lengths agree with the numbers of ids, with or without an id for a partial chunk."""
    fitting = sum(abs(one.input_length / chunk_tokens - len(one.hash_ids)) <= 1 for one in requests)
    return fitting >= FITTING_SHARE_MIN * len(requests)


def tokens_per_id(requests: Sequence[TracedRequest]) -> int | None:
    """As the lengths show it; None if no size fits."""
    median = statistics.median(one.input_length / len(one.hash_ids) for one in requests)
    sizes = sorted((1 << power for power in range(17)), key=lambda size: abs(size - median))
    return next((size for size in (*sizes[:2], max(round(median), 1)) if fits(requests, size)), None)


def chain_ids(requests: Sequence[TracedRequest]) -> bool:
    """If an id stands for a block alone, and not for the prefix up to it, replace the ids. Returns whether so."""
    parents: dict[int, int] = {}
    pairs = (pair for one in requests for pair in zip(one.hash_ids, (-1, *one.hash_ids), strict=False))
    if all(parents.setdefault(own, parent) == parent for own, parent in pairs):
        return False
    chained: dict[tuple[int, int], int] = {}
    for request in requests:
        parent = -1
        for index, own in enumerate(request.hash_ids):
            parent = request.hash_ids[index] = chained.setdefault((parent, own), len(chained))
    return True


def separate_tenants(requests: Sequence[TracedRequest]) -> None:
    """If requests name tenants, make these names text, and give each tenant ids of its own: tenants share no chunk."""
    if any(request.tenant is not None for request in requests):
        ids: dict[tuple[str, int], int] = {}
        for request in requests:
            request.tenant = "" if request.tenant is None else str(request.tenant)
            request.hash_ids = [ids.setdefault((request.tenant, own), len(ids)) for own in request.hash_ids]


def doubt_of_milliseconds(requests: Sequence[TracedRequest]) -> str:
    """Why the timestamps may be seconds. Empty if nothing says so."""
    first, span_s = requests[0].timestamp, (requests[-1].timestamp - requests[0].timestamp) / 1000
    if EPOCH_S[0] < first < EPOCH_S[1]:
        return "the timestamps look like Unix times in seconds"
    if span_s and len(requests) >= 100 and len(requests) / span_s > REQUESTS_PER_S_MAX:
        return f"with timestamps in milliseconds, {len(requests):,} requests arrive in {human_age(span_s)}"
    return ""
