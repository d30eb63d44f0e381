"""Gets the chunk keys that engines have reported from their agents (`kvmesh.protocol.prompt_tags`).

- When a response begins, it queries the keys of that request. They replace the expected ones, and the difference goes
  to the `SelfCheck` and to the analysis of prefix breaks.
- It follows the tags that agents list. So a request that continues another router's prompt, or one from before this
  router's start, costs one query to the agent that has it.

Runs on the loop.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final, Protocol, TypeVar

from kvmesh.limits import CHUNK_TOKENS_DEFAULT
from kvmesh.protocol import queries
from kvmesh.protocol.blobs import check_keys, unpack_keys
from kvmesh.protocol.prompt_tags import PromptKeys, PromptList, PromptTag
from kvmesh.router.breaks import Analysis
from kvmesh.router.engine import Engine
from kvmesh.router.pool import EnginePool
from kvmesh.router.self_check import SelfCheck
from kvmesh.routing.account import SentRequest
from kvmesh.routing.history import KnownPrompt, PromptHistories
from kvmesh.routing.node_load import NodeLoad
from kvmesh.routing.prompt import ChunkedPrompt
from kvmesh.transport.errors import ProtocolError
from kvmesh.transport.limits import KEY_BYTES
from kvmesh.transport.supervisor import report_error
from kvmesh.transport.tasks import spawn

RETRY_DELAYS_S: Final = (0.0, 0.05, 0.25, 1.0, 4.0, 15.0)
"""A stream's headers precede its engine's tokenizing, and a busy scheduler takes new requests only after its step."""
LEARNING_MAX: Final = 8192
"""For how many requests keys are queried at once. For further ones they are queried at their next turn."""
UNSURE_CHUNKS: Final = 2
"""The end of a prompt has the template's generation prompt, which the next turn may lack."""
MISPREDICTED_SHARE: Final = 0.1
"""The expected keys may be wrong by this share, since the end of a shared prefix is an estimate."""

T = TypeVar("T")


class AskAgent(Protocol):
    """Sends a query to the agent `node`. None: it does not respond in time, or is too old for the query."""

    async def __call__(self, node: str, query: queries.ClusterQuery, answer: type[T]) -> T | None: ...


async def ask_nobody(node: str, query: queries.ClusterQuery, answer: type[T]) -> T | None:
    """The `AskAgent` of a proxy outside a mesh."""
    return None


@dataclass(frozen=True, slots=True)
class SentTurn:
    """A request with hashes that has been routed. It keeps none of its text."""

    prompt: KnownPrompt
    tag: PromptTag
    space_id: bytes
    """The id of its engine's namespace; empty if the engine has reported none. Its `SentRequest` has the expected
    keys."""
    chunk_tokens: int
    is_estimated: bool = False
    """Its expected keys are those of an earlier prompt."""
    appends_system: bool = False


