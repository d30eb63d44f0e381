"""Follows the KV events that engines publish over ZeroMQ, so that the cluster index shows the chunks in their GPUs.

`EngineCache` interprets the events. This module owns the sockets, with one task per engine on the agent's event loop.
Messages that were lost, or published before this agent started, are requested again if the engine can replay them. An
engine that has had no connection for `ENGINE_GONE_S` is assumed to have exited, and its cache is dropped.

The namespace comes from the user (``--engine-space``), or from kvmesh's connector: that of the one model that the
engines of this node serve, and of its adapters.
"""

from __future__ import annotations

import asyncio
import functools
import logging
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from math import inf
from typing import Final

import zmq
import zmq.asyncio
from zmq.utils.monitor import parse_monitor_message

from kvmesh.agent.kv_events.gpu_cache import EngineCache, GpuChange
from kvmesh.agent.usage.engine_loads import EngineLoads
from kvmesh.base.units import MIB
from kvmesh.config.settings import parse_engine_events
from kvmesh.discovery.limits import SPACES_MAX
from kvmesh.keys.descriptions import namespace_from_json
from kvmesh.keys.namespace import Namespace
from kvmesh.keys.prompts import with_salt
from kvmesh.protocol.responses.agent_stats import EventStreamStats
from kvmesh.transport.limits import HEARTBEAT_INTERVAL_S, HEARTBEAT_TIMEOUT_S

ENGINE_GONE_S: Final = 5.0
ENGINE_POLL_S: Final = 1.0
"""The polling interval for noticing that an engine has exited, or that its namespace has become known."""
EVENT_MESSAGE_BYTES_MAX: Final = 16 * MIB
"""The maximum size of a KV event message; libzmq closes the connection on a larger one. The events of an engine step
with 128 thousand tokens take less than 2 MiB."""
EVENT_QUEUE_MESSAGES: Final = 16
"""The receive high-water mark: the most unhandled messages to buffer. Further ones wait in the engine's send queue."""
CONNECTION_EVENTS: Final = zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_DISCONNECTED
"""The events of libzmq that report whether a connection is ready or lost."""
REPLAY_IDLE_S: Final = 2.0
"""The idle timeout of a replay of missed events, in case its end marker is lost."""
REPLAY_END: Final = (1 << 64) - 1

log = logging.getLogger(__name__)


class EngineEvents:
    """The cache events of all engines of one agent."""

    def __init__(
        self,
        sources: Sequence[str],
        space: Namespace | None,
        engines: EngineLoads,
        on_change: Callable[[GpuChange], None],
    ) -> None:
        """`sources`: one event endpoint per engine; see `kvmesh.config.settings.parse_engine_events`.
        `space`: the namespace of all these engines; None: use the namespaces that `engines` reports.
        `on_change`: called when the first GPU copy of a chunk is stored, and when the last one is removed."""
        self._engines = engines
        self._on_change = on_change
        self._given = space
        self._spaces: dict[str, Namespace] = {}
        """The reported namespaces, by LoRA adapter. "" is the base model."""
        self._copies: Counter[bytes] = Counter()
        self._followers = [
            _Follower(*parse_engine_events(source), EngineCache(self._space_of), self._apply) for source in sources
        ]

    async def run(self) -> None:
        """Follow the engines. Never returns, unless there are none."""
        if not self._followers:
            return

        context = zmq.asyncio.Context()
        try:
            async with asyncio.TaskGroup() as group:  # on an error, all tasks restart with a new ZeroMQ context
                for work in (self._learn(), *(follower.run(context) for follower in self._followers)):
                    group.create_task(work)
        finally:
            context.destroy(linger=0)

    def stats(self) -> list[EventStreamStats]:
        """The counters of each engine."""
        return [follower.stats() for follower in self._followers]

    def _apply(self, changes: Sequence[GpuChange]) -> None:
        for change in changes:
            key = change.key
            step = 1 if change.is_here else -1
            copies = self._copies[key] + step
            if copies:
                self._copies[key] = copies
            else:
                del self._copies[key]

            is_first = change.is_here and copies == 1
            is_last = not change.is_here and copies == 0
            if is_first or is_last:
                self._on_change(change)

    def _space_of(self, adapter: str, salt: str) -> Namespace | None:
        if self._given is None:
            space = self._spaces.get(adapter)
        elif adapter:
            space = _changed(self._given, f" lora {adapter}", "")
        else:
            space = self._given

        if space is not None and salt:
            return _changed(space, "", salt)
        return space

    async def _learn(self) -> None:
        """Use the namespaces that the connector reports. An engine may take a while to start."""
        known: list[dict[str, str]] = []
        while self._given is None:
            served = self._engines.served(time.monotonic())
            if served and served != known:
                known = served
                self._use_spaces(served)
            await asyncio.sleep(ENGINE_POLL_S)

    def _use_spaces(self, served: Sequence[dict[str, str]]) -> None:
        """`served`: for each engine, its namespaces in JSON by served name, the base model first."""
        models = {next(iter(spaces.values())) for spaces in served}
        by_name = {name: space for spaces in served for name, space in spaces.items()}
        if len(models) == 1:
            by_name[""] = models.pop()
        else:
            log.warning(
                "the engines of this node serve several models, and their KV events do not say which: "
                "start an agent for each model, so that the cluster index tracks the GPU caches"
            )

        self._spaces = {name: namespace_from_json(space.encode()) for name, space in by_name.items()}
        for follower in self._followers:
            self._apply(follower.cache.name_blocks())


