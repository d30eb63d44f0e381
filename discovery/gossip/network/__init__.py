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
