"""The KV block events that an engine publishes to routers track the chunks that its agent holds."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from typing import Any

import msgspec
import pytest

import kvmesh
from kvmesh.engines.link import AgentLink
from kvmesh.engines.vllm.scheduler import events as module
from kvmesh.engines.vllm.scheduler.events import BlockEvents
from tests.support.agents import LocalAgents
from tests.support.chunks import SPACE, chain_of, put
from tests.support.waiting import wait_until

CHAIN = chain_of(SPACE, 4)


class Block(msgspec.Struct):
    block_hashes: list[str]


def blocks(place: int) -> list[Any]:
    """The events of a chunk of two blocks."""
    return [Block([f"{place}.{block}"]) for block in range(2)]


class Subscriber:
    """An engine's KV events, and the block hashes that a router has learned from them."""

    def __init__(self, agents: LocalAgents) -> None:
        self.link = AgentLink(lambda: kvmesh.connect(agents.directory / "a.sock"))
        self.events = BlockEvents(self.link, Block, lambda name: f"gone {name}")
        self.known: list[str] = []

    def name(self, *places: int) -> None:
        for place in places:
            self.events.add_candidate(CHAIN[place], lambda place=place: blocks(place))

    def knows(self, *places: int) -> bool:
        for event in self.events.take():
            if isinstance(event, str):
                self.known.remove(event.removeprefix("gone "))
            else:
                self.known += event.block_hashes
        return self.known == [f"{place}.{block}" for place in places for block in range(2)]

    def wait(self, *places: int) -> None:
        wait_until(lambda: self.knows(*places), 10, f"a router knows {places}")


@pytest.fixture
def subscriber(agents: LocalAgents) -> Iterator[Subscriber]:
    agents.start("a")
    subscriber = Subscriber(agents)
    yield subscriber
    subscriber.events.close()
    wait_until(lambda: all(thread.name != "kvmesh-events" for thread in threading.enumerate()), 10, "its thread ends")
    subscriber.link.close()


def test_chunk_is_announced_when_stored_and_removed_when_evicted(agents: LocalAgents, subscriber: Subscriber) -> None:
    mesh = agents.mesh("a")
    subscriber.name(0, 1, 2)
    put(mesh, SPACE, CHAIN[:2])
    subscriber.wait(0, 1)
    assert mesh.delete([CHAIN[1]]) == 1
    subscriber.wait(0)
    put(mesh, SPACE, CHAIN[1:3])
    subscriber.wait(0, 2)
    subscriber.name(1)
    subscriber.wait(0, 2, 1)


def test_chunks_are_announced_again_after_a_cache_reset(agents: LocalAgents, subscriber: Subscriber) -> None:
    put(agents.mesh("a"), SPACE, CHAIN)
    subscriber.name(0, 1)
    subscriber.wait(0, 1)
    subscriber.known.clear()
    subscriber.events.announce_again()
    subscriber.wait(0, 1)


def test_losing_the_agent_emits_removal_events_for_announced_chunks(
    agents: LocalAgents, subscriber: Subscriber
) -> None:
    put(agents.mesh("a"), SPACE, CHAIN)
    subscriber.name(0, 1)
    subscriber.wait(0, 1)
    agents.stop("a")
    subscriber.wait()
    agents.start("a")
    put(agents.mesh("a"), SPACE, CHAIN)
    subscriber.name(3)
    subscriber.wait(3)


def test_announced_chunks_are_rechecked_after_journal_overflow(
    agents: LocalAgents, subscriber: Subscriber, monkeypatch: pytest.MonkeyPatch
) -> None:
    mesh = agents.mesh("a")
    put(mesh, SPACE, CHAIN)
    subscriber.name(0, 1, 2)
    subscriber.wait(0, 1, 2)
    monkeypatch.setattr("kvmesh.discovery.journal.journal.Journal.evicted_since", lambda *_: None)
    mesh.delete([CHAIN[1]])
    subscriber.wait(0, 2)


def test_events_resume_after_an_error(agents, subscriber, monkeypatch, caplog):
    put(agents.mesh("a"), SPACE, CHAIN)
    with monkeypatch.context() as patch:
        patch.setattr(BlockEvents, "_ask", lambda _: 1 / 0)
        subscriber.name(0)
        wait_until(lambda: "ZeroDivisionError" in caplog.text, 10, "it is logged")
    subscriber.name(0, 1)
    subscriber.wait(0, 1)


def test_pending_block_event_expires_if_its_chunk_is_never_stored(
    agents: LocalAgents, subscriber: Subscriber, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "EVENT_NAMED_S", 0.0)
    subscriber.name(0)
    wait_until(lambda: not subscriber.events._candidates, 10, "it is forgotten")
    assert subscriber.knows()
