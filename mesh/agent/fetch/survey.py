"""The holder lookup before a fetch: which nodes hold which chunks of a chain, with their addresses and bandwidths.

The cluster index returns runs: how many consecutive chunks a node holds from a given index. So the lookup walks the
chain. It asks for the nodes that hold the first chunk, and at the end of each run for those that continue from there. A
node with a gap in its chunks is found again after the gap. At most `PLAN_HOLDERS_MAX` nodes are kept: first those that
carry the chain furthest, then those that hold most of it, the faster tier before the slower; equal ones in random
order. A node that cannot be reached is left out here and costs nothing.

Runs synchronously on the agent's event loop: it only reads the local cluster index and the measured rates.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import Final, Protocol

import msgspec

from kvmesh.agent.fetch.events import Holder
from kvmesh.agent.fetch.rates import PeerPath, Rates
from kvmesh.cost.price import Stretch
from kvmesh.discovery.journal.index import Run

PLAN_HOLDERS_MAX: Final = 8
"""The maximum number of holders that one fetch reads from. More would only make each holder's batches smaller."""
PLAN_STRETCHES_MAX: Final = 64
"""The maximum number of cluster index queries in one holder lookup, each at a later position of the chain."""

_TIER_ORDER = {"gpu": 0, "ram": 1, "disk": 2}
type Reach = Callable[[str], tuple[str, float | None] | None]
"""The address of a live node, by its name, and the round trip to it in seconds, if membership has measured it."""


class HolderMap(Protocol):
    """What a fetch needs to know of the cluster."""

    def runs(self, keys: Sequence[bytes], start: int = 0, *, exclude: Collection[str] = ()) -> list[Run]:
        """For each node outside `exclude` that holds ``keys[start]`` in memory or on disk: how many chunks in a row it
        holds from there."""

    def forget(self, node: str, key: bytes) -> bool:
        """Remove an entry, because `node` has reported that it does not hold `key`."""

    def damaged(self, node: str, key: bytes) -> None:
        """Record that the copy of `key` on `node` does not match its checksum."""


class Survey(msgspec.Struct, frozen=True):
    """The holders of a chain. `chunks`: the length of the prefix that they have together."""

    chunks: int
    holders: list[Holder]
    stretches: list[Stretch]
    rtt_s: float
    """The round trip to the nearest holder of the first chunk."""


NO_SURVEY: Final = Survey(0, [], [], 0.0)
"""The result for no keys, or for keys that no node holds."""


