"""The hosts of the steady-state cache test. Each has a real agent, a simulated engine with the real connector, and
hooks that record the chunks that the agent stores and evicts."""

from collections import Counter, OrderedDict, defaultdict
from dataclasses import dataclass

import numpy as np

from kvmesh.engines.vllm.messages import HeadSlice
from kvmesh.engines.vllm.scheduler.lookup.chains import _tail_space, tail_of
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
    """The model's layer types: "full" attention only, or with sliding "windows" or recurrent "states" added."""
    tp: int = 1
    has_tenants: bool = False
    """Whether the workload is multi-tenant: conversations carry cache salts and chunk labels, and agents enforce
    per-tenant memory quotas."""
    has_hints: bool = False
    gpu_share: float = 0.2
    """The capacity of the engine's GPU prefix cache, as a multiple of the agent's capacity (`memory_tokens`)."""
    memory_tokens: int = 250_000
    conversations: int = 6
    one_off_share: float = 0.25
    """The approximate fraction of requests that are single-turn prompts, whose KV cache is never reused."""
    disk_write: str = ""
    """The agents' ``--disk-write`` policy. If set, each host has a disk tier `disk_memories` times the
    size of its RAM cache."""
    disk_memories: int = DISK_MEMORIES
    has_cache_node: bool = False
    has_ephemeral_disks: bool = False
    has_slow_disks: bool = False

    @property
    def kinds(self):
        """The model's layer types and their chunk sizes. At TP 1 a full-attention block fills one 4 KiB page, so
        rounding to pages does not inflate single blocks relative to whole chunks."""
        size = 65_536 if self.tp == 1 else 16_384
        more = {"full": [], "windows": [Layers(2 * size, 1023)], "states": [Layers(3 * size, 1, is_state=True)]}
        return [Layers(size), *more[self.model]]

    @property
    def memory_bytes(self):
        checkpoints = 1 if self.model == "full" else 1.5
        return int(checkpoints * self.memory_tokens / CHUNK) * self.kinds[0].chunk_bytes * self.tp


