"""A Hypothesis state machine that checks the purge, retention, quota and drain guarantees on real agents.

The cluster starts with the agents a, b and c, of which a and b have disks. b has tenant quotas, and writes a chunk to
disk only if it was requested twice. Cache nodes (agents without engines) may join, and a restart may change a node's
quotas. Rules draw integers and map them to nodes, since the valid choices depend on thread timing. After each rule, the
machine waits for disk writes and index updates to finish, and then checks the invariants.

A purge is judged in both directions, whatever it reports: no node serves what it covers, or loses anything else.
"""

import contextlib
import functools
import itertools
import shutil
import sys
import tempfile
import time
from collections import defaultdict
from dataclasses import replace
from pathlib import Path
from unittest import mock

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

import kvmesh
from kvmesh.agent.agent import Agent
from kvmesh.agent.disk.tier import DiskTier
from kvmesh.agent.migration.sender.drain import BATCHES_AT_ONCE
from kvmesh.agent.migration.sender.spill import Spiller
from kvmesh.discovery.gossip.wire.keyring import Keyring, generate_key
from kvmesh.keys.namespace import salted
from tests.mesh.agent.tiers import drains
from tests.mesh.agent.tiers.support import SPACE, Node, admitted_to_disk, held_keys, purge_through
from tests.support import content, lockstep
from tests.support.agents import LocalAgents

MEMORY, DISK, SHARE = 12, 24, 6
"""In chunks: a node's RAM capacity, a disk's capacity, and the most that retention hints may protect on a node."""
TTL_S, KEEP_S, STEP_S = 1000, 100_000, 2000
"""In seconds: a chunk's TTL, a retention hint's duration, and the clock jump of the `time_passes` rule. The jump
exceeds the TTL, and also the minute for which agents remember the labels of evicted chunks."""
SHARDS = [replace(SPACE, tenant=salted("acme", "u1"), shard=(rank, 2)) for rank in range(2)]
SPACES = (SHARDS[0], replace(SPACE, model="other"), SHARDS[1])
PROMPTS = [(space, space.chain([7] * 4 + [number] * 8)) for space in SPACES for number in (1, 2)]
"""(namespace, chunk keys) of three-chunk prompts. The two prompts of each namespace share their first chunk."""
SELECTIONS = dict.fromkeys([("tenant", "acme"), ("salt", "u1")], PROMPTS[:2] + PROMPTS[4:])
SELECTIONS |= {("model", "other"): PROMPTS[2:4]}
SELECTIONS |= {("all", True): PROMPTS}
KEYS = {key for _, keys in PROMPTS for key in keys}
QUOTAS = [
    {"quotas": (), "quota_by": "tenant"},
    {"quotas": ("acme=10%",), "quota_by": "tenant"},
    {"quotas": ("u1=90%", "0%"), "quota_by": "salt"},
]
PROTECTED = replace(SPACE, tenant="protected")
UNSALTED = [SPACES[1], PROTECTED, *(replace(shard, tenant=tenant) for shard in SHARDS for tenant in ("", "acme"))]
PROTECTING = {"quotas": ("protected=75%", "10%"), "quota_by": "tenant"}

number = st.integers(0, 11)
prompt = st.sampled_from(range(len(PROMPTS)))
label = st.sampled_from(["x", "y"])
any_selection = st.sampled_from([*SELECTIONS, ("label", "x"), ("label", "y")])


def lost_in_drain_to_memories(node):
    """Drain a node's chunks into its peers' RAM, and return the number of chunks lost.

    The peers' disks are disabled meanwhile, because they would have space for every chunk.
    """
    with mock.patch.object(DiskTier, "usable", []):
        return node.mesh.drain()["lost"]["chunks"]


