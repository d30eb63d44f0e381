"""A seeded history of requests, purges and faults of agents, on real agents and both real connectors.

The pages themselves tell for which requests they were saved (`stamping_engines`). Whatever a purge reports:

1. A host that has met the cluster since never serves a page of a matching request that began before the purge.
2. A host loses a page only to an eviction, with a memory that has no disk, or to a purge that may match it and that
   is new to this host. What an engine computes once it has followed the purges is saved.

Requests stay open across purges and faults, and engines outlive their agents. tests/mesh/agent/tiers/cluster_model.py
has crashes, drains and quotas instead.
"""

import functools
import itertools
import string
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from random import Random
from unittest import mock

from kvmesh import Mesh
from kvmesh.agent.agent import Agent
from kvmesh.base.units import MIB
from tests.days.chunks import DAY_S, HOUR_S, problems, purge
from tests.days.stamping_engines import SHARED, Owner, Purge, StampingSglang, StampingVllm, Stamps

CUSTOMERS = [("label", "x"), ("label", "y"), ("salt", "s")]
PROMPT_PAGES_MAX = 7
MEET_S = 120.0
"""Nodes that can reach each other do so within this time."""
TELL_S = 1.5
"""Then they have each other's purges within this time."""
FOLLOW_S = 7.0
"""Then the disks are open, and the engines have connected again and followed, within this time."""


@dataclass(eq=False)
class Host:
    """An engine, its agent, and what the history says of them."""

    name: str
    kind: type
    disk: str
    """The folder of its ``--disk``."""
    agent: str = ""
    """The name of its present or last agent."""
    is_frozen: bool = False
    is_settled: bool = False
    """Its agent runs, and its engine has had time to follow."""
    request: Iterator[None] | None = None
    """The remaining steps of its open request."""
    known: frozenset[Purge] = frozenset()
    """The purges since which it has met the cluster."""
    followed: frozenset[Purge] = frozenset()
    """Those that may delete nothing more there."""
    pages: set = field(default_factory=set)
    """The pages that it must have, each with a rank."""
    evicted: set[bytes] = field(default_factory=set)


