"""The map: which node holds which chunk, as far as this process has read the journals.

It has a replica of the journal of each followed node. Only the follower of that node writes the replica, and it is
dropped when the node fails, leaves or restarts. So an answer is a hint: a node may have evicted the chunk since. All
replicas share one index, so a chunk takes one entry however many nodes hold it, and a lookup reads each key once.

The process's own journal is in the map too (`attach`), not as a copy.
No clock, no I/O. One thread: the loop of discovery. Totals are updated with each change, so none needs a scan.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice
from random import Random

from kvmesh.discovery.journal.departures import Departure, DepartureCause, DepartureLog
from kvmesh.discovery.journal.holdings import Holdings
from kvmesh.discovery.journal.index import ChunkIndex, Run
from kvmesh.discovery.journal.journal import DescriptionTable, Journal
from kvmesh.discovery.journal.tally import Record, Totals
from kvmesh.discovery.limits import MAP_ENTRIES_MAX, NAMESPACE_ID_BYTES
from kvmesh.discovery.packing import ALL_TIERS, SHARED_TIERS, TIERS
from kvmesh.discovery.ranking import Ranking


@dataclass(frozen=True, slots=True)
class NodeSummary:
    """One node in the map."""

    name: str
    complete: bool
    """False until its journal was read to the end, and while the map has no room for all of it."""
    epoch: int
    seq: int
    fingerprint: int
    """Over all copies. Equal to that in the node's head when the map is up to date."""
    totals: Totals


@dataclass(frozen=True, slots=True)
class NamespaceSummary:
    """One namespace in the map, over all nodes. A chunk that two nodes hold counts twice."""

    namespace_id: bytes
    description: bytes
    """JSON from one of the nodes; empty when none describes it."""
    nodes: int
    totals: Totals
    held: Mapping[str, int] = field(default_factory=dict)
    """Chunks by node."""
    tag: str = ""
    """Of a salted namespace: the tag of its tenant and salt. `description` is then that of its base."""


@dataclass(frozen=True, slots=True)
class MapSummary:
    """The totals of a map."""

    complete: bool
    entries: int
    """Chunks, counted once for each node that holds them; the own journal included."""
    nodes: list[NodeSummary]
    namespaces: list[NamespaceSummary]


class JournalReplica:
    """A copy of the journal of one node. Only its follower writes it."""

    def __init__(self, name: str, cluster: ClusterMap) -> None:
        self._name = name
        self._map = cluster
        self.holdings = Holdings(name, cluster.index)
        self.holdings.tally.rank_in(cluster.sizes)
        self.descriptions = DescriptionTable()
        self.epoch = 0
        self.seq = 0
        self.synced = False
        """Whether it has been equal to the node's journal in this epoch."""
        self.refused = 0
        """Chunks that the map had no room for since this was last complete."""

    def clear(self, epoch: int) -> None:
        """Forget everything: the node has restarted with this epoch."""
        self.holdings.close()
        self.holdings = Holdings(self._name, self._map.index)
        self.holdings.tally.rank_in(self._map.sizes)
        self.descriptions = DescriptionTable()
        self.epoch, self.seq, self.synced, self.refused = epoch, 0, False, 0

    @property
    def is_complete(self) -> bool:
        """Whether it has all that the node holds."""
        return self.synced and not self.refused

    @property
    def room(self) -> int:
        """Chunks that may still be added to the map."""
        return self._map.room

    def admit(self, keys: Sequence[bytes], namespace_id: bytes, size_bytes: int, tiers: int) -> None:
        """Add a copy of each on the tiers (a mask)."""
        room = max(self.room, 0)
        if len(keys) > room:
            new = dict.fromkeys(key for key in keys if key not in self.holdings)
            refused = set(islice(new, room, None))
            self.refused += len(refused)
            keys = [key for key in keys if key not in refused]
        self.holdings.admit(keys, namespace_id, size_bytes, tiers)

    def evict(self, keys: Iterable[bytes], tiers: int = ALL_TIERS) -> int:
        """Remove the copy of each on the tiers (a mask). Returns how many there were."""
        return self.holdings.evict(keys, tiers, is_time_known=self.synced)

    def replace(self, buckets: bytes, after: bytes, upto: bytes, pairs: Sequence[tuple[bytes, Record]]) -> None:
        """In these buckets, between the key `after` and `upto` (inclusive; empty: to the end), the node holds exactly
        `pairs`."""
        for number in buckets:
            if (after and number < after[0]) or (upto and number > upto[0]):
                continue
            self.evict([key for key in self.holdings.keys_in(number) if key > after and (not upto or key <= upto)])
        alike: defaultdict[Record, list[bytes]] = defaultdict(list)
        for key, record in pairs:
            alike[record].append(key)
        for record, keys in alike.items():
            self.admit(keys, *record)


