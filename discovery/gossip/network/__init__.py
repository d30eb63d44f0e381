"""Sends and receives gossip over UDP and TCP.

Both have one port number. It runs on asyncio, performs the actions of `swim.events`, reports its events, and takes no
decision of the protocol.

    network    `GossipNetwork`: actions in, events out; packets, names, and the file of the last known members
    streams    what is said over a stream, and the bounds on all of them
    sockets    what moves bytes over UDP and TCP, and knows nothing of messages; `opening` binds them
"""

from kvmesh.discovery.gossip.network.counters import NetworkCounters
from kvmesh.discovery.gossip.network.members_file import known_members, read_members_file
from kvmesh.discovery.gossip.network.network import GossipNetwork
from kvmesh.discovery.gossip.network.opening import open_network

__all__ = ["GossipNetwork", "NetworkCounters", "known_members", "open_network", "read_members_file"]
