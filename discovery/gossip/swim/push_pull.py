"""Push/pull: two nodes tell each other all that they know. To join, to repair what gossip missed, and to find those
again that were cut off.

    join        until somebody is there: every seed, looked up anew each time, and every member of the last run;
                later from time to time those seeds that are no members: two meshes begun apart become one.
                While no seed is a member, as when all pods behind a name were replaced, that is soon and often
    repair      with a random node that is alive, at an interval that grows with the mesh
    reconnect   with a random node that failed (Serf's habit): a partition may outlast gossip to the dead

A remembered address may belong to a pod of another mesh by now. So it is first pinged by name, which only that node
answers.

The answering side merges first and answers then, so that its answer already refutes what the other one said of it. The
asking side, when it was accused, tells the other one directly.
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
"""Addresses of seeds that one round of joining tries: one is enough, and a service may name hundreds."""
JOIN_RETRY_S: Final = 1.0
"""After a round of joining in which nobody answered; it doubles up to the bound below."""
JOIN_RETRY_S_MAX: Final = 30.0
REMEMBER_S: Final = 1.0
"""From a change of the members until they are remembered."""


class JoinFailed(msgspec.Struct, frozen=True):
    """Nobody answered in a round of joining. It is tried again."""

    reasons: tuple[str, ...]
    """What was tried, and why it did not work."""
    retry_in_s: float


class _UnderWay(NamedTuple):
    """An exchange of ours."""

    target: Endpoint
    join: bool
    seed: str
    """What was looked up to find the target; empty when it was known."""


class PushPullSync:
    """See above."""

    def __init__(
        self, shared: SwimContext, beliefs: StateMerger, seeds: Sequence[str], known: Sequence[Endpoint]
    ) -> None:
        self._context = shared
        self._merger = beliefs
        self._seeds = tuple(seeds)
        self._known = tuple(endpoint for endpoint in known if endpoint != shared.own.endpoint)
        self._under_way: dict[int, _UnderWay] = {}
        self._resolving: set[str] = set()
        self._reasons: list[str] = []
        """What went wrong in this round of joining."""
        self._refusals: dict[Endpoint, str] = {}
        """The addresses of seeds that have refused their last exchange."""
        self._retry_s = JOIN_RETRY_S
        self._repairing = False
        beliefs.on_namesake = self._repair_soon
        self._was_alone = False
        """When the last round began."""
        self._seed_endpoints: dict[str, Sequence[Endpoint]] = {}
        """As they were last looked up."""
        self._rejoin_at = NEVER
        self._had_seed = False
        self._remembering = False
        self._remembered_at = -NEVER

    def start(self, now: float) -> None:
        """Join, and begin the repairs."""
        profile, random = self._context.profile, self._context.random
        self._join(now)
        self._context.timers.call_at(now + random.random() * profile.push_pull_interval_s, self._repair)
        self._context.timers.call_at(now + random.uniform(0.5, 1.0) * profile.reconnect_interval_s, self._reconnect)

    # --- joining --------------------------------------------------------------------------------------------------

    @property
    def is_joining(self) -> bool:
        """Whether it has met no other node, though a seed is not known to be this one."""
        own = self._context.own.endpoint
        is_first = all(set(self._seed_endpoints.get(seed, ())) == {own} for seed in self._seeds)
        return not is_first and all(node.endpoint == own for node in self._context.table)

    @property
    def seed_refusals(self) -> list[str]:
        """Why each seed that is not a member has refused its last exchange with this node."""
        if not self._refusals:
            return []
        members = {node.endpoint for node in self._context.table if not node.is_gone}
        return [reason for endpoint, reason in self._refusals.items() if endpoint not in members]

    @property
    def join_refusal(self) -> str:
        """Why seeds refuse this node, if they outnumber its live peers; else empty. So a stranger at one seed's
        address does not count against a cluster, and a few nodes with the same wrong key do not count as one."""
        reasons = self.seed_refusals
        return reasons[-1] if len(reasons) >= max(self._context.table.live_count, 1) else ""

    def _is_alone(self) -> bool:
        return self._context.table.live_count <= 1

    def _join(self, now: float) -> None:
        """A round: look all seeds up. While nobody is there, ask the members of the last run, too."""
        if not (self._seeds or self._known) or self._context.leaving:
            return
        self._reasons.clear()
        for seed in self._seeds:
            if seed not in self._resolving:
                self._resolving.add(seed)
                self._context.actions.append(ResolveSeed(seed))
        self._was_alone = self._is_alone()
        if self._was_alone:
            for endpoint in self._pick(self._known):
                self._exchange(endpoint, now, join=True)
        is_lost = self._was_alone or not self._has_seed()
        self._rejoin_by(now + (self._retry_s * self._context.random.uniform(0.75, 1.25) if is_lost else SEED_RETRY_S))

    def _has_seed(self) -> bool:
        """Whether an address of a seed is a member, this node included. True if there are no seeds."""
        wanted = {endpoint for endpoints in self._seed_endpoints.values() for endpoint in endpoints}
        return not self._seeds or any(node.endpoint in wanted for node in self._context.table if not node.is_gone)

    def on_members_changed(self, now: float) -> None:
        """Somebody has come or gone. If that was the last seed or the last peer, look the seeds up again soon."""
        had_seed, self._had_seed = self._had_seed, self._has_seed() and not self._is_alone()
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
            return  # an earlier round has taken its place
        self._rejoin_at = NEVER
        if not self._is_alone():
            self._retry_s = JOIN_RETRY_S if self._has_seed() else min(2 * self._retry_s, JOIN_RETRY_S_MAX)
        elif self._was_alone and not self._context.leaving and (self._reasons or not self._waits()):
            self._retry_s = min(2 * self._retry_s, JOIN_RETRY_S_MAX)
            if self._reasons:  # else every seed is this node itself: the first one of a list that all nodes have
                self._context.counters.joins_failed += 1
                self._context.actions.append(Notify(JoinFailed(tuple(self._reasons), self._retry_s)))
        self._join(now)

    def _waits(self) -> bool:
        """Whether something of the last round may still work out."""
        return bool(self._under_way or self._resolving)

    def on_resolved(self, event: SeedResolved, now: float) -> None:
        """A seed was looked up. One of its addresses that is a member already is nearly enough."""
        self._resolving.discard(event.seed)
        if event.error:
            self._note(f"{event.seed}: {event.error}")
        self._seed_endpoints[event.seed] = event.endpoints
        named = {endpoint for endpoints in self._seed_endpoints.values() for endpoint in endpoints}
        self._refusals = {endpoint: reason for endpoint, reason in self._refusals.items() if endpoint in named}
        self._had_seed |= self._has_seed() and not self._is_alone()
        own = self._context.own.endpoint
        members = {node.endpoint for node in self._context.table if not node.is_gone}
        others = [endpoint for endpoint in event.endpoints if endpoint != own]
        strangers = [endpoint for endpoint in others if endpoint not in members]
        if len(strangers) < len(others):
            # Some are members; the rest may be gone, or be another mesh behind the same name. All members together try
            # one of them at a time.
            seldom = strangers and self._context.random.random() * self._context.table.live_count < 1
            strangers = self._context.random.sample(strangers, 1) if seldom else []
        for endpoint in self._pick(strangers):
            self._exchange(endpoint, now, join=True, seed=event.seed)

    def dialled(self) -> list[Endpoint]:
        """Who has this node's state, or gets it just now, and may not be known here yet."""
        return [other.target for other in self._under_way.values() if not isinstance(other.target, NamedEndpoint)]

    def on_unknown_node(self, stranger: Endpoint, now: float) -> None:
        """A node that is not known here pings this one, so it knows it: from before a restart, most likely. Whoever is
        alone joins it. A few at a time: a packet's source is easily forged."""
        dialled = sum(one.join and not one.seed for one in self._under_way.values())
        if self._is_alone() and stranger != self._context.own.endpoint and dialled < 2 * JOIN_DIALS_MAX:
            self._exchange(stranger, now, join=True)

    def _pick(self, endpoints: Sequence[Endpoint]) -> list[Endpoint]:
        return self._context.random.sample(endpoints, min(len(endpoints), JOIN_DIALS_MAX))

    def _note(self, reason: str) -> None:
        if len(self._reasons) < 4 * JOIN_DIALS_MAX:
            self._reasons.append(reason)

    # --- repair and reconnect -------------------------------------------------------------------------------------

    def _repair(self, now: float) -> None:
        shared, profile = self._context, self._context.profile
        self.sync_with_random_node(now)
        interval_s = push_pull_interval_s(
            profile.push_pull_interval_s, shared.table.live_count, linear=profile.push_pull_linear
        )
        shared.timers.call_at(now + interval_s, self._repair)

    def _repair_soon(self, now: float) -> None:
        """Whoever has this node's name may be its own earlier start, under a clock that was set back since. Once that
        is found dead, an exchange tells what there is to refute; so one is made again and again, and not only at the
        next repair."""
        if not self._repairing:
            self._repairing = True
            self._context.timers.call_at(now + self._context.profile.reconnect_interval_s, self._repair_for_name)

    def _repair_for_name(self, now: float) -> None:
        self._repairing = False
        self.sync_with_random_node(now)

    def sync_with_random_node(self, now: float) -> None:
        """Exchange everything with one node that is alive."""
        for node in self._context.table.random_nodes(1, lambda node: node.state is ALIVE):
            self.sync_with(node, now)

    def _reconnect(self, now: float) -> None:
        shared = self._context
        shared.timers.call_at(now + shared.profile.reconnect_interval_s, self._reconnect)
        failed = sum(node.state is DEAD for node in shared.table)
        # The mesh together makes one attempt an interval for each that failed, however many nodes it has.
        if failed and shared.random.random() < failed / max(shared.table.live_count, 1):
            for node in shared.table.random_nodes(1, lambda node: node.state is DEAD):
                self._exchange(NamedEndpoint.of(node.endpoint, node.name), now, join=False)

    def sync_with(self, node: SwimNode, now: float) -> None:
        """Exchange everything with this node."""
        self._exchange(node.endpoint, now, join=False)

    # --- the exchange itself --------------------------------------------------------------------------------------

    def _exchange(self, target: Endpoint, now: float, *, join: bool, seed: str = "") -> None:
        # A check of the old name must not keep a seed at that address from being joined.
        others = (
            one.target for one in self._under_way.values() if not (seed and isinstance(one.target, NamedEndpoint))
        )
        if self._context.leaving or target in others:
            return
        number = self._context.number()
        self._under_way[number] = _UnderWay(target, join, seed)
        timeout_s = self._context.profile.stream_timeout_s
        if isinstance(target, NamedEndpoint):
            self._context.actions.append(SendStreamPing(number, target, Ping(number, target.name), timeout_s))
        else:
            self._context.actions.append(StartPushPull(number, target, self._merger.state(join=join), timeout_s))
        # Whoever performs it reports its end. Should that get lost, the target must not stay blocked for ever.
        self._context.timers.call_at(now + 2 * timeout_s, partial(self._abandon, number))

    def on_name_confirmed(self, number: int, now: float) -> None:
        """A ping over a stream was answered."""
        if (checked := self._under_way.pop(number, None)) is not None:
            self._exchange(Endpoint(*checked.target), now, join=checked.join)

    def _abandon(self, number: int, _now: float) -> None:
        self._under_way.pop(number, None)

    def on_exchanged(self, number: int, state: PushPull, now: float) -> None:
        """The answer to an exchange of ours."""
        under_way = self._under_way.pop(number, None)
        if under_way is None:
            return
        self._refusals.pop(under_way.target, None)
        problem = self._merger.problem_with(state)
        if problem is not None:
            self._context.counters.incompatible += 1
            self._note(problem)
            return
        self._context.counters.exchanges += 1
        if self._merger.merge(state, now):
            self._context.actions.append(SendPacket(under_way.target, (self._context.own.alive(),)))

    def on_failed(self, number: int, reason: str, *, is_refused: bool = False) -> bool:
        """An exchange of ours got nowhere. False when the number is not one of an exchange."""
        under_way = self._under_way.pop(number, None)
        if under_way is None:
            return False
        self._context.counters.exchanges_failed += 1
        self._refusals.pop(under_way.target, None)
        if is_refused and under_way.seed:
            self._refusals[under_way.target] = reason
        if under_way.join:
            of_seed = under_way.seed and not reason.startswith(under_way.seed)
            self._note(f"{under_way.seed}: {reason}" if of_seed else reason)
        return True

    def on_pulled(self, event: PushPullReceived, now: float) -> None:
        """A peer began an exchange."""
        problem = self._merger.problem_with(event.state)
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
        """The live node whose name a newcomer takes. The newcomer is told of it, and checks whether it still runs."""
        known = self._context.table.get(state.nodes[0].name) if state.join and len(state.nodes) == 1 else None
        if (
            known is None
            or known.state is not ALIVE
            or known.endpoint == Endpoint(state.nodes[0].ip, state.nodes[0].port)
        ):
            return {}
        return {known.name: known.pushed()}

    # --- the next start -------------------------------------------------------------------------------------------

    def _save_members_soon(self, now: float) -> None:
        """The members changed. The first are remembered at once; a further change a little later, since members seldom
        change alone."""
        if not self._remembering:
            self._remembering = True
            self._context.timers.call_at(max(now, self._remembered_at + REMEMBER_S), self._remember)

    def _remember(self, now: float) -> None:
        self._remembering, self._remembered_at = False, now
        own = self._context.own
        there = [node for node in self._context.table if node is not own and node.state is not LEFT]
        there.sort(key=lambda node: node.is_gone)  # those that are alive first
        self._context.actions.append(
            SaveMembers(tuple(NamedEndpoint.of(node.endpoint, node.name) for node in there[:MEMBERS_REMEMBERED_MAX]))
        )