class ClusterMap:
    """The replicas of all nodes, by node and by chunk."""

    def __init__(
        self, *, random: Random, entries_max: int = MAP_ENTRIES_MAX, departures: DepartureLog | None = None
    ) -> None:
        """`departures` gets each chunk of which no copy is left."""
        self._random = random
        self._entries_max = entries_max
        self.index = ChunkIndex()
        """The holdings of all replicas, by chunk."""
        self.index.departures = departures
        self.sizes = Ranking[bytes]()
        """The held namespaces, by their size over all nodes."""
        self._replicas: dict[str, JournalReplica] = {}
        self.omitted: set[str] = set()
        """Nodes that are not followed because the map is full."""
        self._own: Journal | None = None
        self._refused_of_dropped = 0

    def attach(self, journal: Journal) -> None:
        """Add this process's own journal. It does not count towards the bound."""
        self._own = journal
        journal.holdings.tally.rank_in(self.sizes)
        journal.holdings.log_departures(self.index.departures)

    def open(self, node: str) -> JournalReplica:
        """An empty replica for `node`, in place of any earlier one."""
        self.drop(node)
        replica = self._replicas[node] = JournalReplica(node, self)
        return replica

    def drop(self, node: str) -> None:
        """Forget `node`."""
        self.omitted.discard(node)
        replica = self._replicas.pop(node, None)
        if replica is not None:
            self._refused_of_dropped += replica.refused
            replica.holdings.close()

    def forget(self, node: str, key: bytes) -> bool:
        """`node` answered that it has no `key` to read. If it has one after all, the next fingerprint differs, and the
        repair adds it again."""
        replica = self._replicas.get(node)
        return replica is not None and replica.evict([key], SHARED_TIERS) > 0

    def replica(self, node: str) -> JournalReplica | None:
        """The replica of a followed node."""
        return self._replicas.get(node)

    table = replica
    """Its earlier name, for programs that use it."""

    @property
    def entries(self) -> int:
        """Chunks of followed nodes, each counted once for each of them. This is what `entries_max` bounds."""
        return self.index.entries

    @property
    def entries_refused(self) -> int:
        """Chunks that the map had no room for."""
        return self._refused_of_dropped + sum(replica.refused for replica in self._replicas.values())

    @property
    def room(self) -> int:
        """Chunks that may still be added."""
        return self._entries_max - self.entries

    @property
    def is_full(self) -> bool:
        """Whether chunks are left out because there is no room for them."""
        return bool(self.omitted) or any(replica.refused for replica in self._replicas.values())

    @property
    def complete(self) -> bool:
        """Whether the map has every node with all its chunks."""
        return not self.omitted and all(replica.is_complete for replica in self._replicas.values())

    @property
    def unread(self) -> int:
        """Followed nodes whose journals have not been read to the end yet."""
        return sum(not replica.synced for replica in self._replicas.values())

    def has(self, node: str, key: bytes) -> bool:
        """Whether `node` holds `key`."""
        return node in self.holders(key)

    def holders(self, key: bytes) -> dict[str, Record]:
        """Each node that holds `key`, with its record."""
        found = {name: self._replicas[name].holdings.get(key) for name in self.index.holders(key)}
        if self._own is not None:
            found[self._own.name] = self._own.holdings.get(key)
        return {node: record for node, record in found.items() if record is not None}

    def memory_mask(self, key: bytes) -> int:
        """The other nodes that have `key` in memory, with one bit for each."""
        return self.index.memory_mask(key)

    def departure(self, key: bytes) -> Departure | None:
        """The end of the last copy of `key` that others could read; None when no such end is known."""
        return self.index.departure(key)

    def damaged(self, node: str, key: bytes) -> None:
        """The copy of `key` on `node` is damaged. The node evicts it soon, or already has."""
        if self.index.departures is not None:
            self.index.departures.add([key], node, DepartureCause.DAMAGED)

    def runs(
        self, keys: Sequence[bytes], start: int = 0, *, exclude: Collection[str] = (), in_gpu: bool = False
    ) -> list[Run]:
        """The run from ``keys[start]`` on of each node that holds this key and is not in `exclude`, in no order.

        Only copies that other nodes can read count; with `in_gpu` also those that only the node's engine can read.
        """
        found = self.index.runs(keys, start, exclude, in_gpu=in_gpu)
        if self._own is not None and self._own.name not in exclude:
            found += self._own.holdings.runs(keys, start, in_gpu=in_gpu)
        return found

    def locate(self, chain: Sequence[bytes]) -> list[Run]:
        """The holders of the start of the chain: the longest run first, then the faster tier. Equal ones are in random
        order."""
        found = self.runs(chain, in_gpu=True)
        self._random.shuffle(found)
        found.sort(key=lambda run: (-run.run_chunks, run.disk_chunks, TIERS.index(run.tier)))
        return found

    def summary(self, namespace_ids: Iterable[bytes] | None = None) -> MapSummary:
        """Totals by node, and those of these namespaces. The default is all of them, which is too slow for an event
        loop if there is a salt for each user."""
        journals, nodes = self._journals(), []
        for name, journal in sorted(journals.items()):
            complete, held = isinstance(journal, Journal) or journal.is_complete, journal.holdings
            totals = Totals.of([held.tally.total])
            nodes.append(NodeSummary(name, complete, journal.epoch, journal.seq, held.fingerprint, totals))
        ids = sorted(self.sizes.sizes if namespace_ids is None else namespace_ids)
        namespaces = [_namespace_summary(namespace_id, journals) for namespace_id in ids]
        return MapSummary(self.complete, sum(node.totals.chunks for node in nodes), nodes, namespaces)

    def described(self) -> dict[bytes, tuple[bytes, bytes]]:
        """By id, each described namespace of which some node holds chunks, with any salt or none: its description, and
        the id of one such held namespace. The cost does not grow with the salts."""
        found: dict[bytes, tuple[bytes, bytes]] = {}
        for journal in self._journals().values():
            tally = journal.holdings.tally
            for base, text in journal.descriptions.items():
                if base not in found and base not in tally.links and (example := tally.example(base)):
                    found[base] = text, example
        return found

    def base_of(self, namespace_id: bytes) -> bytes:
        """The id of a held namespace without its salt; the same id if no node has linked it."""
        links = (journal.holdings.tally.links.get(namespace_id) for journal in self._journals().values())
        return next(filter(None, links), namespace_id)[:NAMESPACE_ID_BYTES]

    def chunks_by_node(self, base: bytes) -> Counter[str]:
        """How many chunks of a namespace each of its holders has, with any salt or none."""
        return +Counter({name: one.holdings.tally.with_salts(base)[0] for name, one in self._journals().items()})

    def totals_by_base(self) -> Iterator[tuple[str, dict[bytes, Totals]]]:
        """Each node, with its chunks by described namespace, salts included. The map may change between two nodes."""
        for name, journal in self._journals().items():
            tally = journal.holdings.tally
            held = {base: tally.with_salts(base) for base, _ in journal.descriptions.items() if base not in tally.links}
            yield name, {base: Totals.of([counts]) for base, counts in held.items() if counts[0]}

    def copies_in(self, bucket: int) -> Iterator[tuple[bytes, int]]:
        """For each chunk of a bucket: its base namespace and its number of holders. The map may change meanwhile."""
        journals = self._journals()
        own = {} if self._own is None else dict.fromkeys(self._own.holdings.keys_in(bucket), self._own.name)
        for key in self.index.buckets[bucket].keys() | own.keys():
            holders = self.index.holders(key) + ([own[key]] if key in own else [])
            if holders and (journal := journals.get(holders[0])) and (record := journal.holdings.get(key)):
                link = journal.holdings.tally.links.get(record.namespace_id, record.namespace_id)
                yield link[:NAMESPACE_ID_BYTES], len(holders)

    def _journals(self) -> dict[str, Journal | JournalReplica]:
        return {**({} if self._own is None else {self._own.name: self._own}), **self._replicas}


def _namespace_summary(namespace_id: bytes, journals: Mapping[str, Journal | JournalReplica]) -> NamespaceSummary:
    description, link, held = b"", b"", {}
    for name, journal in journals.items():
        tally = journal.holdings.tally
        if counts := tally.by_namespace.get(namespace_id):
            held[name] = counts
            if not description:
                link = tally.links.get(namespace_id, b"")
                description = journal.descriptions.get(link[:NAMESPACE_ID_BYTES] or namespace_id) or b""
    chunks, tag = {name: counts[0] for name, counts in held.items()}, link[NAMESPACE_ID_BYTES:].hex()
    return NamespaceSummary(namespace_id, description, len(held), Totals.of(held.values()), chunks, tag)
