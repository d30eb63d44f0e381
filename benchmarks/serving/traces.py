"""Generated conversations in Mooncake's format. Knows no tokens: the client makes them from the ids."""

from __future__ import annotations

import json
from dataclasses import dataclass
from random import Random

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
                "hash_ids": [(seed << 64) + block_id for block_id in ids],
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


def chat_trace(chats: int, turns: int, *, first_ids: int = 1, output_tokens: int = OUTPUT_TOKENS) -> Trace:
    """Conversations that grow by a message and a response in each turn. The first is `first_ids` times as long."""
    ids = turns + first_ids - 1
    random = Random(0)
    prompts = []
    for turn in range(turns):
        # In a fixed order, round robin would send all turns of a chat to one engine. No chat moves far in the order,
        # so that its last turn has mostly ended.
        order = sorted(range(chats), key=lambda chat: chat + random.uniform(0, chats / 4))
        prompts += [list(range(chat * ids, chat * ids + turn + first_ids)) for chat in order]
    return Trace(prompts, TURN_TOKENS, output_tokens)
