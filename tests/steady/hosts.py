"""The hosts of the steady-state test: a real agent, an engine with the real connector, and what the test observes."""

from collections import Counter, OrderedDict, defaultdict
from dataclasses import dataclass

import numpy as np

from kvmesh.engines.vllm.messages import HeadSlice
from kvmesh.engines.vllm.scheduler.chains import _tail_space, tail_of
from tests.steady.reference import PlainLru
from tests.support.long_engine import BLOCK, CHUNK, Layers, LongEngine

TOKENS_MAX = 100_000
REFERENCE_SHARE = 0.7
KEEP_SHARE = 0.25
DISK_MEMORIES = 2
QUOTAS = {"chat": 0.75, "batch": 0.25}


@dataclass(frozen=True)
class Setup:
    model: str = "full"
    """"full", "windows" or "states"."""
    tp: int = 1
    has_tenants: bool = False
    """Whether requests have cache salts and labels, and agents have quotas."""
    has_hints: bool = False
    gpu_share: float = 0.2
    """The engine's own cache, as a share of the agent's memory."""
    memory_tokens: int = 250_000
    conversations: int = 6
    one_off_share: float = 0.25
    """The share of requests that never get a second turn."""
    disk_write: str = ""
    """If set, each host has a disk of `DISK_MEMORIES` times its memory."""
    has_cache_node: bool = False

    @property
    def kinds(self):
        """The model's layers. At TP 1 a block fills one memory page, so tails and chunks have their real
        proportions."""
        size = 65_536 if self.tp == 1 else 16_384
        more = {"full": [], "windows": [Layers(2 * size, 1023)], "states": [Layers(3 * size, 1, is_state=True)]}
        return [Layers(size), *more[self.model]]

    @property
    def memory_bytes(self):
        checkpoints = 1 if self.model == "full" else 1.5
        return int(checkpoints * self.memory_tokens / CHUNK) * self.kinds[0].chunk_bytes * self.tp


