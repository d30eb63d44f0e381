"""Selects the node for a prompt: the one where the first token is expected soonest.

    total = queue + fetch + prefill
    queue    the running and waiting tokens of its engines / their rate
    fetch    round trip + the bytes that a peer has and the node lacks / the rate of that path
             + the bytes that the node has on disk / the rate of its disk
    prefill  the remaining tokens / the rate of its engines at their positions (`PrefillCost`)

Each chunk has the price of its fastest source: the node's memory, its disk, a peer's memory or a peer's disk. A node
fetches or reads only chunks that it could not compute sooner (`kvmesh.fetch.price`). So a popular prefix spreads as
soon as waiting for its holder takes longer than copying it to another node, long before the holder is full. The other
node is then a holder, too.

Nodes are compared by a weighted sum. A prefill also delays later prompts, so it counts `WORK_WEIGHT` times. The copy to
the GPU is added, unless the engine still has the prefix. The queue of a node that would have to fetch counts
`MOVE_WEIGHT` times: a session moves to an idle node, but gains nothing in the long run by changing one queue for
another. While the cluster's memory is short, a fetch counts like a prefill, because its copy evicts what is needed.

An open request takes one token of each batch until its response is complete. That hardly changes TTFT, but it slows all
requests of the engine. So when nodes are compared, each counts as `DECODE_TOKENS` more tokens in the queue.

Among nodes that are nearly equal, the choice is random: otherwise prompts that arrive at the same time would all go to
the first in the list.

The map shows a chunk only when a node has it, but prompts with a new prefix come in bursts. So the selector remembers
where it sent a prompt (`sent`), until its chunks must have been computed. Meanwhile no other node can fetch them, so
later prompts stay with that node: its open requests do not count against it, and a second prefill elsewhere counts once
more for each open request that it would stall. No I/O, no clock; the random source is an argument.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Mapping, Sequence
from math import inf
from random import Random
from typing import Final, NamedTuple

import msgspec

from kvmesh.discovery import Run
from kvmesh.disk import OWN_DISK
from kvmesh.fetch.price import PRICE_SHARE, fetch_s, prefill_s, prefill_work
from kvmesh.routing.prompt import ChunkedPrompt

WORK_WEIGHT: Final = 3.0
MOVE_WEIGHT: Final = 3.0
REPEATED_SHARE_MAX: Final = 0.25
"""Memory is short if more than this share of the prefilled chunks was in earlier prompts."""
PREFILL_DECAY: Final = 0.998
"""That share is taken over about the last 500 prompts."""
DECODE_TOKENS: Final = 256
"""The tokens that an open request is expected to generate yet: about a response in a chat."""
NEAR_SHARE: Final = 0.01
NEAR_S: Final = 0.001
"""Nodes that differ by less than one of these count as equal: no measured rate is that exact."""
SOURCES_MAX: Final = 4
"""Holders of the longest run whose paths are compared."""
SENT_KEYS_MAX: Final = 65_536
"""The chunks that the selector remembers as sent: the newest."""
SENT_TIMES: Final = 2.0
"""A prompt counts as sent for this many times the time to its first token."""
BYTES_PER_S_ASSUMED: Final = 1e9
"""The rate of a path that was not measured: that of a link of 10 Gbit/s."""
DISK_BYTES_PER_S: Final = 2e9
"""The rate of a node's disks that was not measured: that of one NVMe drive."""
BUS_BYTES_PER_S: Final = 25e9
"""From a host's memory to one GPU: PCIe 4."""
RTT_S: Final = 0.001
"""The round trip before a fetch, within one site."""


class Candidate(msgspec.Struct, gc=False):
    """A node that could take the prompt. If a rate was not measured, the caller assumes one; paths may be missing."""

    node: str
    queue_tokens: float
    prefill_tokens_per_s: float
    """Both for tokens at the start of a prompt."""
    paths: Mapping[str, float]
    """Bytes a second from peers, by name, and from its own disks (`OWN_DISK`), as this node measured them."""
    open_requests: float = 0
    """Requests that wait, prefill or decode there."""
    has_agent: bool = True
    """Without one it fetches nothing."""
    assumed_chunks: int = 0
    """The prefix that its engine probably has, though the cluster index does not show it."""
    gpu_chunks: int | None = None
    """The prefix that is probably still in its engine's own cache. None: unknown."""
    slowdown: float = 0.0
    """See `PrefillCost`."""

    def prefill_s(self, first: float, end: float) -> float:
        """How long it prefills the tokens from position `first` up to `end`."""
        return prefill_s(prefill_work(first, end, self.slowdown), self.prefill_tokens_per_s)


class Cost(msgspec.Struct, frozen=True, gc=False):
    """What a prompt is expected to take on one node."""

    node: str
    queue_s: float
    fetch_s: float
    prefill_s: float
    weight_s: float
    """By this, nodes are compared."""
    chunks: int
    """All chunks of the prompt."""
    held_chunks: int
    """Those that the node has, or will have when it computes the prompt."""
    fetch_chunks: int
    is_path_measured: bool
    assumed_chunks: int = 0
    """Those of `held_chunks` that the cluster index does not show."""
    prefill_work: float = 0.0
    """The tokens at the start of a prompt that take `prefill_s`."""

    @property
    def total_s(self) -> float:
        """Until the first token."""
        return self.queue_s + self.fetch_s + self.prefill_s


