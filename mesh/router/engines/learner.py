"""Fetches from agents the chunk keys that their engines have reported (`kvmesh.protocol.prompt_tags`).

- When a response begins, it queries the keys of that request. They replace the expected ones, and the difference goes
  to the `SelfCheck` and to the analysis of prefix breaks.
- It follows the tags that agents list. So a request that continues another router's prompt, or one from before this
  router's start, costs one query to the agent that has it.

Runs on the event loop.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, Protocol

import msgspec

from kvmesh.base.errors import ProtocolError
from kvmesh.base.limits import CHUNK_TOKENS_DEFAULT
from kvmesh.base.supervisor import report_error
from kvmesh.base.tasks import spawn
from kvmesh.discovery.journal.index import Run
from kvmesh.node.scoring.account import SentRequest
from kvmesh.node.scoring.history import KnownPrompt, PromptHistories
from kvmesh.node.scoring.node_load import NO_LOAD, NodeLoad
from kvmesh.node.scoring.prompt import ChunkedPrompt
from kvmesh.protocol.blobs import check_keys, unpack_keys
from kvmesh.protocol.prompt_tags import ListedPrompt, PromptKeys, PromptList, PromptTag
from kvmesh.protocol.queries.base import Query
from kvmesh.protocol.queries.prompts import PromptBreakQuery, PromptKeysQuery, PromptListQuery
from kvmesh.router.engines.engine import Engine
from kvmesh.router.engines.pool import EnginePool
from kvmesh.router.engines.self_check import SelfCheck
from kvmesh.router.requests.breaks import Analysis
from kvmesh.transport.limits import KEY_BYTES

RETRY_DELAYS_S: Final = (0.0, 0.05, 0.25, 1.0, 4.0, 15.0)
"""The delays before each query for a request's keys. Retries are needed because an engine sends a stream's headers
before it tokenizes the prompt, and a busy scheduler admits new requests only after its current step."""
LEARNING_MAX: Final = 8192
"""The most requests whose keys are queried concurrently. Beyond that, a request's keys are queried on its next turn."""
UNSURE_CHUNKS: Final = 2
"""How many trailing predicted keys are not assumed to be right when querying an agent for the rest. The end of a
prompt has the chat template's generation prompt, which the next turn may lack."""
MISPREDICTED_SHARE: Final = 0.1
"""The fraction of predicted keys that may be wrong before a request counts as mispredicted. Some tolerance is needed
because the end of a shared prefix is an estimate."""
MISSED_SHARE: Final = 0.25
"""The router has missed a hit if a node holds this fraction of the prompt more than the router looked up. Some margin
is needed, since the router cannot predict the keys of the previous turn's response, which nodes may hold."""


class AskAgent(Protocol):
    """Sends a query to the agent `node`. Returns None on a timeout."""

    async def __call__[T](self, node: str, query: Query, answer: type[T]) -> T | None: ...


async def ask_nobody[T](node: str, query: Query, answer: type[T]) -> T | None:
    """A no-op `AskAgent`, for a proxy that is not part of a mesh."""
    return None


@dataclass(frozen=True, slots=True)
class SentTurn:
    """What the router remembers of a routed request in order to learn its chunk keys. It holds hashes, but no text."""

    prompt: KnownPrompt
    tag: PromptTag
    space_id: bytes
    """The id of the chosen engine's namespace; empty if the engine has reported none. The predicted keys in that
    namespace are in the request's `SentRequest`."""
    chunk_tokens: int
    is_estimated: bool = False
    """The predicted keys were taken from an earlier prompt, not computed from this request's tokens."""
    appends_system: bool = False


