"""The agents and the router of a simulated cluster. Its engines are the caller's: see `replay` and `comparison`.

The store, the cluster index, the router's load accounting and the node selector are the production classes.

A policy selects a node for each request. When its turn comes, it leases the chunks that the node holds. If a peer holds
more, and fetching is faster than prefill, these are fetched. After the prefill the node holds the whole prompt, if it
fits. As with vLLM, each request also leaves a tail behind, which takes memory until its TTL ends. Tails give no hits.
A `RecordedRequest` leaves the chunks of its response, too.

The readers of a node share its link. A fetch ends at the engine's deadline: the time that a prefill of its chunks would
take. Chunks that memory evicts may go to a disk, from which the node and its peers read them. For the selector, a
request is open until its last token, as in the router. Cache nodes receive spills (`spill`), and no requests.

The delay of the cluster index is not simulated. No I/O, no clock; the random source is an argument.
"""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import count, pairwise, takewhile
from math import ceil, inf
from random import Random
from typing import Final

from msgspec.structs import replace

from kvmesh.agent.store.retention import Keep
from kvmesh.base.limits import ENGINE_DEADLINE_MIN_S, TAIL_TTL_S
from kvmesh.cost.price import saved_s
from kvmesh.discovery.journal.departures import DepartureLog
from kvmesh.discovery.journal.map import ClusterMap
from kvmesh.node.scoring.holders import holders_of
from kvmesh.node.scoring.loads import LOAD_FRESH_S
from kvmesh.node.scoring.parameters import DEFAULT, RoutingParameters
from kvmesh.node.scoring.prompt_router import Choice, Option, PromptRouter
from kvmesh.node.scoring.score import Candidate, Cost
from kvmesh.node.scoring.shortlist import Shortlist
from kvmesh.protocol.arena import page_aligned
from kvmesh.tools.replay.events import EventQueue
from kvmesh.tools.replay.link import SimulatedLink
from kvmesh.tools.replay.model import BLOCK_TOKENS, Job, Machine, key_of
from kvmesh.tools.replay.node import Node
from kvmesh.tools.replay.spill import SimulatedSpiller

KEEP_S: Final = 600.0
"""How long a retention hint keeps a prompt for its conversation's next turn. 98 % of next turns arrive within 20
minutes."""
TAIL_TOKENS: Final = 128
"""The mean length of a tail, with the connector's chunks of 256 tokens. A trace's chunks may be longer."""

type Policy = Callable[["SimulatedMesh", Job], Cost]
"""Selects a node, and returns the job's cost there."""


