"""Generates conversations in Mooncake's trace format. ``vllm bench serve`` turns their block ids into tokens."""

from __future__ import annotations

import json
from dataclasses import dataclass
from random import Random

OUTPUT_TOKENS = 16
TURN_TOKENS = 400 + OUTPUT_TOKENS


@dataclass(frozen=True, slots=True)
class Trace:
    """A synthetic request trace. Each prompt is a list of block ids, and each id stands for `tokens_per_id` tokens."""

    prompts: list[list[int]]
    tokens_per_id: int
    output_tokens: int = OUTPUT_TOKENS

    def lines(self, seed: int) -> str:
        """The trace as JSON lines for ``vllm bench serve``.

        vLLM derives the tokens from the block ids alone, so the ids include `seed` to give each seed different prompts.
        """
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
        """Map the index of each request that continues a conversation to the index of its previous turn.

        Turns are matched by prefix, ignoring the earlier turn's last block id, which may stand for a partial block.
        """
        return {
            index: earlier
            for index, ids in enumerate(self.prompts)
            for earlier, old in enumerate(self.prompts[:index])
            if ids[: max(1, len(old) - 1)] == old[: max(1, len(old) - 1)]
        }


def chat_trace(chats: int, turns: int, *, first_ids: int = 1, output_tokens: int = OUTPUT_TOKENS) -> Trace:
    """A trace of `chats` conversations. Each starts with `first_ids` blocks of tokens, and adds one block per turn."""
    ids = turns + first_ids - 1
    random = Random(0)
    prompts = []
    for turn in range(turns):
        # Shuffle the chats, or round robin would send all turns of a chat to one engine. Shuffle them only slightly, so
        # that a chat's previous turn has usually finished when its next turn is due.
        order = sorted(range(chats), key=lambda chat: chat + random.uniform(0, chats / 4))
        prompts += [list(range(chat * ids, chat * ids + turn + first_ids)) for chat in order]
    return Trace(prompts, TURN_TOKENS, output_tokens)
