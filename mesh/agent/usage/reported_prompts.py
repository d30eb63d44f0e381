"""An agent's table of the chunk keys that its engines have computed for tagged requests (`prompt_tags`).

Routers poll the table for new tags, and query the keys of the prompts that their requests extend. No I/O, no clock.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import islice, takewhile
from typing import Final, NamedTuple

from kvmesh.base.bounded import BoundedDict
from kvmesh.base.units import MIB
from kvmesh.node.scoring.turn_table import TurnTable
from kvmesh.protocol.blobs import unpack_keys
from kvmesh.protocol.messages import PromptReport
from kvmesh.protocol.prompt_tags import CHAINS_BYTES_MAX, ListedPrompt, PromptKeys, PromptList, ReportedChain
from kvmesh.protocol.queries.prompts import PromptKeysQuery
from kvmesh.protocol.responses.agent_stats import TagStats
from kvmesh.transport.limits import KEY_BYTES

TABLE_BYTES_MAX: Final = 64 * MIB
"""Enough for about 580 conversations of 100,000 tokens at TP 8. A host in the largest deployment has 30 active
conversations."""
LISTED_MAX: Final = 2048
"""The most tags in one listing. A router that has just started, or has fallen behind, gets only the newest ones."""
LOSSES_MAX: Final = 4096
"""How many `PrefixLoss` records are kept: more than the requests that ``explain --last`` shows."""
_ENTRY_BYTES: Final = 600
_CHAIN_BYTES: Final = 150


class PrefixLoss(NamedTuple):
    """A prefix-cache break: how many tokens of the previous turn a prompt cannot reuse, and why.

    The prompt's other uncached tokens are new in this turn.
    """

    cause: str = ""
    tokens: int = 0


@dataclass(slots=True)
class _Reported:
    tag: bytes
    previous: bytes
    tokens: int
    url: str
    rank: int
    is_prefill: bool
    seq: int
    reported_at: float
    chains: dict[bytes, bytes]
    """The prompt's concatenated chunk keys, by namespace id."""
    routed_by: dict[bytes, None]
    """The ids of the namespaces that routers use, one per engine: the first shard of the engine's first layer type."""

    def listed(self, now: float) -> ListedPrompt:
        age_s = max(now - self.reported_at, 0.0)
        return ListedPrompt(self.tag, self.previous, self.tokens, self.url, self.rank, age_s, self.is_prefill)


class ReportedPrompts:
    """The prompts reported to one agent. Sequence numbers derive from its `epoch`, so they grow across restarts."""

    def __init__(self, epoch: int) -> None:
        self._table = TurnTable[_Reported](TABLE_BYTES_MAX)
        self._losses: BoundedDict[bytes, PrefixLoss] = BoundedDict(LOSSES_MAX)
        """Prefix-cache breaks, by the prompt's last chunk key in its first namespace."""
        self._first_seq = 1000 * epoch
        self.seq = 0
        """The sequence number of the newest prompt; 0 before the first. Load reports include it, so that routers know
        when there are new prompts to list."""

    def add(self, report: PromptReport, url: str, rank: int, now: float) -> None:
        """Record a report of the engine at `url`. The report has at least one chain."""
        self.seq = (self.seq or self._first_seq) + 1
        chains = dict(report.chains)
        routed_by = dict.fromkeys(islice(chains, 1))
        new = _Reported(
            report.tag, report.previous, report.tokens, url, rank, report.is_prefill, self.seq, now, chains, routed_by
        )

        earlier = self._table.get(report.tag)
        if earlier is not None and earlier.is_prefill != new.is_prefill:  # prefill and decode both ran on this node
            decoder = earlier if new.is_prefill else new
            new.url = decoder.url
            new.rank = decoder.rank
            new.is_prefill = False
            new.chains = earlier.chains | new.chains
            new.routed_by = earlier.routed_by | new.routed_by

        size_bytes = _ENTRY_BYTES + sum(_CHAIN_BYTES + len(keys) for keys in new.chains.values())
        self._table.put(new.tag, new, size_bytes, new.previous)
        if new.previous:
            self.note_break(new.tag, PrefixLoss())

    def note_break(self, tag: bytes, loss: PrefixLoss) -> None:
        """Record the prefix-cache break that a router has found by comparing a prompt with its previous turn."""
        prompt = self._table.get(tag)
        if prompt is None:
            return

        for space_id in prompt.routed_by:
            self._losses.put(prompt.chains[space_id][-KEY_BYTES:], loss)

    def loss_of(self, last_key: bytes) -> PrefixLoss | None:
        """The prefix-cache break of the prompt whose last chunk key (in its first namespace) is `last_key`.

        None unless a router knows the prompt's previous turn.
        """
        return self._losses.get(last_key) if last_key else None

    def listed_since(self, seq: int, now: float) -> PromptList:
        """The prompts with a sequence number above `seq` that no later turn has continued."""
        newer = takewhile(lambda prompt: prompt.seq > seq, self._table.latest_turns())
        newest = list(islice(newer, LISTED_MAX))
        return PromptList(self.seq, [prompt.listed(now) for prompt in reversed(newest)])

    def keys(self, query: PromptKeysQuery, now: float) -> PromptKeys | None:
        """The response to a router's query; None if no engine has reported the prompt."""
        prompt = self._table.get(query.tag)
        if prompt is None:
            return None

        space_ids = prompt.chains if query.all_chains else prompt.routed_by
        bytes_max = CHAINS_BYTES_MAX // len(space_ids) // KEY_BYTES * KEY_BYTES
        known_bytes = query.known_chunks * KEY_BYTES

        chains = []
        for space_id in space_ids:
            keys = prompt.chains[space_id][:bytes_max]
            is_known = query.known_chunks > 0 and keys[known_bytes - KEY_BYTES : known_bytes] == query.last_known_key
            start = query.known_chunks if is_known else 0
            chains.append(ReportedChain(space_id, start, keys[start * KEY_BYTES :]))
        return PromptKeys(prompt.listed(now), chains)

    def tags(self) -> list[bytes]:
        """All tags."""
        return [prompt.tag for prompt in self._table]

    def forget_if(self, tag: bytes, is_purged: Callable[[bytes, Sequence[bytes]], bool]) -> None:
        """Delete the prompt `tag` if `is_purged(space_id, keys)` is true for any of the namespaces that routers use."""
        prompt = self._table.get(tag)
        if prompt is None:
            return
        if any(is_purged(space_id, unpack_keys(prompt.chains[space_id])) for space_id in prompt.routed_by):
            self._table.remove(tag)

    def stats(self) -> TagStats:
        """The size of the table, for the stats query."""
        return {"prompts": len(self._table), "bytes": self._table.size_bytes}
