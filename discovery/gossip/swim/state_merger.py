"""Applies alive, suspect and dead messages ("claims") to the node table. One total order decides:

    (incarnation, state), with alive < suspect < dead < left; the larger one wins, in any order of arrival

Only a node itself raises its incarnation, to refute a claim about it. So nodes that received the same messages have the
same view, incarnations never decrease, and an old broadcast cannot revive a node that left. memberlist (state.go) has
the same rules, except in two cases that depend on the order of arrival: there, *dead* followed by *left* stays dead,
and a suspicion with a newer incarnation does not revive a dead node.

A node name stays bound to its address until that process is gone, or a process with a later start time claims the name
(`Application.compare_starts`). Any other process that uses the name is a conflict, and changes nothing.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from kvmesh.discovery.events import NEVER
from kvmesh.discovery.gossip.swim.context import NodeChange, SwimContext
from kvmesh.discovery.gossip.swim.formulas import confirmations_wanted, suspicion_timeout_s
from kvmesh.discovery.gossip.swim.nodes import ALIVE, DEAD, LEFT, SUSPECT, SwimNode
from kvmesh.discovery.gossip.swim.suspicion import Suspicion
from kvmesh.discovery.gossip.wire.messages import (
    APPLICATION_CURRENT,
    APPLICATION_MAX,
    APPLICATION_MIN,
    PROTOCOL_CURRENT,
    PROTOCOL_MAX,
    PROTOCOL_MIN,
    Alive,
    Dead,
    Endpoint,
    PushedNode,
    PushPull,
    Suspect,
)
from kvmesh.discovery.limits import INCARNATION_MAX


class StateMerger:
    """Applies claims about nodes to `SwimContext.table`, and refutes claims about this node."""

    def __init__(
        self,
        context: SwimContext,
        *,
        on_suspicion: Callable[[SwimNode, Suspicion], None],
        on_namesake: Callable[[float], None],
        on_earlier_start: Callable[[Endpoint, float], None],
    ) -> None:
        """`on_suspicion`: a suspicion begins.
        `on_namesake`: another process has this node's name, or had it and has not been declared dead yet.
        `on_earlier_start`: a peer reports an older process with this node's name at another address. It may still run.
        """
        self._context = context
        self._on_suspicion = on_suspicion
        self._on_namesake = on_namesake
        self._on_earlier_start = on_earlier_start
        self._own = context.own
        self._counters = context.counters

    # --- alive ----------------------------------------------------------------------------------------------------

    def on_alive(self, claim: Alive, now: float) -> None:
        """Apply an alive message."""
        if not _is_compatible(claim.versions):
            self._counters.incompatible += 1
            return
        if claim.node == self._own.name:
            self._on_alive_about_me(claim, now)
            return

        node = self._context.table.get(claim.node)
        if node is None:
            node = self._add_node(claim, now)
        elif not self._accepts_alive(node, claim, now):
            return
        if node is not None:
            self._apply_alive(node, claim, now)

    def _add_node(self, claim: Alive, now: float) -> SwimNode | None:
        node = SwimNode(claim.node, claim.endpoint, claim.meta, claim.versions, -1, DEAD, now, now)
        if not self._context.table.add(node):
            self._counters.refused += 1
            return None
        return node

    def _accepts_alive(self, node: SwimNode, claim: Alive, now: float) -> bool:
        """Whether the claim is new, and comes from the process that owns the name. Records conflicts."""
        if claim.endpoint == node.endpoint:
            return claim.incarnation > node.incarnation

        order = self._context.app.compare_starts(node.meta, claim.meta)
        if order is not None and order > 0:
            return True
        if order is None and node.is_gone:
            # Without start times, use memberlist's rule: a name is free at once after a leave, and some time after a
            # death.
            reclaim_s = self._context.profile.dead_reclaim_s
            if node.state is LEFT or 0 < reclaim_s < now - node.changed_at:
                return True
        elif order is not None and order < 0 and node.is_gone:
            # The claim has an earlier start time than the dead or left entry. Either the clock was set back before a
            # restart, or several processes shared this name and the newest one exited first.
            return claim.incarnation > node.incarnation

        if order is not None and order < 0 and claim.incarnation <= node.incarnation:
            self._counters.stale += 1
        elif not node.is_gone:
            self._counters.conflicts += 1
            self._context.app.on_conflict(node, claim.endpoint)
        return False

    def _apply_alive(self, node: SwimNode, claim: Alive, now: float) -> None:
        old_state = node.state
        differs = (node.meta, node.endpoint) != (claim.meta, claim.endpoint)

        node.incarnation = max(node.incarnation, claim.incarnation)
        node.meta = claim.meta
        node.endpoint = claim.endpoint
        node.versions = claim.versions
        node.seen_at = now
        node.namesake = None
        if old_state is not ALIVE:
            self._context.table.set_state(node, ALIVE, now)
        self._context.queue_rumour(node.name, claim, now)

        if old_state >= DEAD:
            self._context.app.on_change(node, NodeChange.JOINED, now)
        elif differs:
            self._context.app.on_change(node, NodeChange.UPDATED, now)
        elif old_state is SUSPECT:
            self._context.app.on_change(node, NodeChange.TRUSTED, now)

    def _on_alive_about_me(self, claim: Alive, now: float) -> None:
        own = self._own
        if self._context.leaving:
            return

        if claim.endpoint != own.endpoint:
            order = self._context.app.compare_starts(own.meta, claim.meta)
            if order is None or order >= 0:
                self._counters.conflicts += 1
                self._context.app.on_conflict(own, claim.endpoint)
                self._on_namesake(now)
                return
            self._on_earlier_start(claim.endpoint, now)

        if claim.incarnation < own.incarnation:
            return
        if claim.incarnation == own.incarnation and (claim.meta, claim.versions) == (own.meta, own.versions):
            return
        self._refute(claim.incarnation, now)  # the claim is left over from before this node restarted

    # --- suspect and dead -----------------------------------------------------------------------------------------

    def on_suspect(self, claim: Suspect, now: float) -> None:
        """Apply a suspect message: refute it, count it as a confirmation, or start a suspicion."""
        node = self._context.table.get(claim.node)
        if node is None or claim.incarnation < node.incarnation:
            return

        if node is self._own:
            if not self._context.leaving:
                self._refute(claim.incarnation, now)
            return

        if node.suspicion is not None and claim.incarnation == node.incarnation:
            if node.suspicion.confirm(claim.accuser):
                self._context.queue_rumour(node.name, claim, now)
                self._schedule_timeout(node, node.suspicion, now)
            return

        old_state = node.state
        if old_state >= DEAD and claim.incarnation == node.incarnation:
            return
        self._start_suspicion(node, claim, now)
        if old_state >= DEAD:
            self._context.app.on_change(node, NodeChange.JOINED, now)
        # If the node was already suspect, we missed a refutation in between: only the timeout restarts.
        if old_state is not SUSPECT:
            self._context.app.on_change(node, NodeChange.SUSPECTED, now)

    def _start_suspicion(self, node: SwimNode, claim: Suspect, now: float) -> None:
        context = self._context
        profile = context.profile
        self._counters.suspicions += 1
        node.incarnation = claim.incarnation
        context.table.set_state(node, SUSPECT, now)
        context.queue_rumour(node.name, claim, now)

        nodes = context.table.live_count
        scaled_s = suspicion_timeout_s(profile.suspicion_mult, nodes, profile.probe_interval_s)
        min_s = max(scaled_s, profile.suspicion_min_s)
        node.suspicion = Suspicion(
            claim.accuser,
            wanted=confirmations_wanted(profile.suspicion_mult, nodes),
            min_s=min_s,
            max_s=min_s * profile.suspicion_max_timeout_mult,
            now=now,
        )
        self._schedule_timeout(node, node.suspicion, now)
        self._on_suspicion(node, node.suspicion)

    def _schedule_timeout(self, node: SwimNode, suspicion: Suspicion, now: float) -> None:
        """Set a timer for the suspicion's deadline, unless an earlier one is pending, which will check again.

        That bounds the number of timers if the node keeps flapping. A past deadline is scheduled for `now`,
        because an overdue timer would look like a pause of this process.
        """
        at = max(now, suspicion.deadline)
        if at < node.suspicion_timer_at:
            node.suspicion_timer_at = at
            self._context.timers.call_at(at, partial(self._on_timeout, node, at))

    def _on_timeout(self, node: SwimNode, at: float, now: float) -> None:
        if node.suspicion_timer_at != at:
            return
        node.suspicion_timer_at = NEVER

        suspicion = node.suspicion
        if suspicion is None:
            return
        if now < suspicion.deadline:
            self._schedule_timeout(node, suspicion, now)
            return

        self._counters.deaths += 1
        self.on_dead(Dead(node.incarnation, node.name, self._own.name), now)

    def on_dead(self, claim: Dead, now: float) -> None:
        """Apply a dead message. If the node itself sent it, the node has left."""
        node = self._context.table.get(claim.node)
        state = LEFT if claim.accuser == claim.node else DEAD
        if node is None or (claim.incarnation, state) <= (node.incarnation, node.state):
            return
        if node is self._own and not self._context.leaving:
            self._refute(claim.incarnation, now)
            return

        old_state = node.state
        node.incarnation = claim.incarnation
        self._context.table.set_state(node, state, now)
        self._context.queue_rumour(node.name, claim, now)
        if node is not self._own and (old_state < DEAD or state is not old_state):
            change = NodeChange.LEFT if state is LEFT else NodeChange.FAILED
            self._context.app.on_change(node, change, now)

    def restart_suspicions(self, now: float) -> None:
        """Restart all suspicion timeouts after a pause of this process, during which it may have missed refutations."""
        for node in self._context.table:
            node.suspicion_timer_at = NEVER
            if node.suspicion is not None:
                node.suspicion.restart(now)
                self._schedule_timeout(node, node.suspicion, now)

    # --- this node ------------------------------------------------------------------------------------------------

    def announce(self, now: float) -> None:
        """Broadcast this node's alive message."""
        self._context.queue_rumour(self._own.name, self._own.alive(), now)

    def leave(self, now: float) -> None:
        """Broadcast that this node is leaving."""
        self._context.leaving = True
        self.on_dead(Dead(self._own.incarnation, self._own.name, self._own.name), now)

    def _refute(self, accused_incarnation: int, now: float) -> None:
        """Refute a claim about this node with a higher incarnation. This also worsens the local health score."""
        self._counters.refutations += 1
        self._context.awareness.add(1)
        self.raise_incarnation(accused_incarnation, now)

    def raise_incarnation(self, above: int, now: float) -> None:
        """Raise this node's incarnation past `above`, and broadcast its alive message."""
        self._own.incarnation = min(max(self._own.incarnation, above) + 1, INCARNATION_MAX)
        self.announce(now)

    # --- push/pull ------------------------------------------------------------------------------------------------

    def state(self, *, join: bool) -> PushPull:
        """This node's full state, for a push/pull."""
        nodes = tuple(node.pushed() for node in self._context.table)
        return PushPull(join, nodes, self._context.app.state())

    def incompatibility(self, state: PushPull) -> str | None:
        """Why a peer's state is incompatible with this node's protocol versions; None if it is compatible."""
        for node in state.nodes:
            if node.state == ALIVE and not _is_compatible(node.versions):
                return (
                    f"node {node.name} speaks the protocol versions {node.versions.hex(' ')}, which this one does not"
                )
        return None

    def merge(self, state: PushPull, now: float) -> bool:
        """Merge a peer's state. Returns whether this node had to refute a claim in it."""
        refutations_before = self._counters.refutations
        for pushed in state.nodes:
            self._merge_node(pushed, now)
        if state.user_state:
            self._context.app.on_state(state.user_state, now)
        return self._counters.refutations > refutations_before

    def _merge_node(self, pushed: PushedNode, now: float) -> None:
        name = pushed.name
        incarnation = pushed.incarnation
        node = self._context.table.get(name)
        if (
            node is not None
            and pushed.state == node.state == ALIVE
            and incarnation <= node.incarnation
            and (pushed.ip, pushed.port) == node.endpoint
            and node is not self._own
        ):
            return  # fast path: most entries are already known

        if pushed.state == ALIVE:
            self.on_alive(Alive(incarnation, name, pushed.ip, pushed.port, pushed.meta, pushed.versions), now)
        elif pushed.state == LEFT:
            self.on_dead(Dead(incarnation, name, name), now)
            self._adopt_later_run(node, pushed)
        elif pushed.state == DEAD and node is not None and node.is_gone:
            self.on_dead(Dead(incarnation, name, self._own.name), now)
            self._adopt_later_run(node, pushed)
        else:
            # The peer may be wrong about a death, so treat it as a suspicion, which gives the node time to refute.
            self.on_suspect(Suspect(incarnation, name, self._own.name), now)

    def _adopt_later_run(self, node: SwimNode | None, pushed: PushedNode) -> None:
        """Update the address and metadata of a dead or left node, if the peer's entry shows that it restarted and
        stopped again without this node noticing."""
        if node is None or node is self._own or not node.is_gone or pushed.incarnation < node.incarnation:
            return

        order = self._context.app.compare_starts(node.meta, pushed.meta)
        if order is not None and order > 0:
            node.meta = pushed.meta
            node.endpoint = Endpoint(pushed.ip, pushed.port)
            node.versions = pushed.versions


def _is_compatible(versions: bytes) -> bool:
    """Whether a node with these protocol versions is compatible with this one. Missing versions are accepted."""
    if len(versions) < 6:
        return True
    low, high, current, app_low, app_high, app_current = versions[:6]
    return (
        0 < low <= PROTOCOL_CURRENT <= high
        and PROTOCOL_MIN <= current <= PROTOCOL_MAX
        and app_low <= APPLICATION_CURRENT <= app_high
        and APPLICATION_MIN <= app_current <= APPLICATION_MAX
    )
