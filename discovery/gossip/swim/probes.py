"""The failure detector: probes one node at a time, and suspects it if no path reaches it.

    direct pings ──(no ack within probe_timeout_s)──▶ also indirect pings, and a fallback ping over TCP
         ──(no ack by the end of the interval, not even over TCP)──▶ suspect

Any ack before the end of the interval counts, even a late or an indirect one. An indirect prober that gets no ack sends
a nack. Missing nacks suggest that this node itself is unhealthy (`Awareness`), which lengthens its next intervals.

This module also acks the pings of peers, performs their indirect pings, and detects namesakes: two processes that use
one node name.

Sources: Das, Gupta, Motivala 2002 (SWIM); Dadgar et al. 2018 (Lifeguard); memberlist, state.go.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import Final

import msgspec

from kvmesh.discovery.events import NEVER, Notify
from kvmesh.discovery.gossip.swim.context import SwimContext
from kvmesh.discovery.gossip.swim.events import SendStreamPing
from kvmesh.discovery.gossip.swim.nodes import ALIVE, SwimNode
from kvmesh.discovery.gossip.swim.push_pull import PushPullSync
from kvmesh.discovery.gossip.swim.state_merger import StateMerger
from kvmesh.discovery.gossip.swim.suspicion import Suspicion
from kvmesh.discovery.gossip.wire.messages import Ack, Endpoint, IndirectPing, Nack, Ping, Suspect
from kvmesh.discovery.limits import FALLBACK_WINDOW_S, FALLBACKS_UNTIL_WARNED

RELAYS_MAX: Final = 1024
"""The limit on concurrent indirect pings for peers, and separately on pending pings to suspects."""


NAMESAKE_PINGS_MAX: Final = 8
"""The limit on concurrent pings that check whether another process uses this node's name."""
NAMESAKE_S: Final = 3.0
"""How long two processes must send under one name before it counts as a conflict. Packets from an earlier run may still
arrive after a restart at another address."""


@dataclass(slots=True, eq=False)
class _Probe:
    number: int
    node: SwimNode
    incarnation: int
    sent_at: float
    deadline: float
    is_indirect: bool = False
    nacks_expected: int = 0
    """How many of the indirect probers support nacks."""
    nacks: int = 0
    is_single_ping: bool = True
    """Only one ping was sent, so an ack measures the round-trip time."""
    acked_over_tcp: bool = False
    """The target acked the fallback ping over TCP."""


@dataclass(slots=True, eq=False)
class _Relay:
    """An indirect ping for a peer: where to forward the ack, and with which sequence number."""

    target: Endpoint
    number: int


class UdpBlocked(msgspec.Struct, frozen=True):
    """Several probes were answered only over TCP, the last one by the node `name`."""

    name: str


