"""Turns one's own traffic into requests for the simulator: routers' traces, and logged requests. No I/O."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import count, islice
from math import ceil

import msgspec

from kvmesh.limits import CHUNK_TOKENS_DEFAULT
from kvmesh.prompts.body import Body, first_prompt
from kvmesh.prompts.content import CHARS_PER_TOKEN, estimated_tokens
from kvmesh.prompts.gateway_logs import Logged
from kvmesh.prompts.hashes import hashes_of
from kvmesh.prompts.trace_format import ID_BITS, VERSION, TraceLine, ids_of_text
from kvmesh.replay.hints import next_turns
from kvmesh.replay.model import RecordedRequest
from kvmesh.transport.errors import SettingsError


def line_of(logged: Logged, timestamp: float) -> TraceLine:
    """The line that a router would record for a logged request, without an engine's report. Raises `SettingsError`."""
    request = logged.request or {}
    try:
        body = msgspec.convert(request, Body)
        scope = msgspec.json.encode([logged.path, request.get("cache_salt")])
        hashes = hashes_of(body, scope)
    except (msgspec.ValidationError, UnicodeError, RecursionError, TypeError, AttributeError) as error:
        raise SettingsError(f"{logged.where} is not a valid request: {error}") from None

    if hashes is None:  # shorter than a chunk
        tokens = estimated_tokens(first_prompt(body.prompt) or body.messages or body.input)
        hash_ids = []
    else:
        tokens = hashes.size_bytes // CHARS_PER_TOKEN
        hash_ids = ids_of_text(hashes, CHUNK_TOKENS_DEFAULT, b"")

    return TraceLine(
        kvmesh_trace=VERSION,
        timestamp=timestamp,
        model=body.model or "",
        input_length=max(tokens, 1),
        output_length=logged.output_tokens,
        chunk_tokens=CHUNK_TOKENS_DEFAULT,
        estimated=True,
        hash_ids=hash_ids,
    )


def requests_of(lines: Sequence[TraceLine], chunk_tokens: int) -> list[RecordedRequest]:
    """The requests in order of arrival, with an id for each `chunk_tokens`, which no line's chunks may exceed."""
    requests = [
        RecordedRequest(line.timestamp, line.input_length, line.output_length, _resampled(line, chunk_tokens))
        for line in sorted(lines, key=lambda line: line.timestamp)
    ]
    _add_responses(requests, chunk_tokens)
    return requests


def _resampled(line: TraceLine, chunk_tokens: int) -> list[int]:
    """A line's ids for larger chunks. An id stands for a whole prefix, so those in between can be left out."""
    if chunk_tokens == line.chunk_tokens:
        return line.hash_ids

    ends = range(chunk_tokens, len(line.hash_ids) * line.chunk_tokens + 1, chunk_tokens)
    return [line.hash_ids[ceil(end / line.chunk_tokens) - 1] for end in ends]


def _add_responses(requests: Sequence[RecordedRequest], chunk_tokens: int) -> None:
    """Name the chunks that each response completes. A next turn that is long enough is assumed to repeat them."""
    unused_ids = count(1 << ID_BITS)
    turns = next_turns(requests, chunk_tokens)

    for index, request in enumerate(requests):
        start = request.input_length // chunk_tokens
        end = (request.input_length + request.output_length) // chunk_tokens
        if index in turns:
            request.response_ids = requests[turns[index]].hash_ids[start:end]
        else:
            request.response_ids = list(islice(unused_ids, end - start))
