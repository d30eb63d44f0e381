"""The failure detector: one node at a time is asked whether it is there, and judged when nobody reaches it.

    ping, again and again ──(no ack within probe_timeout_s)──▶ pings through others too, and one over a stream
         ──(no ack until the interval is over, and no stream)──▶ suspect

An ack may come late, or through another node: any that comes before the end saves the target. Those that were asked say
when they got no answer either (nack); silence from them too means that this node itself hears badly (`Awareness`), and
makes its next intervals longer. This module also answers the pings of others, and pings for them.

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
"""Probes that a node makes for others at once."""


NAMESAKES_ASKED_MAX: Final = 8
"""Places at once that are asked for another process of this node's name."""
NAMESAKE_S: Final = 3.0
"""So long two processes must be heard from in one name until that is a conflict: packets of an earlier start may come
after a restart at another address."""


@dataclass(slots=True, eq=False)
class _Probe:
    number: int
    node: SwimNode
    incarnation: int
    sent_at: float
    until: float
    others_asked: bool = False
    asked: int = 0
    """Others that were asked to help, and would say that they failed."""
    nacks: int = 0
    is_first: bool = True
    """One ping was sent, and nobody else was asked: an ack now measures the round trip."""
    streamed: bool = False
    """It answered over a stream."""


@dataclass(slots=True, eq=False)
class _Relay:
    """A probe for somebody else."""

    target: Endpoint
    number: int


class UdpBlocked(msgspec.Struct, frozen=True):
    """Several probes were answered only over TCP, the last one by the node `name`."""

    name: str