class Surveyor:
    """Looks up the holders of chains, and their bandwidth to this node. For `shards` arguments, see `FetchRequest`."""

    def __init__(
        self,
        holder_map: HolderMap,
        rates: Rates,
        backend_of: Callable[[str], str],
        reach: Reach,
        shuffle: Callable[[list[Run]], None],
        node: str,
    ) -> None:
        self._map = holder_map
        self._rates = rates
        self._backend_of = backend_of
        self._reach = reach
        self._shuffle = shuffle
        self._node = node

    def survey(self, keys: Sequence[bytes], now: float, shards: int = 1) -> Survey:
        """The holders of the chain `keys`, from its start to the first chunk that none of them has."""
        holders = self._walk(keys, now, shards)
        if not holders:
            return NO_SURVEY
        if len(holders) == 1 and not holders[0].on_disk:  # its one run begins at the first chunk
            holder = holders[0]
            rate = self._together([self._path_at(holder, 0)], now, shards)
            return Survey(holder.end, holders, [Stretch(holder.end, rate)], holder.rtt_s)

        holders = self._choose(holders)
        if not holders:
            return NO_SURVEY

        self._share_link([holder for holder in holders if holder.has(0)], now, shards)
        stretches = self._stretches(holders, now, shards)
        chunks = sum(stretch.chunks for stretch in stretches)
        return Survey(chunks, holders, stretches, min(holder.rtt_s for holder in holders if holder.has(0)))

    def rates(self, keys: Sequence[bytes], now: float, shards: int = 1) -> list[float | None]:
        """For each of `keys`, the bandwidth of its reachable holders together: 0 without any, None if unknown."""
        rates: list[float | None] = []
        left_out = {self._node}
        while len(rates) < len(keys):
            runs = self._map.runs(keys, len(rates), exclude=left_out)

            chunks_by_path: dict[PeerPath, int] = {}
            for run in runs:
                reached = self._reach(run.node)
                if reached is None:
                    left_out.add(run.node)
                    continue

                tier = "ram" if run.fast_chunks else run.tier  # the part in memory comes first
                path = PeerPath.of(run.node, self._backend_of(reached[0]), tier)
                chunks_by_path[path] = run.fast_chunks or run.run_chunks

            rates += [self._together(chunks_by_path, now, shards)] * min(chunks_by_path.values(), default=1)
        return rates

    def held_by(self, node: str, keys: Sequence[bytes]) -> list[bool]:
        """For each of `keys`, whether `node` has it."""
        is_held: list[bool] = []
        others: set[str] = set()
        while len(is_held) < len(keys):
            runs = self._map.runs(keys, len(is_held), exclude=others)
            others.update(run.node for run in runs if run.node != node)
            chunks = next((run.run_chunks for run in runs if run.node == node), 0)
            is_held += [True] * chunks if chunks else [False]
        return is_held

    def bytes_per_s(self, node: str, now: float, shards: int = 1) -> float | None:
        """The measured bandwidth from a node's memory."""
        holder = self._holder(Run(node, 0, "ram", 0), now, shards)
        return None if holder is None else holder.bytes_per_s

    def _holder(self, run: Run, now: float, shards: int = 1) -> Holder | None:
        """The node of a run, with the measured rates of the path to it; None if it cannot be reached."""
        reached = self._reach(run.node)
        if reached is None:
            return None

        address, pinged_s = reached
        path = PeerPath.of(run.node, self._backend_of(address), run.tier)
        rate = self._rates.one_more(path, now, shards)
        rtt_s = self._rates.rtt_s(path, pinged_s)
        return Holder([], rate, rtt_s, run.node, address, run.tier)

    def _stretches(self, holders: Sequence[Holder], now: float, shards: int) -> list[Stretch]:
        """Split the chain wherever a holder or its tier changes, up to the first chunk that no holder has."""
        spans = [span for holder in holders for span in (*holder.spans, *holder.on_disk)]
        edges = sorted({edge for span in spans for edge in (span.start, span.stop)} - {0})

        stretches: list[Stretch] = []
        at = 0
        for edge in edges:
            paths = [self._path_at(holder, at) for holder in holders if holder.has(at)]
            if not paths:
                break

            stretches.append(Stretch(edge - at, self._together(paths, now, shards)))
            at = edge
        return stretches

    def _share_link(self, holders: Sequence[Holder], now: float, shards: int) -> None:
        """Lower these holders' rates to their shares of the link. Otherwise the plan would take them for late."""
        paths = [self._path_at(holder, 0) for holder in holders]
        factor = self._rates.link_factor(paths, now, shards)
        for holder, path in zip(holders, paths, strict=True):
            if holder.bytes_per_s is not None and path.is_remote:
                holder.bytes_per_s *= factor

    def _together(self, paths: Collection[PeerPath], now: float, shards: int) -> float | None:
        """The bandwidth of a fetch that may use these paths; None if that of one is unknown."""
        known = {path: rate for path in paths if (rate := self._rates.one_more(path, now, shards)) is not None}
        if len(known) < len(paths):
            return None

        fastest = sorted(known, key=known.__getitem__)[-PLAN_HOLDERS_MAX:]
        factor = self._rates.link_factor(fastest, now, shards)
        return sum(known[path] * (factor if path.is_remote else 1.0) for path in fastest)

    def _path_at(self, holder: Holder, index: int) -> PeerPath:
        """The path to the tier on which a holder has the chunk at `index`."""
        tier = "disk" if any(index in span for span in holder.on_disk) else "ram"
        return PeerPath.of(holder.name, self._backend_of(holder.address), tier)

    def _walk(self, keys: Sequence[bytes], now: float, shards: int = 1) -> list[Holder]:
        """The reachable holders of the chain, by their number of consecutive chunks. Ties are in random order."""
        holders: dict[str, Holder] = {}
        unreachable: set[str] = set()
        runs = self._map.runs(keys, exclude={self._node})
        at = 0
        for _ in range(PLAN_STRETCHES_MAX):
            if len(runs) > 1:
                self._shuffle(runs)
                runs.sort(key=lambda run: (-run.run_chunks, run.disk_chunks, _TIER_ORDER[run.tier]))

            for run in runs:
                holder = holders.get(run.node)
                if holder is None:
                    holder = self._holder(run, now, shards)
                    if holder is None:
                        unreachable.add(run.node)
                        continue
                    holders[run.node] = holder
                holder.spans.append(range(at, at + run.run_chunks))
                if run.disk_chunks:
                    holder.on_disk.append(holder.spans[-1][-run.disk_chunks :])

            at = min([holder.end for holder in holders.values() if holder.end > at], default=len(keys))
            if at >= len(keys):
                break
            continuing = [name for name, holder in holders.items() if holder.end > at]
            runs = self._map.runs(keys, at, exclude={self._node, *unreachable, *continuing})
        return list(holders.values())

    def _choose(self, holders: list[Holder]) -> list[Holder]:
        """At most `PLAN_HOLDERS_MAX` of `holders`: first those that extend the fetchable prefix furthest."""
        chosen: list[Holder] = []
        at = 0
        while len(chosen) < PLAN_HOLDERS_MAX:
            ends = [(span.stop, holder) for holder in holders for span in holder.spans if at in span]
            if not ends:
                break
            at, holder = max(ends, key=lambda end: end[0])
            if holder not in chosen:
                chosen.append(holder)
        if not chosen:
            return []

        others = [holder for holder in holders if holder not in chosen]
        others.sort(key=lambda holder: (-sum(map(len, holder.spans)), sum(map(len, holder.on_disk))))
        return chosen + others[: PLAN_HOLDERS_MAX - len(chosen)]
