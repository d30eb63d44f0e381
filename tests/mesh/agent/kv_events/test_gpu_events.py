"""Agents that subscribe to an engine's KV cache events, tested over real loopback sockets."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from kvmesh.agent.agent import Agent
from kvmesh.agent.kv_events import gpu_events
from kvmesh.base.errors import SettingsError
from kvmesh.keys import descriptions
from kvmesh.node.scoring import loads
from tests.support.agents import LocalAgents
from tests.support.chunks import SPACE, chain_of, put, range_of
from tests.support.engine_events import Publisher, removed, stored

CHAIN = chain_of(SPACE, 4)
BLOCKS = range(8)
"""Blocks of eight tokens. Two blocks make a chunk."""


@pytest.fixture
def publish() -> Iterator[Callable[..., Publisher]]:
    """A function that creates a publisher of KV events."""
    made: list[Publisher] = []

    def make(port: int = 0) -> Publisher:
        made.append(Publisher(port))
        return made[-1]

    yield make
    for publisher in made:
        publisher.close()


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gpu_events, "ENGINE_POLL_S", 0.02)
    monkeypatch.setattr(loads, "LOAD_FRESH_S", 0.0)
    monkeypatch.setattr(loads, "LOAD_TIMEOUT_S", 10.0)


def follow(agents: LocalAgents, urls: str, space: bool = True, **more: Any) -> Agent:
    """Start agent "a", subscribed to the KV events at `urls`."""
    path = agents.directory / "space.json"
    path.write_bytes(descriptions.namespace_to_json(SPACE))
    return agents.start("a", engine_events=(urls,), engine_space=path if space else None, **more)


def blocks(first: int, end: int, **more: Any) -> dict[str, Any]:
    return stored(BLOCKS[first:end], range_of(8 * first, 8 * (end - first)), first - 1 if first else None, **more)


def in_gpu(agent: Agent) -> set[bytes]:
    """The keys that the agent advertises as being in GPU memory."""
    held = agent.journal.holdings
    return {key for key, record in held.items() if record.tiers & 1}


@pytest.mark.slow  # waits three times for a peer to replicate a journal
def test_get_does_not_fetch_chunks_held_only_in_a_gpu(agents: LocalAgents, publish: Callable[..., Publisher]) -> None:
    engine = publish()
    a = follow(agents, engine.url)
    b = agents.start("b", join=("a",))
    agents.wait_alive(b, "a")
    engine.wait_for_subscriber()
    engine.send(blocks(0, 8))
    agents.wait(b, lambda: b.node.discovery.map.has("a", CHAIN[-1]))
    mesh_a, mesh_b = agents.mesh("a"), agents.mesh("b")
    holder = {"node": "a", "run_chunks": 4, "tier": "gpu", "shared_chunks": 0}
    assert mesh_b.locate(CHAIN) == {"chunks": 4, "holders": [holder]}
    found = mesh_b.route(SPACE, CHAIN, will_send=False)
    assert (found["node"], found["reason"]) == ("a", "4 of 4 chunks cached")
    assert [candidate["fetch_chunks"] for candidate in found["candidates"]] == [0, 0], "b cannot bring them"
    assert mesh_b.changes(CHAIN, (0, 0))["held"] == mesh_a.changes(CHAIN, (0, 0))["held"] == []

    def refused() -> int:
        return agents.do(lambda: sum(agent.node.transport.stats().not_held for agent in (a, b)))

    with mesh_b.get(SPACE, CHAIN, deadline_s=5) as hit:
        assert hit.count == 0
    assert mesh_b.prefetch(SPACE, CHAIN, deadline_s=5) == 0
    assert refused() == 0, "nobody was asked for what it cannot give"

    tensors = put(mesh_a, SPACE, CHAIN[:2])
    agents.wait(b, lambda: b.node.discovery.map.runs(CHAIN) != [])
    assert mesh_b.locate(CHAIN)["holders"] == [holder | {"shared_chunks": 2}]
    with mesh_b.get(SPACE, CHAIN, deadline_s=5) as hit:
        assert hit.count == 2 == len(tensors)
    assert a.journal.evicted_since(0) == []
    mesh_a.delete(CHAIN[:2])
    agents.wait_for(lambda: set(a.journal.evicted_since(0)) == set(CHAIN[:2]))
    agents.wait(b, lambda: "a" not in {run.node for run in b.node.discovery.map.runs(CHAIN)})
    assert in_gpu(a) == set(CHAIN)


def test_lost_kv_events_are_replayed(agents: LocalAgents, publish: Callable[..., Publisher]) -> None:
    engine = publish()
    engine.send(blocks(0, 4))
    a = follow(agents, f"{engine.url},{engine.replay_url}")
    engine.wait_for_subscriber()
    assert engine.answer() == 0
    agents.wait_for(lambda: in_gpu(a) == set(CHAIN[:2]))
    engine.send(blocks(4, 6), lost=True)
    engine.send(removed(0))
    assert engine.answer() == 1
    agents.wait_for(lambda: in_gpu(a) == set(CHAIN[1:3]))
    engine.send(blocks(6, 8))
    agents.wait_for(lambda: in_gpu(a) == set(CHAIN[1:]))
    (counted,) = agents.do(a.stats)["engine_events"]
    assert (counted["connected"], counted["messages"], counted["malformed"]) == (True, 5, 0)


@pytest.mark.slow  # libzmq connects again after 0.1 s, twice
def test_gpu_chunks_are_withdrawn_when_the_engine_exits(
    agents: LocalAgents, publish: Callable[..., Publisher], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gpu_events, "ENGINE_GONE_S", 0.1)
    engine = publish()
    a = follow(agents, engine.url)
    engine.wait_for_subscriber()
    engine.send(blocks(0, 4))
    engine.send_raw(7, b"garbage")
    agents.wait_for(lambda: in_gpu(a) == set(CHAIN[:2]))
    engine.close()
    agents.wait_for(lambda: in_gpu(a) == set())
    monkeypatch.setattr(gpu_events, "ENGINE_GONE_S", 1000.0)
    for first in (0, 2):
        engine = publish(engine.port)
        engine.wait_for_subscriber()
        engine.send(blocks(first, first + 2, parent_block_hash=None))
        agents.wait_for(lambda first=first: len(in_gpu(a)) == 1)
        engine.close()


def test_chunk_stays_indexed_until_both_engines_remove_it(
    agents: LocalAgents, publish: Callable[..., Publisher]
) -> None:
    first, second = publish(), publish()
    path = agents.directory / "space.json"
    path.write_bytes(descriptions.namespace_to_json(SPACE))
    a = agents.start("a", engine_events=(first.url, second.url), engine_space=path)
    for engine in (first, second):
        engine.wait_for_subscriber()
        engine.send(blocks(0, 2))
    agents.wait_for(lambda: [each["messages"] for each in a.stats()["engine_events"]] == [1, 1])
    first.send(removed(0), blocks(2, 4, parent_block_hash=1))
    agents.wait_for(lambda: a.stats()["engine_events"][0]["messages"] == 2)
    assert agents.do(lambda: in_gpu(a)) == set(CHAIN[:2])
    second.send(removed(0))
    agents.wait_for(lambda: in_gpu(a) == {CHAIN[1]})


def test_agent_learns_the_namespace_for_kv_events_from_the_connector(
    agents: LocalAgents, publish: Callable[..., Publisher]
) -> None:
    engine = publish()
    a = follow(agents, engine.url, space=False)
    lora = dataclasses.replace(SPACE, revision="r lora")
    engine.wait_for_subscriber()
    engine.send(blocks(0, 2))
    agents.wait_for(lambda: a.stats()["engine_events"][0]["blocks"] == 2)
    assert agents.do(lambda: in_gpu(a)) == set()
    mesh = agents.mesh("a")
    mesh.tell_load(0, serves={"model": SPACE})
    agents.wait_for(lambda: in_gpu(a) == {CHAIN[0]})
    adapted = stored([20, 21], range_of(0, 16), lora_name="a")
    engine.send(adapted)
    mesh.tell_load(0, serves={"model": SPACE, "a": lora})
    agents.wait_for(lambda: in_gpu(a) == {CHAIN[0], chain_of(lora, 1)[0]})
    assert {row["model"] for row in mesh.map()["namespaces"]} == {"m"}, "the map has their descriptions"


def test_agent_rejects_invalid_engine_space_file(agents: LocalAgents, tmp_path: Path) -> None:
    path = tmp_path / "space.json"
    for text, why in ((json.dumps({"model": "m"}), "missing required field"), (None, "cannot read")):
        if text is None:
            path.unlink()
        else:
            path.write_text(text)
        with pytest.raises(SettingsError, match=f"--engine-space.*{why}|{why}.*--engine-space"):
            agents.start("a", engine_events=("tcp://127.0.0.1:1",), engine_space=path)