class SimulatedMesh:
    """For each job, call `assign`, `load`, `prefilled` and `finished`, in this order."""

    def __init__(
        self,
        nodes: int,
        capacity_chunks: int,
        machine: Machine,
        policy: Policy,
        random: Random,
        parameters: RoutingParameters = DEFAULT,
    ) -> None:
        self.machine = machine
        self.random = random
        self.events = EventQueue()
        self._policy = policy
        self._capacity_chunks = capacity_chunks

        self._map = ClusterMap(random=random, entries_max=sys.maxsize, departures=DepartureLog(self.events.clock))
        self.nodes = self._new_nodes("n", nodes, capacity_chunks, machine)
        caches = self._new_nodes("c", machine.cache_nodes, machine.cache_chunks, replace(machine, disk_chunks=0))
        self._holders = self.nodes | caches
        if caches:
            for node in self.nodes.values():
                node.spiller = SimulatedSpiller(
                    node, caches, self._map, machine.link_bytes_per_s, self.events.clock, self.events.at
                )

        self._paths = dict.fromkeys(self._holders, machine.link_bytes_per_s)
        for node in self.nodes.values():
            node.load.paths = self._paths

        parameters = dataclasses.replace(parameters, disk_bytes_per_s=machine.disk_bytes_per_s)
        if machine.gpus is not None:
            parameters = dataclasses.replace(parameters, bus_bytes_per_s=machine.gpus.bus_bytes_per_s)
        self._routes = PromptRouter(self._map, parameters, random)
        self._shortlist: Shortlist[Node] | None = None
        self._reported_at = -inf
        self._tail_ids = count(-1, -1)

        self.arrived = 0
        self.local_chunks = 0
        self.disk_chunks = 0
        self.fetched_chunks = 0
        """The chunks that jobs found in their node's memory, read from its disk, and fetched from peers."""

    # --- for policies ------------------------------------------------------------------------------------------------
    def weigh(self, job: Job, nodes: Iterable[Node]) -> Choice:
        """The job's cost on each of `nodes`, and kvmesh's choice among them."""
        options = [Option(node.engine, node.load, node.account, job.sent.prompt) for node in nodes]
        return self._routes.weigh(options, self.events.now)

    def route(self, job: Job) -> Cost:
        """Pick a node as `kvmesh router` does. In a large cluster, only a shortlist of nodes is compared, and it is
        rebuilt at each load report."""
        now = self.events.now
        parameters = self._routes.parameters
        if len(self.nodes) <= parameters.compared_engines_max:
            return self.weigh(job, self.nodes.values()).best

        def backlog_tokens(node: Node) -> float:
            queue_tokens = node.account.wait_s(now) * self.machine.prefill_tokens_per_s
            return queue_tokens + node.requests * parameters.decode_tokens

        if self._shortlist is None or now - self._reported_at >= LOAD_FRESH_S:
            self._reported_at = now
            self._shortlist = Shortlist(self.nodes.values(), lambda node: node.name, backlog_tokens, self._routes)

        shortlisted = self._shortlist.for_prompt(job.keys, holders_of(self._map, job.keys))
        best = self.weigh(job, dict.fromkeys(shortlisted)).best
        self._shortlist.taken(self.nodes[best.node])
        return best

    # --- for engines -------------------------------------------------------------------------------------------------
    def assign(self, job: Job) -> None:
        """Set the node of a job that has just arrived."""
        cost = self._policy(self, job)
        self.arrived += 1
        job.node = cost.node
        job.sent.prefill_s = cost.prefill_s

        if self.machine.gpus is None:  # the engines have no cache for the chunks beyond the node's capacity
            job.sent.prompt = job.sent.prompt._replace(keys=job.keys[: self._capacity_chunks])

        node = self.nodes[job.node]
        node.account.add(job.sent, self.events.now)
        node.store.touch(job.keys)  # the engine's lookup

    def load(self, job: Job, gpu_chunks: int, on_loaded: Callable[[], None]) -> bool:
        """Set `job.have` to the longest prefix that is worth having, of which the GPU has `gpu_chunks`.

        Returns True if that takes a read from a disk or a peer. Then `on_loaded` is called when it has ended.
        """
        node = self.nodes[job.node]
        store = node.store
        store.add_owner(job)
        store.retention.used(job.keys)
        job.have = len(store.lease_all(job, job.keys[: store.prefix_length(job.keys)], self.events.now))
        self.local_chunks += job.have

        store.order.chains.note_prompt_end(_prompt_end(job, self.machine))
        node.disk.asked(job.keys, self._map)

        if gpu_chunks > job.have:  # the connector saves a history again that its agent has lost
            self._store(node, job, gpu_chunks)
            job.have = gpu_chunks
        return self._fetch(node, job, on_loaded)

    def prefilled(self, job: Job) -> None:
        """Save the prompt of a job whose first token is ready."""
        now = self.events.now
        node = self.nodes[job.node]
        job.sent.begun_at = now

        evicted = sum(1 for _ in takewhile(self._map.departure, job.keys[job.have :]))
        node.pressure.add(len(job.keys) - job.have, evicted, now)
        node.load.evicted_share = node.pressure.evicted_share(now)

        self._store(node, job, len(job.keys))
        node.store.drop_owner(job)

    def finished(self, job: Job) -> None:
        """Save the response of a job whose last token is ready, and follow its retention hint."""
        now = self.events.now
        node = self.nodes[job.node]
        node.store.retention.sweep(now)
        self._store_response(node, job)
        self._store_tail(node, job)

        if job.keeps:
            node.store.retention.keep(job.keys, Keep(now + KEEP_S, until_used=True))
            for key in job.keys:
                if node.store.get(key) is not None:
                    node.disk.write(key)
        node.publish()
        node.account.end(job.sent, now)

    # --- reads -------------------------------------------------------------------------------------------------------
    def _fetch(self, node: Node, job: Job, on_loaded: Callable[[], None]) -> bool:
        """Read chunks from the node's disk and from a peer, as the router's cost model plans. Returns whether any read
        or fetch was started."""
        machine = self.machine
        events = self.events
        selector = self._routes.selector
        runs = self._map.runs(job.keys, exclude=(node.name,))
        local = sum(1 for _ in takewhile(lambda key: key in node.disk or node.store.get(key), job.keys[job.have :]))
        candidate = Candidate(
            node.name, 0, machine.prefill_tokens_per_s, self._paths, slowdown=machine.prefill_slowdown
        )
        plan = selector.plan(job.sent.prompt, candidate, job.have, job.have + local, selector.sources(runs))

        local_end = job.have + plan.read_chunks
        read_until_s = events.now
        if plan.read_chunks:
            read_until_s = node.disk.read_until_s = max(events.now, node.disk.read_until_s) + plan.read_s
            self.disk_chunks += plan.read_chunks

        def on_end(chunks: int) -> None:
            self.fetched_chunks += chunks
            events.at(max(events.now, read_until_s), partial(self._received, node, job, local_end + chunks, on_loaded))

        if plan.fetch_chunks:
            end = local_end + plan.fetch_chunks
            enough = [run for run in runs if run.run_chunks >= job.have + plan.fetch_chunks]
            # For each holder, how many of the chunks it would have to read from its disk.
            on_disk = {run.node: max(end - run.run_chunks + run.disk_chunks, 0) for run in enough}
            source = min(on_disk, key=lambda name: (on_disk[name], self._holders[name].link.expected_s(plan.fetch_s)))
            if self._send(self._holders[source], range(local_end, end), plan.fetch_s, on_end):
                if machine.evicts_duplicates:
                    self._mark_read_by_peer(on_disk, job.keys[local_end:end])
                return True

        if plan.read_chunks:
            on_end(0)
        return plan.read_chunks > 0

    def _mark_read_by_peer(self, holders: Iterable[str], keys: Sequence[bytes]) -> None:
        """Mark the chunks on all holders, not only on the source: a real fetch takes a share from each of them."""
        for name in holders:
            store = self._holders[name].store
            for key in filter(store.get, keys):
                store.order.duplicates.read_by_peer(key)

    def _send(self, source: Node, chunks: range, alone_s: float, on_end: Callable[[int], None]) -> bool:
        """Start a transfer from `source` and return True, unless its link is so busy that prefill is faster. `on_end`
        is called with the number of chunks that arrived by the deadline."""
        machine = self.machine
        prefill_s = machine.prefill.seconds(chunks.start * machine.chunk_tokens, chunks.stop * machine.chunk_tokens)
        expected_s = source.link.expected_s(alone_s)
        if expected_s > alone_s and saved_s(prefill_s, expected_s, waiting_requests=0) < 0:
            return False

        deadline = self.events.now + max(prefill_s, ENGINE_DEADLINE_MIN_S)
        source.link.send(alone_s, deadline, lambda cut_s: on_end(len(chunks) - ceil(len(chunks) * cut_s / alone_s)))
        return True

    def _received(self, node: Node, job: Job, chunks: int, on_loaded: Callable[[], None]) -> None:
        self._store(node, job, chunks)
        job.have = chunks
        on_loaded()

    # --- saves -------------------------------------------------------------------------------------------------------
    def _store(self, node: Node, job: Job, upto: int) -> None:
        """Store the chunks from `job.have` up to `upto`, as far as there is room."""
        store = node.store
        size_bytes = self.machine.chunk_bytes
        for parent, key in pairwise((b"", *job.keys[:upto])[job.have :]):
            if store.reserve(job, key, job.space_id, size_bytes, parent=parent) >= 0:
                store.commit(job, key, 0)
        store.touch(job.keys[:upto])
        node.publish()

    def _store_response(self, node: Node, job: Job) -> None:
        response_keys = job.response_keys()
        if not response_keys or (job.keys and node.store.get(job.keys[-1]) is None):
            return

        job.have = len(job.keys)
        job.keys = [*job.keys, *response_keys]
        node.store.add_owner(job)
        self._store(node, job, len(job.keys))
        node.store.drop_owner(job)

    def _store_tail(self, node: Node, job: Job) -> None:
        store = node.store
        machine = self.machine
        parent = job.keys[-1] if job.keys else b""
        rest_tokens = (job.request.input_length + job.request.output_length) % machine.chunk_tokens
        if rest_tokens < BLOCK_TOKENS or store.get(parent) is None:
            return

        key = key_of(next(self._tail_ids))
        size_bytes = ceil(machine.chunk_bytes * min(TAIL_TOKENS / machine.chunk_tokens, 1 / 2))
        expires_s = self.events.now + TAIL_TTL_S
        store.add_owner(job)
        if store.reserve(job, key, job.space_id, size_bytes, parent=parent, expires_s=expires_s) >= 0:
            store.commit(job, key, 0)
            store.touch([key])
        store.drop_owner(job)

    def _new_nodes(self, prefix: str, count: int, chunks: int, machine: Machine) -> dict[str, Node]:
        size_bytes = chunks * page_aligned(machine.chunk_bytes)
        clock = self.events.clock
        return {
            name: Node(name, size_bytes, self._map, machine, clock, SimulatedLink(clock, self.events.at))
            for name in (f"{prefix}{number}" for number in range(1, count + 1))
        }


def _prompt_end(job: Job, machine: Machine) -> bytes:
    """The key of a prompt's last whole chunk. A trace may also name a partial one, which no later turn repeats."""
    whole = job.keys[: job.request.input_length // machine.chunk_tokens]
    return whole[-1] if whole else b""