class _Follower:
    """Follows one engine."""

    def __init__(self, url: str, replay: str, cache: EngineCache, apply: Callable[[Sequence[GpuChange]], None]) -> None:
        self.cache = cache
        self._url = url
        self._replay_url = replay
        self._apply = apply
        self._is_connected = False
        self._messages = 0

    def stats(self) -> EventStreamStats:
        return {
            "url": self._url,
            "connected": self._is_connected,
            "messages": self._messages,
            "malformed": self.cache.malformed,
            "blocks": len(self.cache),
            "blocks_refused": self.cache.refused,
        }

    async def run(self, context: zmq.asyncio.Context) -> None:
        socket = _socket(context, zmq.SUB, self._url)
        monitor = socket.get_monitor_socket(CONNECTION_EVENTS)
        socket.subscribe(b"")
        socket.connect(self._url)

        poller = zmq.asyncio.Poller()
        poller.register(socket, zmq.POLLIN)
        poller.register(monitor, zmq.POLLIN)

        gone_at = inf
        while True:
            ready = dict(await poller.poll(1000 * ENGINE_POLL_S))
            if monitor in ready:
                event = parse_monitor_message(await monitor.recv_multipart())["event"]
                was_connected = self._is_connected
                self._is_connected = event == zmq.EVENT_HANDSHAKE_SUCCEEDED
                if self._is_connected:
                    log.info("subscribed to KV events at %s", self._url)
                    gone_at = inf
                    await self._replay(context)
                elif was_connected:
                    log.info("lost the connection to KV events at %s", self._url)
                    gone_at = time.monotonic() + ENGINE_GONE_S
                    self.cache.repeated = range(0)
            elif socket in ready:
                number, payload = _read(await socket.recv_multipart())
                if number > self.cache.next:
                    await self._replay(context)
                self._take(number, payload)
                await asyncio.sleep(0)  # receiving a queued message does not yield to the loop

            if time.monotonic() > gone_at:
                gone_at = inf
                self._apply(self.cache.clear())
                self.cache.next = 0

    async def _replay(self, context: zmq.asyncio.Context) -> None:
        """Request the missed messages from the engine's replay endpoint, if it has one."""
        if not self._replay_url:
            return

        first = self.cache.next
        with _socket(context, zmq.DEALER, self._replay_url) as socket:
            socket.connect(self._replay_url)
            await socket.send_multipart([b"", first.to_bytes(8, "big")])
            while await socket.poll(1000 * REPLAY_IDLE_S):
                number, payload = _read(await socket.recv_multipart())
                if number == REPLAY_END:
                    break
                self._take(number, payload)
                await asyncio.sleep(0)
        self.cache.repeated = range(first, self.cache.next)

    def _take(self, number: int, payload: bytes) -> None:
        self._messages += 1
        self._apply(self.cache.handle(number, payload))


def _socket(context: zmq.asyncio.Context, kind: int, url: str) -> zmq.asyncio.Socket:
    socket = context.socket(kind)
    socket.linger = 0
    socket.ipv6 = "[" in url
    socket.rcvhwm = EVENT_QUEUE_MESSAGES
    socket.maxmsgsize = EVENT_MESSAGE_BYTES_MAX
    socket.heartbeat_ivl = int(1000 * HEARTBEAT_INTERVAL_S)
    socket.heartbeat_timeout = int(1000 * HEARTBEAT_TIMEOUT_S)
    return socket


def _read(frames: Sequence[bytes]) -> tuple[int, bytes]:
    """(number, payload) of a message; the frames before them are ignored. -1 stands for a number that cannot be
    read."""
    if len(frames) < 2 or len(frames[-2]) != 8:
        return -1, b""
    return int.from_bytes(frames[-2], "big"), frames[-1]


@functools.lru_cache(SPACES_MAX)
def _changed(space: Namespace, adapter: str, salt: str) -> Namespace:
    """The namespace of prompts with an adapter or a salt."""
    return with_salt(replace(space, revision=space.revision + adapter), salt)
