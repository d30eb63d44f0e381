"""Gossip networks for tests, in memory or on loopback sockets, with an event recorder in place of the SWIM protocol."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path

from kvmesh.discovery.events import GossipAction, GossipEvent
from kvmesh.discovery.gossip.network.network import GossipNetwork
from kvmesh.discovery.gossip.network.opening import open_network
from kvmesh.discovery.gossip.swim.events import AnswerPushPull, PushPullReceived
from kvmesh.discovery.gossip.wire.keyring import Keyring
from kvmesh.discovery.gossip.wire.messages import VERSIONS, Endpoint, NodeState, PushedNode, PushPull
from tests.support.lan import Lan
from tests.support.waiting import wait_until_async

WAIT_S = 10.0
"""The timeout when waiting for a network event. Generous, to allow for a busy machine."""


class RecordingNetwork:
    """Records the events of a `GossipNetwork`, and responds to inbound push/pull requests with `state`.

    A test can change the response by replacing the `on_pulled` callback.
    """

    def __init__(self, network: GossipNetwork, state: PushPull) -> None:
        self.network = network
        self.events: list[GossipEvent] = []
        self.state = state
        self.on_pulled: Callable[[PushPullReceived], GossipAction | None] = lambda pulled: AnswerPushPull(
            pulled.token, self.state
        )

    @property
    def endpoint(self) -> Endpoint:
        return self.network.endpoint

    def start(self) -> None:
        self.network.start(self.on_event)

    def on_event(self, event: GossipEvent) -> None:
        self.events.append(event)
        if isinstance(event, PushPullReceived) and (action := self.on_pulled(event)) is not None:
            self.network.perform(action)

    def do(self, action: GossipAction) -> None:
        self.network.perform(action)

    def told[E](self, kind: type[E]) -> list[E]:
        return [event for event in self.events if isinstance(event, kind)]

    async def hears[E](self, kind: type[E], count: int = 1) -> list[E]:
        """Wait for `count` events of type `kind`, assert that there are no more, and return them."""
        await wait_until_async(lambda: len(self.told(kind)) >= count, WAIT_S, f"{count} {kind.__name__} came")
        assert len(self.told(kind)) == count
        return self.told(kind)


class NetworkFactory:
    """Opens gossip networks: on a simulated LAN if `kind` is "memory", otherwise on loopback."""

    def __init__(self, kind: str) -> None:
        self.lan = Lan() if kind == "memory" else None
        self.recorders: list[RecordingNetwork] = []

    async def open(
        self,
        name: str,
        *,
        start: bool = True,
        keyring: Keyring | None = None,
        label: str = "",
        members_file: Path | None = None,
    ) -> RecordingNetwork:
        if self.lan is not None:
            network = self.lan.open(name, keyring=keyring, label=label, members_file=members_file)
        else:
            network = await open_network(
                "127.0.0.1", 0, name=name, keyring=keyring, label=label, members_file=members_file
            )
        recorder = RecordingNetwork(network, state_of(name))
        self.recorders.append(recorder)
        if start:
            recorder.start()
        return recorder

    async def nowhere(self) -> Endpoint:
        """Return an endpoint on which nothing listens."""
        recorder = await self.open("nobody")
        await recorder.network.close()
        return recorder.endpoint


def state_of(name: str, count: int = 1, meta: bytes = b"") -> PushPull:
    """Build a push/pull state with `count` live nodes."""
    nodes = (
        PushedNode(f"{name}-{number}", b"\x7f\0\0\1", 7000, meta, number, NodeState.ALIVE, VERSIONS)
        for number in range(count)
    )
    return PushPull(False, tuple(nodes), f"state of {name}".encode())


@asynccontextmanager
async def open_factory(kind: str) -> AsyncIterator[NetworkFactory]:
    factory = NetworkFactory(kind)
    try:
        yield factory
    finally:
        for recorder in factory.recorders:
            await recorder.network.close()
    assert {task for task in asyncio.all_tasks() if task is not asyncio.current_task()} == set()


def play(kind: str, scene: Callable[[NetworkFactory], Awaitable[None]]) -> None:
    """Run the async test body `scene`, then close the networks that it opened and assert that no task has leaked."""

    async def run() -> None:
        async with open_factory(kind) as factory:
            await scene(factory)

    asyncio.run(run())