class KeyLearner:
    """Fills a router's `histories`."""

    def __init__(self, engines: EnginePool, histories: PromptHistories, check: SelfCheck, ask: AskAgent) -> None:
        self._engines = engines
        self._histories = histories
        self._check = check
        self._ask = ask
        self._listed_seq: dict[str, int] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    async def close(self) -> None:
        """Cancel the queries."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def follow(self, loads: Mapping[str, NodeLoad]) -> None:
        """List the new tags of the agents whose load reports show some."""
        self._listed_seq = {node: seq for node, seq in self._listed_seq.items() if node in loads}
        changed = [node for node, load in loads.items() if load.prompt_seq not in (0, self._listed_seq.get(node))]
        await asyncio.gather(*(self._list(node, loads[node].prompt_seq) for node in changed))

    async def fetch(self, prompt: KnownPrompt, known: bytes = b"") -> bool:
        """Query the keys of a prompt from the agents that should have its report. `known`: packed keys with which it
        probably begins, and which need not be sent. Returns whether its engine's agent had them."""
        nodes = [node for node in prompt.holders if node in self._engines.loads]
        answered = await asyncio.gather(*(self._fetch_from(node, prompt.tag, known) for node in nodes))
        return dict(zip(nodes, answered, strict=True)).get(prompt.engine.node, False)

    async def all_chains(self, prompt: KnownPrompt) -> dict[bytes, Sequence[bytes]]:
        """The keys of a prompt in all namespaces of its engines, by their ids."""
        chains: dict[bytes, Sequence[bytes]] = {}
        for node in prompt.holders:
            if node in self._engines.loads:
                response = await self._ask(node, queries.PromptKeysQuery(prompt.tag, all_chains=True), PromptKeys)
                chains |= {space_id: unpack_keys(keys) for space_id, keys in _chains_in(response, b"").items()}
        return chains

    def served(
        self, turn: SentTurn, engine: Engine, work: SentRequest, analysis: Analysis | None, blind_cause: str
    ) -> None:
        """Learn the keys once `engine` has accepted a request. `blind_cause`: why it was routed by load only, if it
        was."""
        if blind_cause and not engine.is_backend:
            self._check.count("blind", blind_cause)

        if engine.tag_header and len(self._tasks) < LEARNING_MAX:
            learning = self._learn(turn, engine, work, analysis, is_blind=bool(blind_cause))
            spawn(learning, self._tasks).add_done_callback(report_error)
            return

        if not blind_cause and not engine.is_backend:
            self._check.count("unreported", "no_report" if engine.tag_header else "no_tags")
        if analysis is not None:
            analysis.finish()

    async def _learn(
        self, turn: SentTurn, engine: Engine, work: SentRequest, analysis: Analysis | None, *, is_blind: bool
    ) -> None:
        expected = b"".join(work.prompt.keys)
        is_reported = False
        for delay_s in RETRY_DELAYS_S:
            await asyncio.sleep(delay_s)
            is_reported = await self.fetch(turn.prompt, expected[: -UNSURE_CHUNKS * KEY_BYTES])
            if is_reported:
                break

        reported = self._histories.get(turn.tag.prompt) if is_reported else None
        keys = None if reported is None else reported.chains.get(turn.space_id)
        if not is_blind:
            self._judge(turn, expected, keys, is_reported=is_reported)
        if reported is not None and keys is not None:
            engine.account.replace_prompt(work, ChunkedPrompt(unpack_keys(keys), reported.tokens, turn.chunk_tokens))

        lost_tokens = self._lost_tokens(turn, analysis, keys)
        cause = "system_appended" if turn.appends_system else "template_changed"
        if analysis is not None:
            cause = analysis.cause or cause
            analysis.finish(lost_tokens, cause)
        if lost_tokens:
            await self._ask(engine.node, queries.PromptBreakQuery(turn.tag.prompt, cause, lost_tokens), object)

    def _judge(self, turn: SentTurn, expected: bytes, keys: bytes | None, *, is_reported: bool) -> None:
        if not is_reported:
            self._check.count("unreported", "no_report")
            return

        chunk_tokens = turn.chunk_tokens
        wrong_tokens = _chunks_left_behind(expected, keys or b"") * chunk_tokens
        expected_tokens = len(expected) // KEY_BYTES * chunk_tokens
        if wrong_tokens > max(_unsure_tokens(chunk_tokens), MISPREDICTED_SHARE * expected_tokens):
            self._check.count("mispredicted", "history" if turn.is_estimated else "tokenizer")
        else:
            self._check.count("confirmed")

    def _lost_tokens(self, turn: SentTurn, analysis: Analysis | None, keys: bytes | None) -> int | None:
        """The tokens of the previous turn with which a request's `keys` do not begin. None unless both are reported."""
        previous_tag = turn.tag.previous
        if analysis is not None and analysis.previous_tag:
            previous_tag = analysis.previous_tag
        previous = self._histories.get(previous_tag)
        if previous is None or not previous.is_reported:
            return None

        before = previous.chains.get(turn.space_id)
        if keys is None or before is None:
            return None

        lost_tokens = _chunks_left_behind(before, keys) * turn.chunk_tokens
        return lost_tokens if lost_tokens > _unsure_tokens(turn.chunk_tokens) else 0

    async def _list(self, node: str, newest_seq: int) -> None:
        seq = self._listed_seq.get(node, 0)
        if seq >= newest_seq:  # an agent's clock may have been set back
            seq = 0
        response = await self._ask(node, queries.PromptListQuery(seq), PromptList)
        if response is None:
            return

        now = time.monotonic()
        for listed in response.prompts:
            self._histories.listed(node, listed, now)
        self._listed_seq[node] = max(response.seq, newest_seq)

    async def _fetch_from(self, node: str, tag: bytes, known: bytes) -> bool:
        query = queries.PromptKeysQuery(tag, len(known) // KEY_BYTES, known[-KEY_BYTES:])
        response = await self._ask(node, query, PromptKeys)
        chains = _chains_in(response, known)
        if response is None or not chains:
            return False

        self._histories.report(node, response.prompt, chains, time.monotonic())
        return True


def _chains_in(response: PromptKeys | None, known: bytes) -> dict[bytes, bytes]:
    """The whole chains of a response, packed; none if it is invalid."""
    if response is None:
        return {}

    chains = {chain.space_id: known[: chain.start * KEY_BYTES] + chain.keys for chain in response.chains}
    try:
        for keys in chains.values():
            check_keys(keys)
    except ProtocolError:
        return {}
    return chains


def _chunks_left_behind(earlier: bytes, later: bytes) -> int:
    """How many of the packed keys `earlier` are not a prefix of `later`. Equal keys have equal prefixes."""
    end = min(len(earlier), len(later))
    while end and earlier[end - KEY_BYTES : end] != later[end - KEY_BYTES : end]:
        end -= KEY_BYTES
    return (len(earlier) - end) // KEY_BYTES


def _unsure_tokens(chunk_tokens: int) -> int:
    """How many tokens at the end of a prompt its generation prompt can change."""
    return max(chunk_tokens, CHUNK_TOKENS_DEFAULT)
