"""The peers of a static membership by name, each with its newest epoch. A bounded table.

`kvmesh.discovery.static.membership` decides how a message changes a peer. No I/O, no clock.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from kvmesh.discovery.head import Head
from kvmesh.discovery.limits import FAILED_FORGOTTEN_S, PEERS_TOLD_MAX
from kvmesh.discovery.membership import Member, MemberState, smoothed_rtt_s
from kvmesh.discovery.messages import Identity
from kvmesh.transport.limits import PEERS_MAX


@dataclass(slots=True)
class StaticPeer:
    """The state of one peer of a static membership."""

    identity: Identity
    address: str
    """The address that answered, if one did; otherwise the one in its identity."""
    head: Head | None
    state: MemberState
    heard_at: float
    epoch_since: float
    """When the first message with the peer's current epoch arrived."""
    changed_at: float
    """When `state` last changed."""
    lost: int = 0
    """Pings lost since the peer's last message, or since it became suspect."""
    rtt_s: float | None = None

    @property
    def is_gone(self) -> bool:
        """Whether the peer has failed or left."""
        return self.state in (MemberState.FAILED, MemberState.LEFT)

    def measured(self, rtt_s: float) -> None:
        """Add a sample to the smoothed round-trip time."""
        self.rtt_s = smoothed_rtt_s(self.rtt_s, rtt_s)

    def set_state(self, state: MemberState, now: float) -> None:
        """Change the state, and record when."""
        self.state = state
        self.changed_at = now

    def member(self) -> Member:
        """The peer as a `Member`."""
        identity = self.identity
        return Member(
            name=identity.name,
            role=identity.role,
            state=self.state,
            address=self.address,
            epoch=identity.epoch,
            protocol_version=identity.protocol_version,
            last_seen=self.heard_at,
            rtt_s=self.rtt_s,
            head=self.head,
            meta=identity.meta,
        )


class PeerTable:
    """The peers by name, at most `PEERS_MAX`."""

    def __init__(self) -> None:
        self._peers: dict[str, StaticPeer] = {}
        self._names_by_address: dict[str, str] = {}
        """Each peer's name, by the address in its identity."""
        self._order: list[str] = []
        """The peer names in insertion order; `some_addresses` goes through them round-robin."""
        self._next = 0

    def __iter__(self) -> Iterator[StaticPeer]:
        return iter(list(self._peers.values()))

    def get(self, name: str | None) -> StaticPeer | None:
        """The peer of that name."""
        return None if name is None else self._peers.get(name)

    def by_address(self, address: str) -> StaticPeer | None:
        """The peer with this address in its identity."""
        return self.get(self._names_by_address.get(address))

    def add(self, peer: StaticPeer) -> None:
        """Add a peer with a new name. The table must not be full."""
        assert len(self._peers) < PEERS_MAX
        name = peer.identity.name
        self._peers[name] = peer
        self._order.append(name)
        self._names_by_address[peer.identity.address] = name

    def restart(self, peer: StaticPeer, identity: Identity) -> None:
        """Replace the identity of a peer that has restarted."""
        self._drop_address(peer)
        peer.identity = identity
        self._names_by_address[identity.address] = identity.name

    def remove(self, peer: StaticPeer) -> None:
        """Forget a peer."""
        self._drop_address(peer)
        del self._peers[peer.identity.name]
        self._order.remove(peer.identity.name)

    def to_replace(self) -> StaticPeer | None:
        """The peer to evict from a full table: the one that failed or left longest ago.

        None if the table is not full, or if no peer has failed or left.
        """
        if len(self._peers) < PEERS_MAX:
            return None
        gone = [peer for peer in self._peers.values() if peer.is_gone]
        return min(gone, key=lambda peer: peer.changed_at, default=None)

    @property
    def is_full(self) -> bool:
        """Whether the table has reached `PEERS_MAX` peers."""
        return len(self._peers) >= PEERS_MAX

    def long_gone(self, now: float) -> list[StaticPeer]:
        """The peers that failed or left at least a day ago."""
        return [peer for peer in self._peers.values() if peer.is_gone and now - peer.changed_at >= FAILED_FORGOTTEN_S]

    def some_addresses(self) -> list[str]:
        """A rotating subset of the live peers' addresses, to include in a ping response (`MeshPong`).

        These are the addresses that the peers advertise, because the ones that this node uses to reach them may not
        work from another host.
        """
        addresses: list[str] = []
        for _ in range(min(len(self._order), 2 * PEERS_TOLD_MAX)):
            self._next = (self._next + 1) % len(self._order)
            peer = self._peers[self._order[self._next]]
            if peer.state is MemberState.ALIVE:
                addresses.append(peer.identity.address)
            if len(addresses) == PEERS_TOLD_MAX:
                break
        return addresses

    def _drop_address(self, peer: StaticPeer) -> None:
        if self._names_by_address.get(peer.identity.address) == peer.identity.name:
            del self._names_by_address[peer.identity.address]