class Prober:
    """See above."""

    def __init__(self, shared: SwimContext, beliefs: StateMerger, exchanger: PushPullSync) -> None:
        self._context = shared
        self._merger = beliefs
        self._push_pull = exchanger
        self._probe: _Probe | None = None
        self._fallbacks, self._fallbacks_until = 0, -NEVER
        self._insisted: dict[int, tuple[SwimNode, Suspicion]] = {}
        """Pings to suspects that were not answered yet."""
        if shared.profile.suspect_ping_interval_s:
            beliefs.on_suspicion = self._on_suspicion
        self._namesakes: dict[int, Endpoint] = {}
        """Pings to where an earlier start of this node was, or another process that has its name."""
        self.namesake: Endpoint | None = None
        """An earlier process with this node's name, for as long as it answers."""
        beliefs.on_earlier_start = self._look_for_namesake
        self._relays: dict[int, _Relay] = {}
        self._next_at = 0.0

    def start(self, now: float) -> None:
        """Begin at a random moment: nodes that were started together do not probe together."""
        self._next_at = now + self._context.random.random() * self._context.profile.probe_interval_s
        self._context.timers.call_at(self._next_at, self._begin)

    def forget(self, now: float) -> None:
        """This process did not run for a while: no probe from before says anything."""
        self._relays.clear()
        self._insisted.clear()
        if self._probe is not None:
            self._end(now)

    def _begin(self, now: float) -> None:
        shared, interval_s = self._context, self._context.profile.probe_interval_s
        self._next_at = now + interval_s
        node = shared.table.next_to_probe(now)
        if node is None or shared.leaving:
            shared.timers.call_at(self._next_at, self._begin)
            return
        shared.counters.probes += 1
        until = now + shared.awareness.scaled_s(interval_s)
        probe = self._probe = _Probe(shared.number(), node, node.incarnation, now, until)
        ping = self._ping(probe.number, node.name)
        if node.state is ALIVE:
            shared.send(node.endpoint, ping)
        else:  # the suspect hears at once what is said of it
            shared.send(node.endpoint, ping, Suspect(node.incarnation, node.name, shared.own.name))
        shared.timers.call_at(now + shared.profile.probe_timeout_s, partial(self._ask_others, probe))
        if shared.profile.ping_interval_s:
            shared.timers.call_at(now + shared.profile.ping_interval_s, partial(self._ping_again, probe))

    def _ping_again(self, probe: _Probe, now: float) -> None:
        if self._probe is not probe:
            return
        probe.is_first = False
        next_at = now + self._context.profile.ping_interval_s
        self._context.send(probe.node.endpoint, self._ping(probe.number, probe.node.name))
        if probe.others_asked:
            # Others, most likely. Their nacks would come after the verdict, so none are wanted.
            self._ask(self._helpers(probe.node), probe, nack=False)
        if next_at < probe.until:
            self._context.timers.call_at(next_at, partial(self._ping_again, probe))

    def _ask_others(self, probe: _Probe, now: float) -> None:
        if self._probe is not probe:
            return
        probe.is_first, probe.others_asked = False, True
        shared, node = self._context, probe.node
        shared.counters.probes_indirect += 1
        helpers = self._helpers(node)
        probe.asked += sum(helper.sends_nack for helper in helpers)
        self._ask(helpers, probe, nack=True)
        left_s = max(probe.until - now, 0.0)
        shared.actions.append(SendStreamPing(probe.number, node.endpoint, self._ping(probe.number, node.name), left_s))
        shared.timers.call_at(probe.until, partial(self._judge, probe))

    def _helpers(self, node: SwimNode) -> list[SwimNode]:
        """Some nodes that are alive, to ping `node` for this one."""
        return self._context.table.random_nodes(
            self._context.profile.indirect_checks, lambda other: other.state is ALIVE and other is not node
        )

    def _ask(self, helpers: list[SwimNode], probe: _Probe, *, nack: bool) -> None:
        own, (ip, port) = self._context.own, probe.node.endpoint
        own_ip, own_port = own.endpoint
        for helper in helpers:
            wants_nack = nack and helper.sends_nack
            asked = IndirectPing(probe.number, ip, port, probe.node.name, wants_nack, own_ip, own_port, own.name)
            self._context.send(helper.endpoint, asked)

    def _judge(self, probe: _Probe, now: float) -> None:
        if self._probe is not probe:
            return
        shared = self._context
        if probe.streamed:
            shared.counters.probes_saved_by_stream += 1
            self._count_fallback(probe.node.name, now)
            shared.awareness.add(-1)
        else:
            shared.counters.probes_failed += 1
            shared.awareness.add(max(probe.asked - probe.nacks, 0) if probe.asked else 1)
            self._merger.on_suspect(Suspect(probe.incarnation, probe.node.name, shared.own.name), now)
        self._end(now)

    def _count_fallback(self, name: str, now: float) -> None:
        if now >= self._fallbacks_until:
            self._fallbacks, self._fallbacks_until = 0, now + FALLBACK_WINDOW_S
        self._fallbacks += 1
        if self._fallbacks == FALLBACKS_UNTIL_WARNED:
            self._context.actions.append(Notify(UdpBlocked(name)))

    def _end(self, now: float) -> None:
        self._probe = None
        self._context.timers.call_at(max(self._next_at, now), self._begin)

    def _ping(self, number: int, name: str) -> Ping:
        own = self._context.own
        return Ping(number, name, own.endpoint.ip, own.endpoint.port, own.name)

    # --- what comes back ------------------------------------------------------------------------------------------

    def on_ack(self, ack: Ack, now: float) -> None:
        """Somebody is there: the one that this node probes, or one that it asked for another."""
        probe = self._probe
        if probe is not None and ack.seq == probe.number:
            probe.node.seen_at = now
            if probe.others_asked:
                probe.node.namesake = None  # they may know a newer address, so this does not show that the old one runs
            if probe.is_first:
                probe.node.measured(max(now - probe.sent_at, 0.0))
            self._context.awareness.add(-1)
            self._end(now)
        elif (relay := self._relays.pop(ack.seq, None)) is not None:
            self._context.send(relay.target, Ack(relay.number))
        elif (insisted := self._insisted.pop(ack.seq, None)) is not None:
            self._on_suspect_there(*insisted, now)
        elif (place := self._namesakes.pop(ack.seq, None)) is not None:
            self._context.counters.conflicts += 1
            self._context.app.on_conflict(self._context.own, place)
            if self.namesake is None:
                self.namesake = place
                self._watch_namesake(now)

    def on_nack(self, nack: Nack) -> None:
        """One of those that were asked got no answer either. So it is not this node that hears badly."""
        if self._probe is not None and nack.seq == self._probe.number:
            self._probe.nacks += 1

    def on_stream_pinged(self, number: int) -> None:
        """The node answered over a stream. Its acks may still come: the verdict waits for the end of the interval."""
        if self._probe is not None and number == self._probe.number:
            self._probe.streamed = True

    # --- namesakes ------------------------------------------------------------------------------------------------

    def _look_for_namesake(self, place: Endpoint, now: float) -> None:
        """Of two processes with one name the later start is believed, by both. So the later one hears only of the other
        what it would hear of its own earlier start, and has to ask whether that one is there."""
        if place in self._namesakes.values() or len(self._namesakes) >= NAMESAKES_ASKED_MAX:
            return
        number = self._context.number()
        self._namesakes[number] = place
        self._context.send(place, self._ping(number, self._context.own.name))
        self._context.timers.call_at(now + self._context.profile.stream_timeout_s, partial(self._stop_looking, number))

    def _stop_looking(self, number: int, _now: float) -> None:
        self._namesakes.pop(number, None)

    def _watch_namesake(self, now: float) -> None:
        if self.namesake is None or self.namesake in self._namesakes.values():  # the last ping has no answer
            self.namesake = None
        else:
            self._look_for_namesake(self.namesake, now)
            self._context.timers.call_at(now + self._context.profile.stream_timeout_s / 2, self._watch_namesake)

    # --- suspects -------------------------------------------------------------------------------------------------

    def _on_suspicion(self, node: SwimNode, suspicion: Suspicion, _now: float) -> None:
        self._context.timers.call_at(suspicion.half_time, partial(self._ping_suspect, node, suspicion))

    def _ping_suspect(self, node: SwimNode, suspicion: Suspicion, now: float) -> None:
        """Ask the suspect itself, while there is time: its refutation may have been missed here. Others have it, so the
        fewer miss it, the fewer ask."""
        if node.suspicion is not suspicion:
            return
        shared = self._context
        if now < suspicion.half_time:  # it answered meanwhile, and the suspicion began anew
            shared.timers.call_at(suspicion.half_time, partial(self._ping_suspect, node, suspicion))
            return
        shared.timers.call_at(
            now + shared.profile.suspect_ping_interval_s, partial(self._ping_suspect, node, suspicion)
        )
        if len(self._insisted) >= RELAYS_MAX:
            shared.counters.refused += 1
            return
        number = shared.number()
        self._insisted[number] = (node, suspicion)
        shared.send(node.endpoint, self._ping(number, node.name), Suspect(node.incarnation, node.name, shared.own.name))
        shared.timers.call_at(now + shared.profile.stream_timeout_s, partial(self._stop_insisting, number))

    def _stop_insisting(self, number: int, _now: float) -> None:
        self._insisted.pop(number, None)

    def _on_suspect_there(self, node: SwimNode, suspicion: Suspicion, now: float) -> None:
        """It answered. One of ours refutes in the same packet; of another, a push/pull fetches what was missed."""
        node.seen_at = now
        if node.suspicion is suspicion:
            suspicion.restart(now)
            if now >= suspicion.fetched_at + self._context.profile.stream_timeout_s:
                # Not at each answer: one that cannot refute (an accusation of the last incarnation) would be asked for
                # everything by everybody, all the time.
                suspicion.fetched_at = now
                self._push_pull.sync_with(node, now)

    # --- the probes of others -------------------------------------------------------------------------------------

    def on_ping(self, ping: Ping, source: Endpoint, now: float, *, is_accused: bool) -> None:
        """Answer, if the ping is for this node and not for one that had the address before. Whoever suspects this node
        gets the refutation with the answer, and need not wait for gossip."""
        shared = self._context
        if ping.node and ping.node != shared.own.name:
            shared.counters.pings_misdirected += 1
            return
        if ping.source_node == shared.own.name:
            self._namesakes.pop(ping.seq, None)  # it is this very process that is reached there, too
        node = shared.table.get(ping.source_node)
        if node is None:
            if ping.source_node:
                self._push_pull.on_unknown_node(source, now)
        elif node is not shared.own:
            self._on_pinged_by(node, ping, source, now)
        answer = Ack(ping.seq)
        if is_accused and not shared.leaving:
            shared.send(self._reply_to(ping, source), answer, shared.own.alive())
        else:
            shared.send(self._reply_to(ping, source), answer)

    def _on_pinged_by(self, node: SwimNode, ping: Ping, source: Endpoint, now: float) -> None:
        """A ping in the name of `node`. One from another address may be of a new start that was not heard of yet, or a
        late one of an earlier start; when both addresses go on talking, two processes have the name."""
        said = Endpoint(ping.source_ip, ping.source_port)
        if said == node.endpoint:
            node.seen_at = now
        elif said == source and node.state is ALIVE:
            if node.namesake is None or node.namesake[0] != source:
                node.namesake = (source, now)
            elif node.seen_at > node.namesake[1] and now - node.namesake[1] >= NAMESAKE_S:
                self._context.counters.conflicts += 1
                self._context.app.on_conflict(node, source)

    def on_indirect_ping(self, asked: IndirectPing, source: Endpoint, now: float) -> None:
        """Ping a node for another one. Only a node that is known here, and where it is known to be: this one does not
        send packets to wherever a stranger says."""
        shared = self._context
        node = shared.table.get(asked.node)
        if len(self._relays) >= RELAYS_MAX or node is None or node is shared.own:
            shared.counters.refused += 1
            return
        shared.counters.relayed += 1
        number = shared.number()
        self._relays[number] = _Relay(self._reply_to(asked, source), asked.seq)
        shared.send(node.endpoint, self._ping(number, asked.node))
        shared.timers.call_at(now + shared.profile.probe_timeout_s, partial(self._give_up, number, asked.nack))

    def _give_up(self, number: int, nack: bool, _now: float) -> None:
        relay = self._relays.pop(number, None)
        if relay is not None and nack:
            self._context.send(relay.target, Nack(relay.number))

    def _reply_to(self, asked: Ping | IndirectPing, source: Endpoint) -> Endpoint:
        """Where the asker wants its answer, if that is where it is known to be; else where its packet came from: a
        packet with a forged source must not make this node send to a third one."""
        node = self._context.table.get(asked.source_node)
        wanted = Endpoint(asked.source_ip, asked.source_port)
        is_known = node is not None and node is not self._context.own and node.endpoint == wanted
        return wanted if is_known else source
