"""The OpenAI client calls two vLLM servers through ``kvmesh router``, which discovers them via their agents."""

from __future__ import annotations

import itertools
import os
import re
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import openai
import pytest

import kvmesh
from benchmarks.serving.model import tiny_model
from kvmesh.client.cluster import ClusterClient
from kvmesh.client.controller_client import ControllerClient
from kvmesh.node.scoring.loads import LOAD_FRESH_S
from tests.support.chunks import SPACE
from tests.support.cluster import Cluster, Process
from tests.support.ports import free_port
from tests.support.waiting import wait_until
from tests.vllm.conftest import Engines
from tests.vllm.servers import Server, Servers

TEXT = "The lighthouse keeper wrote down the weather, the ships, and what the sea had brought. " * 40
"""Some 700 tokens."""
BUSY_CLIENTS = 4


@dataclass
class RoutedEngines:
    """Two nodes with an engine each, and a client of the router."""

    agents: dict[str, Process]
    servers: dict[str, Server]
    client: openai.OpenAI
    model: str
    router: ClusterClient

    def say(self, messages: list[dict[str, str]], content: str) -> RoutedResponse:
        """Continue a conversation; the message and its response are appended to `messages`."""
        messages.append({"role": "user", "content": content})
        create: Any = self.client.chat.completions.with_raw_response.create
        raw = create(
            model=self.model, messages=messages, max_tokens=12, temperature=0, stream=True,
            stream_options={"include_usage": True},
        )  # fmt: skip
        pieces, cached = [], 0
        for event in raw.parse():
            pieces += [choice.delta.content or "" for choice in event.choices]
            if event.usage is not None and event.usage.prompt_tokens_details is not None:
                cached = event.usage.prompt_tokens_details.cached_tokens or 0
        messages.append({"role": "assistant", "content": "".join(pieces)})
        return RoutedResponse(raw.headers["x-kvmesh-node"], raw.headers["x-kvmesh-reason"], len(pieces), cached)


@dataclass(frozen=True)
class RoutedResponse:
    """A response's node and routing reason, its number of streamed pieces, and its cached tokens."""

    node: str
    reason: str
    pieces: int
    cached: int


@pytest.fixture
def mesh(engines: Engines, model: str) -> Iterator[RoutedEngines]:
    """The shared engines behind a router. Agent `a` has its engine's URL from ``--engine``, `b` from `engine_url`."""
    engines.proxied.flags["a"] += ["--engine", engines.a.url]
    agents = {node.name: node.process for node in engines.replace_agents()}

    router = engines.proxied.cluster.router("r", join=[agents["a"].gossip_address], flags=["--port", "0"])
    url = f"http://{router.ready['proxy_address']}/v1"
    with (
        openai.OpenAI(base_url=url, api_key="none", max_retries=0) as client,
        ControllerClient(router.address) as view,
    ):
        wait_until(lambda: model in _models(client), 20, "the router has heard of the engines")
        yield RoutedEngines(agents, {"a": engines.a, "b": engines.b}, client, model, view)


def _models(client: openai.OpenAI) -> list[str]:
    try:
        return [model.id for model in client.models.list()]
    except openai.InternalServerError:
        return []


def _queues_s(router: ClusterClient) -> dict[str, float]:
    """The queue of each engine whose load the router knows."""
    candidates = router.route(SPACE, [], tokens=1, will_send=False)["candidates"]
    return {candidate["node"]: candidate["queue_s"] for candidate in candidates}


def _wait_for_queues(router: ClusterClient, condition: Callable[[dict[str, float]], bool], what: str) -> None:
    """Wait until requests are routed by queues that meet `condition`.

    A route query reads the loads on demand, but the proxy polls them, so it can learn of a change one poll later.
    """
    wait_until(lambda: condition(_queues_s(router)), 30, what)
    time.sleep(2 * LOAD_FRESH_S)


@contextmanager
def _kept_busy(server: Server) -> Iterator[None]:
    """Keep new prompts queued at `server`, however fast it prefills them."""
    is_over = threading.Event()
    first_tokens = itertools.count(1000)

    def send_prompts() -> None:
        while not is_over.is_set():
            first = next(first_tokens)
            server.ask(range(first, first + 800), max_tokens=1)

    with ThreadPoolExecutor(BUSY_CLIENTS) as pool:
        sending = [pool.submit(send_prompts) for _ in range(BUSY_CLIENTS)]
        try:
            yield
        finally:
            is_over.set()

        for client in sending:
            client.result()


@pytest.mark.changes_servers(1)  # kills an engine
def test_conversation_is_routed_to_its_cache_unless_that_engine_is_busy_or_dead(mesh: RoutedEngines) -> None:
    chunks = lambda name: mesh.servers[name].metric("vllm:kvmesh_saved_chunks_total")  # noqa: E731
    saved_before = {name: chunks(name) for name in "ab"}

    messages: list[dict[str, str]] = [{"role": "system", "content": TEXT}]
    first = mesh.say(messages, "What did he write down?")
    assert first.pieces > 5
    here, there = first.node, "ab".replace(first.node, "")
    wait_until(lambda: chunks(here) >= saved_before[here] + 2, 30, "its prefix is in the mesh")

    _wait_for_queues(mesh.router, lambda queues_s: queues_s == {"a": 0, "b": 0}, "both engines are idle")
    second = mesh.say(messages, "And what had the sea brought?")
    assert (second.node, "to fetch" in second.reason) == (here, False), second
    assert second.cached >= 512

    # With that node busy, the prefix moves.
    with _kept_busy(mesh.servers[here]):
        _wait_for_queues(mesh.router, lambda queues_s: queues_s.get(here, 0) > 1.0, f"{here} is busy")
        third = mesh.say(messages, "Who reads it?")
    assert third.node == there, third
    assert "to fetch" in third.reason
    assert third.cached >= 512

    mesh.servers[there].kill()
    mesh.agents[there].kill()
    fourth = mesh.say(messages, "Good night.")
    assert (fourth.node, fourth.pieces > 1) == (here, True)


def test_agent_distinguishes_engines_in_separate_pid_namespaces(tmp_path):
    container = ["unshare", *["--map-current-user"] * bool(os.getuid()), "--pid", "--fork", "--mount-proc"]
    with Cluster(tmp_path) as cluster, Servers(tmp_path, tiny_model()) as servers:
        agent, started = cluster.agent("a", memory="1GiB"), []
        for number, port in enumerate((free_port(), free_port())):
            flags = ["--served-model-name", f"m{number}", f"alias{number}"]
            how = {"extra": {"engine_url": f"http://127.0.0.1:{port}"}, "flags": flags}
            started.append(servers.start(str(number), agent.socket, port=port, wait=False, wrapper=container, **how))
        with kvmesh.connect(agent.socket) as client:
            names = {"m0", "alias0", "m1", "alias1"}
            wait_until(lambda: set(client.models()) == names, 300, "both engines have reported")
            assert set(client.engine_urls()) == {server.url for server in started}
        assert len(re.findall(r"engine with pid (\d+) has connected", agent.log)) == 2
