"""Turns logged requests and whole conversations into the lines that a router would record. No I/O.

Lengths are estimated from the text. A conversation is hashed once, and its turns share one array of ids, so it takes
time and memory in proportion to its length.
"""

from __future__ import annotations

from array import array
from collections.abc import Sequence
from itertools import groupby
from statistics import fmean
from typing import NamedTuple

import msgspec

from kvmesh.base.errors import SettingsError
from kvmesh.base.limits import CHUNK_TOKENS_DEFAULT
from kvmesh.prompts.body import Body, first_prompt
from kvmesh.prompts.content import CHARS_PER_TOKEN, Message, estimated_tokens, is_answer
from kvmesh.prompts.gateway_logs import Logged
from kvmesh.prompts.hashes import PromptHashes, hashes_of
from kvmesh.prompts.trace_format import VERSION, TraceLine, ids_of_text


class _Turn(NamedTuple):
    """A request whose response is a part of a later prompt."""

    input_tokens: int
    output_tokens: int
    tag: bytes = b""
    """The hash of its prompt; empty for a short one."""


class LoggedLines:
    """The lines of logged requests. A response without ``usage`` gets its length from the next turn's prompt."""

    def __init__(self) -> None:
        self._unmeasured: list[tuple[TraceLine, bytes]] = []
        """The lines without a response's length, each with the hash of its prompt."""
        self._output_tokens: dict[bytes, int] = {}
        """The lengths that next turns have shown, by that hash."""

    def line_of(self, logged: Logged, timestamp: float) -> TraceLine:
        """The line of one request. Raises `SettingsError`."""
        body, hashes = _hashed(logged)
        if hashes is None:  # shorter than a chunk
            tokens = estimated_tokens(first_prompt(body.prompt) or body.messages or body.input)
            line = _line(body, timestamp, tokens, logged.output_tokens, [])
        else:
            hash_ids = ids_of_text(hashes, CHUNK_TOKENS_DEFAULT, b"")
            line = _line(body, timestamp, hashes.size_bytes // CHARS_PER_TOKEN, logged.output_tokens, hash_ids)
            for previous in _turns(body, hashes)[-1:]:
                self._output_tokens[previous.tag] = previous.output_tokens

        if not logged.output_tokens:
            self._unmeasured.append((line, hashes.tag if hashes else b""))
        return line

    def estimate_responses(self) -> int:
        """Set the missing lengths, once all lines are read; a last turn gets the mean. Returns their number."""
        mean_tokens = round(fmean(self._output_tokens.values() or [0]))
        for line, tag in self._unmeasured:
            line.output_length = self._output_tokens.get(tag, mean_tokens)
        return len(self._unmeasured)


def lines_of_conversation(logged: Logged) -> list[TraceLine]:
    """A line for each response, and for a last question without one. All have the time 0. Raises `SettingsError`."""
    body, hashes = _hashed(logged)
    messages = _messages(body)
    if hashes is None:  # shorter than a chunk
        ids = []
        whole_tokens = estimated_tokens(messages)
        turns = [
            _Turn(estimated_tokens(messages[: response.start]), estimated_tokens([messages[at] for at in response]))
            for response in _responses(messages)
        ]
    else:
        ids = ids_of_text(hashes, CHUNK_TOKENS_DEFAULT, b"")
        whole_tokens = hashes.size_bytes // CHARS_PER_TOKEN
        turns = _turns(body, hashes)

    if messages and not is_answer(messages[-1]):
        turns.append(_Turn(whole_tokens, 0))

    shared_ids = memoryview(array("Q", ids))
    return [
        _line(body, 0.0, turn.input_tokens, turn.output_tokens, shared_ids[: turn.input_tokens // CHUNK_TOKENS_DEFAULT])
        for turn in turns
    ]


def _hashed(logged: Logged) -> tuple[Body, PromptHashes | None]:
    request = logged.request or {}
    try:
        body = msgspec.convert(request, Body)
        scope = msgspec.json.encode([logged.path, request.get("cache_salt")])
        return body, hashes_of(body, scope)
    except (msgspec.ValidationError, UnicodeError, RecursionError, TypeError, AttributeError) as error:
        raise SettingsError(f"{logged.where} is not a valid request: {error}") from None


def _turns(body: Body, hashes: PromptHashes) -> list[_Turn]:
    """The requests that have produced the responses in a prompt."""
    messages = _messages(body)
    turns = []
    for response in _responses(messages):
        # From the first response on, each message has one prefix, so they are counted from the end.
        before = response.start - len(messages) - 1
        input_tokens = hashes.prefix_bytes[before] // CHARS_PER_TOKEN
        end_tokens = hashes.prefix_bytes[before + len(response)] // CHARS_PER_TOKEN
        turns.append(_Turn(input_tokens, end_tokens - input_tokens, hashes.prefixes[before]))
    return turns


def _responses(messages: Sequence[Message]) -> list[range]:
    """The indexes of each response's messages. A greeting that opens a chat has no request."""
    responses = []
    start = 0
    for is_response, run in groupby(messages, is_answer):
        end = start + len(list(run))
        if is_response and start:
            responses.append(range(start, end))
        start = end
    return responses


def _messages(body: Body) -> list[Message]:
    """The messages that are hashed; none for a plain text."""
    messages = body.input if body.messages is None else body.messages
    return messages if isinstance(messages, list) and body.prompt is None else []


def _line(body: Body, timestamp: float, input_tokens: int, output_tokens: int, hash_ids: Sequence[int]) -> TraceLine:
    return TraceLine(
        kvmesh_trace=VERSION,
        timestamp=timestamp,
        model=body.model or "",
        input_length=max(input_tokens, 1),
        output_length=output_tokens,
        chunk_tokens=CHUNK_TOKENS_DEFAULT,
        estimated=True,
        hash_ids=hash_ids,
    )
