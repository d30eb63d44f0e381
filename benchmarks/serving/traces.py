"""Traces in Mooncake's format, at a size that the small model can serve. Knows no tokens: the client makes them.

Equal ids from the start of two prompts mean an equal prefix. So a trace is scaled down by giving each id fewer tokens.
"""

from __future__ import annotations

import gzip
import itertools
import json
from dataclasses import dataclass
from pathlib import Path
from random import Random

PROMPT_TOKENS_MEAN = 1000
PROMPT_TOKENS_MAX = 4096
OUTPUT_TOKENS = 16
TURN_TOKENS = 400 + OUTPUT_TOKENS


@dataclass(frozen=True, slots=True)
class Trace:
    """Prompts as lists of ids."""

    prompts: list[list[int]]
    tokens_per_id: int
    output_tokens: int = OUTPUT_TOKENS

    def lines(self, seed: int) -> str:
        """The trace for the client, which derives tokens from the ids alone: so each seed gets ids of its own."""
        rows = (
            {
                "timestamp": 0,
                "input_length": len(ids) * self.tokens_per_id,
                "output_length": self.output_tokens,
                "hash_ids": [(seed << 64) + one for one in ids],
            }
            for ids in self.prompts
        )
        return "".join(f"{json.dumps(row)}\n" for row in rows)

    def previous_turns(self) -> dict[int, int]:
        """For each request that continues a conversation, the index of the turn before it. That turn's last id may
        differ, since it stands for a block that was not full."""
        return {
            index: earlier
            for index, ids in enumerate(self.prompts)
            for earlier, old in enumerate(self.prompts[:index])
            if ids[: max(1, len(old) - 1)] == old[: max(1, len(old) - 1)]
        }


def read_trace(path: Path, requests: int) -> Trace:
    """The first requests of a plain or gzip file, scaled down. Raises `ValueError` if it is no trace."""
    try:
        with path.open("rb") as file:
            is_gzip = file.read(2) == b"\x1f\x8b"
        with gzip.open(path, "rt") if is_gzip else path.open() as lines:
            rows = map(json.loads, itertools.islice(filter(str.strip, lines), requests))
            prompts = [[int(one) for one in row["hash_ids"]] for row in rows]
    except (OSError, EOFError, ValueError, KeyError, TypeError) as error:
        raise ValueError(f"{path} is not a trace with hash_ids on each line: {error}") from None
    if not prompts or not all(prompts):
        raise ValueError(f"{path} has no requests, or one without hash_ids")
    tokens_per_id = max(1, round(PROMPT_TOKENS_MEAN * len(prompts) / sum(map(len, prompts))))
    return Trace([ids[: PROMPT_TOKENS_MAX // tokens_per_id] for ids in prompts], tokens_per_id)


def chat_trace(chats: int, turns: int, *, first_ids: int = 1, output_tokens: int = OUTPUT_TOKENS) -> Trace:
    """Conversations that grow by a message and a response in each turn. The first is `first_ids` times as long."""
    ids = turns + first_ids - 1
    random, prompts = Random(0), []
    for turn in range(turns):
        # In a fixed order, round robin would send all turns of a chat to one engine. No chat moves far in the order,
        # so that its last turn has mostly ended.
        order = sorted(range(chats), key=lambda chat: chat + random.uniform(0, chats / 4))
        prompts += [list(range(chat * ids, chat * ids + turn + first_ids)) for chat in order]
    return Trace(prompts, TURN_TOKENS, output_tokens)
