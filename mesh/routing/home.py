"""The *home* of a conversation: the engine that has its history, as far as a router knows or can guess.

With the keys that engines report, the cluster index shows where a conversation is, and its home only breaks ties.
Without them (an older connector, a dead agent, ``--backend``) the home keeps the conversation on its engine. A router
that has not seen the conversation guesses its home by a rendezvous hash of its opening, so all routers guess alike.
Pure functions.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Final, NamedTuple

from xxhash import xxh3_64_intdigest

from kvmesh.routing.history import EngineId, History
from kvmesh.routing.prompt import ChunkedPrompt

FIRST_TURN_SLACK_SHARE: Final = 0.5
"""A first turn goes to its guessed home unless that takes longer than the best engine by this share of its prefill. A
later turn through another router would go there, and prefill it again."""


class Home(NamedTuple):
    """The home of one request's conversation."""

    engine: EngineId
    served_tokens: int
    """The length of the prefix that the engine has served."""
    is_guess: bool = False
    slack_tokens: int = 0
    """The request goes there even if that costs as much as the prefill of this many more tokens."""

    def unkeyed_chunks(self, prompt: ChunkedPrompt) -> int:
        """The served chunks, if the keys of `prompt` do not cover them; else 0. A draft model's keys lag by one."""
        chunks = self.served_tokens // prompt.chunk_tokens
        return chunks if chunks > len(prompt.keys) + 1 else 0

    def assumed_chunks(self, prompt: ChunkedPrompt, real_chunks: int, has_agent: bool) -> int:
        """The chunks that the engine probably has, and that the cluster index cannot show. `real_chunks`: the longest
        prefix that it does show, on any node."""
        chunks = self.unkeyed_chunks(prompt) if has_agent else self.served_tokens // prompt.chunk_tokens
        threshold = 2 * real_chunks if self.is_guess else real_chunks
        return chunks if chunks > threshold else 0


def home_of(history: History, engines: Collection[EngineId], unreporting: Sequence[EngineId]) -> Home | None:
    """The home among the eligible `engines`, of which the `unreporting` ones take no tags."""
    known = history.engine
    if known is not None:
        if known in engines:
            return Home(known, history.served_tokens)
        for engine in engines:
            if engine.node == known.node and not known.url:
                return Home(engine, history.served_tokens)
        return None

    conversation = history.hashes.conversation
    is_first_turn = not history.hashes.answered_bytes
    if not (conversation and unreporting) or (is_first_turn and len(unreporting) < len(engines)):
        return None

    engine = max(unreporting, key=lambda engine: rendezvous_rank(conversation, engine))
    slack_tokens = int(FIRST_TURN_SLACK_SHARE * history.tokens) if is_first_turn else 0
    return Home(engine, history.served_tokens, is_guess=True, slack_tokens=slack_tokens)


def rendezvous_rank(conversation: bytes, engine: EngineId) -> int:
    """A conversation prefers the engines with higher ranks. An engine that comes or goes moves only its own share."""
    return xxh3_64_intdigest(b"%s %d %s" % (conversation, engine.rank, engine.url.encode(errors="replace")))