class PromptKeys:
    """The keys of some tokens in all namespaces of an engine."""

    def __init__(self, engine, tenant, tokens):
        self._engine = engine
        self._tokens = tokens
        self._spaces = engine.spaces_of(tenant)
        array = np.array(tokens, "u4")
        self.chains = {which: space.chain(array) for which, space in self._spaces.items()}
        self.chunks = len(tokens) // CHUNK

    def namespace_ids(self):
        for which, space in self._spaces.items():
            yield space.id_bytes
            if self._engine.tail_tokens:
                yield _tail_space(space, self._engine.specs[which], BLOCK).id_bytes

    def attention(self, first=0, end=None):
        """The chunks of full attention, in prompt order."""
        chains = [chain[first:end] for (kind, _), chain in self.chains.items() if not kind]
        return [key for keys in zip(*chains, strict=True) for key in keys]

    def checkpoint(self, chunks):
        """The windows or states that a hit of `chunks` chunks needs."""
        keys = []
        for which, chain in self.chains.items():
            reach = self._engine.specs[which].reach or 0
            keys += chain[max(chunks * CHUNK - reach, 0) // CHUNK : chunks]
        return keys

    def tail(self, chunks):
        """For each block after `chunks` chunks, its keys."""
        if not self._engine.tail_tokens or not chunks:
            return []

        tokens = self._tokens[chunks * CHUNK : (chunks + 1) * CHUNK]
        tails = []
        for which, space in self._spaces.items():
            whole = HeadSlice(space, self.chains[which], None, (0, 1))
            tails.append(tail_of(whole, self._engine.specs[which], tokens, (), chunks=chunks, tail_tokens=BLOCK).keys)
        return list(zip(*tails, strict=True))

    def hit_in(self, cache):
        """The longest hit, in tokens."""
        ranks = len(self._engine.workers)
        chunks = [*(key in cache for key in self.attention()), False].index(False) // ranks
        while not all(key in cache for key in self.checkpoint(chunks)):
            chunks -= 1

        blocks = [*(all(key in cache for key in keys) for keys in self.tail(chunks)), False].index(False)
        return chunks * CHUNK + blocks * BLOCK

    def hit_bytes(self):
        """What a hit of all whole chunks loads."""
        reaches = {which: spec.reach or self.chunks * CHUNK for which, spec in self._engine.specs.items()}
        return sum(-(-reaches[which] // CHUNK) * space.chunk_bytes for which, space in self._spaces.items())


class WatchedDisk:
    """Observes an agent's disk, beside a reference LRU cache that gets the whole chunks of the hosts that use it."""

    def __init__(self, folder, size_bytes, attention_bytes):
        folder.mkdir()
        self.flag = f"{folder}:{size_bytes}"
        self.reference = PlainLru(REFERENCE_SHARE * size_bytes)
        self.faults = Counter()
        self.evicted = 0
        self.has = None
        """Whether the disk's node still has a chunk that a host evicts from memory."""
        self._attention_bytes = attention_bytes
        self._children = defaultdict(set)
        self._parents = {}

    def watch(self, agents, agent):
        agents.wait_for(lambda: not agent.disk.opening)
        (disk,) = agent.disk.disks
        self.has = agent.held.get
        on_change = disk.on_change

        def changed(chunks, is_admitted):
            for chunk in chunks:
                (self._admitted if is_admitted else self._evicted)(chunk)
            on_change(chunks, is_admitted)

        disk.on_change = changed

    def _admitted(self, chunk):
        self.faults["tails"] += chunk.size_bytes < self._attention_bytes
        self._parents[chunk.key] = chunk.parent
        self._children[chunk.parent].add(chunk.key)

    def _evicted(self, chunk):
        self.evicted += 1
        self._children[self._parents.pop(chunk.key)].remove(chunk.key)
        if chunk.size_bytes == self._attention_bytes:
            self.faults["holes"] += len(self._children[chunk.key])


def start_cache_node(agents, setup):
    """Start a cache node, and return its agent and its `WatchedDisk`."""
    size_bytes = 3 * DISK_MEMORIES * setup.memory_bytes
    disk = WatchedDisk(agents.directory / "volume", size_bytes, setup.kinds[0].chunk_bytes)
    agent = agents.start("cache", memory=setup.memory_bytes, disks=(disk.flag,), is_cache_node=True)
    disk.watch(agents, agent)
    return agent, disk


class Host:
    def __init__(self, agents, name, setup, peers, tenants, volume=None):
        """`tenants`: the quota's tenant for each namespace id. `volume`: the disk of a cache node."""
        self.name = name
        self.disk = volume
        quotas = tuple(f"{tenant}={share:.0%}" for tenant, share in QUOTAS.items() if setup.has_tenants)
        settings = {"memory": setup.memory_bytes, "join": peers, "quotas": quotas, "keep_share": KEEP_SHARE}

        if setup.disk_write:
            size_bytes = DISK_MEMORIES * setup.memory_bytes
            self.disk = WatchedDisk(agents.directory / f"{name}-disk", size_bytes, setup.kinds[0].chunk_bytes)
            self.agent = agents.start(name, **settings, disks=(self.disk.flag,), disk_write=setup.disk_write)
            self.disk.watch(agents, self.agent)
        else:
            self.agent = agents.start(name, **settings)
        self.store = self.agent.store

        socket = self.agent.settings.socket
        self.engine = LongEngine(socket, TOKENS_MAX, tp=setup.tp, kinds=setup.kinds, tails=True, deadline_s=60)
        self.engine.idle_step_s = 0.001
        self._gpu_tokens = setup.gpu_share * setup.memory_tokens
        self._on_gpu = OrderedDict()

        shares = QUOTAS if setup.has_tenants else {"": 1.0}
        unretained_bytes = setup.memory_bytes * (1 - KEEP_SHARE * setup.has_hints)
        self.references = {
            quota: PlainLru(REFERENCE_SHARE * share * unretained_bytes) for quota, share in shares.items()
        }

        self.counts = Counter()
        self.queued = {}
        self.evicted = []
        self.holes = []
        self._children = defaultdict(set)
        self._watch_store(tenants, setup.kinds[0].chunk_bytes)
        self._unsent = watch_reports(self.engine)

    def gpu_hit(self, conversation, tokens):
        """How many of a conversation's `tokens` reusable tokens the engine's own cache has."""
        if conversation not in self._on_gpu:
            return 0
        return tokens if self.engine.tail_tokens else tokens // CHUNK * CHUNK

    def cache_on_gpu(self, conversation, tokens):
        self._on_gpu.pop(conversation, None)
        self._on_gpu[conversation] = tokens
        while sum(self._on_gpu.values()) > self._gpu_tokens:
            self._on_gpu.popitem(last=False)

    def is_quiet(self):
        """Whether all lookups, reports and transfers have ended."""
        trackers = list(self.engine.planner._requests.values())
        lookups = [lookup for tracker in trackers for lookup in (tracker.lookup, tracker.newer) if lookup]
        if self._unsent or not all(lookup.done.is_set() for lookup in lookups):
            return False
        return not (self.agent.fetcher.flights or self.store.stats().leases or self.agent.disk.offloader.unwritten)

    def _watch_store(self, tenants, attention_bytes):
        on_admit = self.store._on_admit
        on_evict = self.store._on_evict
        parents = {}

        def admitted(chunk):
            self.references[tenants[chunk.space_id]].put(chunk.key, chunk.size_bytes)
            if self.disk is not None and chunk.size_bytes >= attention_bytes:
                self.disk.reference.put(chunk.key, chunk.size_bytes)

            self.counts["admitted_bytes"] += chunk.size_bytes
            if chunk.size_bytes == attention_bytes and chunk.maker.startswith("process"):
                self.counts["saved_chunks"] += 1

            parents[chunk.key] = chunk.parent
            self._children[chunk.parent].add(chunk.key)
            on_admit(chunk)

        def evicted(chunk):
            self._children[parents.pop(chunk.key)].remove(chunk.key)
            if chunk.doomed:  # a tail's TTL is over
                self.references[tenants[chunk.space_id]].remove([chunk.key])
            elif chunk.size_bytes == attention_bytes and not (self.disk and self.disk.has(chunk.key)):
                self.evicted.append(chunk.key)
                self.holes += self._children[chunk.key]
            on_evict(chunk)

        self.store._on_admit = admitted
        self.store._on_evict = evicted


def watch_reports(engine):
    """Returns a set that is empty while the engine has sent all its reports."""
    reporter = engine.planner._reporter
    queue_report = reporter.send
    send_report = reporter._send
    unsent = set()

    def queued(report):
        unsent.add(id(report))
        queue_report(report)

    def sent(mesh, report):
        send_report(mesh, report)
        unsent.discard(id(report))

    reporter.send = queued
    reporter._send = sent
    return unsent
