"""An in-memory network for several gossip nodes on one event loop. It replaces only the UDP and TCP sockets
(`SocketCarrier`), so the real codecs, encryption, limits and counters still run.

Each node runs on a host with its own address. A test can inject these faults:

| call | simulates |
|---|---|
| `stop(host)` | a killed process: it stops listening and its streams close, without a leave message |
| `stall(host)`, `resume(host)` | SIGSTOP, SIGCONT: traffic from and to the host is queued, not refused |
| `cut(a, b)`, `heal(a, b)` | a partition: packets are dropped and streams block, without an error |
| `lose(share)` | the loss of that fraction of all packets |
| `name_hosts(name, hosts)` | a DNS name for several hosts; a host's own name needs no entry |

The same calls and the same random source give the same order of events. The only clock is the loop's.
"""

from __future__ import annotations

import asyncio
import errno
import socket
from collections import deque
from collections.abc import Sequence
from pathlib import Path
from random import Random
from typing import Final

from kvmesh.base.errors import SettingsError
from kvmesh.discovery.gossip.network.addresses import parse_ip, sockaddr_of
from kvmesh.discovery.gossip.network.network import GossipNetwork
from kvmesh.discovery.gossip.network.sockets import OnError, OnPacket, OnStream
from kvmesh.discovery.gossip.wire.keyring import Keyring
from kvmesh.discovery.gossip.wire.messages import Endpoint
from kvmesh.discovery.limits import PACKET_BYTES_MAX
from tests.support.lan_streams import Stream, StreamEnd

PACKETS_HELD_MAX: Final = 4096
"""Limit on the packets queued for a host that is stalled or not yet started. It models the kernel's socket buffer."""
PORT: Final = 7951
"""The default gossip port."""


class Lan:
    """The simulated network: its hosts, listeners and active faults."""

    def __init__(self, random: Random | None = None) -> None:
        """Create an empty network. The generator `random` selects the packets to drop when simulating loss."""
        self._random = random or Random(0)
        self._ips: dict[str, bytes] = {}
        self._names: dict[str, tuple[str, ...]] = {}
        self._ends: dict[Endpoint, tuple[LanCarrier, GossipNetwork]] = {}
        self._stalled: set[str] = set()
        self._cut: set[frozenset[str]] = set()
        self._loss = 0.0
        self._streams: set[Stream] = set()

    def open(
        self,
        name: str,
        *,
        host: str = "",
        port: int = PORT,
        keyring: Keyring | None = None,
        label: str = "",
        members_file: Path | None = None,
    ) -> GossipNetwork:
        """Open the gossip endpoint of the node `name` on this simulated LAN, as `open_network` does on real sockets.
        `host` defaults to `name`. Raises `SettingsError` if the port is in use."""
        host = host or name
        endpoint = Endpoint(self.ip(host), port)
        if endpoint in self._ends:
            raise SettingsError(f"--gossip-port: port {port} on {host} is in use")

        carrier = LanCarrier(self, host, endpoint)
        network = GossipNetwork(
            carrier, name=name, endpoint=endpoint, keyring=keyring, label=label, members_file=members_file
        )
        self._ends[endpoint] = carrier, network
        return network

    # --- fault injection ------------------------------------------------------------------------------------------

    async def stop(self, host: str) -> None:
        """Close every gossip endpoint on `host` without a leave message, as if its process were killed."""
        for carrier, network in list(self._ends.values()):
            if carrier.host == host:
                await network.close()

    def stall(self, host: str) -> None:
        """Queue all traffic from and to `host` until `resume`, as if its process were stopped by SIGSTOP."""
        self._stalled.add(host)

    def resume(self, host: str) -> None:
        """Let a stalled `host` send and receive again, and deliver its queued traffic."""
        self._stalled.discard(host)
        for carrier, _ in list(self._ends.values()):
            if carrier.host == host:
                carrier.resume()
        self._wake()

    def cut(self, a: str, b: str) -> None:
        """Partition the hosts `a` and `b` from each other until `heal`."""
        self._cut.add(frozenset((a, b)))

    def heal(self, a: str, b: str) -> None:
        """End the partition between the hosts `a` and `b`, and unblock their TCP streams."""
        self._cut.discard(frozenset((a, b)))
        self._wake()

    def lose(self, share: float) -> None:
        """Drop the fraction `share` of all packets."""
        self._loss = share

    def name_hosts(self, name: str, hosts: Sequence[str]) -> None:
        """Make `name` resolve to the addresses of `hosts`."""
        self._names[name] = tuple(hosts)

    # --- methods that the simulated sockets (`LanCarrier`) call ---------------------------------------------------

    def ip(self, host: str) -> bytes:
        """The IP address of `host`, assigned on first use."""
        number = len(self._ips) + 1
        return self._ips.setdefault(host, bytes([10, 0, number >> 8, number & 0xFF]))

    def look_up(self, host: str) -> list[bytes]:
        """Resolve a host name or an IP literal."""
        if host in self._names:
            return [self.ip(member) for member in self._names[host]]
        if host in self._ips:
            return [self.ip(host)]
        try:
            return [parse_ip(host)]
        except ValueError:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known") from None

    def listener(self, endpoint: Endpoint) -> LanCarrier | None:
        """The simulated sockets of the node that listens at `endpoint`, or None if no node does."""
        found = self._ends.get(endpoint)
        return None if found is None else found[0]

    def remove(self, carrier: LanCarrier) -> None:
        """Free the address and port of a node whose simulated sockets (`carrier`) were closed."""
        found = self._ends.get(carrier.endpoint)
        if found is not None and found[0] is carrier:
            del self._ends[carrier.endpoint]
        self._wake()

    def is_stalled(self, host: str) -> bool:
        return host in self._stalled

    def is_cut(self, a: str, b: str) -> bool:
        """Whether the hosts `a` and `b` are partitioned."""
        return frozenset((a, b)) in self._cut

    def loses_packet(self) -> bool:
        """Decide at random, at the configured loss rate, whether to drop a packet."""
        return self._loss > 0 and self._random.random() < self._loss

    def connect(self, a: str, b: str) -> Stream:
        """Create a simulated TCP connection, which blocks while its hosts are partitioned or either is stalled."""
        stream = Stream(lambda: self.is_cut(a, b) or not self._stalled.isdisjoint((a, b)), self._streams.discard)
        self._streams.add(stream)
        return stream

    def _wake(self) -> None:
        for stream in self._streams:
            stream.wake()


