"""Reads recorded sessions of agents with their sub-agents, in the format of WEKA's kv-cache-tester, which AgentX uses.

A session is one JSON object, whose times count from its own start. No I/O.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import count, pairwise
from math import ceil
from typing import Annotated, Any, Final, Literal

import msgspec

from kvmesh.prompts.trace_format import VERSION, TraceLine

IDLE_MS_MAX: Final = 300_000.0
"""A session's longer pauses are cut to this, as in AIPerf's scenario ``agentx``. Recorded ones last days."""
CLOCK_ERROR_S: Final = 0.001

type Seconds = Annotated[float, msgspec.Meta(ge=0, le=1e12)]
type Conversation = list[TraceLine]


class _Call(msgspec.Struct, tag_field="type", tag="n"):
    t: Seconds
    input_length: Annotated[int, msgspec.Meta(ge=0, le=1 << 32)] = msgspec.field(name="in")
    output_length: Annotated[int, msgspec.Meta(ge=0, le=1 << 24)] = msgspec.field(name="out")
    hash_ids: list[int] = []


class _StreamedCall(_Call, tag="s"):
    pass


class _SubAgent(msgspec.Struct, tag_field="type", tag="subagent"):
    t: Seconds
    requests: list[_Call | _StreamedCall]

    @property
    def zero_s(self) -> float:
        """When its requests' times begin: at its own start in WEKA's files, and at the session's in AgentX's."""
        is_relative = any(call.t < self.t - CLOCK_ERROR_S for call in self.requests)
        return self.t if is_relative else 0.0


class _Session(msgspec.Struct):
    block_size: Annotated[int, msgspec.Meta(ge=1, le=1 << 20)]
    requests: list[_Call | _StreamedCall | _SubAgent]
    hash_id_scope: Literal["local", "global"] = "local"


def is_session(fields: dict[str, Any]) -> bool:
    """Whether a JSON object is meant to be a session."""
    return "requests" in fields and "block_size" in fields


class SessionReader:
    """Converts sessions, whose small blocks it joins to chunks of at least `chunk_tokens`.

    Two sessions share no id, unless both say that their ids are global.
    """

    def __init__(self, chunk_tokens: int) -> None:
        self._chunk_tokens = chunk_tokens
        self._unused_ids = count()
        self._global_ids: dict[tuple[int, ...], int] = {}

    def conversations(self, fields: dict[str, Any]) -> list[Conversation]:
        """The requests of the main agent, and then those of each sub-agent. Raises `msgspec.ValidationError`."""
        session = msgspec.convert(fields, _Session, strict=False)
        chunk_blocks = ceil(self._chunk_tokens / session.block_size)
        ids = self._global_ids if session.hash_id_scope == "global" else {}

        def line_of(call: _Call, zero_s: float) -> TraceLine:
            return TraceLine(
                kvmesh_trace=VERSION,
                timestamp=1000 * (zero_s + call.t),
                model="",
                input_length=max(call.input_length, 1),
                output_length=call.output_length,
                chunk_tokens=chunk_blocks * session.block_size,
                hash_ids=self._chunk_ids(call.hash_ids[: call.input_length // session.block_size], chunk_blocks, ids),
            )

        conversations = [[line_of(entry, 0.0) for entry in session.requests if isinstance(entry, _Call)]]
        for entry in session.requests:
            if isinstance(entry, _SubAgent):
                zero_s = entry.zero_s
                conversations.append([line_of(call, zero_s) for call in entry.requests])

        _cut_pauses(line for conversation in conversations for line in conversation)
        return conversations

    def _chunk_ids(self, blocks: list[int], chunk_blocks: int, ids: dict[tuple[int, ...], int]) -> list[int]:
        """An id for the prefix up to each whole chunk."""
        chain = [-1]
        for chunk in zip(*[iter(blocks)] * chunk_blocks, strict=False):
            prefix = (chain[-1], *chunk)
            if prefix not in ids:
                ids[prefix] = next(self._unused_ids)
            chain.append(ids[prefix])
        return chain[1:]


def _cut_pauses(lines: Iterable[TraceLine]) -> None:
    """Move a session's requests, so that it starts at 0 and is never idle for longer than `IDLE_MS_MAX`."""
    ordered = sorted(lines, key=lambda line: line.timestamp)
    gaps_ms = [min(later.timestamp - earlier.timestamp, IDLE_MS_MAX) for earlier, later in pairwise(ordered)]

    timestamp = 0.0
    for line, gap_ms in zip(ordered, [0.0, *gaps_ms], strict=False):
        timestamp += gap_ms
        line.timestamp = timestamp