class Prober:
    """Runs this node's probes, and responds to the probes of peers."""

    def __init__(self, context: SwimContext, merger: StateMerger, push_pull: PushPullSync) -> None:
        self._context = context
        self._merger = merger
        self._push_pull = push_pull
        self._probe: _Probe | None = None
        self._fallbacks = 0
        self._fallbacks_until = -NEVER
        self._suspect_pings: dict[int, tuple[SwimNode, Suspicion]] = {}
        """Unanswered pings to suspects, by sequence number."""
        self._namesake_pings: dict[int, Endpoint] = {}
        """Unanswered pings to addresses where another process may use this node's name, by sequence number."""
        self.namesake: Endpoint | None = None
        """The address of an older process with this node's name, for as long as it responds."""
        self._relays: dict[int, _Relay] = {}
        self._next_at = 0.0

    def start(self, now: float) -> None:
        """Start probing at a random offset, so that nodes that start together do not probe in lockstep."""
        self._next_at = now + self._context.random.random() * self._context.profile.probe_interval_s
        self._context.timers.call_at(self._next_at, self._begin_probe)

    def discard_pending(self, now: float) -> None:
        """Abandon all pending probes after this process was paused: their timeouts say nothing about the targets."""
        self._relays.clear()
        self._suspect_pings.clear()
        if self._probe is not None:
            self._end_probe(now)

    def _begin_probe(self, now: float) -> None:
        context = self._context
        interval_s = context.profile.probe_interval_s
        self._next_at = now + interval_s
        node = context.table.next_to_probe(now)
        if node is None or context.leaving:
            context.timers.call_at(self._next_at, self._begin_probe)
            return

        context.counters.probes += 1
        deadline = now + context.awareness.scaled_s(interval_s)
        probe = self._probe = _Probe(context.number(), node, node.incarnation, now, deadline)

        ping = self._ping(probe.number, node.name)
        if node.state is ALIVE:
            context.send(node.endpoint, ping)
        else:  # Lifeguard's buddy system: tell the suspect at once, so that it can refute
            context.send(node.endpoint, ping, Suspect(node.incarnation, node.name, context.own.name))

        context.timers.call_at(now + context.profile.probe_timeout_s, partial(self._start_indirect, probe))
        if context.profile.ping_interval_s:
            context.timers.call_at(now + context.profile.ping_interval_s, partial(self._ping_again, probe))

    def _ping_again(self, probe: _Probe, now: float) -> None:
        if self._probe is not probe:
            return

        probe.is_single_ping = False
        next_at = now + self._context.profile.ping_interval_s
        self._context.send(probe.node.endpoint, self._ping(probe.number, probe.node.name))
        if probe.is_indirect:
            # Retry through newly chosen indirect probers. Request no nacks: they would arrive after the probe ends.
            self._send_indirect_pings(self._choose_helpers(probe.node), probe, nack=False)

        if next_at < probe.deadline:
            self._context.timers.call_at(next_at, partial(self._ping_again, probe))

    def _start_indirect(self, probe: _Probe, now: float) -> None:
        if self._probe is not probe:
            return

        context = self._context
        node = probe.node
        probe.is_single_ping = False
        probe.is_indirect = True
        context.counters.probes_indirect += 1

        helpers = self._choose_helpers(node)
        probe.nacks_expected += sum(helper.sends_nack for helper in helpers)
        self._send_indirect_pings(helpers, probe, nack=True)

        left_s = max(probe.deadline - now, 0.0)
        context.actions.append(SendStreamPing(probe.number, node.endpoint, self._ping(probe.number, node.name), left_s))
        context.timers.call_at(probe.deadline, partial(self._on_probe_deadline, probe))

    def _choose_helpers(self, node: SwimNode) -> list[SwimNode]:
        """Choose random alive peers to ping `node` indirectly."""
        return self._context.table.random_nodes(
            self._context.profile.indirect_checks, lambda other: other.state is ALIVE and other is not node
        )

    def _send_indirect_pings(self, helpers: list[SwimNode], probe: _Probe, *, nack: bool) -> None:
        own = self._context.own
        ip, port = probe.node.endpoint
        own_ip, own_port = own.endpoint
        for helper in helpers:
            wants_nack = nack and helper.sends_nack
            request = IndirectPing(probe.number, ip, port, probe.node.name, wants_nack, own_ip, own_port, own.name)
            self._context.send(helper.endpoint, request)

    def _on_probe_deadline(self, probe: _Probe, now: float) -> None:
        if self._probe is not probe:
            return

        context = self._context
        if probe.acked_over_tcp:
            context.counters.probes_saved_by_stream += 1
            self._count_fallback(probe.node.name, now)
            context.awareness.add(-1)
        else:
            context.counters.probes_failed += 1
            penalty = max(probe.nacks_expected - probe.nacks, 0) if probe.nacks_expected else 1
            context.awareness.add(penalty)
            self._merger.on_suspect(Suspect(probe.incarnation, probe.node.name, context.own.name), now)
        self._end_probe(now)

    def _count_fallback(self, name: str, now: float) -> None:
        if now >= self._fallbacks_until:
            self._fallbacks = 0
            self._fallbacks_until = now + FALLBACK_WINDOW_S
        self._fallbacks += 1
        if self._fallbacks == FALLBACKS_UNTIL_WARNED:
            self._context.actions.append(Notify(UdpBlocked(name)))

    def _end_probe(self, now: float) -> None:
        self._probe = None
        self._context.timers.call_at(max(self._next_at, now), self._begin_probe)

    def _ping(self, number: int, name: str) -> Ping:
        own = self._context.own
        return Ping(number, name, own.endpoint.ip, own.endpoint.port, own.name)

    # --- acks and nacks ----------------------------------------------------------------------------------------------

    def on_ack(self, ack: Ack, now: float) -> None:
        """Match an ack to the current probe, an indirect ping on behalf of a peer, a ping to a suspect, or a ping that
        checks for a name conflict."""
        probe = self._probe
        if probe is not None and ack.seq == probe.number:
            self._on_probe_ack(probe, now)
        elif ack.seq in self._relays:
            relay = self._relays.pop(ack.seq)
            self._context.send(relay.target, Ack(relay.number))
        elif ack.seq in self._suspect_pings:
            node, suspicion = self._suspect_pings.pop(ack.seq)
            self._on_suspect_ack(node, suspicion, now)
        elif ack.seq in self._namesake_pings:
            self._on_namesake_ack(self._namesake_pings.pop(ack.seq), now)

    def _on_probe_ack(self, probe: _Probe, now: float) -> None:
        probe.node.seen_at = now
        if probe.is_indirect:
            # An indirect prober may know a newer address of the node, so this ack does not prove that the old address
            # is still in use. Reset the evidence of a name conflict.
            probe.node.namesake = None
        if probe.is_single_ping:
            probe.node.record_rtt(max(now - probe.sent_at, 0.0))

        self._context.awareness.add(-1)
        self._end_probe(now)

    def _on_namesake_ack(self, address: Endpoint, now: float) -> None:
        self._context.counters.conflicts += 1
        self._context.app.on_conflict(self._context.own, address)
        if self.namesake is None:
            self.namesake = address
            self._watch_namesake(now)

    def on_nack(self, nack: Nack) -> None:
        """Count a nack: an indirect prober got no ack from the target either, so this node is not at fault."""
        if self._probe is not None and nack.seq == self._probe.number:
            self._probe.nacks += 1

    def on_stream_ack(self, number: int) -> None:
        """Record an ack over TCP. A UDP ack may still arrive, so the probe runs until the end of its interval."""
        if self._probe is not None and number == self._probe.number:
            self._probe.acked_over_tcp = True

    # --- name conflicts -------------------------------------------------------------------------------------------

    def ping_namesake(self, address: Endpoint, now: float) -> None:
        """Ping an address to check whether an older process with this node's name still runs there.

        If two processes share a name, the newer one wins. To the newer process, gossip about the older one looks like
        stale gossip from before its own restart, so only a ping reveals the conflict.
        """
        if address in self._namesake_pings.values() or len(self._namesake_pings) >= NAMESAKE_PINGS_MAX:
            return

        number = self._context.number()
        self._namesake_pings[number] = address
        self._context.send(address, self._ping(number, self._context.own.name))
        self._context.timers.call_at(
            now + self._context.profile.stream_timeout_s, partial(self._expire_namesake_ping, number)
        )

    def _expire_namesake_ping(self, number: int, _now: float) -> None:
        self._namesake_pings.pop(number, None)

    def _watch_namesake(self, now: float) -> None:
        if self.namesake is None or self.namesake in self._namesake_pings.values():  # the last ping got no ack
            self.namesake = None
        else:
            self.ping_namesake(self.namesake, now)
            self._context.timers.call_at(now + self._context.profile.stream_timeout_s / 2, self._watch_namesake)

    # --- suspects -------------------------------------------------------------------------------------------------

    def on_suspicion(self, node: SwimNode, suspicion: Suspicion) -> None:
        """Begin to ping a suspect halfway through its suspicion, if the profile has such pings."""
        if self._context.profile.suspect_ping_interval_s:
            self._context.timers.call_at(suspicion.half_time, partial(self._ping_suspect, node, suspicion))

    def _ping_suspect(self, node: SwimNode, suspicion: Suspicion, now: float) -> None:
        """Ping a suspect directly until the suspicion ends, in case this node missed its refutation.

        Only the nodes that missed the refutation still do this, so the cost stays low.
        """
        if node.suspicion is not suspicion:
            return

        context = self._context
        if now < suspicion.half_time:  # an ack has restarted the suspicion
            context.timers.call_at(suspicion.half_time, partial(self._ping_suspect, node, suspicion))
            return
        context.timers.call_at(
            now + context.profile.suspect_ping_interval_s, partial(self._ping_suspect, node, suspicion)
        )
        if len(self._suspect_pings) >= RELAYS_MAX:
            context.counters.refused += 1
            return

        number = context.number()
        self._suspect_pings[number] = (node, suspicion)
        context.send(
            node.endpoint, self._ping(number, node.name), Suspect(node.incarnation, node.name, context.own.name)
        )
        context.timers.call_at(now + context.profile.stream_timeout_s, partial(self._expire_suspect_ping, number))

    def _expire_suspect_ping(self, number: int, _now: float) -> None:
        self._suspect_pings.pop(number, None)

    def _on_suspect_ack(self, node: SwimNode, suspicion: Suspicion, now: float) -> None:
        """Handle an ack from a suspected node. A kvmesh node includes its refutation in the same packet. For other
        memberlist implementations, the refutation is fetched by push/pull."""
        node.seen_at = now
        if node.suspicion is suspicion:
            suspicion.restart(now)
            if now >= suspicion.synced_at + self._context.profile.stream_timeout_s:
                # Rate-limited: a node accused at the maximum incarnation cannot refute, and every peer would keep
                # requesting its full state.
                suspicion.synced_at = now
                self._push_pull.sync_with(node, now)

    # --- pings from peers --------------------------------------------------------------------------------------------

    def on_ping(self, ping: Ping, source: Endpoint, now: float, *, is_accused: bool) -> None:
        """Ack a ping, unless it is for a node that had this address before.

        If the sender suspects this node, the ack carries the refutation, so the sender need not wait for gossip.
        """
        context = self._context
        if ping.node and ping.node != context.own.name:
            context.counters.pings_misdirected += 1
            return

        if ping.source_node == context.own.name:
            self._namesake_pings.pop(ping.seq, None)  # our own ping came back, so there is no name conflict

        node = context.table.get(ping.source_node)
        if node is None:
            if ping.source_node:
                self._push_pull.on_unknown_node(source, now)
        elif node is not context.own:
            self._on_pinged_by(node, ping, source, now)

        ack = Ack(ping.seq)
        if is_accused and not context.leaving:
            context.send(self._reply_address(ping, source), ack, context.own.alive())
        else:
            context.send(self._reply_address(ping, source), ack)

    def _on_pinged_by(self, node: SwimNode, ping: Ping, source: Endpoint, now: float) -> None:
        """Record a ping under the name of `node`, and detect name conflicts.

        A ping from a different address may mean that the node has restarted there, or may be a delayed packet from
        before a restart. Only if both addresses keep sending do two processes share the name.
        """
        claimed = Endpoint(ping.source_ip, ping.source_port)
        if claimed == node.endpoint:
            node.seen_at = now
        elif claimed == source and node.state is ALIVE:
            if node.namesake is None or node.namesake[0] != source:
                node.namesake = (source, now)
            elif node.seen_at > node.namesake[1] and now - node.namesake[1] >= NAMESAKE_S:
                self._context.counters.conflicts += 1
                self._context.app.on_conflict(node, source)

    def on_indirect_ping(self, request: IndirectPing, source: Endpoint, now: float) -> None:
        """Ping a node on behalf of a peer.

        Only known nodes are pinged, at their known address, so that a stranger cannot direct packets to arbitrary
        hosts.
        """
        context = self._context
        node = context.table.get(request.node)
        if len(self._relays) >= RELAYS_MAX or node is None or node is context.own:
            context.counters.refused += 1
            return

        context.counters.relayed += 1
        number = context.number()
        self._relays[number] = _Relay(self._reply_address(request, source), request.seq)
        context.send(node.endpoint, self._ping(number, request.node))
        context.timers.call_at(now + context.profile.probe_timeout_s, partial(self._expire_relay, number, request.nack))

    def _expire_relay(self, number: int, nack: bool, _now: float) -> None:
        relay = self._relays.pop(number, None)
        if relay is not None and nack:
            self._context.send(relay.target, Nack(relay.number))

    def _reply_address(self, request: Ping | IndirectPing, source: Endpoint) -> Endpoint:
        """Where to reply: the address in the request if it is the sender's known address, else the packet's source.

        A request with a forged reply address must not make this node send to a third party.
        """
        node = self._context.table.get(request.source_node)
        requested = Endpoint(request.source_ip, request.source_port)
        is_known = node is not None and node is not self._context.own and node.endpoint == requested
        return requested if is_known else source
