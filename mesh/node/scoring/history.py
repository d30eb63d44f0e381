"""A router's table of earlier prompts: their chunk keys, and the engines that have served them.

A request is matched by the hashes of its prefixes (`kvmesh.prompts.hashes`), so a later turn needs no tokenizer. An
entry is created in one of two ways:

- This router sends a request. The entry is provisional: it has the keys that the router expected, from a tokenizer or
  from the previous turn. The engine's report replaces them (`report`). If none comes, they stay.
- An agent lists the tag (request hash) of a prompt that its engine has served, possibly for another router. The entry
  has no keys until a later request extends that prompt.

Engines do not report the text offsets of tokens, so the token counts of a shared prefix and of the remainder are
estimated in proportion to their bytes. Only routing depends on these estimates. No I/O, no clock.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from math import inf
from typing import Final, NamedTuple

from kvmesh.base.units import MIB
from kvmesh.node.scoring.turn_table import TurnTable
from kvmesh.prompts.content import CHARS_PER_TOKEN
from kvmesh.prompts.hashes import PromptHashes
from kvmesh.protocol.prompt_tags import ListedPrompt
from kvmesh.protocol.responses.agent_stats import TagStats

TABLE_BYTES_MAX: Final = 64 * MIB
"""Enough for about 3,700 conversations of 100,000 tokens. The keys of evicted ones are queried from their agents."""
SHARED_SHARE_MIN: Final = 0.5
"""A prompt is tokenized if less than this fraction of it matches an earlier prompt, since the remainder may decide its
route. The threshold does not apply to a chat that extends a complete earlier one."""
PREFIX_SPACING: Final = 1.35
"""A prompt is also indexed under some of its prefixes, whose distances from the prompt's end grow by this factor."""
NAMESPACES_MAX: Final = 4
HOLDERS_MAX: Final = 2
"""A disaggregated request has two holders: its decode node and its prefill node."""
_ENTRY_BYTES: Final = 700
_PREFIX_BYTES: Final = 120


class EngineId(NamedTuple):
    """An engine, or one data-parallel rank. The URL is empty if its agent does not know it."""

    node: str
    url: str
    rank: int


@dataclass(eq=False, slots=True)
class KnownPrompt:
    """One earlier prompt."""

    tag: bytes
    tokens: int
    engine: EngineId
    """The last engine that has served the prompt."""
    chains: dict[bytes, bytes] = field(default_factory=dict)
    """The prompt's concatenated chunk keys, by namespace id. Only the first namespace of each engine is included, and
    the keys may cover only a prefix of the prompt."""
    is_reported: bool = False
    """An engine has confirmed `tokens` and the keys in its namespace."""
    holders: tuple[str, ...] = ()
    """The nodes whose agents have, or will receive, the engine's report of this prompt's keys."""
    foreign_at: float = -inf
    """When `engine` got the prompt from another router; -inf once this router has added it to its GPU cache model."""
    size_bytes: int = 0
    prefixes: tuple[bytes, ...] = ()
    """The prefix hashes under which requests that share only a part of the prompt find it."""


class History(NamedTuple):
    """How a request relates to earlier prompts."""

    hashes: PromptHashes
    tokens: int
    """The request's estimated length."""
    latest: KnownPrompt | None = None
    """The earlier prompt with the longest shared prefix."""
    is_continued: bool = False
    """All of `latest` is a prefix of the request."""
    is_known: bool = False
    """The request shares enough with `latest` to be routed without a tokenizer."""
    engine: EngineId | None = None
    """The engine of its conversation, if that is known."""
    served_tokens: int = 0
    """The length of the prefix that the conversation's engine has served."""
    keyed: KnownPrompt | None = None
    """Like `latest`, but among the prompts that have keys."""
    shared_tokens: int = 0
    """The tokens that the request shares with `keyed`."""
    is_keyed_whole: bool = False
    """All of `keyed` is a prefix of the request."""

    @property
    def previous_tag(self) -> bytes:
        """The value of `PromptTag.previous`: the previous turn's tag, a first turn's own tag, or else empty."""
        if self.latest is not None and self.is_continued:
            return self.latest.tag

        is_first_turn = bool(self.hashes.conversation) and not self.hashes.answered_bytes
        return self.hashes.tag if is_first_turn else b""


class _Match(NamedTuple):
    prompt: KnownPrompt
    size_bytes: int
    is_whole: bool

    @property
    def tokens_per_byte(self) -> float:
        prompt_bytes = self.size_bytes if self.is_whole else self.prompt.size_bytes
        return self.prompt.tokens / max(prompt_bytes, 1)

    @property
    def tokens(self) -> int:
        return round(self.size_bytes * self.tokens_per_byte)


