"""The map, or cluster index: which node holds which chunk, as far as this process has read the journals.

It has a replica of the journal of each followed node. Only the follower of that node writes the replica, and it is
dropped when the node fails, leaves or restarts. So the result of a lookup is a hint: a node may have evicted the chunk
since. All replicas share one index, so a chunk takes one entry however many nodes hold it, and a lookup reads each key
once.

The process's own journal is in the map too (`attach`), by reference.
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
    """The fingerprint of all copies. It equals that in the node's head when the map is up to date."""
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
    """For a salted namespace, the tag of its tenant and salt. `description` is then that of its base."""


@dataclass(frozen=True, slots=True)
class MapSummary:
    """The totals of a map."""

    complete: bool
    entries: int
    """Chunks, counted once for each node that holds them; this process's journal included."""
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
        """Whether the replica has matched the node's journal at least once in this epoch."""
        self.refused = 0
        """Chunks that the map had no room for since the replica was last complete."""

    def clear(self, epoch: int) -> None:
        """Empty the replica, because the node has restarted with this epoch."""
        self.holdings.close()
        self.holdings = Holdings(self._name, self._map.index)
        self.holdings.tally.rank_in(self._map.sizes)
        self.descriptions = DescriptionTable()

        self.epoch = epoch
        self.seq = 0
        self.synced = False
        self.refused = 0

    @property
    def is_complete(self) -> bool:
        """Whether the replica has all chunks that the node holds."""
        return self.synced and not self.refused

    @property
    def room(self) -> int:
        """Chunks that may still be added to the map."""
        return self._map.room

    def admit(self, keys: Sequence[bytes], namespace_id: bytes, size_bytes: int, tiers: int) -> None:
        """Add a copy of each key on the tiers (a mask). Chunks that do not fit are counted in `refused`."""
        room = max(self.room, 0)
        if len(keys) > room:
            new_keys = dict.fromkeys(key for key in keys if key not in self.holdings)
            refused = set(islice(new_keys, room, None))
            self.refused += len(refused)
            keys = [key for key in keys if key not in refused]
        self.holdings.admit(keys, namespace_id, size_bytes, tiers)

    def evict(self, keys: Iterable[bytes], tiers: int = ALL_TIERS) -> int:
        """Remove the copy of each key on the tiers (a mask). Returns how many there were."""
        return self.holdings.evict(keys, tiers, is_time_known=self.synced)

    def replace(self, buckets: bytes, after: bytes, upto: bytes, pairs: Sequence[tuple[bytes, Record]]) -> None:
        """Replace the chunks of a key range in these buckets by `pairs`.

        The range begins after the key `after` and ends with `upto` (inclusive; empty: no upper bound).
        """
        for number in buckets:
            if (after and number < after[0]) or (upto and number > upto[0]):
                continue
            self.evict([key for key in self.holdings.keys_in(number) if key > after and (not upto or key <= upto)])

        keys_by_record: defaultdict[Record, list[bytes]] = defaultdict(list)
        for key, record in pairs:
            keys_by_record[record].append(key)
        for record, keys in keys_by_record.items():
            self.admit(keys, *record)


