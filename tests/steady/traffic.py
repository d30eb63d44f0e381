"""Runs seeded multi-turn conversations on three hosts whose caches are full, and checks the hit and eviction invariants
of `test_steady_state` after each request.

One request runs at a time, every `TICK_S` of virtual time, so a host's cache contents are replaced within
a few virtual minutes.
"""

import asyncio
import contextlib
import heapq
import itertools
import random
import tempfile
import time
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

from kvmesh.keys.label_sets import label_set
from kvmesh.keys.namespace import salted
from tests.steady.hosts import Host, PromptKeys, have_equal_indexes, start_cache_node
from tests.support.agents import LocalAgents
from tests.support.long_engine import CHUNK, text

TICK_S = 3.0
TURNOVERS = 5
TURNS_MAX = 40
LONG_TOKENS = 50_000
SYSTEM_PROMPT = text(3000, seed=0)
THINK = [7, 8, 9]
"""Tokens that end each prompt, like a reasoning model's ``<think>`` tag. When a conversation drops a response from its
history, it drops these tokens too."""


class BrokenRuleError(AssertionError):
    pass


def require(is_kept, message):
    if not is_kept:
        raise BrokenRuleError(message)


@dataclass(eq=False)
class Conversation:
    history: list
    turns_left: int
    home: Host
    """The host that ran the conversation's last turn."""
    quota: str = ""
    tenant: str = ""
    label: str = ""
    is_retained: bool = False
    is_one_off: bool = False
    shared_tokens: int = len(SYSTEM_PROMPT)
    """The length, in tokens, of the prefix that other conversations may share."""
    reusable: dict = field(default_factory=dict)
    """For each host, how many tokens of `history` that host has computed or loaded."""
    keys: PromptKeys | None = None
    prompt_tokens: list = field(default_factory=lambda: [0, 0])
    """The length, in tokens, of each earlier prompt of the conversation, after two zeros as padding."""

    @property
    def first_own_chunk(self):
        """The index of the first chunk that the test expects to be evicted early once the conversation moves or ends.

        The store evicts a chunk early only if its side branches, such as a response dropped from the history, are at
        most a quarter of the unshared prefix (`BRANCH_SHARE_MAX`). That holds from 20 chunks past the shared prefix.
        """
        return self.shared_tokens // CHUNK + 20


@contextlib.contextmanager
def open_traffic(setup, seed):
    with (
        tempfile.TemporaryDirectory() as folder,
        LocalAgents(Path(folder)) as agents,
        contextlib.closing(Traffic(agents, setup, seed)) as traffic,
    ):
        yield traffic


