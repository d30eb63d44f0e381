"""`GossipNetwork`: performs the actions of `swim.events` over a carrier, and reports its events.

Packets are sealed and opened here, streams in `streams`; the name service is asked through the carrier; the last known
members are kept in a file, written in a thread. Nothing that a peer sends, and no error of the protocol above, ends
the receiving: it is counted. Runs on the loop of `start`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path
from typing import Final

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
from kvmesh.transport.tasks import spawn

SEED_ADDRESSES_MAX: Final = 1024
"""Addresses of one seed that are looked at."""
RESOLVE_TIMEOUT_S: Final = 5.0


_log = logging.getLogger("kvmesh.discovery")


class GossipNetwork:
    """See above. Made by `open_network`."""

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
        """What others are told."""
        self.packet_overhead_bytes = overhead_bytes(keyring is not None, label)
        """What sealing costs of a packet, at most."""
        self._carrier = carrier
        self._faults = FaultLog()
        self._packet_codec = PacketCodec(keyring, label)
        self._stream_codec = StreamCodec(keyring, label)
        self._streams = Streams(carrier.connect, self._stream_codec, self._faults, name, self._tell)
        self._on_event: Callable[[GossipEvent], None] | None = None
        self._closed = False
        self._resolving: set[asyncio.Task[None]] = set()
        self._members_file = members_file
        self._to_write: SaveMembers | None = None
        self._writing: asyncio.Task[None] | None = None
        self._file_failed = False

    @property
    def address(self) -> str:
        """``HOST:PORT`` that others are told, an IPv6 address in brackets."""
        return format_endpoint(self.endpoint)

    @property
    def reached_at(self) -> str | None:
        """The address of this host by which a member on another host came first; None: none has come."""
        return None if (ip := self._streams.reached_at) is None else str(ip_address(ip))

    @property
    def counters(self) -> NetworkCounters:
        """Since the start. A copy."""
        left_out = self._packet_codec.left_out + self._stream_codec.left_out
        return replace(
            self._faults.counters,
            refused={str(cause): count for cause, count in self._faults.refusals.items()},
            left_out={str(cause): count for cause, count in left_out.items()},
        )

    def start(self, on_event: Callable[[GossipEvent], None]) -> None:
        """Receive, and report to `on_event`, from now on."""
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
                self._remember(action)
            case _:
                raise AssertionError(f"unhandled action {action}")

    async def close(self) -> None:
        """Stop, and end all streams. A second call does nothing."""
        self._closed, self._on_event = True, None
        self._carrier.close()
        for task in self._resolving:
            task.cancel()
        await self._streams.close()
        await asyncio.gather(*self._resolving, return_exceptions=True)
        await self._written()

    def _tell(self, event: GossipEvent) -> bool:
        """Report it. False when nobody takes it: the network is closed, or the protocol failed over it."""
        if self._on_event is None:
            return False
        try:
            self._on_event(event)
        except Exception as error:  # noqa: BLE001 - a reader that ends would make this node deaf
            self._faults.unexpected(error, f"the gossip protocol at {type(event).__name__}")
            return False
        return True

    # --- packets --------------------------------------------------------------------------------------------------

    def _send(self, packet: SendPacket) -> None:
        """One packet, if it can be sent. If not, it looks to the protocol like one that got lost."""
        try:
            data = self._packet_codec.seal(packet.messages, crc=packet.crc)
            self._carrier.send(packet.target, data)
        except OSError as error:
            self._faults.not_sent(error)
        except Exception as error:  # noqa: BLE001 - the other actions of the same event are still to be performed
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
        except Exception as error:  # noqa: BLE001 - as in `_tell`
            self._faults.unexpected(error, "decoding a packet")
        else:
            self._tell(PacketReceived(source, messages))

    # --- names ----------------------------------------------------------------------------------------------------

    async def _resolve(self, seed: str) -> None:
        """All addresses of a name: behind one there may be many nodes, and some of them may be gone."""
        found: tuple[Endpoint, ...] = ()
        error = ""
        host, _, port = seed.rpartition(":")
        try:
            async with asyncio.timeout(RESOLVE_TIMEOUT_S):
                endpoints = await self._carrier.look_up(host.removeprefix("[").removesuffix("]"), parse_port(port))
            found = tuple(dict.fromkeys(endpoints))[:SEED_ADDRESSES_MAX]
            error = "" if found else "it has no address that this node's --bind can reach"
        except TimeoutError:
            error = f"the DNS lookup timed out after {RESOLVE_TIMEOUT_S:g} s"
        except OSError as failure:
            error = failure.strerror or str(failure)
        except ValueError as failure:
            error = f"it is not HOST:PORT: {failure}"
        except Exception as failure:  # noqa: BLE001 - every lookup ends in an event
            self._faults.unexpected(failure, "a DNS lookup")
            error = "internal error"
        self._tell(SeedResolved(seed, found, error))

    # --- the last known members -----------------------------------------------------------------------------------

    def _remember(self, members: SaveMembers) -> None:
        if self._members_file is not None:
            self._to_write = members
            if self._writing is None:
                self._writing = asyncio.get_running_loop().create_task(self._write(self._members_file))

    async def _write(self, path: Path) -> None:
        """Write until what was written is the newest."""
        while (members := self._to_write) is not None:
            self._to_write = None
            try:
                await asyncio.to_thread(write_members_file, path, members.endpoints)
            except OSError as error:
                self._faults.counters.file_errors += 1
                if not self._file_failed:
                    _log.warning("cannot save the known peers to %s: %s; check --state-dir", path, error)
                self._file_failed = True
            except Exception as error:  # noqa: BLE001 - the next change is written all the same
                self._faults.unexpected(error, "saving the known peers")
            else:
                self._file_failed = False
        self._writing = None

    async def _written(self) -> None:
        """What is being written is written; no task is left behind."""
        if self._writing is not None:
            await self._writing

    async def forget_members(self, seeds: Sequence[str] = ()) -> None:
        """This node leaves on purpose: it comes back only with the same `seeds`. Nothing is remembered from now on."""
        path, self._members_file, self._to_write = self._members_file, None, None
        await self._written()
        if path is not None:
            retire_members_file(path, seeds)
