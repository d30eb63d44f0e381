"""Fixtures for three vLLM servers that most tests share: two with a kvmesh agent each, and a reference without."""

from __future__ import annotations

import itertools
import json
import random
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest

from kvmesh.tools.demo.model import REPOSITORY
from tests.support.ports import free_port
from tests.support.proxied_agents import Node, ProxiedAgents
from tests.support.waiting import wait_until
from tests.vllm.servers import PYTHON, Answer, Server, Servers

AGENT_MEMORY = "2GiB"
FLAGS = ("--max-num-batched-tokens", "256", "--max-num-seqs", "4")
"""With these flags, a prompt is prefilled in several steps, and most requests wait in the queue."""
SHARED_SERVERS = ("engines", "fleet", "deployment")
"""The fixtures with servers that a test with the mark ``changes_servers`` may change."""


def _shared_servers(item: pytest.Item) -> object:
    """Equal for the tests that use the same instance of a fixture in `SHARED_SERVERS`."""
    parameters = item.callspec.params if hasattr(item, "callspec") else {}
    return [(name, parameters.get(name)) for name in SHARED_SERVERS if name in getattr(item, "fixturenames", ())]


def _rank(item: pytest.Item) -> int:
    mark = item.get_closest_marker("changes_servers")
    return mark.args[0] if mark else 0


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Skip this folder's tests if vLLM is not installed, and set the order of the tests.

    Tests that start their own engines run before the shared engines start, because six engines need more memory than
    some machines have. A test that changes shared servers runs after their other tests.
    """
    items.sort(key=lambda item: "engines" in getattr(item, "fixturenames", ()))
    items[:] = [item for _, group in itertools.groupby(items, _shared_servers) for item in sorted(group, key=_rank)]

    here = Path(__file__).parent
    for item in items:
        if here in item.path.parents and not PYTHON:
            item.add_marker(pytest.mark.skip(reason="vLLM is not installed here: make test-vllm"))
        elif here in item.path.parents:
            item.add_marker(pytest.mark.timeout(900))


@pytest.fixture(autouse=True)
def _nothing_leaks() -> None:
    """Disables the leak check: shared engines outlive a test, and may open connections at any time."""


@dataclass
class Engines:
    """The shared vLLM servers: `a` and `b` each have a kvmesh agent of the same name, and `plain` has no connector."""

    proxied: ProxiedAgents
    servers: Servers
    a: Server
    b: Server
    plain: Server
    events: dict[str, str]
    """By server name, the ZeroMQ endpoint on which vLLM publishes its KV events."""
    replays: dict[str, str]
    """By server name, the ZeroMQ endpoint from which subscribers can request missed KV events."""

    def replace_agents(self, memory: str = AGENT_MEMORY) -> list[Node]:
        """Replace both vLLM servers' kvmesh agents with empty ones, which is far faster than restarting the servers."""
        for node in self.proxied.nodes.values():
            node.process.kill()
        nodes = self.proxied.agents("ab", memory=memory)

        for server, node in zip((self.a, self.b), nodes, strict=True):
            wait_until(partial(_saves_to, server, node), 60, f"{server.name} uses its new agent")
        return nodes


def _saves_to(server: Server, node: Node) -> bool:
    server.ask(random.choices(range(1000), k=260), max_tokens=1)
    wait_until(server.idle, 60, f"{server.name} is idle")
    return bool(node.stats("store", "chunks"))


@pytest.fixture(scope="session")
def model() -> str:
    """The Hugging Face Hub ID of SmolLM2-135M-Instruct, since users serve models by ID. vLLM downloads the model."""
    return REPOSITORY


@pytest.fixture(scope="session")
def engines(tmp_path_factory: pytest.TempPathFactory, model: str) -> Iterator[Engines]:
    """The three vLLM servers that tests share, started once per pytest session."""
    folder = tmp_path_factory.mktemp("engines")
    with ProxiedAgents(folder) as proxied, Servers(folder, model) as servers:
        events = {name: f"ipc://{folder}/{name}.events" for name in "ab"}
        proxied.flags = {name: ["--engine-events", url] for name, url in events.items()}
        a, b = proxied.agents("ab", memory=AGENT_MEMORY)
        replays = {name: f"tcp://127.0.0.1:{free_port()}" for name in events}
        event_flags = {}
        for name, url in events.items():
            config = {"enable_kv_cache_events": True, "endpoint": url, "replay_endpoint": replays[name]}
            event_flags[name] = ("--kv-events-config", json.dumps(config))

        port = free_port()
        own_url = {"engine_url": f"http://127.0.0.1:{port}/v1"}
        started = [
            servers.start("a", a.process.socket, flags=FLAGS + event_flags["a"], wait=False),
            servers.start("b", b.process.socket, flags=FLAGS + event_flags["b"], port=port, extra=own_url, wait=False),
            servers.start("plain", None, flags=FLAGS, wait=False),
        ]
        for server in started:
            server.wait_ready()
        yield Engines(proxied, servers, *started, events, replays)


@pytest.fixture(scope="session")
def prompts() -> Callable[[int], list[int]]:
    """A function that makes a prompt of a given length. No two prompts share a prefix."""
    seeds = itertools.count()

    def new(tokens: int) -> list[int]:
        rng = random.Random(next(seeds))
        return [rng.randrange(1000, 40_000) for _ in range(tokens)]

    return new


def ask_all(server: Server, prompts: Sequence[Sequence[int]], max_tokens: int) -> list[Answer]:
    """Send all prompts concurrently."""
    with ThreadPoolExecutor(len(prompts)) as pool:
        return list(pool.map(lambda prompt: server.ask(prompt, max_tokens), prompts))
