"""Runs seeded conversations through a rollout, and judges it by the hits of their later turns (`test_rollouts`).

The reference is one plain LRU cache for the memory of the whole cluster, and one for its disks. It knows only the
requests, and how many hosts there are.
"""

import asyncio
import contextlib
import random
import tempfile
import time
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from unittest import mock

from kvmesh.agent.disk.disk import Disk
from tests.mesh.agent.tiers.drains import slow_link
from tests.steady.changing_cluster import VOLUME_MEMORIES, ChangingCluster
from tests.steady.drain_watch import DrainWatch
from tests.steady.hosts import REFERENCE_SHARE, PromptKeys
from tests.steady.reference import PlainLru
from tests.steady.traffic import TICK_S, require
from tests.support.agents import LocalAgents
from tests.support.long_engine import CHUNK, text
from tests.support.proxied_agents import beside

PLACES = 3
SYSTEM_PROMPT = text(600, seed=0)
PAUSE_SHARE = 0.5
"""After this share of its later turns, a conversation pauses until the rollout is judged."""
STEP_S = 0.02
WRITES_S = 0.1
"""The disk writes and spills of a request end within this time."""
AMPLE_S = 3600.0
MEMORY_MOVES_IN_S = 4 * TICK_S
"""The time in which the link moves a host's memory, so that turns run during each drain."""


@dataclass(eq=False)
class Conversation:
    history: list
    place: int
    """Where the load balancer sends it, if a host is there."""
    is_one_off: bool = False
    last_turn: int = 0
    saved_tokens: int = 0
    repeated_tokens: int = 0
    """The length of the prefix that two of its prompts have had."""
    prompt_tokens: int = 0


class Reference:
    """What the cluster must still have of each conversation."""

    def __init__(self, setup):
        self._setup = setup
        self._token_bytes = setup.memory_bytes / setup.memory_tokens
        self._memory = PlainLru(0)
        self._disks = PlainLru(0)
        self.set_hosts(PLACES)

    def set_hosts(self, count, *, disks=None):
        """Give it the memory of `count` hosts, and their disks or those of `disks` hosts. A cache node's volume counts
        if hosts have none."""
        setup = self._setup
        if setup.disk_write:
            disk_memories = (disks or count) * setup.disk_memories
        else:
            disk_memories = VOLUME_MEMORIES * setup.has_cache_node

        self._memory.resize(REFERENCE_SHARE * setup.memory_bytes * count)
        self._disks.resize(REFERENCE_SHARE * setup.memory_bytes * disk_memories)

    def note_turn(self, conversation):
        self._memory.put(conversation, int(conversation.saved_tokens * self._token_bytes))
        self._disks.put(conversation, int(self._disk_tokens(conversation) * self._token_bytes))

    def forget(self, conversations):
        self._memory.remove(conversations)
        self._disks.remove(conversations)

    def hit_tokens(self, conversation):
        in_memory = conversation.saved_tokens * (conversation in self._memory)
        on_disk = self._disk_tokens(conversation) * (conversation in self._disks)
        return max(in_memory, on_disk) // CHUNK * CHUNK

    def conversations(self):
        """Those that would hit, the most recent first."""
        known = dict.fromkeys([*self._memory, *self._disks])
        return sorted(filter(self.hit_tokens, known), key=lambda each: -each.last_turn)

    def at(self, place):
        """All that it knows of a place, the most recent first."""
        known = dict.fromkeys([*self._memory, *self._disks])
        return sorted((each for each in known if each.place == place), key=lambda each: -each.last_turn)

    def _disk_tokens(self, conversation):
        return conversation.repeated_tokens if self._setup.disk_write == "asked" else conversation.saved_tokens


def slow_disks(chunk_s):
    async def write(disk, writes, spare, real=Disk.write):
        await asyncio.sleep(chunk_s * len(writes))
        return await real(disk, writes, spare)

    return mock.patch.object(Disk, "write", write)


@contextlib.contextmanager
def open_rollout(setup, seed):
    chunk_s = MEMORY_MOVES_IN_S * setup.kinds[0].chunk_bytes / setup.memory_bytes
    with (
        tempfile.TemporaryDirectory() as folder,
        slow_link(chunk_s),
        slow_disks(2 * chunk_s * setup.has_slow_disks),
        LocalAgents(Path(folder)) as agents,
        contextlib.closing(ChangingCluster(agents, setup)) as cluster,
    ):
        yield Rollout(cluster, setup, seed)