class PromptHistories:
    """The earlier prompts that one router knows, by tag and by prefix."""

    def __init__(self) -> None:
        self._table = TurnTable[KnownPrompt](TABLE_BYTES_MAX, self._drop_prefixes)
        self._by_prefix: dict[bytes, KnownPrompt] = {}

    def get(self, tag: bytes) -> KnownPrompt | None:
        """The prompt with this tag."""
        return self._table.get(tag)

    def history_of(self, hashes: PromptHashes) -> History:
        """Match a request against the earlier prompts."""
        latest, keyed = self._matches(hashes)
        if latest is None:
            tokens = hashes.size_bytes // CHARS_PER_TOKEN
            return History(hashes, tokens, served_tokens=hashes.answered_bytes // CHARS_PER_TOKEN)

        # The tag of a text leaves out its last partial block, so all texts with its preamble seem to extend it.
        is_next_turn = latest.is_whole and bool(hashes.conversation or hashes.answered_bytes)
        is_known = is_next_turn or latest.size_bytes >= SHARED_SHARE_MIN * hashes.size_bytes
        tokens_per_byte = latest.tokens_per_byte if is_known else 1 / CHARS_PER_TOKEN
        is_same_conversation = (is_known or latest.is_whole) and latest.size_bytes >= hashes.opening_bytes

        if not is_same_conversation:
            served_bytes = hashes.answered_bytes
        elif latest.is_whole:  # other routers may have sent the turns since `latest`
            served_bytes = max(latest.size_bytes, hashes.answered_bytes)
        else:
            served_bytes = latest.size_bytes

        return History(
            hashes,
            tokens=round(hashes.size_bytes * tokens_per_byte),
            latest=latest.prompt,
            is_continued=latest.is_whole and is_known,
            is_known=is_known,
            engine=latest.prompt.engine if is_same_conversation else None,
            served_tokens=round(served_bytes * tokens_per_byte),
            keyed=keyed.prompt if keyed else None,
            shared_tokens=keyed.tokens if keyed else 0,
            is_keyed_whole=keyed is not None and keyed.is_whole,
        )

    def sent(
        self, history: History, tokens: int, chains: dict[bytes, bytes], engine: EngineId, holders: tuple[str, ...]
    ) -> KnownPrompt:
        """Record that a request of about `tokens` tokens goes to `engine`.

        `chains`: its expected chunk keys, by namespace id.
        `holders`: the nodes whose agents will receive the report of its actual keys.
        """
        hashes = history.hashes
        prompt = self._table.get(hashes.tag) or KnownPrompt(hashes.tag, tokens, engine)
        if not prompt.is_reported:
            inherited: dict[bytes, bytes] = {}
            if history.keyed is not None and history.is_keyed_whole:
                inherited = history.keyed.chains
            prompt.tokens = tokens
            prompt.chains = _newest(inherited, chains)

        prompt.engine = engine
        prompt.foreign_at = -inf
        prompt.holders = _joined(holders, prompt.holders)
        prompt.size_bytes = hashes.size_bytes
        prompt.prefixes = _indexed_prefixes(hashes)
        self._by_prefix.update(dict.fromkeys(prompt.prefixes, prompt))

        self._put(prompt, history.previous_tag)
        return prompt

    def listed(self, node: str, listed: ListedPrompt, now: float) -> KnownPrompt:
        """Record a prompt from the agent `node`'s list of served prompts. The list does not include chunk keys."""
        engine = EngineId(node, listed.url, listed.rank)
        prompt = self._table.get(listed.tag)
        if prompt is None:
            prompt = KnownPrompt(listed.tag, listed.tokens, engine, foreign_at=now - listed.age_s)
        elif not listed.is_prefill and engine != prompt.engine and (listed.url or node != prompt.engine.node):
            prompt.engine = engine
            prompt.foreign_at = now - listed.age_s

        prompt.holders = _joined((node,), prompt.holders)
        self._put(prompt, listed.previous)
        return prompt

    def report(self, node: str, listed: ListedPrompt, chains: dict[bytes, bytes], now: float) -> None:
        """Record the true keys of a prompt, which the agent `node` has sent."""
        prompt = self.listed(node, listed, now)
        prompt.tokens = listed.tokens
        prompt.chains = _newest(prompt.chains, chains)
        prompt.is_reported = True
        self._put(prompt)

    def stats(self) -> TagStats:
        """The size of the table, for the stats query."""
        return {"prompts": len(self._table), "bytes": self._table.size_bytes}

    def _matches(self, hashes: PromptHashes) -> tuple[_Match | None, _Match | None]:
        """The longest match, and the longest one with keys."""
        latest = None
        for prefix, size_bytes in zip(reversed(hashes.prefixes), reversed(hashes.prefix_bytes), strict=True):
            whole = self._table.get(prefix)
            part = self._by_prefix.get(prefix)
            for prompt in filter(None, (whole, part)):
                match = _Match(prompt, size_bytes, is_whole=prompt is whole)
                latest = latest or match
                if prompt.chains:
                    return latest, match
        return latest, None

    def _put(self, prompt: KnownPrompt, previous: bytes = b"") -> None:
        size_bytes = _ENTRY_BYTES + _PREFIX_BYTES * len(prompt.prefixes) + sum(map(len, prompt.chains.values()))
        self._table.put(prompt.tag, prompt, size_bytes, previous)

    def _drop_prefixes(self, prompt: KnownPrompt) -> None:
        for prefix in prompt.prefixes:
            if self._by_prefix.get(prefix) is prompt:
                del self._by_prefix[prefix]


def _indexed_prefixes(hashes: PromptHashes) -> tuple[bytes, ...]:
    """The prefixes under which a prompt is indexed. They are dense near its end, where a prompt with another question
    or a regenerated response diverges from it."""
    chosen = []
    distance = 1
    while distance < len(hashes.prefixes):
        chosen.append(hashes.prefixes[-1 - distance])
        distance = max(distance + 1, int(distance * PREFIX_SPACING))
    return tuple(chosen)


def _newest(older: dict[bytes, bytes], newer: dict[bytes, bytes]) -> dict[bytes, bytes]:
    chains = {space_id: keys for space_id, keys in older.items() if space_id not in newer} | newer
    return dict(list(chains.items())[-NAMESPACES_MAX:])


def _joined(newer: tuple[str, ...], older: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(newer + older))[:HOLDERS_MAX]