class Traffic:
    def __init__(self, agents, setup, seed):
        self.counts = Counter()
        self.hosts = []
        self._agents = agents
        self._setup = setup
        self._rng = random.Random(seed)
        self._tenants = {}
        self._live = []
        self._one_off_keys = set()
        self._unwanted = {}
        """For each (host, conversation), the keys of the chunks left behind when the conversation moved away or ended.
        The host must evict them before any chunk that has no other copy in the cluster."""

        self._tick = 0
        self._events = []
        self._numbers = itertools.count()

        self._nodes = []
        volume = None
        if setup.has_cache_node:
            cache_node, volume = start_cache_node(agents, setup)
            self._nodes.append(cache_node)

        for name in "abc":
            peers = tuple(node.settings.name for node in self._nodes)
            self.hosts.append(Host(agents, name, setup, peers, self._tenants, volume))
            self._nodes.append(self.hosts[-1].agent)
        for node in self._nodes:
            agents.wait_alive(node, *(other.settings.name for other in self._nodes))

    def close(self):
        for host in self.hosts:
            host.engine.close()

    def run(self, until=bool):
        self._begin(self._new_conversation(30_000, TURNS_MAX))
        while not (self._is_done() or until()):
            while len(self._live) < self._setup.conversations:
                self._begin(self._fork() or self._new_conversation(self._rng.randrange(5000, 30_000), self._turns()))

            if self._rng.random() < self._setup.one_off_share:
                self._arrive(self._one_off())
            else:
                self._tick, _, action, arguments = heapq.heappop(self._events)
                action(*arguments)
            time.sleep(TICK_S)

    def hits_without_gpu_cache(self, conversations, tokens, turns):
        """Let conversations take turns on one host, which then loses its GPU cache. Returns how many still hit."""
        host = self.hosts[0]
        histories = [self._text(tokens) for _ in range(conversations)]
        self._tenants.update(dict.fromkeys(PromptKeys(host.engine, "", []).namespace_ids(), ""))

        def take_turn(history, gpu_tokens):
            history += self._text(tokens // 100)
            request = host.engine.enqueue(history)
            self._settle()

            host.engine.dequeue(request, gpu_tokens)
            host.engine.run(timeout_s=60)
            self._settle()
            time.sleep(TICK_S)
            return request.loaded_tokens

        for _, (number, history) in itertools.product(range(turns), enumerate(histories)):
            take_turn(history, host.gpu_hit(number, len(history)))
            host.cache_on_gpu(number, len(history))
        return sum(take_turn(history, 0) >= tokens for history in histories)

    def _is_done(self):
        least_bytes = min(host.counts["admitted_bytes"] for host in self.hosts)
        return least_bytes >= TURNOVERS * self._setup.memory_bytes and self.counts["long turns"] >= 10

    # --- the workload ------------------------------------------------------------------------------------------------
    def _after(self, ticks, action, *arguments):
        heapq.heappush(self._events, (self._tick + ticks, next(self._numbers), action, arguments))

    def _text(self, tokens):
        return text(tokens, self._rng.getrandbits(60))

    def _turns(self):
        return self._rng.choice([3, 8, 20, TURNS_MAX])

    def _begin(self, conversation):
        self._live.append(conversation)
        self._after(0, self._arrive, conversation)

    def _new_conversation(self, tokens, turns):
        conversation = Conversation(SYSTEM_PROMPT + self._text(tokens), turns, self._rng.choice(self.hosts))
        conversation.is_retained = self._setup.has_hints and self._rng.random() < 0.5
        if self._setup.has_tenants:
            conversation.quota = "chat"
            conversation.tenant = salted("chat", f"user {self._rng.randrange(3)}")
            conversation.label = f"ticket {next(self._numbers)}"
        return conversation

    def _one_off(self):
        host = min(self.hosts, key=lambda host: host.counts["admitted_bytes"])
        quota = self._rng.choice(["chat", "batch"]) if self._setup.has_tenants else ""
        return Conversation(self._text(self._rng.randrange(10_000, 40_000)), 1, host, quota, quota, is_one_off=True)

    def _fork(self):
        origin = self._rng.choice(self._live)
        if origin.keys is None or self._rng.random() < 0.5:
            return None

        tokens = self._rng.randrange(len(SYSTEM_PROMPT), min(len(origin.history) - 2000, 30_000))
        origin.shared_tokens = max(origin.shared_tokens, tokens)
        for host in self.hosts:
            self._unwanted.pop((host, origin), None)

        self.counts["forks"] += 1
        history = origin.history[:tokens]
        return Conversation(history, self._turns(), origin.home, origin.quota, origin.tenant, shared_tokens=tokens)

    def _arrive(self, conversation):
        rng = self._rng
        moves = rng.random() < 0.2 and not conversation.is_one_off
        host = rng.choice(self.hosts) if moves else conversation.home
        prompt = conversation.history + self._text(rng.randrange(600, 1100)) + THINK
        conversation.turns_left -= 1
        self._unwanted.pop((host, conversation), None)

        keys = PromptKeys(host.engine, conversation.tenant, prompt[:-1])
        self._tenants.update(dict.fromkeys(keys.namespace_ids(), conversation.quota))
        self._use(host, conversation, keys)

        hint = {"label": conversation.label} if conversation.label else {}
        if conversation.is_retained:
            hint["keep_s"] = 600
        if self._setup.has_hints and not conversation.turns_left and not conversation.is_one_off:
            hint["keep_s"] = 0

        response = self._text(rng.randrange(20, 500))
        request = host.engine.enqueue(prompt, response=response, tenant=conversation.tenant, hint=hint)
        self._settle()

        if rng.random() < 0.08 and not conversation.is_one_off:
            self.counts["queued"] += 1
            host.queued[conversation] = keys
            self._after(rng.randrange(10, 50), self._run_turn, conversation, host, request, keys)
        else:
            self._run_turn(conversation, host, request, keys)

    def _run_turn(self, conversation, host, request, keys):
        source = conversation.home
        expected = keys.hit_in(source.references[conversation.quota])
        offloaded = self._offloaded_tokens(conversation, keys)
        host.queued.pop(conversation, None)
        # The engine repeats the cache lookups of queued requests, which marks their chunks as recently used.
        for waiting in host.queued.items():
            self._use(host, *waiting)
        self._use(host, conversation, keys, is_running=True)

        began_s = time.monotonic()
        host.engine.dequeue(request, host.gpu_hit(conversation, conversation.reusable.get(host, 0)))
        host.engine.run(timeout_s=60)
        self._settle()

        hit = request.gpu_tokens + request.loaded_tokens
        require(hit >= expected, f"needless miss: {hit} of {expected} tokens, from {source.name} on {host.name}")
        self.counts["promised loads"] += expected > request.gpu_tokens + len(SYSTEM_PROMPT)
        self._check_offloaded(hit, offloaded, max(expected, request.gpu_tokens))
        host.counts["computed_tokens"] += request.num_tokens - hit

        conversation.keys = PromptKeys(host.engine, conversation.tenant, request.all_token_ids[:-1])
        self._use(host, conversation, conversation.keys, is_running=True)
        self._agents.do(lambda: self._check(host, conversation, began_s))

        # Once this host has loaded the sliding-window or recurrent-state chunks, other hosts need not keep theirs.
        for other in set(self.hosts) - {host}:
            other.references[conversation.quota].remove(keys.checkpoint(hit // CHUNK))
        if host is not source and hit >= conversation.reusable.get(source, hit + CHUNK) // CHUNK * CHUNK:
            self.counts["moves"] += 1
            self._unwanted[source, conversation] = keys.attention(conversation.first_own_chunk, hit // CHUNK)
        self._continue(conversation, host, request)

    def _continue(self, conversation, host, request):
        rng = self._rng
        conversation.home = host
        conversation.prompt_tokens.append(request.num_prompt_tokens - len(THINK))
        host.cache_on_gpu(conversation, request.num_tokens)
        if rng.random() < 0.3:
            conversation.history = request.all_token_ids[: request.num_prompt_tokens - len(THINK)]
            conversation.reusable[host] = len(conversation.history)
        else:
            conversation.history = request.all_token_ids
            conversation.reusable[host] = len(conversation.history) - 1

        if conversation.is_one_off:
            self._one_off_keys.update(conversation.keys.attention())
        elif conversation.turns_left:
            self._after(rng.randrange(20, 80) if rng.random() < 0.1 else rng.randrange(6), self._arrive, conversation)
        else:
            self._end(conversation)

    def _end(self, conversation):
        self._live.remove(conversation)
        for host in self.hosts:
            self._unwanted.pop((host, conversation), None)
        if not self._setup.has_hints:
            return

        self.counts["finished"] += 1
        keys = conversation.keys
        self._unwanted[conversation.home, conversation] = keys.attention(conversation.first_own_chunk)
        for host in self.hosts:
            residents = [live for live in self._live if live.keys and live.home is host]
            needed = {key for resident in residents for key in resident.keys.attention()}
            host.references[conversation.quota].remove(set(keys.attention()) - needed)

    def _use(self, host, conversation, keys, *, is_running=False):
        """Mark the chunks that a request needs as recently used in the baseline LRU caches of the host and its disk."""
        reference = host.references[conversation.quota]
        chunks = keys.hit_in(host.store.order.chunks) // CHUNK
        interval = host.engine.planner._checkpoints.interval
        periodic = range(interval, chunks, interval) if is_running else ()

        checkpoints = [key for end in (chunks, *periodic) for key in keys.checkpoint(end)]
        needed = keys.attention() + checkpoints + keys.checkpoint(keys.hit_in(reference) // CHUNK)
        reference.use(needed)
        if host.disk is not None:
            host.disk.reference.use(needed)

        # The baseline LRU is smaller than the agent's cache, and may have evicted chunks that the agent still has. Add
        # them back, since an engine that used the baseline would recompute and save them.
        for chunk in filter(None, map(host.store.get, reversed(needed))):
            reference.put(chunk.key, chunk.size_bytes)

    def _settle(self):
        """Wait until no host has a lookup or transfer in flight, and all nodes' cluster indexes agree."""

        def is_settled():
            return all(host.is_quiet() for host in self.hosts) and have_equal_indexes(self._nodes)

        async def settle():
            while not is_settled():  # noqa: ASYNC110 - polls state that other threads change
                await asyncio.sleep(0.001)

        self._agents.run(settle())

    # --- checks of the cache invariants ------------------------------------------------------------------------------
    def _offloaded_tokens(self, conversation, keys):
        """The prefix hit, in tokens, expected from the disk tier (local, or on a cache node) of the conversation's last
        host, according to that disk's baseline LRU cache."""
        disk = conversation.home.disk
        tokens = 0 if disk is None else keys.hit_in(disk.reference)
        if self._setup.disk_write == "asked":
            return min(tokens, conversation.prompt_tokens[-2] // CHUNK * CHUNK)
        return tokens

    def _check_offloaded(self, hit, offloaded, in_memory):
        if offloaded > in_memory:
            self.counts["offloaded tokens"] += offloaded - in_memory
            self.counts["offloaded tokens missed"] += max(0, offloaded - hit)
        require(hit >= offloaded or self._setup.has_cache_node, f"needless miss: {hit} of {offloaded} tokens on disk")

        disks = {host.disk for host in self.hosts} - {None}
        self.counts["evicted from disks"] = sum(disk.evicted for disk in disks)
        for disk in disks:
            require(not disk.faults.total(), f"on a disk: {dict(+disk.faults)}")

    def _check(self, host, conversation, began_s):
        require(not host.holes, f"hole: {len(host.holes)} chunks have lost their parent")
        require(not host.store.stats().refused, "hole: a put was refused")

        if host.disk is None:
            self._check_unwanted(host)
        self._check_bytes(host, conversation, began_s)

        saved_tokens = host.counts["saved_chunks"] * CHUNK / self._setup.tp
        allowed_tokens = 1.25 * host.counts["computed_tokens"] + self._setup.memory_tokens
        require(self._setup.has_hints or saved_tokens <= allowed_tokens, f"saved again: {saved_tokens} tokens")

    def _check_unwanted(self, host):
        """Check that the host evicts the chunks of moved or finished conversations before any chunk that has no other
        copy. Chunks of single-turn prompts stand for such sole copies, since they age in plain LRU order."""
        has_lost_last_copy = not self._one_off_keys.isdisjoint(host.evicted)
        host.evicted.clear()

        for (holder, conversation), keys in list(self._unwanted.items()):
            if holder is not host:
                continue
            is_replaced = conversation not in self._live or all(map(conversation.home.store.get, keys))
            left = sum(host.store.get(key) is not None for key in keys) if is_replaced else 0
            what = "moved" if conversation in self._live else "finished"
            require(not (left and has_lost_last_copy), f"memories do not add up: {left} chunks of a {what} one stay")
            if not left:
                del self._unwanted[holder, conversation]

    def _check_bytes(self, host, conversation, began_s):
        keys = conversation.keys
        held = list(filter(None, map(host.store.get, itertools.chain(*keys.chains.values()))))
        if conversation.label:
            wanted = label_set(conversation.label)
            labels = host.store.retention.labels.sets
            require(all(labels.get(chunk.key, 0) & wanted == wanted for chunk in held), "a chunk lacks its label")

        if keys.chunks * CHUNK >= LONG_TOKENS:
            self.counts["long turns"] += 1
            recent_bytes = sum(chunk.size_bytes for chunk in held if chunk.used_s >= began_s or chunk.is_kept)
            ratio = recent_bytes / keys.hit_bytes()
            require(ratio <= 1.5, f"superseded checkpoints: {ratio:.2f} times the hit stay recent")
