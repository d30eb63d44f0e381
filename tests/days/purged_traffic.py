"""A seeded history of requests, pauses, restarts and purges, on real agents and both real connectors.

After a purge has succeeded, no agent may have a page that was saved for a matching request. The pages themselves tell
for whom that was (`stamping_engines`). tests/mesh/tiers/cluster_model.py has the faults of membership instead.
"""

import string
import time
from collections import Counter, defaultdict
from random import Random
from unittest import mock

from kvmesh import Mesh
from kvmesh.transport.limits import MIB
from tests.days.chunks import DAY_S, HOUR_S, purge
from tests.days.stamping_engines import StampingSglang, StampingVllm, Stamps, stamp_of

HOSTS = {"sglang": StampingSglang, "diskless": StampingSglang, "vllm": StampingVllm}
CUSTOMERS = [("label", "x"), ("label", "y"), ("salt", "s")]
PROMPT_PAGES_MAX = 7


class PurgedTraffic:
    """`policy`: SGLang's ``--hicache-write-policy``."""

    def __init__(self, fleet, policy, seed):
        self.log = []
        self.counts = Counter()
        self._fleet = fleet
        self._policy = policy
        self._random = Random(seed)
        self._stamps = Stamps()
        self._spaces = {}
        """The namespace of each key that a connector has put."""
        self._requests = {}
        """By host: the remaining steps of its open request."""
        self._last_prompts = defaultdict(str)
        """By the kind of engine and the customer."""

    def run(self, events):
        weights = {
            self._step_request: 12,
            self._finish_request: 24,
            self._pause: 3,
            self._restart_agent: 2,
            self._stop_agent: 1,
            self._start_agents: 2,
            self._restart_engine: 1,
            self._flush_engine: 1,
            self._purge_any: 3,
        }

        def put(mesh, space, chunks, real=Mesh.put, **terms):
            self._spaces.update(dict.fromkeys(map(bytes, chunks), space))
            return real(mesh, space, chunks, **terms)

        with mock.patch.object(Mesh, "put", put):
            self._start_agents()
            for host in HOSTS:
                self._start_engine(host)

            for event in self._random.choices(list(weights), list(weights.values()), k=events):
                host = self._random.choice(list(HOSTS))
                self.log.append(f"{event.__name__} {host}")
                event(host)

            self._start_agents()
            for customer in CUSTOMERS:
                self._purge("vllm", customer)

    # --- requests --------------------------------------------------------------------------------------------------
    def _step_request(self, host):
        if host not in self._requests:
            customer = self._random.choice([*CUSTOMERS, None, None])
            prompt = self._next_prompt(HOSTS[host], customer)
            self.log.append(f"  a request of {customer}")
            self._requests[host] = self._fleet.engines[host].steps(prompt, customer)

        try:
            next(self._requests[host])
        except StopIteration:
            del self._requests[host]
        time.sleep(self._random.choice([0, 0.01]))  # the connector's threads may lag behind

    def _finish_request(self, host):
        self._step_request(host)
        while host in self._requests:
            self._step_request(host)

    def _next_prompt(self, kind, customer):
        """A later turn, on any host, or a first one. Half of those begin with a prefix that all customers share."""
        size = kind.page_tokens
        history = self._last_prompts[kind, customer]
        if not history or len(history) > (PROMPT_PAGES_MAX - 2) * size or self._random.random() < 0.4:
            history = self._random.choice(["", "s" * 2 * size])

        turn = "".join(self._random.choices(string.ascii_letters, k=self._random.randrange(size + 1, 2 * size)))
        self._last_prompts[kind, customer] = history + turn + "-" * size
        return history + turn

    # --- faults ----------------------------------------------------------------------------------------------------
    def _pause(self, _host):
        self._fleet.pass_time(self._random.choice([120, HOUR_S, 3 * DAY_S]))

    def _stop_agent(self, host):
        if host in self._fleet.nodes and len(self._fleet.nodes) > 1:
            self._fleet.remove(host)

    def _restart_agent(self, host):
        self._stop_agent(host)
        self._start_agents()

    def _start_agents(self, _host=None):
        absent = [host for host in HOSTS if host not in self._fleet.nodes]
        for host in absent:
            self._fleet.add_agent(host, MIB // 4, 0 if host == "diskless" else MIB, disk_write="all")
        if absent:
            time.sleep(6)  # the agents meet, and the engine connects again

    def _start_engine(self, host):
        settings = {"policy": self._policy} if HOSTS[host] is StampingSglang else {}
        self._fleet.start_engine(HOSTS[host], host, stamps=self._stamps, **settings)

    def _restart_engine(self, host):
        self._requests.pop(host, None)
        self._fleet.end_engine(host, is_crash=self._random.random() < 0.7)
        self._start_engine(host)

    def _flush_engine(self, host):
        if host not in self._requests:
            self._fleet.engines[host].flush()

    # --- purges ----------------------------------------------------------------------------------------------------
    def _purge_any(self, host):
        if host in self._fleet.nodes:
            self._purge(host, self._random.choice(CUSTOMERS))

    def _purge(self, host, customer):
        time.sleep(1)  # the saves that are under way end: a purge does not cover later ones
        before = self._pages_of(customer)
        result = purge(self._fleet, host, **dict([customer]))
        self.log.append(f"  a purge of {customer}, with {len(before)} pages: {result}")

        if result["complete"]:
            assert not self._pages_of(customer), f"a purge of {customer} has succeeded falsely"
            self.counts.update(HOSTS[holder] for holder, _ in before)
        else:
            assert self._fleet.nodes.keys() != HOSTS.keys(), "a purge has failed, although all agents are there"

        unused = purge(self._fleet, host, label="nobody", unattributed=True, dry_run=True)
        assert unused["chunks"] == 0, "pages are of unknown owner"

    def _pages_of(self, customer):
        """The host and key of each copy that was saved for this customer."""
        pages = []
        for host in self._fleet.nodes:
            holds = self._fleet.entered[host].held.retention.holds
            with self._fleet.client(host) as mesh:
                for key in self._fleet.do(lambda holds=holds: list(filter(holds, list(self._spaces)))):
                    with mesh.get(self._spaces[key], [key], deadline_s=10) as hit:
                        stamps = list(map(stamp_of, hit))
                    pages += [(host, key) for stamp in stamps if customer in self._stamps.customers[stamp]]
        return pages