class LanCarrier:
    """One gossip node's simulated UDP and TCP sockets: the in-memory replacement for `SocketCarrier`."""

    def __init__(self, lan: Lan, host: str, endpoint: Endpoint) -> None:
        self.host = host
        self.endpoint = endpoint
        self._lan = lan
        self._on_packet: OnPacket | None = None
        self._on_stream: OnStream | None = None
        self._closed = False
        self._to_send: deque[tuple[Endpoint, bytes]] = deque()
        """Outgoing packets, queued while this host is stalled."""
        self._received: deque[tuple[bytes, Endpoint]] = deque()
        """Incoming packets, queued before `start` or while this host is stalled."""
        self._backlog: deque[tuple[StreamEnd, Endpoint]] = deque()

    def start(self, on_packet: OnPacket, on_stream: OnStream, _on_error: OnError) -> None:
        """Start passing incoming packets to `on_packet` and accepted connections to `on_stream`."""
        self._on_packet = on_packet
        self._on_stream = on_stream
        self.resume()

    def send(self, target: Endpoint, data: bytes) -> None:
        """Send one simulated UDP packet to `target`, or queue it while this host is stalled."""
        if self._closed:
            raise OSError(errno.EBADF, "this network is closed")
        sockaddr_of(target, is_v6=True)  # raises if the address is invalid
        if len(data) > PACKET_BYTES_MAX:
            raise OSError(errno.EMSGSIZE, "Message too long")
        if not self._lan.is_stalled(self.host):
            asyncio.get_running_loop().call_soon(self._deliver, target, data)
        elif len(self._to_send) < PACKETS_HELD_MAX:
            self._to_send.append((target, data))

    def _deliver(self, target: Endpoint, data: bytes) -> None:
        peer = self._lan.listener(target)
        if peer is not None and not self._lan.is_cut(self.host, peer.host) and not self._lan.loses_packet():
            peer.receive(data, self.endpoint)

    def receive(self, data: bytes, source: Endpoint) -> None:
        """Queue an incoming packet, or drop it if the queue is full. Called by the sending node's `LanCarrier`."""
        if len(self._received) < PACKETS_HELD_MAX:
            self._received.append((data, source))
            self._hand_over()

    def resume(self) -> None:
        """Deliver the packets and connections that were queued before startup or while this host was stalled."""
        while self._to_send:
            asyncio.get_running_loop().call_soon(self._deliver, *self._to_send.popleft())
        self._hand_over()

    def _hand_over(self) -> None:
        """Pass queued packets and streams to the node, if it has started and is not stalled."""
        while self._on_packet is not None and self._received and not self._lan.is_stalled(self.host):
            self._on_packet(*self._received.popleft())
        while self._on_stream is not None and self._backlog and not self._lan.is_stalled(self.host):
            self._on_stream(*self._backlog.popleft())

    async def connect(self, target: Endpoint) -> StreamEnd:
        """Open a simulated TCP connection to `target`. Waits while the hosts are partitioned or either is stalled."""
        sockaddr_of(target, is_v6=True)
        peer = self._lan.listener(target)
        if peer is None:
            raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")

        stream = self._lan.connect(self.host, peer.host)
        try:
            await stream.unblocked()
            if (peer := self._lan.listener(target)) is None:
                raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")
        except BaseException:
            stream.on_closed(stream)
            raise

        stream.ends[1].ip = target.ip
        asyncio.get_running_loop().call_soon(peer.accept, stream.ends[1], self.endpoint)
        return stream.ends[0]

    def accept(self, connection: StreamEnd, source: Endpoint) -> None:
        """Queue an incoming TCP connection. Called by the connecting node's `LanCarrier`."""
        if self._closed:
            connection.close()
            return
        self._backlog.append((connection, source))
        self._hand_over()

    async def look_up(self, host: str, port: int) -> Sequence[Endpoint]:
        """Resolve `host` to all of its addresses with the simulated DNS."""
        return [Endpoint(ip, port) for ip in self._lan.look_up(host)]

    def close(self) -> None:
        """Stop listening, and close the incoming connections that the node has not accepted yet."""
        self._closed = True
        self._on_packet = None
        self._on_stream = None
        self._lan.remove(self)
        while self._backlog:
            self._backlog.popleft()[0].close()