class ClusterMap:
    """The replicas of all nodes, by node and by chunk."""

    def __init__(
        self, *, random: Random, entries_max: int = MAP_ENTRIES_MAX, departures: DepartureLog | None = None
    ) -> None:
        """`departures` logs each chunk that loses its last copy."""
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
        """Create an empty replica for `node`, in place of any earlier one."""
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
        """Remove the copies of `key` that `node` has reported missing on a read. If it has one after all, the next
        fingerprint differs, and the repair adds it again."""
        replica = self._replicas.get(node)
        return replica is not None and replica.evict([key], SHARED_TIERS) > 0

    def replica(self, node: str) -> JournalReplica | None:
        """The replica of a followed node."""
        return self._replicas.get(node)

    table = replica
    """An alias of `replica`, for backward compatibility."""

    @property
    def entries(self) -> int:
        """Chunks of followed nodes, counted once for each holder. `entries_max` bounds this number."""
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
        records = {name: self._replicas[name].holdings.get(key) for name in self.index.holders(key)}
        if self._own is not None:
            records[self._own.name] = self._own.holdings.get(key)
        return {node: record for node, record in records.items() if record is not None}

    def memory_mask(self, key: bytes) -> int:
        """The other nodes that have `key` in memory, with one bit for each."""
        return self.index.memory_mask(key)

    def departure(self, key: bytes) -> Departure | None:
        """How `key` lost its last copy that others could read; None if that is not known."""
        return self.index.departure(key)

    def damaged(self, node: str, key: bytes) -> None:
        """Log that the copy of `key` on `node` is corrupt. The node evicts it soon, or already has."""
        if self.index.departures is not None:
            self.index.departures.add([key], node, DepartureCause.DAMAGED)

    def runs(
        self, keys: Sequence[bytes], start: int = 0, *, exclude: Collection[str] = (), in_gpu: bool = False
    ) -> list[Run]:
        """For each node that holds ``keys[start]`` and is not in `exclude`: its run from that key on, in no order.

        Only copies that other nodes can read count; with `in_gpu` also those that only the node's engine can read.
        """
        runs = self.index.runs(keys, start, exclude, in_gpu=in_gpu)
        if self._own is not None and self._own.name not in exclude:
            runs += self._own.holdings.runs(keys, start, in_gpu=in_gpu)
        return runs

    def locate(self, chain: Sequence[bytes]) -> list[Run]:
        """The runs of all nodes that hold a prefix of `chain`: the longest first, then the faster tier. Ties are in
        random order."""
        runs = self.runs(chain, in_gpu=True)
        self._random.shuffle(runs)
        runs.sort(key=lambda run: (-run.run_chunks, run.disk_chunks, TIERS.index(run.tier)))
        return runs

    def summary(self, namespace_ids: Iterable[bytes] | None = None) -> MapSummary:
        """The totals of each node, and of the namespaces `namespace_ids`. The default is all namespaces, which is too
        slow for an event loop if each user has a salt."""
        journals = self._journals()
        nodes = []
        for name, journal in sorted(journals.items()):
            complete = isinstance(journal, Journal) or journal.is_complete
            holdings = journal.holdings
            totals = Totals.of([holdings.tally.total])
            nodes.append(NodeSummary(name, complete, journal.epoch, journal.seq, holdings.fingerprint, totals))

        ids = sorted(self.sizes.sizes if namespace_ids is None else namespace_ids)
        namespaces = [_namespace_summary(namespace_id, journals) for namespace_id in ids]
        return MapSummary(self.complete, sum(node.totals.chunks for node in nodes), nodes, namespaces)

    def described(self) -> dict[bytes, tuple[bytes, bytes]]:
        """The described namespaces of which some node holds chunks, with any salt or none.

        Maps the id of each to its description and the id of one such held namespace. The cost does not grow with the
        number of salts.
        """
        described: dict[bytes, tuple[bytes, bytes]] = {}
        for journal in self._journals().values():
            tally = journal.holdings.tally
            for base, text in journal.descriptions.items():
                if base in described or base in tally.links:
                    continue
                example = tally.example(base)
                if example:
                    described[base] = text, example
        return described

    def base_of(self, namespace_id: bytes) -> bytes:
        """The id of a held namespace without its salt; the same id if no node has linked it."""
        links = (journal.holdings.tally.links.get(namespace_id) for journal in self._journals().values())
        return next(filter(None, links), namespace_id)[:NAMESPACE_ID_BYTES]

    def chunks_by_node(self, base: bytes) -> Counter[str]:
        """How many chunks of a namespace each of its holders has, with any salt or none."""
        chunks = {name: journal.holdings.tally.with_salts(base)[0] for name, journal in self._journals().items()}
        return +Counter(chunks)  # the plus drops nodes without chunks

    def totals_by_base(self) -> Iterator[tuple[str, dict[bytes, Totals]]]:
        """Each node, with its chunks by described namespace, salts included. The map may change between two nodes."""
        for name, journal in self._journals().items():
            tally = journal.holdings.tally
            held = {base: tally.with_salts(base) for base, _ in journal.descriptions.items() if base not in tally.links}
            yield name, {base: Totals.of([counts]) for base, counts in held.items() if counts[0]}

    def copies_in(self, bucket: int) -> Iterator[tuple[bytes, int]]:
        """For each chunk of a bucket: its base namespace and its number of holders. The map may change meanwhile."""
        journals = self._journals()
        local_holder: dict[bytes, str] = {}
        if self._own is not None:
            local_holder = dict.fromkeys(self._own.holdings.keys_in(bucket), self._own.name)

        for key in self.index.buckets[bucket].keys() | local_holder.keys():
            holders = self.index.holders(key)
            if key in local_holder:
                holders.append(local_holder[key])
            if not holders or holders[0] not in journals:
                continue

            holdings = journals[holders[0]].holdings
            record = holdings.get(key)
            if record is not None:
                link = holdings.tally.links.get(record.namespace_id, record.namespace_id)
                yield link[:NAMESPACE_ID_BYTES], len(holders)

    def _journals(self) -> dict[str, Journal | JournalReplica]:
        """This process's journal and all replicas, by node."""
        if self._own is None:
            return {**self._replicas}
        return {self._own.name: self._own, **self._replicas}


def _namespace_summary(namespace_id: bytes, journals: Mapping[str, Journal | JournalReplica]) -> NamespaceSummary:
    description = link = b""
    counts_by_node = {}
    for name, journal in journals.items():
        tally = journal.holdings.tally
        counts = tally.by_namespace.get(namespace_id)
        if not counts:
            continue
        counts_by_node[name] = counts
        if not description:
            link = tally.links.get(namespace_id, b"")
            description = journal.descriptions.get(link[:NAMESPACE_ID_BYTES] or namespace_id) or b""

    chunks = {name: counts[0] for name, counts in counts_by_node.items()}
    totals = Totals.of(counts_by_node.values())
    tag = link[NAMESPACE_ID_BYTES:].hex()
    return NamespaceSummary(namespace_id, description, len(counts_by_node), totals, chunks, tag)
