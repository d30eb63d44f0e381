"""The statistics of discovery, and its log lines for operators."""

from __future__ import annotations

import logging
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from kvmesh.discovery.gossip.keys import KeyCounters
from kvmesh.discovery.gossip.membership import GossipCounters, GossipMembership
from kvmesh.discovery.gossip.swim.context import SwimCounters
from kvmesh.discovery.gossip.swim.probes import UdpBlocked
from kvmesh.discovery.gossip.swim.push_pull import JoinFailed
from kvmesh.discovery.journal.follower import FollowerCounters
from kvmesh.discovery.membership import Conflict, HeadReceived, MemberFailed, MemberJoined, MemberLeft
from kvmesh.discovery.static.membership import PingCounters
from kvmesh.transport.limits import MESH_PROTOCOL_VERSION

if TYPE_CHECKING:
    from kvmesh.discovery.gossip.network.counters import NetworkCounters
    from kvmesh.discovery.gossip.network.network import GossipNetwork

_log = logging.getLogger("kvmesh.discovery")


@dataclass(frozen=True, slots=True)
class GossipStats:
    """A point-in-time copy of the gossip protocol's counters."""

    protocol: SwimCounters
    members: GossipCounters
    network: NetworkCounters
    keys: KeyCounters
    rumours: int
    """The number of queued gossip broadcasts."""
    health: int
    """Lifeguard's local health of this process: 0 is healthy, larger is worse."""


@dataclass(frozen=True, slots=True)
class DiscoveryStats:
    """A copy of the counters of discovery."""

    pings: PingCounters | None
    """The counters of a static membership; None with gossip."""
    gossip: GossipStats | None
    following: FollowerCounters
    followers: int
    """The number of nodes whose journals this process replicates."""
    map_entries: int
    map_entries_refused: int
    """Chunk entries that were dropped because the cluster index was full."""
    snapshots_served: int
    snapshots_refused: int
    """Times that a follower was told to request its snapshot later."""
    calls_failed: int
    """Calls to peers that got no response in time."""
    protocol_errors: int
    """Requests and responses that could not be decoded, and refused calls."""
    unexpected_errors: int
    """Internal errors: unexpected exceptions from the transport or from discovery itself."""
    join_refusal: str = ""
    """Why the cluster refuses this process, or empty: see `Discovery.join_refusal`."""
    map_entries_missing: int = 0
    """An estimate of the chunks missing from the cluster index because it is full: see `Discovery.missing`."""
    seeds: tuple[str, ...] = ()
    """The addresses of ``--join``."""
    join_failure: str = ""
    """Why the last attempt to join has failed; empty once a peer was met."""
    unreached_peers: tuple[str, ...] = ()
    """The live members whose mesh port does not respond to this process."""
    udp_blocked_peer: str = ""
    """A peer that has lately answered gossip probes only over TCP."""


def gossip_stats(membership: GossipMembership, network: GossipNetwork) -> GossipStats:
    """Collect the counters of all gossip layers: protocol, membership, network and key rotation."""
    swim = membership.swim
    return GossipStats(
        protocol=replace(swim.counters),
        members=replace(membership.counters),
        network=network.counters,
        keys=replace(membership.keys.counters),
        rumours=swim.rumours,
        health=swim.health,
    )


def log_event(event: object) -> None:
    """Log an event of the membership for operators."""
    match event:
        case MemberJoined(member):
            _log.info("%s %s joined at %s", member.role, member.name, member.address)
            if not member.has_own_protocol:
                _log.warning(
                    "%s speaks mesh protocol %d and this node %d: upgrade the side with %d",
                    member.name,
                    member.protocol_version,
                    MESH_PROTOCOL_VERSION,
                    min(member.protocol_version, MESH_PROTOCOL_VERSION),
                )
        case MemberFailed(member):
            _log.warning(
                "%s %s at %s is unreachable: its chunks leave the index", member.role, member.name, member.address
            )
        case MemberLeft(member):
            _log.info("%s %s left", member.role, member.name)
        case Conflict(name, address, other_address):
            _log.warning("duplicate node name %s: %s and %s; change the --name of one", name, address, other_address)
        case JoinFailed(reasons, retry_in_s):
            _log.warning("cannot reach any --join address; retrying in %.0f s: %s", retry_in_s, "; ".join(reasons))
        case UdpBlocked(name):
            _log.warning(
                "%s answers gossip probes over TCP but not UDP, so changes spread slowly and healthy nodes may be "
                "declared failed: open the gossip port for UDP in both directions",
                name,
            )
        case HeadReceived():
            pass
        case _:
            _log.debug("%s", event)
