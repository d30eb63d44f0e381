"""`GossipNetwork`: performs the actions in `swim.events` on a `SocketCarrier`, and reports the events.

Packets are encoded and decoded here, and streams in `streams`. DNS lookups go through the carrier. The members file is
written in a thread. Invalid input and exceptions from the protocol are counted, and never stop the receive loop. Runs
on the event loop that calls `start`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path
from typing import Final

from kvmesh.base.tasks import spawn
from kvmesh.discovery.events import GossipAction, GossipEvent
from kvmesh.discovery.gossip.network.addresses import parse_port, printable_endpoint
from kvmesh.discovery.gossip.network.counters import FaultLog, NetworkCounters
from kvmesh.discovery.gossip.network.members_file import retire_members_file, write_members_file
from kvmesh.discovery.gossip.network.sockets import SocketCarrier
from kvmesh.discovery.gossip.network.streams import Streams
from kvmesh.discovery.gossip.swim.events import (
    AnswerPushPull,
    PacketReceived,
    RefusePushPull,
    ResolveSeed,
    SaveMembers,
    SeedResolved,
    SendPacket,
    SendStreamPing,
    SendUserMessage,
    StartPushPull,
)
from kvmesh.discovery.gossip.wire.errors import WireError
from kvmesh.discovery.gossip.wire.keyring import Keyring
from kvmesh.discovery.gossip.wire.messages import Endpoint, format_endpoint
from kvmesh.discovery.gossip.wire.packet_codec import PacketCodec, overhead_bytes
from kvmesh.discovery.gossip.wire.stream_codec import StreamCodec

SEED_ADDRESSES_MAX: Final = 1024
"""The maximum number of addresses to use from the DNS lookup of one seed."""
RESOLVE_TIMEOUT_S: Final = 5.0


_log = logging.getLogger("kvmesh.discovery")


class GossipNetwork:
    """The network layer of one gossip node. Create it with `open_network`."""

    def __init__(
        self,
        carrier: SocketCarrier,
        *,
        name: str,
        endpoint: Endpoint,
        keyring: Keyring | None = None,
        label: str = "",
        members_file: Path | None = None,
    ) -> None:
        self.endpoint = endpoint
        """The advertised address."""
        self.packet_overhead_bytes = overhead_bytes(keyring is not None, label)
        """An upper bound on the bytes that the CRC, encryption and the cluster label add to a packet."""
        self._carrier = carrier
        self._faults = FaultLog()
        self._packet_codec = PacketCodec(keyring, label)
        self._stream_codec = StreamCodec(keyring, label)
        self._streams = Streams(carrier.connect, self._stream_codec, self._faults, name, self._emit)
        self._on_event: Callable[[GossipEvent], None] | None = None
        self._closed = False
        self._resolving: set[asyncio.Task[None]] = set()
        self._members_file = members_file
        self._to_write: SaveMembers | None = None
        self._writing: asyncio.Task[None] | None = None
        self._file_failed = False

    @property
    def address(self) -> str:
        """The advertised address as ``HOST:PORT``, with an IPv6 address in brackets."""
        return format_endpoint(self.endpoint)

    @property
    def reached_at(self) -> str | None:
        """The local IP address of the first incoming connection from a member on another host; None until then."""
        ip = self._streams.reached_at
        return None if ip is None else str(ip_address(ip))

    @property
    def counters(self) -> NetworkCounters:
        """A copy of the counters since startup."""
        left_out = self._packet_codec.left_out + self._stream_codec.left_out
        return replace(
            self._faults.counters,
            refused={str(cause): count for cause, count in self._faults.refusals.items()},
            left_out={str(cause): count for cause, count in left_out.items()},
        )

    def start(self, on_event: Callable[[GossipEvent], None]) -> None:
        """Start receiving, and report events to `on_event`."""
        assert self._on_event is None
        assert not self._closed
        self._on_event = on_event
        self._carrier.start(self._on_packet, self._streams.serve, self._faults.not_received)

    def perform(self, action: GossipAction) -> None:
        """Perform an action of the protocol, unless the network is closed."""
        if self._closed:
            return
        match action:
            case SendPacket():
                self._send(action)
            case AnswerPushPull() | RefusePushPull():
                self._streams.answer(action)
            case StartPushPull() | SendStreamPing() | SendUserMessage():
                self._streams.open(action)
            case ResolveSeed(seed):
                spawn(self._resolve(seed), self._resolving)
            case SaveMembers():
                self._save_members(action)
            case _:
                raise AssertionError(f"unhandled action {action}")

    async def close(self) -> None:
        """Stop receiving, and close all streams. Idempotent."""
        self._closed = True
        self._on_event = None
        self._carrier.close()

        for task in self._resolving:
            task.cancel()
        await self._streams.close()
        await asyncio.gather(*self._resolving, return_exceptions=True)
        await self._wait_for_write()

    def _emit(self, event: GossipEvent) -> bool:
        """Report an event to the protocol. Returns False if the network is closed or the handler raised."""
        if self._on_event is None:
            return False
        try:
            self._on_event(event)
        except Exception as error:  # noqa: BLE001 - the node must keep receiving
            self._faults.unexpected(error, f"the gossip protocol at {type(event).__name__}")
            return False
        return True

    # --- packets --------------------------------------------------------------------------------------------------

    def _send(self, packet: SendPacket) -> None:
        """Send one packet. To the protocol, a failure looks like packet loss."""
        try:
            data = self._packet_codec.seal(packet.messages, crc=packet.crc)
            self._carrier.send(packet.target, data)
        except OSError as error:
            self._faults.not_sent(error)
        except Exception as error:  # noqa: BLE001 - the event's remaining actions must still be performed
            self._faults.unexpected(error, "sending a packet")
        else:
            self._faults.counters.packets_sent += 1
            self._faults.counters.packet_bytes_sent += len(data)

    def _on_packet(self, data: bytes, source: Endpoint) -> None:
        self._faults.counters.packets_received += 1
        self._faults.counters.packet_bytes_received += len(data)

        try:
            messages = tuple(self._packet_codec.open(data))
        except WireError as error:
            self._faults.refuse(error, f"a packet from {printable_endpoint(source)}")
        except Exception as error:  # noqa: BLE001 - the node must keep receiving
            self._faults.unexpected(error, "decoding a packet")
        else:
            self._emit(PacketReceived(source, messages))

    # --- DNS ---------------------------------------------------------------------------------------------------------

    async def _resolve(self, seed: str) -> None:
        """Look up all addresses of a seed: one name may stand for many nodes, some of which are gone."""
        addresses: tuple[Endpoint, ...] = ()
        error = ""
        host, _, port = seed.rpartition(":")

        try:
            async with asyncio.timeout(RESOLVE_TIMEOUT_S):
                endpoints = await self._carrier.look_up(host.removeprefix("[").removesuffix("]"), parse_port(port))
            addresses = tuple(dict.fromkeys(endpoints))[:SEED_ADDRESSES_MAX]
            if not addresses:
                error = "it has no address that this node's --bind can reach"
        except TimeoutError:
            error = f"the DNS lookup timed out after {RESOLVE_TIMEOUT_S:g} s"
        except OSError as failure:
            error = failure.strerror or str(failure)
        except ValueError as failure:
            error = f"it is not HOST:PORT: {failure}"
        except Exception as failure:  # noqa: BLE001 - every lookup must emit `SeedResolved`
            self._faults.unexpected(failure, "a DNS lookup")
            error = "internal error"

        self._emit(SeedResolved(seed, addresses, error))

    # --- the last known members -----------------------------------------------------------------------------------

    def _save_members(self, members: SaveMembers) -> None:
        if self._members_file is not None:
            self._to_write = members
            if self._writing is None:
                self._writing = asyncio.get_running_loop().create_task(self._write(self._members_file))

    async def _write(self, path: Path) -> None:
        """Write the members file until no newer member list is waiting."""
        while self._to_write is not None:
            members = self._to_write
            self._to_write = None
            try:
                await asyncio.to_thread(write_members_file, path, members.endpoints)
            except OSError as error:
                self._faults.counters.file_errors += 1
                if not self._file_failed:
                    _log.warning("cannot save the known peers to %s: %s; check --state-dir", path, error)
                self._file_failed = True
            except Exception as error:  # noqa: BLE001 - later changes must still be saved
                self._faults.unexpected(error, "saving the known peers")
            else:
                self._file_failed = False
        self._writing = None

    async def _wait_for_write(self) -> None:
        """Wait for a write in progress, so that no task is left behind."""
        if self._writing is not None:
            await self._writing

    async def forget_members(self, seeds: Sequence[str] = ()) -> None:
        """On a graceful leave, stop saving the member list, and rename its file so that only a restart with the same
        `seeds` finds it."""
        path = self._members_file
        self._members_file = None
        self._to_write = None

        await self._wait_for_write()
        if path is not None:
            retire_members_file(path, seeds)