class Cluster(RuleBasedStateMachine):
    def __init__(self):
        super().__init__()
        self.stack = contextlib.ExitStack()
        self.agents = self.stack.enter_context(
            LocalAgents(Path(self.stack.enter_context(tempfile.TemporaryDirectory())))
        )

        self.numbers = itertools.count(100)
        self.live = []
        self.away = {}
        """For each stopped node, the keys of the chunks on its disk."""
        self.on_disk = {}
        """For each stopped node, those keys of `away` that it must still have when it returns."""
        self.labelled = defaultdict(set)
        """For each label, the keys of the chunks that a purge by that label must delete from every node."""
        self.may_have_label = defaultdict(set)
        """For each label, the keys of the chunks that a purge by that label may delete."""
        self.missed = defaultdict(set)
        """For each node, the keys that it may lose to the purges that it has missed."""
        self.ever_covered = set()
        self.purged = set()
        self.retained = defaultdict(set)
        self.pinned = defaultdict(set)
        self.unfair = []
        self.evicted = defaultdict(set)
        """By an agent's name: the keys that its memory has evicted for lack of room, as after a peer's spill."""
        self.stack.enter_context(
            mock.patch.object(
                Agent, "_evicting", lambda *call, real=Agent._evicting: self._evicting(*call) or real(*call)
            )
        )

        for name in "abc":
            self._add(
                name, disks=(DISK,) * (name in "ab"), **(PROTECTING | {"disk_write": "asked"} if name == "b" else {})
            )
        self.settled()

    def teardown(self):
        with self.stack:
            if sys.exception() is None:  # purge each label at the end, to detect chunks that have lost their label
                for label in "xy":
                    self.purge_label(0, label)
                self.settled()

    # --- traffic ---------------------------------------------------------------------------------------------------
    @rule(at=number, which=prompt, label=st.sampled_from(["", "x", "y"]), ttl_s=st.sampled_from([None, TTL_S]))
    def put(self, at, which, label, ttl_s):
        node = self._node(at)
        space, keys = PROMPTS[which]
        new = set(keys) - self._held(node)
        node.mesh.put(space, {key: content.fill(key) for key in keys}, label=label, ttl_s=ttl_s)
        self._settle(node)

        self.purged -= set(keys)
        for others in self.labelled.values():
            others -= new  # a newly stored copy does not inherit earlier labels
        self._label(keys, label)

    @rule(at=number, which=prompt, label=label, reader=number, moves=st.booleans())
    def share(self, at, which, label, reader, moves):
        self.put(at, which, label, None)
        self.settled()
        self.get(at + 1 + reader % 2, which)
        node = self._node(at)
        keys = PROMPTS[which][1]
        if moves and not (self.retained[node] or self.pinned[node]):
            self.settled()
            node.mesh.delete(keys)

    @rule(at=number, which=prompt)
    def get(self, at, which):
        space, keys = PROMPTS[which]
        assert not self.purged & set(keys[: self._node(at).get(keys, space)]), "a purged chunk is served"

    @rule(at=number)
    def turn_over(self, at):
        """Force evictions by filling a node's RAM with new prompts, each with a new cache salt and two TP shards."""
        node = self._node(at)
        new = []
        for _ in range(MEMORY // 4):
            tenant = salted("", f"user {next(self.numbers)}")
            for space in (replace(shard, tenant=tenant) for shard in SHARDS):
                keys = content.chain_of(space, 0, 2)
                content.put(node.mesh, space, keys)
                new += keys
            self._settle(node)

        if node.settings["disk_write"] == "asked":
            assert not self.agents.do(lambda: admitted_to_disk(node.agent, new)), "a spill has caused a disk write"

    @rule()
    def flood_beside_a_protected_tenant(self):
        for at in self._protecting():
            self.turn_over(at)
            keys = content.chain_of(PROTECTED, next(self.numbers), 2)
            self._node(at).put(keys, PROTECTED)
            self._spill_now(self._node(at))
            for _ in range(2):
                self.turn_over(at)
                self.settled()
            assert self._node(at).mesh.delete(keys) == 2, "a flood has displaced a tenant within its quota"

    @rule()
    def drain_a_protected_tenant_to_full_peers(self):
        if self._protecting():
            self._add(f"d{next(self.numbers)}", disks=())
            self.settled()
            node = self.live[-1]
            keys = content.chain_of(PROTECTED, next(self.numbers), 2)
            node.put(keys, PROTECTED)
            for at in range(len(self.live) - 1):
                self.turn_over(at)
            self.settled()

            assert not lost_in_drain_to_memories(node), "a drain has lost a tenant within its quota"
            self._stop(node, is_killed=False)
            del self.away[node]
            for peer in self.live:
                peer.mesh.delete(keys)

    @rule(at=number, which=prompt, label=st.sampled_from(["", "x"]), ttl_s=st.sampled_from([None, TTL_S]))
    def keep(self, at, which, label, ttl_s):
        node = self._node(at)
        keys = PROMPTS[which][1]
        if len(node.agent.store.retention.kept.keys() | set(keys)) <= SHARE:
            self.put(at, which, "", ttl_s)
            if node.mesh.keep(keys, KEEP_S, label=label) == len(keys):
                self.retained[node].update(keys)
            self._label(keys, label)

    @rule(first=prompt)
    def keep_everywhere(self, first):
        for at, offset in itertools.product(range(len(self.live)), (0, 2)):
            self.keep(at, (first + at + offset) % len(PROMPTS), "", None)
            self.settled()

    @rule(at=number, which=prompt, pins=st.booleans())
    def pin(self, at, which, pins):
        node = self._node(at)
        keys = PROMPTS[which][1]
        if not pins:
            node.mesh.unpin(keys)
            self.pinned[node] -= set(keys)
            self.retained[node] -= set(keys)
        elif not node.agent.store.retention.pinned:
            node.mesh.pin(keys)
            self.pinned[node] |= set(keys) & self._held(node)

    @rule()
    def time_passes(self):
        for node in self.live:
            self.agents.do(lambda node=node: node.agent.held.sweep(time.monotonic() + STEP_S))

    # --- purges ----------------------------------------------------------------------------------------------------
    @rule(at=number, label=label)
    def purge_label(self, at, label):
        self._purge(at, ("label", label))

    @rule(at=number, selection=st.sampled_from(list(SELECTIONS)))
    def purge(self, at, selection):
        self._purge(at, selection)

    @rule(label=label, joins=st.booleans())
    def purge_through_a_controller(self, label, joins):
        names = tuple(node.name for node in self.live) if joins else ("absent",)
        name = f"c{next(self.numbers)}"
        controller = self.agents.start_controller(name, join=names)
        if joins:
            self.agents.wait_for(lambda: controller.discovery.agents().keys() == set(names))
            self._purge(0, ("label", label), functools.partial(purge_through, self.agents, controller))
        else:
            assert not purge_through(self.agents, controller, label=label)["complete"], "a lone controller is sure"
        self.agents.stop(name)

    @rule(at=number, is_true=st.booleans())
    def declare_the_absent_gone(self, at, is_true):
        gone = [node for node in self.away if node.sizes]
        self._node(at).mesh.purge(label="none", gone=[node.name for node in gone])
        for node in gone if is_true else ():
            del self.away[node]

    @rule(at=number, which=prompt, label=label, selection=any_selection, is_declared_gone=st.booleans())
    def purge_beside_a_frozen_host(self, at, which, label, selection, is_declared_gone):
        frozen = self._node(at)
        self.put(at, which, label, None)
        self.settled()
        before = self._held(frozen)

        self.agents.do(lambda: self.agents.network.stall(frozen.name))
        self.live.remove(frozen)
        while any(node.agent.node.discovery.member(frozen.name).state != "failed" for node in self.live):
            time.sleep(1)
        self._purge(0, selection, has_doubt=True, gone=[frozen.name] * is_declared_gone)
        covered = self._covered(selection)

        with mock.patch.object(lockstep, "STALL_SHARE", 0):  # a simulated stall is longer than this round trip
            self.agents.do(lambda: self.agents.network.resume(frozen.name))
            while not all(frozen.name in node.agent.node.discovery.agents() for node in self.live):
                time.sleep(0.05)
            time.sleep(0.01)  # the log takes one round trip

        self.live.append(frozen)
        for reader in (-1, 0):
            self.get(reader, which)

        self.retained[frozen] -= covered
        self.pinned[frozen] -= covered
        self.settled()
        assert before - covered <= self._held(frozen), "a frozen host has lost a chunk that no purge covers"

    @rule(selection=any_selection, later=prompt, how=st.sampled_from(["as it was", "without state"]))
    def purge_while_scaled_to_zero(self, selection, later, how):
        """The only node knows of no other, and of no earlier purge."""
        earlier = set(self.ever_covered)
        hosts = list(self.live)
        for node in hosts:
            self._stop(node, is_killed=True)

        self._add(f"d{next(self.numbers)}", disks=(DISK,))
        [pod] = self.live
        self._purge(0, selection, has_doubt=True)
        self.put(0, later, "", None)
        self.restart(0, is_killed=False, how="without state")

        self.missed[pod] = earlier
        for node in hosts:
            self._start(node, how)
        self._retire(pod)

    @rule(which=prompt, label=label, selection=any_selection)
    def purge_while_a_slot_is_idle(self, which, label, selection):
        share = self.agents.directory / f"share-{next(self.numbers)}"
        self._add(f"d{next(self.numbers)}", disks=(DISK,), share=share)
        first = self.live[-1]
        self.settled()
        self.put(-1, which, label, None)
        self._stop(first, is_killed=False)

        self._purge(0, selection)

        first.name = f"d{next(self.numbers)}"
        self._start(first, "as it was")
        self._retire(first)

    @rule()
    def add_a_disk_from_another_cluster(self):
        """That cluster has purged everything."""
        Keyring([generate_key()]).save(key_file := self.agents.directory / "another key")
        stranger = Node(self.agents, f"d{next(self.numbers)}", (DISK,), key_file=key_file)
        assert stranger.mesh.purge(all=True)["complete"]
        stranger.stop()

        del stranger.settings["key_file"]
        stranger.settings["shutdown_s"] = 5.0
        self.away[stranger] = self.on_disk[stranger] = set()
        self._start(stranger, "as it was")
        self._retire(stranger)

    # --- node lifecycle --------------------------------------------------------------------------------------------
    @rule(at=number)
    def drain(self, at):
        # Disable spilling to cache nodes, which could evict chunks that a peer has just accepted from the drain.
        with mock.patch.object(Spiller, "_willing", return_value={}):
            self.settled()
            self._drain(self._node(at))

    def _drain(self, node):
        if len(self.live) <= 2 or self._is_broken(node):
            return

        held = self._held(node, everything=True)
        kept = held & node.agent.store.retention.kept.keys()
        peers = {peer.name: peer for peer in self.live if peer is not node}
        (report,) = drains.drain_together([node], list(peers.values())).reports

        for row in report["nodes"]:
            peer = peers[row["name"]]
            assert row["chunks"] <= len(held & self._held(peer, everything=True)), "it reports more than the peer has"
            assert row["kept"] <= sum(map(peer.agent.held.is_kept, kept)), "it reports more than the peer retains"
        assert sum(row["chunks"] for row in [*report["nodes"], report["lost"]]) == len(held), f"{len(held)}: {report}"
        self._stop(node, is_killed=False)

    @rule(is_volume_full=st.booleans())
    def stop_hosts_together(self, is_volume_full):
        """Drain two full nodes at once while their peers' RAM is full, and check that only stale chunks are lost.

        A cache node (an agent without engines) offers a disk that is either empty or full of stale chunks.
        """
        with mock.patch.object(Spiller, "_willing", return_value={}):
            for at in range(len(self.live)):
                self.turn_over(at)
            self._add(f"k{next(self.numbers)}", disks=(3 * DISK,), is_cache_node=True)
            self._add(f"d{next(self.numbers)}", disks=(2 * DISK,), has_ephemeral_disks=True)
            self._add(f"d{next(self.numbers)}", disks=())
            cache, *hosts = self.live[-3:]

            stale = drains.fill(cache, 3 * DISK * is_volume_full, self.numbers, SPACES[1], age_s=600)
            for host in hosts:
                drains.fill(host, 2 * DISK, self.numbers, SPACES[1])
            self.settled()
            lost = drains.drain_together(hosts, self.live[:-2]).lost
            assert lost <= stale, "a drain has lost a chunk beside room, or beside a colder one"

            for node in (*hosts, cache):
                self._stop(node, is_killed=True)
                del self.away[node]
        self._node(0).mesh.purge(label="none", gone=[node.name for node in (*hosts, cache)])

    @rule(timeout_s=st.sampled_from([2, 3, 5]), failing_fetch=number, has_disk=st.booleans())
    def drain_with_too_little_time(self, timeout_s, failing_fetch, has_disk):
        """Check that a drain moves the hottest conversations, although one fetch fails, and reports what it moved."""
        with mock.patch.object(Spiller, "_willing", return_value={}):
            self._add(f"k{next(self.numbers)}", disks=(3 * DISK,), is_cache_node=True)
            how = {"disks": (2 * DISK,), "has_ephemeral_disks": True} if has_disk else {"disks": (), "memory": 2 * DISK}
            self._add(f"d{next(self.numbers)}", **how)
            cache, host = self.live[-2:]
            conversations = drains.store_conversations(host, DISK // 2, self.numbers, UNSALTED[2::2], 2)
            self.settled()

            fetches = itertools.count()
            with drains.slow_link(0.15, fails=lambda _: next(fetches) == failing_fetch):
                report = host.mesh.drain(timeout_s=timeout_s)
            assert report["timed_out"]
            drains.check_hottest_part(conversations, report, self.live[:-1], in_flight=2 * BATCHES_AT_ONCE)

            for node in (host, cache):
                self._stop(node, is_killed=True)
                del self.away[node]
        self._node(0).mesh.purge(label="none", gone=[host.name, cache.name])

    @rule(at=number)
    def kill(self, at):
        if len(self.live) > 2:
            self._stop(self._node(at), is_killed=True)

    @rule(at=number, is_killed=st.booleans(), how=st.sampled_from(["as it was", "without state", "under a new name"]))
    def restart(self, at, is_killed, how):
        node = self._node(at)
        self._stop(node, is_killed=is_killed)
        self._start(node, how)

    @rule(at=number, how=st.sampled_from(["as it was", "without state", "under a new name"]))
    def come_back_or_join(self, at, how):
        if self.away:
            self._start(list(self.away)[at % len(self.away)], how)
        elif len(self.live) < 4:
            self._add(f"d{next(self.numbers)}", disks=())

    @rule(has_disk=st.booleans(), at=number)
    def add_cache_node(self, has_disk, at):
        if len(self.live) + len(self.away) < 5:
            self._add(f"k{next(self.numbers)}", disks=(DISK,) * has_disk, is_cache_node=True)
            self.settled()
            self.turn_over(at)

    @rule(at=number, quotas=st.sampled_from(QUOTAS))
    def set_quotas(self, at, quotas):
        self._node(at).settings |= quotas
        self.restart(at, False, "as it was")

    @rule(at=number)
    def fail_disk(self, at):
        if (node := self._node(at)).sizes and not self._is_broken(node):
            shutil.rmtree(node.folders[0] / "kvmesh", ignore_errors=True)  # the agent may write a file meanwhile
            self.agents.do(lambda: node.agent.disk.disks[0].health.put_out("its files were removed"))
            self.retained[node] = set()
            self.pinned[node] = set()

    # --- invariants ------------------------------------------------------------------------------------------------
    @invariant()
    def settled(self):
        def agree():
            names = {node.name for node in self.live}
            caches = {node.name for node in self.live if node.agent.settings.is_cache_node}
            return all(
                node.agent.node.discovery.agents().keys() == names
                and (node.name in caches or node.agent.spiller._sizes.keys() == caches)
                and not node.agent.store.stats().leases
                and not (node.agent.journal_writer.unwritten or node.agent.held.peers._tasks)
                and self._has_followed_purges(node)
                for node in self.live
            )

        def are_indexes_true():
            names = {node.name for node in self.live}
            for key in KEYS:
                holders = {node.name for node in self.live if node.agent.held.get(key)}
                if any(node.agent.node.discovery.map.holders(key).keys() & names != holders for node in self.live):
                    return False
            return True

        for node in self.live:
            self._settle(node)
        self.agents.wait_for(lambda: agree() and are_indexes_true())

        assert not self.unfair, "a tenant within its quota has lost a chunk to one over it"
        for node in self.live:
            self.agents.do(lambda node=node: self._check_namespaces(node.agent))
            held = self._held(node)
            assert not held & self.purged, f"{node.name} has a purged chunk"
            assert self.retained[node] | self.pinned[node] <= held, (
                f"{node.name} has lost a retained chunk; it gave up {node.agent.store.kept.given_up} for lack of room"
            )
            assert all(map(node.agent.held.is_kept, self.retained[node])), f"{node.name} has ended a retention"

    # --- helpers ---------------------------------------------------------------------------------------------------
    def _check_namespaces(self, agent):
        agent.catalog.sweep(agent.fetcher.flights.namespaces())
        assert all(agent.catalog.description(space_id) for space_id in agent.store.space_bytes), (
            "a namespace is not described"
        )
        described = agent.journal.descriptions
        assert len(described) == sum(bool(described.get(space.id_bytes)) for space in UNSALTED), "a salt is described"
        counted = sum(row.held_bytes for row in agent.tenants.largest())
        assert counted == agent.store.stats().chunk_bytes, "the tenants' bytes do not add up"

    def _evicting(self, agent, chunk, _key):
        self.evicted[agent.settings.name].add(chunk.key)
        order = agent.store.order
        # A chunk that only passes through memory, to or from a disk, is evicted first. The disk applies its own quotas.
        is_passing = chunk.is_transient and order.is_demoted(chunk)
        if (
            order.quotas
            and order.quotas.owners[chunk].excess_bytes <= 0
            and not (is_passing or chunk.is_duplicate or order.is_idle(chunk))
        ):
            ends = [other for other in order.chunks.values() if other.is_evictable and not other.followers]
            # Tenants over their quota must lose chunks first. One of their evictable chunks may remain, since it may
            # be the parent of the chunk being stored.
            if sum(order.quotas.owners[end].excess_bytes > 0 for end in ends) > 1:
                self.unfair.append(chunk)

    def _spill_now(self, node):
        """Offer the node's coldest chunks to cache nodes, and wait until its index of its peers' chunks is current."""
        self.agents.run(node.agent.spiller._spill_window(time.monotonic() + 5))
        self.settled()

        def is_current(other):
            replica = node.agent.node.discovery.map.replica(other.name)
            return replica is not None and replica.seq == other.agent.journal.seq

        self.agents.wait_for(lambda: all(is_current(other) for other in self.live if other is not node))

    def _protecting(self):
        """The positions in `live` of the nodes whose quotas favor the tenant "protected" (`PROTECTING`), excluding
        nodes with a failed disk or with retained or pinned chunks."""
        tables = {at: node.agent.store.retention for at, node in enumerate(self.live) if not self._is_broken(node)}
        return [
            at
            for at, table in tables.items()
            if self.live[at].settings.get("quotas") == PROTECTING["quotas"] and not (table.kept or table.pinned)
        ]

    def _node(self, at):
        return self.live[at % len(self.live)]

    def _held(self, node, *, everything=False):
        keys = self.agents.do(lambda: held_keys(node.agent.held))
        return keys if everything else keys & KEYS

    def _has_followed_purges(self, node):
        purger = node.agent.purges.purger
        log = node.agent.node.purges.log
        is_busy = any(map(purger.is_busy, log.tombstones.values()))
        return (
            not is_busy
            and log.custodies == self.live[0].agent.node.purges.log.custodies
            and not any(
                node.agent.node.purges.is_behind(other.agent.node.discovery.identity.address)
                for other in self.live
                if other is not node
            )
        )

    def _is_broken(self, node):
        return any(disk.is_out for disk in node.agent.disk.disks)

    def _settle(self, node):
        if not self._is_broken(node):  # with a failed disk, the pending writes never finish
            node.settle()

    def _label(self, keys, label):
        """Expect a purge by `label` to delete `keys`, except keys on a stopped node's disk: that copy gets no label."""
        if label:
            self.labelled[label] |= set(keys).difference(*self.away.values())
            self.may_have_label[label] |= set(keys)

    def _covered(self, selection):
        """The keys that a purge may delete."""
        by, value = selection
        return (
            self.may_have_label[value] if by == "label" else {key for _, keys in SELECTIONS[selection] for key in keys}
        )

    def _purge(self, at, selection, purge=None, *, has_doubt=False, **flags):
        by, value = selection
        before = {node: self._held(node) for node in self.live}
        covered = set(self._covered(selection))
        try:
            report = (purge or self._node(at).mesh.purge)(**{by: value}, **flags)
        except kvmesh.CallerError:  # the purge selects a model that no running node knows
            return

        has_doubt |= any(node.sizes for node in self.away) or any(map(self._is_broken, self.live))
        assert report["complete"] or has_doubt, f"a purge with all disks present has failed: {report}"
        self.purged |= self.labelled.pop(value, set()) if by == "label" else covered
        if by == "label" and not has_doubt:
            self.may_have_label[value] = set()

        self.ever_covered |= covered
        for node in self.away:
            self.missed[node] |= covered
        for node in self.live:
            deleted = before[node] - self._held(node)
            assert deleted <= covered, "a purge has deleted a chunk that it does not cover"
            self.retained[node] -= deleted
            self.pinned[node] -= deleted

    def _retire(self, node):
        self._stop(node, is_killed=False)
        del self.away[node]
        self._node(0).mesh.purge(label="none", gone=[node.name])

    def _add(self, name, disks, memory=MEMORY, **settings):
        join = tuple(node.name for node in self.live)
        self.live.append(Node(self.agents, name, disks, memory=memory, join=join, shutdown_s=5.0, **settings))

    def _stop(self, node, *, is_killed):
        is_broken = self._is_broken(node)
        self.agents.run(node.agent.held.provenance.flush(5))
        self.agents.run(node.agent.node.purges.flush())
        snapshot = node.snapshot() if is_killed else node.folders
        # A stop in order may evict from the disk what it writes there, and a TTL may end.
        lasting = self.agents.do(
            lambda: {key for key in KEYS if node.agent.disk.get(key)} - node.agent.held.retention.expiring.keys()
        )
        has_room = node.sizes and node.disk()["chunks"] + MEMORY <= node.sizes[0]
        self.on_disk[node] = lasting if is_killed or has_room else set()
        if not is_killed:
            self.agents.run(node.agent.leave())

        self.away[node] = self._held(node) if node.sizes and not is_broken else set()
        node.stop()

        node.folders = snapshot
        self.live.remove(node)
        self.retained[node] = set()
        self.pinned[node] = set()
        self.settled()

    def _start(self, node, how):
        if how == "without state":
            node.forget_state()
        if how == "under a new name" and (not node.sizes or (node.folders[0] / "kvmesh/head").exists()):
            node.name = f"{node.name[0]}{next(self.numbers)}"

        node.settings["join"] = tuple(other.name for other in self.live)
        self.evicted.clear()
        before = {other: self._held(other) - self.missed[other] for other in self.live}
        node.start()
        on_disk = self.away.pop(node) & self.on_disk.pop(node)
        self.live.append(node)

        self.settled()
        assert on_disk - self.missed.pop(node, set()) <= self._held(node), (
            "a restart has lost a chunk that no purge covers"
        )
        for other, held in before.items():
            assert held - self._held(other) <= self.evicted[other.name], "a returning host has purged its peers"
