"""Push/pull: two nodes exchange their full state over TCP. It serves three purposes:

    join        While this node has no peers, it syncs with the seeds (resolved anew each round) and with the members
                that it knew before its restart. Later, it occasionally syncs with seeds that are not members, so that
                separately started clusters merge. It retries frequently while no seed is a member, as when all pods
                behind a DNS name were replaced.
    repair      It syncs with a random alive node, to recover what gossip missed (anti-entropy). The interval grows
                with the cluster size.
    reconnect   It syncs with a random failed node, as in Serf, because a partition may last longer than the period
                during which dead nodes still receive gossip.

A saved address may since have been reassigned to a pod of another cluster. So the push/pull is preceded by a ping that
names the expected node, which only that node acks.

The responder merges before it replies, so that its reply already refutes what the initiator claimed about it. An
initiator that has to refute sends its alive message directly to the responder.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Final, NamedTuple

import msgspec

from kvmesh.discovery.events import NEVER, Notify
from kvmesh.discovery.gossip.swim.context import SwimContext
from kvmesh.discovery.gossip.swim.events import (
    AnswerPushPull,
    NamedEndpoint,
    PushPullReceived,
    RefusePushPull,
    ResolveSeed,
    SaveMembers,
    SeedResolved,
    SendPacket,
    SendStreamPing,
    StartPushPull,
)
from kvmesh.discovery.gossip.swim.formulas import push_pull_interval_s
from kvmesh.discovery.gossip.swim.nodes import ALIVE, DEAD, LEFT, SwimNode
from kvmesh.discovery.gossip.swim.state_merger import StateMerger
from kvmesh.discovery.gossip.wire.messages import Endpoint, Ping, PushedNode, PushPull
from kvmesh.discovery.limits import MEMBERS_REMEMBERED_MAX, SEED_RETRY_S

JOIN_DIALS_MAX: Final = 8
"""The maximum number of addresses that a join round tries per seed. One success is enough, and a DNS name may resolve
to hundreds."""
JOIN_RETRY_S: Final = 1.0
"""The initial delay after a failed join round. It doubles up to `JOIN_RETRY_S_MAX`."""
JOIN_RETRY_S_MAX: Final = 30.0
SAVE_INTERVAL_S: Final = 1.0
"""The minimum time between two saves of the member list."""


class JoinFailed(msgspec.Struct, frozen=True):
    """No address responded in a join round. The join will be retried."""

    reasons: tuple[str, ...]
    """Each address that was tried, and why it failed."""
    retry_in_s: float


class _PendingExchange(NamedTuple):
    """An in-flight outgoing push/pull, or the ping before it that verifies which node has the target address."""

    target: Endpoint
    join: bool
    seed: str
    """The seed that resolved to the target; empty if the address was already known."""


class PushPullSync:
    """Starts this node's push/pulls, responds to those of peers, and schedules saves of the member list."""

    def __init__(
        self, context: SwimContext, merger: StateMerger, seeds: Sequence[str], known: Sequence[Endpoint]
    ) -> None:
        self._context = context
        self._merger = merger
        self._seeds = tuple(seeds)
        self._last_run_members = tuple(endpoint for endpoint in known if endpoint != context.own.endpoint)
        self._pending: dict[int, _PendingExchange] = {}

        self._resolving: set[str] = set()
        self._join_failures: list[str] = []
        """The failures of the current join round."""
        self._refusals: dict[Endpoint, str] = {}
        """The seed addresses that refused their last push/pull, with the reason."""
        self._retry_s = JOIN_RETRY_S

        self._repair_scheduled = False

        self._was_alone = False
        """Whether this node had no live peer when the last join round began."""
        self._seed_endpoints: dict[str, Sequence[Endpoint]] = {}
        """The addresses from each seed's latest DNS lookup."""
        self._rejoin_at = NEVER
        self._had_seed = False

        self._save_scheduled = False
        self._saved_at = -NEVER

    def start(self, now: float) -> None:
        """Start joining, and schedule the periodic repairs and reconnects."""
        profile = self._context.profile
        random = self._context.random
        self._join(now)
        self._context.timers.call_at(now + random.random() * profile.push_pull_interval_s, self._repair)
        self._context.timers.call_at(now + random.uniform(0.5, 1.0) * profile.reconnect_interval_s, self._reconnect)

    # --- joining --------------------------------------------------------------------------------------------------

    @property
    def is_joining(self) -> bool:
        """Whether this node has not met any peer yet, and some seed is not known to be this node itself."""
        own = self._context.own.endpoint
        is_only_seed = all(set(self._seed_endpoints.get(seed, ())) == {own} for seed in self._seeds)
        return not is_only_seed and all(node.endpoint == own for node in self._context.table)

    @property
    def seed_refusals(self) -> list[str]:
        """The error message of each seed that is not a known member and refused this node's last push/pull."""
        if not self._refusals:
            return []
        members = {node.endpoint for node in self._context.table if not node.is_gone}
        return [reason for endpoint, reason in self._refusals.items() if endpoint not in members]

    @property
    def join_refusal(self) -> str:
        """The reason why seeds reject this node, if the rejecting seeds outnumber its live peers; otherwise empty.

        Comparing the two counts avoids two mistakes: reporting an error in a working cluster because an unrelated
        process listens at one seed address, and reporting none when a few nodes with the same wrong key have joined
        only each other.
        """
        reasons = self.seed_refusals
        return reasons[-1] if len(reasons) >= max(self._context.table.live_count, 1) else ""

    def _is_alone(self) -> bool:
        return self._context.table.live_count <= 1

    def _join(self, now: float) -> None:
        """Run a join round: resolve all seeds and, if this node has no live peers, also contact the members that it
        knew before its restart."""
        if not (self._seeds or self._last_run_members) or self._context.leaving:
            return

        self._join_failures.clear()
        for seed in self._seeds:
            if seed not in self._resolving:
                self._resolving.add(seed)
                self._context.actions.append(ResolveSeed(seed))

        self._was_alone = self._is_alone()
        if self._was_alone:
            for endpoint in self._sample_targets(self._last_run_members):
                self._start_exchange(endpoint, now, join=True)

        if self._was_alone or not self._has_seed():
            delay_s = self._retry_s * self._context.random.uniform(0.75, 1.25)
        else:
            delay_s = SEED_RETRY_S
        self._rejoin_by(now + delay_s)

    def _has_seed(self) -> bool:
        """Whether any seed resolves to a live member, which may be this node itself. True if there are no seeds."""
        seed_endpoints = self._all_seed_endpoints()
        return not self._seeds or any(
            node.endpoint in seed_endpoints for node in self._context.table if not node.is_gone
        )

    def _all_seed_endpoints(self) -> set[Endpoint]:
        return {endpoint for endpoints in self._seed_endpoints.values() for endpoint in endpoints}

    def on_members_changed(self, now: float) -> None:
        """Handle a change in the number of live members. If no seed or no peer is left among them, rejoin soon."""
        had_seed = self._had_seed
        self._had_seed = self._has_seed() and not self._is_alone()
        if had_seed and not self._had_seed:
            self._retry_s = JOIN_RETRY_S
            self._rejoin_by(now + JOIN_RETRY_S * self._context.random.uniform(0.75, 1.25))
        self._save_members_soon(now)

    def _rejoin_by(self, at: float) -> None:
        if at < self._rejoin_at:
            self._rejoin_at = at
            self._context.timers.call_at(at, partial(self._rejoin, at))

    def _rejoin(self, due_at: float, now: float) -> None:
        if due_at != self._rejoin_at:
            return  # superseded by a round that was scheduled sooner
        self._rejoin_at = NEVER

        if not self._is_alone():
            self._retry_s = JOIN_RETRY_S if self._has_seed() else min(2 * self._retry_s, JOIN_RETRY_S_MAX)
        elif self._was_alone and not self._context.leaving and (self._join_failures or not self._has_pending_work()):
            self._retry_s = min(2 * self._retry_s, JOIN_RETRY_S_MAX)
            if self._join_failures:  # no failures means that every seed resolves to this node itself
                self._context.counters.joins_failed += 1
                self._context.actions.append(Notify(JoinFailed(tuple(self._join_failures), self._retry_s)))

        self._join(now)

    def _has_pending_work(self) -> bool:
        """Whether a DNS lookup or a push/pull is still in flight."""
        return bool(self._pending or self._resolving)

    def on_resolved(self, event: SeedResolved, now: float) -> None:
        """Handle the result of a seed's DNS lookup: join those of its addresses that are not members yet."""
        self._resolving.discard(event.seed)
        if event.error:
            self._record_join_failure(f"{event.seed}: {event.error}")

        self._seed_endpoints[event.seed] = event.endpoints
        seed_endpoints = self._all_seed_endpoints()
        self._refusals = {endpoint: reason for endpoint, reason in self._refusals.items() if endpoint in seed_endpoints}
        self._had_seed |= self._has_seed() and not self._is_alone()

        for endpoint in self._sample_targets(self._join_candidates(event.endpoints)):
            self._start_exchange(endpoint, now, join=True, seed=event.seed)

    def _join_candidates(self, endpoints: Sequence[Endpoint]) -> list[Endpoint]:
        """Select the addresses to send a join request to, among the `endpoints` that one seed resolved to."""
        own = self._context.own.endpoint
        members = {node.endpoint for node in self._context.table if not node.is_gone}
        others = [endpoint for endpoint in endpoints if endpoint != own]
        non_members = [endpoint for endpoint in others if endpoint not in members]
        if len(non_members) == len(others):
            return non_members

        # Some addresses are already members. The rest may be dead, or belong to another cluster behind the same DNS
        # name. Try one with probability 1/N, so that the cluster as a whole makes about one attempt per round.
        if non_members and self._context.random.random() * self._context.table.live_count < 1:
            return self._context.random.sample(non_members, 1)
        return []

    def pending_targets(self) -> list[Endpoint]:
        """The targets of in-flight push/pulls. They may already list this node as a member, although they are not in
        this node's table yet."""
        return [
            exchange.target for exchange in self._pending.values() if not isinstance(exchange.target, NamedEndpoint)
        ]

    def on_unknown_node(self, sender: Endpoint, now: float) -> None:
        """Handle a ping from an unknown node, which probably knows this node from before a restart.

        If this node has no live peers, it joins the sender. The number of such concurrent joins is capped, because a
        UDP source address is easy to spoof.
        """
        pending_joins = sum(exchange.join and not exchange.seed for exchange in self._pending.values())
        if self._is_alone() and sender != self._context.own.endpoint and pending_joins < 2 * JOIN_DIALS_MAX:
            self._start_exchange(sender, now, join=True)

    def _sample_targets(self, endpoints: Sequence[Endpoint]) -> list[Endpoint]:
        return self._context.random.sample(endpoints, min(len(endpoints), JOIN_DIALS_MAX))

    def _record_join_failure(self, reason: str) -> None:
        if len(self._join_failures) < 4 * JOIN_DIALS_MAX:
            self._join_failures.append(reason)

    # --- repair and reconnect -------------------------------------------------------------------------------------

    def _repair(self, now: float) -> None:
        context = self._context
        profile = context.profile
        self.sync_with_random_node(now)
        interval_s = push_pull_interval_s(
            profile.push_pull_interval_s, context.table.live_count, linear=profile.push_pull_linear
        )
        context.timers.call_at(now + interval_s, self._repair)

    def repair_soon(self, now: float) -> None:
        """Schedule an extra push/pull because another process seems to have this node's name.

        That process may be this node's own predecessor, which looks newer if the clock was set back across the restart.
        Once peers declare it dead, a push/pull delivers the dead message that this node must refute. So push/pulls
        repeat during the conflict instead of waiting for the next periodic sync.
        """
        if not self._repair_scheduled:
            self._repair_scheduled = True
            self._context.timers.call_at(now + self._context.profile.reconnect_interval_s, self._repair_name_conflict)

    def _repair_name_conflict(self, now: float) -> None:
        self._repair_scheduled = False
        self.sync_with_random_node(now)

    def sync_with_random_node(self, now: float) -> None:
        """Start a push/pull with a random alive node."""
        for node in self._context.table.random_nodes(1, lambda node: node.state is ALIVE):
            self.sync_with(node, now)

    def _reconnect(self, now: float) -> None:
        context = self._context
        context.timers.call_at(now + context.profile.reconnect_interval_s, self._reconnect)
        failed = sum(node.state is DEAD for node in context.table)
        # Attempt at random, so that the cluster as a whole, whatever its size, tries each failed node about once per
        # interval.
        if failed and context.random.random() < failed / max(context.table.live_count, 1):
            for node in context.table.random_nodes(1, lambda node: node.state is DEAD):
                self._start_exchange(NamedEndpoint.of(node.endpoint, node.name), now, join=False)

    def sync_with(self, node: SwimNode, now: float) -> None:
        """Start a push/pull with `node`."""
        self._start_exchange(node.endpoint, now, join=False)

    # --- requests and responses --------------------------------------------------------------------------------------

    def _start_exchange(self, target: Endpoint, now: float, *, join: bool, seed: str = "") -> None:
        # Allow one exchange per target. The exception: a pending ping that verifies the node at a saved address must
        # not block joining a seed at the same address.
        busy_targets = (
            exchange.target
            for exchange in self._pending.values()
            if not (seed and isinstance(exchange.target, NamedEndpoint))
        )
        if self._context.leaving or target in busy_targets:
            return

        number = self._context.number()
        self._pending[number] = _PendingExchange(target, join, seed)
        timeout_s = self._context.profile.stream_timeout_s
        if isinstance(target, NamedEndpoint):
            self._context.actions.append(SendStreamPing(number, target, Ping(number, target.name), timeout_s))
        else:
            self._context.actions.append(StartPushPull(number, target, self._merger.state(join=join), timeout_s))

        # The driver reports the result. If that report is lost, the target must not stay blocked forever.
        self._context.timers.call_at(now + 2 * timeout_s, partial(self._abandon, number))

    def on_name_confirmed(self, number: int, now: float) -> None:
        """Start the push/pull with a saved address, once an ack has confirmed that the expected node is still there."""
        checked = self._pending.pop(number, None)
        if checked is not None:
            self._start_exchange(Endpoint(*checked.target), now, join=checked.join)

    def _abandon(self, number: int, _now: float) -> None:
        self._pending.pop(number, None)

    def on_response(self, number: int, state: PushPull, now: float) -> None:
        """Merge the response to an outgoing push/pull."""
        exchange = self._pending.pop(number, None)
        if exchange is None:
            return
        self._refusals.pop(exchange.target, None)

        problem = self._merger.incompatibility(state)
        if problem is not None:
            self._context.counters.incompatible += 1
            self._record_join_failure(problem)
            return

        self._context.counters.exchanges += 1
        if self._merger.merge(state, now):
            self._context.actions.append(SendPacket(exchange.target, (self._context.own.alive(),)))

    def on_failed(self, number: int, reason: str, *, is_refused: bool = False) -> bool:
        """Record the failure of an outgoing push/pull. Returns False if `number` is not one of them."""
        exchange = self._pending.pop(number, None)
        if exchange is None:
            return False

        self._context.counters.exchanges_failed += 1
        self._refusals.pop(exchange.target, None)
        if is_refused and exchange.seed:
            self._refusals[exchange.target] = reason

        if exchange.join:
            if exchange.seed and not reason.startswith(exchange.seed):
                reason = f"{exchange.seed}: {reason}"
            self._record_join_failure(reason)
        return True

    def on_request(self, event: PushPullReceived, now: float) -> None:
        """Merge a peer's push/pull request, and respond to it."""
        problem = self._merger.incompatibility(event.state)
        if problem is not None:
            self._context.counters.incompatible += 1
            self._context.actions.append(RefusePushPull(event.token, problem))
            return

        self._context.counters.exchanges += 1
        displaced = self._displaced_by(event.state)
        self._merger.merge(event.state, now)

        state = self._merger.state(join=event.state.join)
        nodes = tuple(displaced.get(node.name, node) for node in state.nodes)
        self._context.actions.append(AnswerPushPull(event.token, msgspec.structs.replace(state, nodes=nodes)))

    def _displaced_by(self, state: PushPull) -> dict[str, PushedNode]:
        """The live node, if any, that has the joining node's name but another address, keyed by that name.

        The merge may overwrite its entry. The response lists it anyway, so that the joiner can ping it to detect a name
        conflict.
        """
        if not state.join or len(state.nodes) != 1:
            return {}

        joiner = state.nodes[0]
        known = self._context.table.get(joiner.name)
        if known is None or known.state is not ALIVE or known.endpoint == Endpoint(joiner.ip, joiner.port):
            return {}
        return {known.name: known.pushed()}

    # --- saving the member list --------------------------------------------------------------------------------------

    def _save_members_soon(self, now: float) -> None:
        """Schedule a save. The first is immediate; later ones are batched, since changes tend to come in bursts."""
        if not self._save_scheduled:
            self._save_scheduled = True
            self._context.timers.call_at(max(now, self._saved_at + SAVE_INTERVAL_S), self._save_members)

    def _save_members(self, now: float) -> None:
        self._save_scheduled = False
        self._saved_at = now

        own = self._context.own
        peers = [node for node in self._context.table if node is not own and node.state is not LEFT]
        peers.sort(key=lambda node: node.is_gone)  # live nodes first
        self._context.actions.append(
            SaveMembers(tuple(NamedEndpoint.of(node.endpoint, node.name) for node in peers[:MEMBERS_REMEMBERED_MAX]))
        )
