"""Turns the lines of routers' traces and of logs into requests for the simulator. No I/O."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import count, islice
from math import ceil

from kvmesh.prompts.trace_format import ID_BITS, TraceLine
from kvmesh.tools.replay.hints import next_turns
from kvmesh.tools.replay.model import RecordedRequest


def requests_of(lines: Sequence[TraceLine], chunk_tokens: int) -> list[RecordedRequest]:
    """The requests in order of arrival, with an id for each `chunk_tokens`, which no line's chunks may exceed."""
    requests = [
        RecordedRequest(line.timestamp, line.input_length, line.output_length, _resampled(line, chunk_tokens))
        for line in sorted(lines, key=lambda line: line.timestamp)
    ]
    _add_responses(requests, chunk_tokens)
    return requests


def _resampled(line: TraceLine, chunk_tokens: int) -> Sequence[int]:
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
