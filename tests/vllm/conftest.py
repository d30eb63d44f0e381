"""Three engines that most tests share: two with an agent each, and a reference without the connector."""

from __future__ import annotations

import itertools
import json
import random
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import pytest

from kvmesh.demo.model import REPOSITORY
from tests.support.ports import free_port
from tests.support.proxied_agents import ProxiedAgents
from tests.vllm.servers import PYTHON, Answer, Server, Servers

FLAGS = ("--max-num-batched-tokens", "256", "--max-num-seqs", "4")
"""With these flags, a prompt is prefilled in several steps, and most requests wait in the queue."""


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Skip these tests where there is no vLLM. Those that need engines of their own alone come first: six engines at
    once take more memory than some machines have."""
    items.sort(key=lambda item: "engines" in getattr(item, "fixturenames", ()))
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
    """Servers `a` and `b` with the agents of the same names, and the server `plain` without kvmesh."""

    proxied: ProxiedAgents
    servers: Servers
    a: Server
    b: Server
    plain: Server
    events: dict[str, str]
    """Where `a` and `b` publish their cache events."""
    replays: dict[str, str]
    """Where `a` and `b` replay missed cache events."""


@pytest.fixture(scope="session")
def model() -> str:
    """SmolLM2-135M-Instruct by its name on the Hub, as people serve models. The first server downloads it."""
    return REPOSITORY


@pytest.fixture(scope="session")
def engines(tmp_path_factory: pytest.TempPathFactory, model: str) -> Iterator[Engines]:
    """The shared engines, which start once for the whole session."""
    folder = tmp_path_factory.mktemp("engines")
    with ProxiedAgents(folder) as proxied, Servers(folder, model) as servers:
        events = {name: f"ipc://{folder}/{name}.events" for name in "ab"}
        proxied.flags = {name: ["--engine-events", url] for name, url in events.items()}
        a, b = proxied.agents("ab", memory="2GiB")
        replays = {name: f"tcp://127.0.0.1:{free_port()}" for name in events}
        event_flags = {}
        for name, url in events.items():
            config = {"enable_kv_cache_events": True, "endpoint": url, "replay_endpoint": replays[name]}
            event_flags[name] = ("--kv-events-config", json.dumps(config))
        started = [
            servers.start("a", a.process.socket, core=0, flags=FLAGS + event_flags["a"], wait=False),
            servers.start("b", b.process.socket, core=1, flags=FLAGS + event_flags["b"], wait=False),
            servers.start("plain", None, core=1, flags=FLAGS, wait=False),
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
