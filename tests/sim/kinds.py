"""Factories of static and gossip memberships for simulated nodes."""

from __future__ import annotations

from random import Random

from kvmesh.discovery.gossip.membership import GossipMembership
from kvmesh.discovery.gossip.swim.profile import KVMESH_LAN, Profile
from kvmesh.discovery.gossip.wire import packet_codec
from kvmesh.discovery.head import Head
from kvmesh.discovery.membership import Membership
from kvmesh.discovery.static.membership import StaticMembership
from tests.sim.process import Kind, Node, Process


def static_kind(node: Node, random: Random) -> Membership:
    """Create the `StaticMembership` of `node`: a fixed peer list, with failure detection by all-to-all pings."""
    return StaticMembership(node.start.identity, node.start.seeds, head=lambda: _head_of(node), random=random)


def gossip_kind(
    profile: Profile = KVMESH_LAN,
    *,
    encrypted: bool = False,
    membership_class: type[GossipMembership] = GossipMembership,
) -> Kind:
    """Return a factory that creates a simulated node's gossip membership, with the timing settings in `profile`."""
    overhead_bytes = packet_codec.overhead_bytes(encrypted, "")

    def make(node: Node, random: Random) -> Membership:
        return membership_class(
            node.start.identity,
            node.endpoint,
            head=lambda: _head_of(node),
            random=random,
            profile=profile,
            seeds=node.start.seeds,
            known=node.start.known,
            packet_overhead_bytes=overhead_bytes,
            public_key=PUBLIC_KEY,
        )

    return make


PUBLIC_KEY = bytes(range(32))


def _head_of(node: Node) -> Head | None:
    return node.journal.head if isinstance(node, Process) else node.head
