"""The peers of a static membership by name, each with its newest start. A bounded table.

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
    """One peer."""

    identity: Identity
    address: str
    """The address that answered, if one did; otherwise the one in its identity."""
    head: Head | None
    state: MemberState
    heard_at: float
    epoch_since: float
    """When the first message of this epoch came."""
    changed_at: float
    """When its state last changed."""
    lost: int = 0
    """Pings lost since its last message, or since it is suspect."""
    rtt_s: float | None = None

    @property
    def is_gone(self) -> bool:
        """Failed or left."""
        return self.state in (MemberState.FAILED, MemberState.LEFT)

    def measured(self, rtt_s: float) -> None:
        """Add a measured round trip."""
        self.rtt_s = smoothed_rtt_s(self.rtt_s, rtt_s)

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
    """Name → peer."""

    def __init__(self) -> None:
        self._peers: dict[str, StaticPeer] = {}
        self._names_by_address: dict[str, str] = {}
        """By the address in the peer's identity."""
        self._order: list[str] = []
        """The names, from which `some_addresses` takes the next ones each time."""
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
        """Add a new name. There must be room."""
        assert len(self._peers) < PEERS_MAX
        name = peer.identity.name
        self._peers[name] = peer
        self._order.append(name)
        self._names_by_address[peer.identity.address] = name

    def restart(self, peer: StaticPeer, identity: Identity) -> None:
        """The peer has restarted, with this identity."""
        self._drop_address(peer)
        peer.identity = identity
        self._names_by_address[identity.address] = identity.name

    def remove(self, peer: StaticPeer) -> None:
        """Forget the name."""
        self._drop_address(peer)
        del self._peers[peer.identity.name]
        self._order.remove(peer.identity.name)

    def to_replace(self) -> StaticPeer | None:
        """The peer to forget so that another name fits: the one that is gone longest. None when there is room, or when
        no peer is gone."""
        if len(self._peers) < PEERS_MAX:
            return None
        gone = [peer for peer in self._peers.values() if peer.is_gone]
        return min(gone, key=lambda peer: peer.changed_at, default=None)

    @property
    def is_full(self) -> bool:
        """Whether no further name fits."""
        return len(self._peers) >= PEERS_MAX

    def long_gone(self, now: float) -> list[StaticPeer]:
        """The peers that failed or left at least a day ago."""
        return [peer for peer in self._peers.values() if peer.is_gone and now - peer.changed_at >= FAILED_FORGOTTEN_S]

    def some_addresses(self) -> list[str]:
        """Addresses of live peers for an answer, others each time. They are those of the identities: the addresses that
        work here may not work on another host."""
        found: list[str] = []
        for _ in range(min(len(self._order), 2 * PEERS_TOLD_MAX)):
            self._next = (self._next + 1) % len(self._order)
            peer = self._peers[self._order[self._next]]
            if peer.state is MemberState.ALIVE:
                found.append(peer.identity.address)
            if len(found) == PEERS_TOLD_MAX:
                break
        return found

    def _drop_address(self, peer: StaticPeer) -> None:
        if self._names_by_address.get(peer.identity.address) == peer.identity.name:
            del self._names_by_address[peer.identity.address]