class LoadPlan(NamedTuple):
    """The chunks that a node would load beyond those in its memory."""

    read_chunks: int = 0
    """From its own disk."""
    read_s: float = 0.0
    fetch_chunks: int = 0
    fetch_s: float = 0.0
    is_path_measured: bool = True


_NO_LOAD: Final = LoadPlan()
Sources = dict[int, list[tuple[str, float]]]
"""By the end of a prefix, the shorter first: the nodes that hold it, each with the rate of its tier there."""


class NodeSelector:
    """Selects nodes, and remembers the prompts that were sent to them."""

    def __init__(self, random: Random, disk_bytes_per_s: float = DISK_BYTES_PER_S) -> None:
        self._random = random
        self._disk_bytes_per_s = disk_bytes_per_s
        self._sent: OrderedDict[bytes, tuple[str, float]] = OrderedDict()
        """Chunk → the node to which it was sent last, and when to forget that. With several nodes for a chunk, a burst
        would spread to more nodes, and compute more."""
        self._prefilled_chunks = self._new_chunks = 0.0

    def costs(
        self,
        prompt: ChunkedPrompt,
        candidates: Sequence[Candidate],
        runs: Sequence[Run],
        now: float,
        *,
        in_gpu: Sequence[Run] = (),
    ) -> list[Cost]:
        """The cost of `prompt` on each candidate, in their order. `runs`: the nodes from which others can read its
        first chunks (`ClusterMap.runs`). `in_gpu`: the same, with chunks that only the engines of a node can use."""
        keys, tokens, chunk_tokens, *_ = prompt
        longest = max((run.run_chunks for run in runs), default=0)
        held = {run.node: (run.run_chunks - run.disk_chunks, run.run_chunks) for run in (*runs, *in_gpu)}
        sent_to, sent_chunks = self._sent_run(keys, now)
        sources = self.sources(runs, candidates)
        fewest = min((one.open_requests for one in candidates), default=0)
        is_pending = 2 * (sent_chunks - longest) > len(keys)  # most of the prompt is being prefilled on `sent_to`
        costs = []
        copy_s = prompt.chunk_bytes / BUS_BYTES_PER_S / (prompt.space.shard[1] if prompt.space else 1)
        fetch_weight = WORK_WEIGHT if self._new_chunks < (1 - REPEATED_SHARE_MAX) * self._prefilled_chunks else 1.0
        for one in candidates:
            rate = one.prefill_tokens_per_s
            have, disk_end = held.get(one.node, (0, 0))
            assumed = max(
                max(sent_chunks if one.node == sent_to and one.has_agent else 0, one.assumed_chunks) - disk_end, 0
            )
            have = disk_end + assumed if assumed else have
            plan = _NO_LOAD
            if have < longest or have < disk_end:
                plan = self.plan(prompt, one, have, disk_end, sources if one.has_agent else {})
            read, reading_s, missing, fetching_s, measured = plan
            have += read
            queue_s = one.queue_tokens / rate
            work = prefill_work(min((have + missing) * chunk_tokens, tokens - 1), tokens, one.slowdown)
            computing_s = prefill_s(work, rate)
            weight_s = (MOVE_WEIGHT if missing else 1) * queue_s + reading_s + fetch_weight * fetching_s
            weight_s += WORK_WEIGHT * computing_s
            if one.gpu_chunks is not None:
                weight_s += max(have + missing - one.gpu_chunks, 0) * copy_s
            # Without an agent, a prefill is its only way to a copy. That takes no shared memory, and counts once.
            if not one.has_agent:
                copying_s = one.prefill_s(have * chunk_tokens, max(longest, have) * chunk_tokens)
                weight_s -= (WORK_WEIGHT - 1) * min(copying_s, computing_s)
            repeated = max(sent_chunks - max(longest, have), 0) if is_pending else 0
            requests = fewest if is_pending and one.node == sent_to else one.open_requests
            weight_s += requests * prefill_s(DECODE_TOKENS + repeated * chunk_tokens, rate)
            fetching_s += reading_s
            times_s = queue_s, fetching_s, computing_s, weight_s
            costs.append(Cost(one.node, *times_s, len(keys), have, missing, measured, assumed, work))
        return costs

    def sources(self, runs: Sequence[Run], candidates: Sequence[Candidate] = ()) -> Sources:
        """The holders of the longest prefix in memory, and of the longest with disks. `candidates` have disk rates."""
        in_memory = max((run.run_chunks - run.disk_chunks for run in runs), default=0)
        longest = max((run.run_chunks for run in runs), default=0)
        found = {in_memory: [(run.node, inf) for run in runs if run.run_chunks - run.disk_chunks == in_memory]}
        if longest > in_memory:
            rates = {one.node: one.paths.get(OWN_DISK, self._disk_bytes_per_s) for one in candidates}
            names = [run.node for run in runs if run.run_chunks == longest]
            found[longest] = [(name, rates.get(name, self._disk_bytes_per_s)) for name in names]
        return {
            end: self._random.sample(some, SOURCES_MAX) if len(some) > SOURCES_MAX else some
            for end, some in found.items()
        }

    def plan(self, prompt: ChunkedPrompt, one: Candidate, have: int, disk_end: int, sources: Sources) -> LoadPlan:
        """What saves most time for a node that has `have` chunks in memory, and those up to `disk_end` on disk."""
        if disk_end <= have and len(sources) == 1:
            return _fetch_plan(prompt, one, have, sources)
        best, best_saved_s, paths = _NO_LOAD, 0.0, one.paths
        read, reading_s, fetched, fetching_s, measured = best
        disk_rate = paths.get(OWN_DISK, self._disk_bytes_per_s)
        for end in sorted((disk_end, *sources)):
            if (chunks := end - have - read - fetched) <= 0:
                continue
            holders = sources.get(end) or next((some for stop, some in sources.items() if stop > end), [])
            rates = [min(paths[name], rate_max) for name, rate_max in holders if name in paths]
            rate = max(rates or [min(BYTES_PER_S_ASSUMED, rate_max) for _, rate_max in holders] or [0.0])
            size_bytes = chunks * prompt.chunk_bytes + (0 if read or fetched else prompt.window_bytes)
            if end <= disk_end and disk_rate >= rate:
                read, reading_s = read + chunks, reading_s + size_bytes / disk_rate
            else:
                fetching_s += fetch_s(size_bytes, rate, 0.0 if fetched else RTT_S)
                fetched, measured = fetched + chunks, measured and bool(rates)
            computing_s = one.prefill_s(have * prompt.chunk_tokens, end * prompt.chunk_tokens)
            if (saved_s := PRICE_SHARE * computing_s - reading_s - fetching_s) > best_saved_s:
                best, best_saved_s = LoadPlan(read, reading_s, fetched, fetching_s, measured), saved_s
        return best

    def choose(self, costs: Sequence[Cost], home: str = "", slack_s: float = 0.0) -> Cost:
        """The cheapest of `costs`, or a random one that is nearly as cheap. A node that would have to fetch more than
        half of the prompt is not taken for so small a gain, so a conversation stays on its node. The node `home` is
        taken if it is nearly as cheap, or dearer by at most `slack_s` beyond that."""
        best = min(costs, key=lambda cost: cost.weight_s)
        limit = max(best.weight_s + NEAR_S, best.weight_s * (1 + NEAR_SHARE))
        if at_home := [cost for cost in costs if cost.node == home and cost.weight_s <= limit + slack_s]:
            return at_home[0]

        good = [cost for cost in costs if cost.weight_s <= limit and 2 * cost.fetch_chunks <= cost.chunks]
        return self._random.choice(good or [best])

    def sent(self, keys: Sequence[bytes], cost: Cost, now: float) -> None:
        """Remember that the prompt with these keys goes to the node of `cost`: later prompts will find its chunks."""
        sent, entry = self._sent, (cost.node, now + SENT_TIMES * cost.total_s)
        known, prefilled = len(sent), max(cost.chunks - cost.held_chunks - cost.fetch_chunks, 0)
        for key in keys:
            sent[key] = entry
            sent.move_to_end(key)
        self._prefilled_chunks = PREFILL_DECAY * self._prefilled_chunks + prefilled
        self._new_chunks = PREFILL_DECAY * self._new_chunks + min(len(sent) - known, prefilled)
        while len(sent) > SENT_KEYS_MAX:
            sent.popitem(last=False)

    def _sent_run(self, keys: Sequence[bytes], now: float) -> tuple[str, int]:
        """The node to which the first chunks of a chain were sent, and how many."""
        node, count = "", 0
        for key in keys:
            entry = self._sent.get(key)
            if entry is None or entry[1] < now:
                break
            node, count = entry[0], count + 1
        return node, count


def _fetch_plan(prompt: ChunkedPrompt, one: Candidate, have: int, sources: Sources) -> LoadPlan:
    """`NodeSelector.plan` where no disk has anything to add. A router does this for each node and request."""
    ((end, holders),) = sources.items()
    rate, chunks = 0.0, end - have
    for name, _ in holders:
        if (measured := one.paths.get(name, 0.0)) > rate:
            rate = measured
    if chunks <= 0 or not holders:
        return _NO_LOAD
    fetching_s = fetch_s(chunks * prompt.chunk_bytes + prompt.window_bytes, rate or BYTES_PER_S_ASSUMED, RTT_S)
    if PRICE_SHARE * one.prefill_s(have * prompt.chunk_tokens, end * prompt.chunk_tokens) <= fetching_s:
        return _NO_LOAD
    return LoadPlan(0, 0.0, chunks, fetching_s, rate > 0)
