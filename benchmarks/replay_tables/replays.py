"""Runs ``kvmesh replay`` and caches its results on disk, so that a replay shared by several tables runs only once."""

from __future__ import annotations

import contextlib
import hashlib
import io
import json
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final
from unittest import mock

import msgspec

from kvmesh.agent.store import order
from kvmesh.cli import main as kvmesh
from kvmesh.cli.inputs.traces import read_trace
from kvmesh.tools.replay.model import TracedRequest

type Result = dict[str, Any]
"""The output of ``kvmesh replay --json``."""

COMMON_FLAGS: Final = "--json --seed 1 --model Llama-3.1-70B --prefill-halves-at 0"
CHUNK_TOKENS: Final = {"chat": 512, "coding": 1024}
"""For each trace, the number of prompt tokens that one entry of a request's ``hash_ids`` (one KV chunk) covers."""
BATCH_PROMPT_CHUNKS: Final = 32


class Replays:
    """Runs ``kvmesh replay`` on the trace files in `traces` (name -> path), and caches the results in `folder`.

    The cache key does not cover kvmesh's code, so use a separate folder for each commit.
    """

    def __init__(self, traces: Mapping[str, Path], folder: Path) -> None:
        self._traces = traces
        self._folder = folder
        folder.mkdir(parents=True, exist_ok=True)

    def run(
        self,
        trace: str,
        flags: str,
        *,
        has_batch_tenant: bool = False,
        new_order: Callable[[], order.EvictionOrder] = order.new_order,
    ) -> Result:
        """Run ``kvmesh replay`` on the named trace with the command-line `flags`, or return the cached result.

        `has_batch_tenant` adds a second tenant's requests (`with_batch_tenant`). `new_order` creates the eviction
        policy of each simulated node.
        """
        path = self._traces[trace]
        if has_batch_tenant:
            requests = with_batch_tenant(read_trace(path), CHUNK_TOKENS[trace])
            path = self._folder / "two_tenants.jsonl"
            path.write_bytes(msgspec.json.Encoder().encode_lines(requests))

        all_flags = f"{COMMON_FLAGS} --chunk-tokens {CHUNK_TOKENS[trace]} {flags}"
        inputs = f"{new_order.__name__} {all_flags}\n".encode() + path.read_bytes()
        saved = self._folder / f"{hashlib.sha256(inputs).hexdigest()}.json"
        if not saved.exists():
            print(f"kvmesh replay {path} {all_flags}", file=sys.stderr, flush=True)
            with mock.patch.object(order, "new_order", new_order):
                saved.write_text(_replay(path, all_flags))

        result: Result = json.loads(saved.read_text())
        return result


def with_batch_tenant(requests: list[TracedRequest], chunk_tokens: int) -> list[TracedRequest]:
    """Assign `requests` to the tenant ``interactive``, and add one unique prompt a second from a tenant ``batch``."""
    mixed = [msgspec.structs.replace(request, tenant="interactive") for request in requests]

    arrivals_ms = range(int(requests[0].timestamp), int(requests[-1].timestamp), 1000)
    for index, arrival_ms in enumerate(arrivals_ms):
        hash_ids = list(range(index * BATCH_PROMPT_CHUNKS, (index + 1) * BATCH_PROMPT_CHUNKS))
        tokens = len(hash_ids) * chunk_tokens
        mixed.append(TracedRequest(arrival_ms, input_length=tokens, output_length=1, hash_ids=hash_ids, tenant="batch"))

    return sorted(mixed, key=lambda request: request.timestamp)


def _replay(trace: Path, flags: str) -> str:
    """Run ``kvmesh replay`` in this process, and return its standard output."""
    with contextlib.redirect_stdout(io.StringIO()) as output:
        exit_code = kvmesh(["replay", str(trace), *flags.split()])

    if exit_code:
        raise SystemExit(f"the replay of {trace} failed")
    return output.getvalue()