class PurgedTraffic:
    """`policy`: SGLang's ``--hicache-write-policy``."""

    def __init__(self, fleet, policy, seed):
        self.log = []
        self.counts = Counter()
        self._fleet = fleet
        self._policy = policy
        self._random = Random(seed)
        self._hosts = [
            Host("slot", StampingSglang, "share/{slot}"),
            Host("diskless", StampingSglang, ""),
            Host("vllm", StampingVllm, "disk"),
        ]
        self._numbers = itertools.count()
        self._purges = []
        self._stamps = Stamps()
        self._spaces = {}
        """The namespace of each key that a connector has put."""
        self._pages = {}
        """The page and the rank of each key that was read."""
        self._last_prompts = defaultdict(str)
        """By the kind of engine and the customer."""

    def run(self, events):
        weights = {
            self._step_request: 16,
            self._finish_request: 32,
            self._pause: 1,
            self._stop_agent: 1,
            self._freeze: 1,
            self._restore: 3,
            self._restart_agent: 1,
            self._replace_agent: 1,
            self._restart_engine: 1,
            self._flush_engine: 1,
            self._purge_any: 5,
            self._purge_at_zero: 0.5,
        }

        def put(mesh, space, chunks, real=Mesh.put, **terms):
            self._spaces.update(dict.fromkeys(map(bytes, chunks), space))
            return real(mesh, space, chunks, **terms)

        def evicting(agent, chunk, key, real=Agent._evicting):
            [host] = (host for host in self._hosts if host.agent == agent.settings.name)
            if not host.disk:
                host.evicted.add(chunk.key)
            return real(agent, chunk, key)

        with mock.patch.object(Mesh, "put", put), mock.patch.object(Agent, "_evicting", evicting):
            self._begin()
            for event in self._random.choices(list(weights), list(weights.values()), k=events):
                host = self._random.choice(self._hosts)
                self.log.append(f"{event.__name__} {host.name}")
                event(host)
            self._end()

    def _begin(self):
        for host in self._hosts:
            (self._fleet.directory / host.disk.removesuffix("{slot}")).mkdir(exist_ok=True)
            self._rename(host)
        for host in self._hosts:
            self._start_agent(host)
            self._start_engine(host)
        self._meet()

    def _end(self):
        self._restore()
        for host in self._hosts:
            self._finish_open_request(host)
        self._audit()

        for customer in CUSTOMERS:
            self._purge(self._hosts[0], customer, steps=0)

    # --- requests --------------------------------------------------------------------------------------------------
    def _step_request(self, host):
        if host.request is None:
            customer = self._random.choice([*CUSTOMERS, None])
            prompt = self._next_prompt(host.kind, customer)
            self.log.append(f"  a request of {customer} on {host.name}")
            owner = Owner(customer, len(self._purges), host.followed if host.is_settled else frozenset())
            host.request = self._fleet.engines[host.name].steps(prompt, owner)

        try:
            next(host.request)
        except StopIteration:
            host.request = None
        time.sleep(self._random.choice([0, 0.01]))  # the connector's threads may lag behind

    def _finish_request(self, host):
        self._step_request(host)
        self._finish_open_request(host)

    def _finish_open_request(self, host):
        while host.request is not None:
            self._step_request(host)

    def _next_prompt(self, kind, customer):
        """A later turn, on any host, or a first one. Half of those begin with a prefix that all customers share."""
        size = kind.page_tokens
        history = self._last_prompts[kind, customer]
        if not history or len(history) > (PROMPT_PAGES_MAX - 2) * size or self._random.random() < 0.4:
            history = self._random.choice(["", SHARED * 2 * size])

        turn = "".join(self._random.choices(string.ascii_letters, k=self._random.randrange(size + 1, 2 * size)))
        self._last_prompts[kind, customer] = history + turn + "-" * size
        return history + turn

    def _go_on_for(self, seconds):
        """Let requests advance, and hosts ask each other for purged pages."""
        moments = sorted(seconds * self._random.random() ** 3 for _ in range(4))
        for start_s, end_s in itertools.pairwise([0, *moments]):
            time.sleep(end_s - start_s)
            self._step_request(self._random.choice(self._hosts))
            for host in self._running():
                self._read(host, self._suspects_of_peers(host)[-4:])
        time.sleep(seconds - moments[-1])

    # --- faults ----------------------------------------------------------------------------------------------------
    def _pause(self, _host):
        self._fleet.pass_time(self._random.choice([120, HOUR_S, 3 * DAY_S]))
        self._audit()

    def _stop_agent(self, host):
        if host not in self._reachable():
            return

        self._fleet.remove(host.agent)
        host.is_settled = False
        if not host.disk:
            host.pages.clear()

    def _freeze(self, host):
        if host in self._reachable():
            host.is_frozen = True
            self._fleet.freeze(host.agent)

    def _restore(self, _host=None):
        away = [host for host in self._hosts if host not in self._reachable()]
        for host in self._random.sample(away, len(away)):
            if host.is_frozen:
                host.is_frozen = False
                self._fleet.resume(host.agent)
            else:
                self._start_agent(host)
        if away:
            self._meet()

    def _restart_agent(self, host):
        self._stop_agent(host)
        self._restore()

    def _replace_agent(self, host):
        """A new pod takes the host's disk or slot, and has no state folder."""
        if not host.is_frozen:
            self._stop_agent(host)
            self._rename(host)
            self._start_agent(host)
            self._meet()

    def _rename(self, host):
        host.agent = f"{host.name}-{next(self._numbers)}"
        if not host.disk:
            host.known = host.followed = frozenset()

    def _start_agent(self, host):
        fleet = self._fleet
        disks = (f"{fleet.directory / host.disk}:{4 * MIB}",) if host.disk else ()
        join = fleet.seeds(other.agent for other in self._hosts if other is not host)
        socket = fleet.directory / f"{host.name}.sock"
        fleet.add_agent(host.agent, MIB // 4, disks=disks, disk_write="all", join=join, socket=socket)

    def _start_engine(self, host):
        settings = {"policy": self._policy} if host.kind is StampingSglang else {}
        settings["on_served"] = functools.partial(self._on_served, host)
        settings["on_saved"] = functools.partial(self._on_saved, host)
        self._fleet.start_engine(host.kind, host.name, stamps=self._stamps, **settings)

    def _restart_engine(self, host):
        host.request = None
        self._fleet.end_engine(host.name, is_crash=self._random.random() < 0.7)
        self._start_engine(host)

    def _flush_engine(self, host):
        if host.request is None:
            self._fleet.engines[host.name].flush()

    def _running(self):
        return [host for host in self._hosts if host.agent in self._fleet.nodes]

    def _reachable(self):
        return [host for host in self._running() if not host.is_frozen]

    def _meet(self):
        """Wait, under traffic, until the hosts that can reach each other have followed each other's purges."""
        hosts = self._reachable()
        names = {host.agent for host in hosts}

        def have_met():
            views = (self._fleet.nodes[name].discovery.members() for name in names)
            return all(names <= {member.name for member in view if member.state == "alive"} for view in views)

        self._go_on_for(TELL_S)
        until_s = time.monotonic() + MEET_S
        while not self._fleet.do(have_met):
            assert time.monotonic() < until_s, "the agents do not meet"
            time.sleep(0.5)
        self._go_on_for(TELL_S)

        known = frozenset().union(*(host.known for host in hosts))
        for host in hosts:
            self.counts["missed purges"] += len(known - host.known)
            host.known = known
        self._go_on_for(FOLLOW_S)

        for host in hosts:
            host.is_settled = True
        self._audit()

    # --- purges ----------------------------------------------------------------------------------------------------
    def _purge_any(self, host):
        if host in self._reachable():
            self._purge(host, self._random.choice(CUSTOMERS), steps=self._random.choice([0, 6]))

    def _purge_at_zero(self, host):
        """All agents have stopped, and a new pod takes the purge."""
        self._restore()
        for other in self._hosts:
            self._stop_agent(other)

        self._replace_agent(host)
        self._purge_any(host)
        if host.disk and self._random.random() < 0.5:
            self._replace_agent(host)
        self._restore()

    def _purge(self, leader, customer, *, steps):
        """Requests take so many `steps` while the purge runs."""
        hosts = self._reachable()
        busy = {host.agent for host in hosts if host.kind is StampingSglang and (host.request or steps)}
        recorded = Purge(len(self._purges), customer)
        self._purges.append(recorded)
        self.counts["open requests"] += sum(host.request is not None for host in self._hosts)
        self.counts.update(host.kind for host in hosts for page, _ in host.pages if page.customer == customer)

        with ThreadPoolExecutor(1) as pool:
            running = pool.submit(purge, self._fleet, leader.name, **dict([customer]))
            for _ in range(steps):
                time.sleep(self._random.random() ** 4)
                self._step_request(self._random.choice(self._hosts))
            result = running.result()
        self.log.append(f"  a purge of {customer}: {result}")
        self.counts["complete" if result["complete"] else "incomplete"] += 1

        for host in hosts:
            host.known |= {recorded}
        self._audit()
        self._check_report(leader, recorded, result, busy)

    def _check_report(self, leader, recorded, result, busy):
        """`busy`: the agents whose engines may have had no idle moment."""
        for host in self._running():
            if host.agent in result["confirmed"]:
                owners = self._fleet.engines[host.name].owners()
                assert not any(owner.is_covered([recorded]) for owner in owners), "an engine has kept purged pages"

        missed = [host for host in self._hosts if host not in self._reachable() and host.disk]
        assert not (missed and result["complete"]), "a purge is complete without a disk"

        if self._reachable() == self._hosts:
            assert not problems(result), "a purge has failed, although all agents are there"
            assert result["complete"] or busy, "a purge has failed, although the engines are idle"
            assert {node["name"] for node in result["nodes"] if node["engines"]} <= busy, "an idle engine is named"

            unused = purge(self._fleet, leader.name, label="nobody", unattributed=True, dry_run=True)
            assert unused["chunks"] == 0, "pages are of unknown owner"

    # --- the truth -------------------------------------------------------------------------------------------------
    def _on_served(self, host, stamp):
        assert not stamp.is_covered(host.known), f"{host.name} serves a purged page: {stamp}"

    def _on_saved(self, host, stamp):
        """An open request that a purge covers may keep a shared page from being saved."""
        matching = {each for each in self._purges if stamp.page.may_match([each])}
        is_shared = stamp.page.is_shared and matching
        if host.is_settled and not is_shared and all(matching <= owner.followed for owner in stamp.owners):
            host.pages.update((stamp.page, rank) for rank in range(host.kind.ranks))
            self.counts["saved after a purge"] += bool(matching)

    def _audit(self):
        """Compare what each agent has with the truth."""
        for host in self._running():
            holds = self._fleet.entered[host.agent].held.retention.holds
            held = self._fleet.do(lambda holds=holds: set(filter(holds, list(self._spaces))))
            suspects = set(self._suspects(host))
            self._read(
                host, [key for key in self._spaces if key in held and (key in suspects or key not in self._pages)]
            )

            pages = {self._pages.get(key) for key in held} - {None}
            lost = host.pages - pages - {self._pages.get(key) for key in host.evicted}
            lost = [page for page, _ in lost if not (page.is_tail or page.may_match(host.known - host.followed))]
            assert not lost, f"{host.name} lacks pages that no purge covers: {lost}"

            host.pages = pages
            host.followed = host.known
            host.evicted -= held

    def _suspects(self, host):
        """The keys that have had a page which `host` must not serve."""
        pages = {stamp.page for stamp in self._stamps[1:] if stamp.is_covered(host.known)}
        return [key for key, (page, _) in self._pages.items() if page in pages]

    def _suspects_of_peers(self, host):
        """Those that it would have to fetch."""
        holds = self._fleet.entered[host.agent].held.retention.holds
        holders = self._fleet.nodes[host.agent].discovery.map.holders
        return self._fleet.do(lambda: [key for key in self._suspects(host) if holders(key) and not holds(key)])

    def _read(self, host, keys):
        with self._fleet.client(host.name) as mesh:
            for key in keys:
                space = self._spaces[key]
                with mesh.get(space, [key], deadline_s=1) as hit:
                    stamps = list(map(self._stamps.read, hit))

                for stamp in stamps:
                    self._pages[key] = stamp.page, space.shard[0]
                    self._on_served(host, stamp)
