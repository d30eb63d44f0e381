"""Chooses what ``kvmesh replay`` simulates: the requests of one model. Notes each guess."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

from kvmesh.base.errors import SettingsError
from kvmesh.cli.inputs import traces
from kvmesh.cli.inputs.trace_files import TraceFiles, size_of
from kvmesh.cli.output.printing import counted, print_note
from kvmesh.cli.output.progress import Progress
from kvmesh.prompts.content import CHARS_PER_TOKEN
from kvmesh.prompts.trace_format import TraceLine
from kvmesh.tools.replay.defaults import TRACE_CHUNK_TOKENS
from kvmesh.tools.replay.model import TracedRequest
from kvmesh.tools.replay.recorded import requests_of

MODELS_SHOWN_MAX: Final = 5


class Workload(NamedTuple):
    """The requests of one model, in order of arrival, with timestamps in milliseconds."""

    requests: Sequence[TracedRequest]
    chunk_tokens: int
    model: str = ""
    token_bytes: int = 0
    """This and `model` are empty unless the files have them."""


def read_workload(
    paths: Sequence[Path], model: str | None, chunk_tokens: int | None, time_unit: str | None
) -> Workload:
    """Read the files. The other arguments are flags, and None if they were not given. Raises `SettingsError`."""
    if time_unit not in (None, "ms", "s"):
        raise SettingsError(f"--time-unit {time_unit!r}: use ms or s")
    unit_ms = 1000 if time_unit == "s" else 1

    with Progress("reading", size_of(paths)) as progress:
        files = TraceFiles(paths, unit_ms, progress.advance)
    for remark, count in files.remarks.items():
        print_note(f"{remark}: {count:,}")

    if files.recorded:
        workload = _recorded(files.recorded, model, chunk_tokens)
    else:
        workload = _published(files.published, chunk_tokens, unit_ms)

    if time_unit is None and (doubt := traces.doubt_of_milliseconds(workload.requests)):
        print_note(f"{doubt}: if they are seconds, pass --time-unit s")
    return workload


def _recorded(lines: list[TraceLine], wanted: str | None, chunk_tokens: int | None) -> Workload:
    model = _chosen_model(lines, wanted)
    lines = [line for line in lines if line.model in (model, "")]

    recorded_tokens = max(line.chunk_tokens for line in lines)
    if chunk_tokens is not None and chunk_tokens < recorded_tokens:
        raise SettingsError(f"--chunk-tokens {chunk_tokens}: use at least the trace's {recorded_tokens}, or omit it")
    chunk_tokens = chunk_tokens or recorded_tokens

    estimated = sum(line.estimated for line in lines if line.hash_ids)
    if estimated:
        print_note(
            f"the tokens of {counted(estimated, 'prompt')} are estimated, at {CHARS_PER_TOKEN} bytes of text each"
        )
    unhashed = sum(line.input_length >= 2 * chunk_tokens for line in lines if not line.hash_ids)
    if unhashed:
        print_note(f"prompts without hashes, such as batches and stored responses, count as misses: {unhashed:,}")

    sizes = Counter(line.kv_bytes_per_token for line in lines if line.kv_bytes_per_token)
    if len(sizes) > 1:
        print_note(f"the engines store from {min(sizes):,} to {max(sizes):,} bytes per token: the most common counts")
    token_bytes = max(sizes, key=sizes.__getitem__, default=0)
    return Workload(requests_of(lines, chunk_tokens), chunk_tokens, model, token_bytes)


def _chosen_model(lines: list[TraceLine], wanted: str | None) -> str:
    """The `wanted` model if the trace has it, or else the one with the most prompt tokens."""
    tokens = Counter[str]()
    for line in lines:
        if line.model:
            tokens[line.model] += line.input_length
    if wanted is not None and wanted in tokens:
        return wanted

    busiest, *others = [model for model, _ in tokens.most_common(MODELS_SHOWN_MAX)] or [""]
    if others:
        print_note(
            f"the trace has {len(tokens):,} models: replaying {busiest}, with {tokens[busiest] / tokens.total():.0%} "
            f"of the prompt tokens; --model selects another, such as {', '.join(others)}"
        )
    return busiest


def _published(requests: list[TracedRequest], given_tokens: int | None, unit_ms: int) -> Workload:
    chunk_tokens = given_tokens or TRACE_CHUNK_TOKENS
    if not traces.fits(requests, chunk_tokens):
        inferred = traces.tokens_per_id(requests)
        misfit = f"input_length does not fit ids of {chunk_tokens} tokens"
        if inferred is None:
            print_note(f"{misfit}, nor any other size: check --chunk-tokens")
        elif given_tokens:
            print_note(f"{misfit}; it would fit --chunk-tokens {inferred}")
        else:
            print_note(f"{misfit}: using --chunk-tokens {inferred}, which --capacity-chunks and --disk count too")
            chunk_tokens = inferred

    traces.separate_tenants(requests)
    if traces.chain_ids(requests):
        print_note("the same hash id occurs after different prefixes, so ids are chained with their prefix")

    for request in requests:
        request.timestamp *= unit_ms
    return Workload(requests, chunk_tokens)