class Rollout:
    def __init__(self, cluster, setup, seed):
        self.counts = Counter()
        self.reference = Reference(setup)
        self.drains_at_restart = not setup.disk_write or setup.has_ephemeral_disks
        self._cluster = cluster
        self._setup = setup
        self._rng = random.Random(seed)

        self._turns = 0
        self._event_turn = 0
        self._active = []
        self._idle_places = set()
        self._computed_tokens = Counter()
        self._last_turns = {}
        """The last turn that has used each chunk of full attention."""
        self._watch = None

        for place in range(PLACES):
            self.add(place)

    # --- what operators do -------------------------------------------------------------------------------------------
    def add(self, place, name=""):
        """Start a host, and send requests to it."""
        self._serve(place, self._cluster.start(name))

    def remove(self, place, timeout_s=AMPLE_S):
        """Take the host of a place away for good, or until it restarts. Returns its name."""
        host = self._cluster.hosts.pop(place)
        self._drain(host, timeout_s)
        self._cluster.stop(host)
        return host.name

    def restart(self, place):
        """A host with a persistent disk keeps its cache there. The others drain."""
        if self.drains_at_restart:
            self.add(place, self.remove(place))
            return

        host = self._cluster.hosts.pop(place)
        self._cluster.stop(host)
        self.add(place, host.name)

    def replace(self, place):
        """Start a host under a new name, and then remove the old one."""
        old = self._cluster.hosts[place]
        self.add(place)
        self._drain(old, AMPLE_S)
        self._cluster.stop(old)

    def stop_routing_to(self, place):
        """The host of a place stays, but its conversations are over."""
        self._idle_places.add(place)
        self._active = [each for each in self._active if each.place != place]
        self.reference.forget(self.reference.at(place))

    def remove_in_haste(self, place, timeout_s):
        """Remove a host with time for a part of its cache only. The reference keeps the most recent conversations."""
        left_tokens = REFERENCE_SHARE * self._setup.memory_tokens * timeout_s / MEMORY_MOVES_IN_S
        for conversation in self.reference.at(place):
            left_tokens -= conversation.saved_tokens
            if left_tokens < 0:
                self.reference.forget([conversation])
        self.remove(place, timeout_s)

    # --- the traffic -------------------------------------------------------------------------------------------------
    def run(self, memories):
        """Run requests until the engines have computed so many times the memory of their hosts."""
        places = self._open_places()
        end_tokens = self.counts["computed tokens"] + memories * len(places) * self._setup.memory_tokens
        while self.counts["computed tokens"] < end_tokens:
            self._run_request()

    def begin_event(self):
        self._event_turn = self._turns

    def judge(self):
        """Half of the conversations from before the event return at once, and the others after a turnover of memory."""
        for conversation in self._not_back_yet()[::2]:
            self._take_turn(conversation)

        self.run(memories=1)
        for conversation in self._not_back_yet():
            self.counts["late returns"] += 1
            self._take_turn(conversation)

    def _not_back_yet(self):
        earlier = [each for each in self.reference.conversations() if each.last_turn <= self._event_turn]
        return [each for each in reversed(earlier) if not each.is_one_off]

    def _serve(self, place, host):
        self._cluster.hosts[place] = host
        self._computed_tokens[place] = max(self._computed_tokens.values(), default=0)

    def _open_places(self):
        return sorted(self._cluster.hosts.keys() - self._idle_places)

    def _run_request(self):
        rng = self._rng
        if len(self._active) >= self._setup.conversations and rng.random() >= self._setup.one_off_share:
            conversation = self._active.pop(rng.randrange(len(self._active)))
        else:
            place = min(self._open_places(), key=self._computed_tokens.__getitem__)
            is_one_off = len(self._active) >= self._setup.conversations
            conversation = Conversation(SYSTEM_PROMPT + self._text(2000, 6000), place, is_one_off)

        self._take_turn(conversation)
        if not conversation.is_one_off and (not conversation.repeated_tokens or rng.random() >= PAUSE_SHARE):
            self._active.append(conversation)

    def _text(self, tokens_min, tokens_max):
        return text(self._rng.randrange(tokens_min, tokens_max), self._rng.getrandbits(60))

    def _take_turn(self, conversation):
        if conversation.place not in self._open_places():
            conversation.place = self._rng.choice(self._open_places())
        host = self._cluster.hosts[conversation.place]
        expected = self.reference.hit_tokens(conversation)

        is_watched = self._watch is not None
        with self._watch.turn() if is_watched else contextlib.nullcontext():
            request = host.engine.enqueue(conversation.history + self._text(100, 400), response=self._text(20, 200))
            self._cluster.wait_for_engine(host)
            host.engine.dequeue(request)
            host.engine.run(timeout_s=60, until=lambda: time.sleep(STEP_S))
            self._cluster.wait_for_engine(host)
            time.sleep(WRITES_S)

        hit = request.loaded_tokens
        turns_ago = self._turns - conversation.last_turn
        require(hit >= expected, f"needless miss: {hit} of {expected} tokens on {host.name}, after {turns_ago} turns")
        self.counts["hits from before"] += bool(expected) and conversation.last_turn <= self._event_turn
        self.counts["turns during drains"] += is_watched

        self._note_turn(conversation, host, request)
        time.sleep(TICK_S)

    def _note_turn(self, conversation, host, request):
        computed_tokens = request.num_tokens - request.loaded_tokens
        self._computed_tokens[conversation.place] += computed_tokens
        self.counts["computed tokens"] += computed_tokens
        self._turns += 1

        conversation.history = request.all_token_ids
        conversation.last_turn = self._turns
        conversation.saved_tokens = request.num_tokens - 1
        conversation.repeated_tokens = conversation.prompt_tokens
        conversation.prompt_tokens = request.num_prompt_tokens - 1
        self.reference.note_turn(conversation)

        keys = PromptKeys(host.engine, "", request.all_token_ids[:-1])
        self._last_turns.update(dict.fromkeys(keys.attention(), self._turns))

    def _drain(self, host, timeout_s):
        """Drain a host, while the others serve."""
        self._cluster.settle()
        self._watch = DrainWatch(self._cluster, host, self._last_turns)

        def drain():
            report = self._cluster.drain(host, timeout_s)
            self._watch.end()
            return report

        with beside(drain) as draining:
            time.sleep(TICK_S / 2)
            while self._open_places() and not draining.done():
                self._run_request()

        report = draining.result()
        self._watch.check(report)
        self._watch = None

        require(report["timed_out"] == (timeout_s < AMPLE_S), f"false report: {report}")
        self.counts["displaced chunks"] += report["displaced"]["chunks"]