class KeyLearner:
    """Queries agents for the chunk keys of prompts, and stores them in the router's `histories`."""

    def __init__(
        self,
        engines: EnginePool,
        histories: PromptHistories,
        check: SelfCheck,
        ask: AskAgent,
        holders_of: Callable[[ChunkedPrompt], Sequence[Run]] = lambda _: (),
    ) -> None:
        self._holders_of = holders_of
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
        """Fetch the new tags of each agent whose load report shows that its engines have reported new prompts."""
        self._listed_seq = {node: seq for node, seq in self._listed_seq.items() if node in loads}
        changed = [node for node, load in loads.items() if load.prompt_seq not in (0, self._listed_seq.get(node))]
        await asyncio.gather(*(self._list(node, loads[node].prompt_seq) for node in changed))

    async def fetch(self, prompt: KnownPrompt, known: bytes = b"") -> bool:
        """Fetch a prompt's chunk keys from the agents whose engines processed it. Returns whether the agent of
        `prompt.engine` had the keys.

        `known`: packed keys that the prompt probably begins with; the agents need not send these again.
        """
        nodes = [node for node in prompt.holders if node in self._engines.loads]
        answered = await asyncio.gather(*(self._fetch_from(node, prompt.tag, known) for node in nodes))
        return dict(zip(nodes, answered, strict=True)).get(prompt.engine.node, False)

    async def all_chains(self, prompt: KnownPrompt) -> dict[bytes, Sequence[bytes]]:
        """The keys of a prompt in all namespaces of its engines, by namespace id."""
        chains: dict[bytes, Sequence[bytes]] = {}
        for node in prompt.holders:
            if node in self._engines.loads:
                response = await self._ask(node, PromptKeysQuery(prompt.tag, all_chains=True), PromptKeys)
                chains |= {space_id: unpack_keys(keys) for space_id, keys in _chains_in(response, b"").items()}
        return chains

    def served(
        self, turn: SentTurn, engine: Engine, work: SentRequest, analysis: Analysis | None, blind_cause: str
    ) -> asyncio.Task[None] | None:
        """Start fetching a request's chunk keys in the background, once `engine` has accepted the request.

        `blind_cause`: why the request was routed by load only; empty if routing was cache-aware.

        Returns the task that fetches them; None if the engine reports none.
        """
        if blind_cause and not (engine.is_backend or engine.shares_nothing):
            self._check.count("blind", blind_cause)

        if engine.tag_header and len(self._tasks) < LEARNING_MAX:
            learning = self._learn(turn, engine, work, analysis, is_blind=bool(blind_cause))
            task = spawn(learning, self._tasks)
            task.add_done_callback(report_error)
            return task

        if not blind_cause and not (engine.is_backend or engine.shares_nothing):
            self._check.count("unreported", self._why_unreported(engine))
        if analysis is not None:
            analysis.finish()
        return None

    def _why_unreported(self, engine: Engine) -> str:
        if engine.tag_header:
            return "no_report"
        return "no_url" if self._engines.loads.get(engine.node, NO_LOAD).has_unassigned_engines else "no_tags"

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
            await self._ask(engine.node, PromptBreakQuery(turn.tag.prompt, cause, lost_tokens), object)

    def _judge(self, turn: SentTurn, expected: bytes, keys: bytes | None, *, is_reported: bool) -> None:
        if not is_reported:
            self._check.count("unreported", "no_report")
            return

        chunk_tokens = turn.chunk_tokens
        wrong_tokens = _chunks_left_behind(expected, keys or b"") * chunk_tokens
        expected_tokens = len(expected) // KEY_BYTES * chunk_tokens
        if wrong_tokens > max(_unsure_tokens(chunk_tokens), MISPREDICTED_SHARE * expected_tokens):
            self._check.count("mispredicted", "history" if turn.is_estimated else "tokenizer")
        elif self._has_missed_hit(turn, expected_tokens, keys or b""):
            self._check.count("mispredicted", "missed_hit")
        else:
            self._check.count("confirmed")

    def _has_missed_hit(self, turn: SentTurn, expected_tokens: int, keys: bytes) -> bool:
        """Whether another node has much more of a prompt than the router looked up. The nodes that served it do not
        count, since they have saved it meanwhile."""
        tokens = len(keys) // KEY_BYTES * turn.chunk_tokens
        seen_tokens = expected_tokens + max(_unsure_tokens(turn.chunk_tokens), MISSED_SHARE * tokens)
        if tokens <= seen_tokens:
            return False

        runs = self._holders_of(ChunkedPrompt(unpack_keys(keys), tokens, turn.chunk_tokens))
        others = (run for run in runs if run.node not in turn.prompt.holders)
        return any(run.run_chunks * turn.chunk_tokens > seen_tokens for run in others)

    def _lost_tokens(self, turn: SentTurn, analysis: Analysis | None, keys: bytes | None) -> int | None:
        """How many tokens of the previous turn this request cannot reuse, judging by its chunk `keys`. None unless
        engines have reported the keys of both turns."""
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
        response = await self._ask(node, PromptListQuery(seq), PromptList)
        if response is None:
            return

        now = time.monotonic()
        for listed in response.prompts:
            self._histories.listed(node, self._at_server(node, listed), now)
        self._listed_seq[node] = max(response.seq, newest_seq)

    async def _fetch_from(self, node: str, tag: bytes, known: bytes) -> bool:
        query = PromptKeysQuery(tag, len(known) // KEY_BYTES, known[-KEY_BYTES:])
        response = await self._ask(node, query, PromptKeys)
        chains = _chains_in(response, known)
        if response is None or not chains:
            return False

        self._histories.report(node, self._at_server(node, response.prompt), chains, time.monotonic())
        return True

    def _at_server(self, node: str, listed: ListedPrompt) -> ListedPrompt:
        """`listed` with the URL that its engine has in the pool, which the agent of a headless rank does not know."""
        url = self._engines.loads.get(node, NO_LOAD).url_of(listed.url, listed.rank)
        return msgspec.structs.replace(listed, url=url)


def _chains_in(response: PromptKeys | None, known: bytes) -> dict[bytes, bytes]:
    """The packed chains in `response` by namespace id, with the omitted `known` prefix restored. Empty if the response
    is missing or invalid."""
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
    """How many of the packed keys in `earlier` lie beyond its common prefix with `later`. Keys are chained hashes, so
    one matching key implies that all keys before it match."""
    end = min(len(earlier), len(later))
    while end and earlier[end - KEY_BYTES : end] != later[end - KEY_BYTES : end]:
        end -= KEY_BYTES
    return (len(earlier) - end) // KEY_BYTES


def _unsure_tokens(chunk_tokens: int) -> int:
    """The tolerance, in tokens, for a mismatch at the end of a prompt, where the generation prompt is added."""
    return max(chunk_tokens, CHUNK_TOKENS_DEFAULT)