class PromptKeys:
    """The chunk keys of a token sequence, for each layer type and tensor-parallel rank of an engine."""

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
        """The keys of the full-attention chunks from index `first` to `end`, for all ranks, in prompt order."""
        chains = [chain[first:end] for (kind, _), chain in self.chains.items() if not kind]
        return [key for keys in zip(*chains, strict=True) for key in keys]

    def checkpoint(self, chunks):
        """The keys of the sliding-window or recurrent-state chunks needed to resume after a prefix of
        `chunks` chunks."""
        keys = []
        for which, chain in self.chains.items():
            reach = self._engine.specs[which].reach or 0
            keys += chain[max(chunks * CHUNK - reach, 0) // CHUNK : chunks]
        return keys

    def tail(self, chunks):
        """The keys of the single blocks that can extend a prefix hit of `chunks` whole chunks. Returns one tuple per
        block, with a key for each layer type and rank."""
        if not self._engine.tail_tokens or not chunks:
            return []

        tokens = self._tokens[chunks * CHUNK : (chunks + 1) * CHUNK]
        tails = []
        for which, space in self._spaces.items():
            whole = HeadSlice(space, self.chains[which], None, (0, 1))
            tails.append(tail_of(whole, self._engine.specs[which], tokens, (), chunks=chunks, tail_tokens=BLOCK).keys)
        return list(zip(*tails, strict=True))

    def hit_in(self, cache):
        """The length, in tokens, of the longest prefix hit that `cache`, a container of chunk keys, can serve."""
        ranks = len(self._engine.workers)
        chunks = [*(key in cache for key in self.attention()), False].index(False) // ranks
        while not all(key in cache for key in self.checkpoint(chunks)):
            chunks -= 1

        blocks = [*(all(key in cache for key in keys) for keys in self.tail(chunks)), False].index(False)
        return chunks * CHUNK + blocks * BLOCK

    def hit_bytes(self):
        """The bytes of KV cache that an engine loads when all of the prompt's whole chunks are cached."""
        reaches = {which: spec.reach or self.chunks * CHUNK for which, spec in self._engine.specs.items()}
        return sum(-(-reaches[which] // CHUNK) * space.chunk_bytes for which, space in self._spaces.items())


class WatchedDisk:
    """Records the writes and evictions of an agent's disk tier. `reference` is a plain LRU cache for comparison, which
    receives every whole chunk stored by the hosts that offload to this disk."""

    def __init__(self, folder, size_bytes, attention_bytes):
        folder.mkdir()
        self.flag = f"{folder}:{size_bytes}"
        self.reference = PlainLru(REFERENCE_SHARE * size_bytes)
        self.faults = Counter()
        self.evicted = 0
        self.has = None
        """A function, set by `watch`, that looks up a chunk key on the node that owns this disk."""
        self._attention_bytes = attention_bytes
        self._children = defaultdict(set)
        self._parents = {}

    def watch(self, agents, agent):
        agents.wait_for(lambda: not agent.disk.opening)
        (disk,) = agent.disk.disks
        self.has = agent.held.get
        on_change = disk._on_change

        def changed(chunks, is_admitted):
            for chunk in chunks:
                (self._admitted if is_admitted else self._evicted)(chunk)
            on_change(chunks, is_admitted)

        disk._on_change = changed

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
    """Start a cache node (an agent that stores chunks offloaded by its peers). Returns the agent and its
    `WatchedDisk`."""
    size_bytes = 3 * DISK_MEMORIES * setup.memory_bytes
    disk = WatchedDisk(agents.directory / "volume", size_bytes, setup.kinds[0].chunk_bytes)
    agent = agents.start("cache", memory=setup.memory_bytes, disks=(disk.flag,), is_cache_node=True)
    disk.watch(agents, agent)
    return agent, disk


class EngineHost:
    """A running agent, and an engine that uses it."""

    def __init__(self, agent, setup, tokens_max=TOKENS_MAX, **options):
        self.name = agent.settings.name
        self.agent = agent
        self.store = agent.store

        socket = agent.settings.socket
        self.engine = LongEngine(
            socket, tokens_max, tp=setup.tp, kinds=setup.kinds, tails=True, deadline_s=60, **options
        )
        self.engine.idle_step_s = 0.001
        self._unsent = watch_reports(self.engine)

    def is_quiet(self):
        """Whether this host has no cache lookup, engine-to-agent report, KV transfer or disk write in flight."""
        has_transfers = self.agent.fetcher.flights or self.store.stats().leases or self.agent.disk.offloader.unwritten
        return self.has_quiet_engine() and not has_transfers

    def has_quiet_engine(self):
        """Whether the engine has no cache lookup or report in flight."""
        trackers = list(self.engine.planner._requests.values())
        lookups = [lookup for tracker in trackers for lookup in (tracker.lookup, tracker.newer) if lookup]
        return not self._unsent and all(lookup.done.is_set() for lookup in lookups)


class Host(EngineHost):
    def __init__(self, agents, name, setup, peers, tenants, volume=None):
        """`tenants`: maps each namespace id to the tenant whose quota it counts against. `volume`: the `WatchedDisk` of
        the remote cache node that this host offloads to, if any."""
        self.disk = volume
        quotas = tuple(f"{tenant}={share:.0%}" for tenant, share in QUOTAS.items() if setup.has_tenants)
        settings = {"memory": setup.memory_bytes, "join": peers, "quotas": quotas, "keep_share": KEEP_SHARE}

        if setup.disk_write:
            size_bytes = setup.disk_memories * setup.memory_bytes
            self.disk = WatchedDisk(agents.directory / f"{name}-disk", size_bytes, setup.kinds[0].chunk_bytes)
            agent = agents.start(name, **settings, disks=(self.disk.flag,), disk_write=setup.disk_write)
            self.disk.watch(agents, agent)
        else:
            agent = agents.start(name, **settings)
        super().__init__(agent, setup)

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

    def gpu_hit(self, conversation, tokens):
        """The length, in tokens, of a conversation's hit in the simulated GPU prefix cache. `tokens`: the length of the
        prefix that this host has computed or loaded before."""
        if conversation not in self._on_gpu:
            return 0
        return tokens if self.engine.tail_tokens else tokens // CHUNK * CHUNK

    def cache_on_gpu(self, conversation, tokens):
        self._on_gpu.pop(conversation, None)
        self._on_gpu[conversation] = tokens
        while sum(self._on_gpu.values()) > self._gpu_tokens:
            self._on_gpu.popitem(last=False)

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
            # Expired rather than evicted: the single blocks saved after a prompt's last whole chunk have a TTL.
            if chunk.doomed:
                self.references[tenants[chunk.space_id]].remove([chunk.key])
            elif chunk.size_bytes == attention_bytes and not (self.disk and self.disk.has(chunk.key)):
                self.evicted.append(chunk.key)
                self.holes += self._children[chunk.key]
            on_evict(chunk)

        self.store._on_admit = admitted
        self.store._on_evict = evicted


def have_equal_indexes(agents):
    """Whether these agents know of the same changes on every node."""
    maps = [agent.node.discovery.map.summary() for agent in agents]
    return len({frozenset((node.name, node.seq) for node in summary.nodes) for summary in maps}) == 1


def watch_reports(engine):
    """Return a live set of the ids of the request reports that the engine has queued but not yet sent to its agent."""
    reporter = engine.planner._reporter
    queue_report = reporter.send
    send_report = reporter._send
    unsent = set()

    def queued(report, *fence):
        unsent.add(id(report))
        queue_report(report, *fence)

    def sent(mesh, report):
        send_report(mesh, report)
        unsent.discard(id(report))

    reporter.send = queued
    reporter._send = sent
    return unsent
