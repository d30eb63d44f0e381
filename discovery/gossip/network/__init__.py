"""Sends and receives gossip over UDP and TCP.

Both use the same port number. This package runs on asyncio, performs the actions in `swim.events` and reports the
events. It makes no protocol decisions.

    network       `GossipNetwork`: actions in, events out; packets, DNS lookups, saving the member list
    streams       requests and responses over TCP, and their limits
    sockets       moves bytes over UDP and TCP, without knowing any message
    opening       binds the sockets
    addresses     parses and converts addresses
    counters      counts traffic, and logs errors
    members_file  the file of last known members
"""

from kvmesh.discovery.gossip.network.counters import NetworkCounters
from kvmesh.discovery.gossip.network.members_file import known_members, read_members_file
from kvmesh.discovery.gossip.network.network import GossipNetwork
from kvmesh.discovery.gossip.network.opening import open_network

__all__ = ["GossipNetwork", "NetworkCounters", "known_members", "open_network", "read_members_file"]
