"""Timing profiles for gossip: memberlist's three, and kvmesh's default.

Each setting is a trade-off, which its docstring explains. All members of a cluster should use the same profile: a node
that probes faster than its peers detects crashes sooner, but also suspects slow nodes sooner.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final


@dataclass(frozen=True, slots=True)
class Profile:
    """The settings for one kind of network. The defaults are memberlist's DefaultLANConfig (config.go)."""

    name: str
    probe_interval_s: float = 1.0
    """The time between probes. Halving it halves the detection time and doubles the packets, even when idle."""
    probe_timeout_s: float = 0.5
    """How long to wait for a direct ack before probing indirectly. It should exceed the 99th percentile of the
    round-trip time, with a margin for scheduling delays: a timeout costs seven packets."""
    ping_interval_s: float = 0.0
    """The time between repeated pings within one probe, so that a lost packet does not fail it. After the probe
    timeout, each repeat also asks new indirect probers. Without loss, the first ping is acked and nothing is repeated.
    0 means one ping and one round of indirect pings."""
    indirect_checks: int = 3
    """How many peers are asked to probe indirectly. Three can distinguish a lossy path from a dead node."""
    suspicion_mult: int = 4
    """A suspicion lasts this many times log10(N) probe intervals. That lets gossip, whose latency also grows with log
    N, reach the suspect and spread its refutation."""
    suspicion_min_s: float = 0.0
    """A lower bound on the suspicion timeout. With up to ten nodes the log10(N) factor is only 1, so without this bound
    a process that is starved of CPU for two seconds could be declared dead."""
    suspicion_max_timeout_mult: int = 6
    """The suspicion timeout is multiplied by this if no other node confirms the suspicion, because a lone accuser may
    itself be the unhealthy node."""
    suspect_ping_interval_s: float = 0.0
    """How often a node pings a suspect from halfway through the suspicion, to recover a lost refutation. 0 disables it.
    It costs packets only while a suspicion persists: a few per node after a real crash."""
    awareness_max: int = 8
    """The largest factor by which an unhealthy node slows down its probes."""
    gossip_interval_s: float = 0.2
    """The time between gossip rounds."""
    gossip_nodes: int = 3
    """The fanout of a gossip round. With three, the nodes that have a broadcast triple each round, and packet loss only
    delays it by a round."""
    gossip_at_once: bool = False
    """Start a round as soon as a broadcast is queued, if the last round was at least an interval ago."""
    gossip_to_the_dead_s: float = 30.0
    """How long a failed node still receives gossip, so that it can refute its death."""
    retransmit_mult: int = 4
    """Each node sends a broadcast this many times ceil(log10(N + 1)). At 30 % loss and N = 1,000, every node receives
    about 11 copies, so one in 70,000 misses it and has to wait for a push/pull."""
    transmits_min: int = 0
    """A lower bound on the transmissions of a broadcast, for small clusters."""
    push_pull_interval_s: float = 30.0
    """The time between full state syncs, which repair what gossip missed."""
    push_pull_linear: bool = False
    """Above 32 nodes, scale the push/pull interval with N instead of log N. The state also grows with N, so the
    bandwidth stays constant. In exchange, repairs in a cluster of 1,000 take correspondingly longer."""
    reconnect_interval_s: float = 30.0
    """The time between attempts to reach a failed node, as in Serf. They heal partitions that outlast
    `gossip_to_the_dead_s`."""
    dead_reclaim_s: float = 0.0
    """How long after a node has failed a process at another address may take its name, even if their metadata has no
    start times to compare. 0 means never."""
    stream_timeout_s: float = 10.0
    """The timeout for one request and its response over TCP."""
    packet_bytes_max: int = 1400
    """The maximum size of an outgoing UDP packet. It fits the MTU of common networks, even with tunnel headers."""


LAN: Final = Profile("memberlist-lan")
"""memberlist's LAN profile, unchanged (Serf's reconnect included)."""

WAN: Final = replace(
    LAN,
    name="wan",
    probe_interval_s=5.0,  # a WAN has longer round trips and longer bursts of loss
    probe_timeout_s=3.0,  # more time for acks
    suspicion_mult=6,  # more time for refutations
    push_pull_interval_s=60.0,
    gossip_interval_s=0.5,  # less frequent gossip rounds than on a LAN
    gossip_nodes=4,  # a larger fanout makes up for the less frequent rounds
    gossip_to_the_dead_s=60.0,
    stream_timeout_s=30.0,
)
"""memberlist's WAN profile, for clusters that span sites."""

LOCAL: Final = replace(
    LAN,
    name="local",
    probe_timeout_s=0.2,
    indirect_checks=1,  # loopback has no lossy path to route around
    retransmit_mult=2,
    suspicion_mult=3,
    push_pull_interval_s=15.0,
    gossip_interval_s=0.1,
    gossip_to_the_dead_s=15.0,
    stream_timeout_s=1.0,
)
"""memberlist's profile for loopback."""

KVMESH_LAN: Final = replace(
    LAN,
    name="lan",
    probe_interval_s=0.5,
    probe_timeout_s=0.25,
    suspicion_mult=3,  # at 100 nodes, a suspicion lasts 3 s once a single peer has confirmed it
    suspicion_min_s=3.0,  # smaller clusters get the same 3 s
    ping_interval_s=0.08,
    suspect_ping_interval_s=0.15,
    gossip_interval_s=0.1,
    gossip_at_once=True,
    # With memberlist's value of 4, at 30 nodes and 30 % packet loss, one broadcast in ten fails to reach some node.
    retransmit_mult=6,
    # Retransmit as often as a 100-node cluster does. With fewer, a small cluster misses one broadcast in a hundred.
    transmits_min=18,
    push_pull_interval_s=15.0,
    push_pull_linear=True,
    reconnect_interval_s=5.0,
    stream_timeout_s=5.0,
)
"""kvmesh's default. A crashed peer delays every fetch that is still sent to it, so this profile detects crashes in less
than half of memberlist's time. That doubles the probes, to about 1 kB/s per node. ``make sim ARGS="--figures full"``
measures both profiles."""

PROFILES: Final = {"lan": KVMESH_LAN, "wan": WAN, "local": LOCAL, "memberlist-lan": LAN}
"""The profiles by the name that ``--profile`` takes."""
