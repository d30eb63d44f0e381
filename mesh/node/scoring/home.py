"""Session affinity. A conversation's *home* is the engine that a router knows or guesses to have its earlier turns.

With the keys that engines report, the cluster index shows where a conversation is, and its home only breaks ties.
Without them (a dead agent, ``--backend``) the home keeps the conversation on its engine. A router
that has not seen the conversation guesses its home by a rendezvous hash of its opening, so all routers guess alike.
Pure functions.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Final, NamedTuple

from xxhash import xxh3_64_intdigest

from kvmesh.node.scoring.history import EngineId, History
from kvmesh.node.scoring.prompt import ChunkedPrompt

FIRST_TURN_SLACK_SHARE: Final = 0.5
"""A first turn goes to its guessed home unless that engine is slower than the best one by more than this fraction of
the prefill time. Otherwise another router would send a later turn to the guessed home, and repeat the prefill."""


class Home(NamedTuple):
    """The home of one request's conversation."""

    engine: EngineId
    served_tokens: int
    """The length of the prefix that the engine has served."""
    is_guess: bool = False
    slack_tokens: int = 0
    """The extra cost that is accepted to send the request to `engine`, expressed in tokens of prefill."""

    def unkeyed_chunks(self, prompt: ChunkedPrompt) -> int:
        """The number of chunks that the engine has served, if `prompt` has too few keys to cover them; else 0.

        One missing key is tolerated, since the keys lag by one chunk when the engine uses a draft model.
        """
        chunks = self.served_tokens // prompt.chunk_tokens
        return chunks if chunks > len(prompt.keys) + 1 else 0

    def assumed_chunks(self, prompt: ChunkedPrompt, real_chunks: int, has_agent: bool) -> int:
        """The number of leading chunks that the engine probably has, although the cluster index cannot show them.

        `real_chunks`: the longest prefix that the index does show, on any node.
        """
        chunks = self.unkeyed_chunks(prompt) if has_agent else self.served_tokens // prompt.chunk_tokens
        threshold = 2 * real_chunks if self.is_guess else real_chunks
        return chunks if chunks > threshold else 0


def home_of(history: History, engines: Collection[EngineId], unreporting: Sequence[EngineId]) -> Home | None:
    """The conversation's home among the eligible `engines`, if any. `unreporting`: those that report no chunk keys."""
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
    """The rendezvous hash of a conversation and an engine; the engine with the highest value wins.

    Adding or removing an engine remaps only the conversations that it wins.
    """
    return xxh3_64_intdigest(b"%s %d %s" % (conversation, engine.rank, engine.url.encode(errors="replace")))
