"""vLLM's KV cache events: they tell a router which chunks the engine's agent holds, and tell the agent which chunks
are in vLLM's own prefix cache."""

from __future__ import annotations

import json
import os
import re
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import openai
import pytest
import zmq
from zmq.devices import ThreadProxy

from kvmesh.keys import descriptions
from kvmesh.protocol.queries.views import LoadQuery
from tests.support.model import real_model
from tests.support.ports import free_port
from tests.support.waiting import wait_until
from tests.vllm.conftest import Engines
from tests.vllm.servers import PYTHON

Choose = Callable[[list[int]], str]
"""Returns which of the engines a router sends a prompt to, `a` or `b`."""


@pytest.fixture(scope="module")
def block_tokens(engines: Engines) -> str:
    """The engines' block size in tokens."""
    found = re.search(r'cache_config_info\{[^}]*block_size="(\d+)"', engines.a.get("/metrics"))
    assert found
    return found[1]


def _needs(module: str) -> None:
    if subprocess.run([PYTHON, "-c", f"import {module}"], capture_output=True).returncode:
        pytest.skip(f"{module} is not installed beside vLLM: rm .venv/.made/vllm; make test-vllm")


@pytest.fixture
def dynamo(engines: Engines, block_tokens: str) -> Iterator[Choose]:
    """Dynamo's selection service."""
    _needs("dynamo._core")
    script = Path(__file__).with_name("selection.py")
    process = subprocess.Popen(
        [PYTHON, str(script), block_tokens, *engines.events.values()],
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=os.environ | {"DYN_LOG": "error"},
    )  # fmt: skip
    assert process.stdin
    assert process.stdout
    answers = process.stdout

    def answer() -> str:
        return next(line for line in answers if line.startswith(("{", "ready")))

    def choose(prompt: list[int]) -> str:
        print(json.dumps(prompt), file=process.stdin, flush=True)
        return "ab"[json.loads(answer())["worker_id"] - 1]

    assert answer() == "ready\n"
    yield choose
    process.stdin.close()
    process.wait(20)
    process.stdout.close()


@pytest.fixture
def zmq_context() -> Iterator[zmq.Context]:
    """A context for `ThreadProxy`, whose thread ends with it. The default one would last as long as the process."""
    context = zmq.Context()
    yield context
    context.term()


@pytest.fixture
def vllm_router(
    engines: Engines, block_tokens: str, model: str, tmp_path: Path, zmq_context: zmq.Context
) -> Iterator[Choose]:
    """vllm-router, a proxy. It gets requests that the engines reject, so that no cache changes."""
    _needs("vllm_router_rs")
    servers, port = {"a": engines.a, "b": engines.b}, free_port()
    command = [PYTHON, "-m", "vllm_router.launch_router", "--policy", "kv_aware", "--port", str(port)]
    command += ["--prometheus-port", str(free_port()), "--worker-urls", *(server.url for server in servers.values())]
    command += ["--kv-event-model", str(real_model()), "--kv-event-block-size", block_tokens]
    for name, server in servers.items():
        live = f"tcp://127.0.0.1:{free_port()}"  # vllm-router needs TCP, which vLLM would bind on all interfaces
        forwarder = ThreadProxy(zmq.SUB, zmq.PUB)
        forwarder.context_factory = lambda: zmq_context
        forwarder.setsockopt_in(zmq.SUBSCRIBE, b"")
        forwarder.connect_in(engines.events[name])
        forwarder.bind_out(live)
        forwarder.start()
        command += ["--kv-event-source", f"{server.url}={live}"]
        command += ["--kv-event-replay-source", f"{server.url}={engines.replays[name]}"]

    def refused(name: str) -> float:
        return servers[name].metric("http_requests_total", handler="/v1/completions", status="4xx")

    def choose(prompt: list[int]) -> str:
        before, asked = {name: refused(name) for name in servers}, {"model": model, "prompt": prompt}
        with pytest.raises(openai.BadRequestError, match="temperature"):
            client.post("/completions", body=asked | {"temperature": -1}, cast_to=object)
        (chosen,) = [name for name in servers if refused(name) > before[name]]
        return chosen

    def answers() -> bool:
        try:
            return bool(client.models.list().data)
        except (openai.APIConnectionError, openai.APIStatusError):
            return False

    with (
        (tmp_path / "vllm-router.log").open("w") as log,
        subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log) as process,
        openai.OpenAI(base_url=f"http://127.0.0.1:{port}/v1", api_key="none", max_retries=0) as client,
    ):
        try:
            wait_until(answers, 60, "vllm-router answers")
            yield choose
        finally:
            process.terminate()


def chain_of(engines: Engines, node: str, prompt: list[int]) -> list[bytes]:
    """The keys of a prompt in the namespace that the engine of `node` reports."""
    served: dict[str, str] = engines.proxied.nodes[node].mesh._ask(LoadQuery())["serves"]
    return descriptions.namespace_from_json(next(iter(served.values())).encode()).chain(prompt)


def forget(engines: Engines) -> None:
    assert json.load(engines.a.post("/reset_prefix_cache")) == {"success": True}


@pytest.mark.parametrize("router", ["dynamo", "vllm_router"])
def test_router_routes_by_chunks_in_agent_cache(
    router: str, engines: Engines, prompts: Callable[[int], list[int]], request: pytest.FixtureRequest
) -> None:
    choose: Choose = request.getfixturevalue(router)
    agent, kept, lost = engines.proxied.nodes["a"].mesh, prompts(600), prompts(600)

    def goes_to(node: str, prompt: list[int], why: str) -> None:
        def is_chosen() -> bool:
            for engine in (engines.a, engines.b):
                engine.ask(prompts(8), max_tokens=1)  # vLLM publishes events only in a step
            return choose(prompt) == node

        wait_until(is_chosen, 60, why)

    for prompt in (kept, lost):
        engines.a.ask(prompt, max_tokens=1)
    wait_until(engines.a.idle, 60, "the agent has the prompts")
    for prompt in (kept, lost):
        engines.b.ask(prompt[:300], max_tokens=1)
    assert agent.delete(chain_of(engines, "a", lost)) == 2
    goes_to("a", lost, "the engine has more of it")
    forget(engines)
    goes_to("b", lost, "the engine has nothing any more")
    goes_to("a", kept, "but its agent has")
    assert agent.delete(chain_of(engines, "a", kept)) == 2
    goes_to("b", kept, "nor has the agent")


def test_cluster_index_shows_chunks_held_only_on_gpu(engines: Engines, prompts: Callable[[int], list[int]]) -> None:
    prompt = prompts(600)
    a, b = engines.proxied.nodes["a"].mesh, engines.proxied.nodes["b"].mesh
    engines.a.ask(prompt, max_tokens=1)
    chain = chain_of(engines, "a", prompt)
    wait_until(engines.a.idle, 60, "the agent has the prompt")
    wait_until(
        lambda: b.locate(chain)["holders"] == [{"node": "a", "run_chunks": 2, "tier": "gpu"}], 60, "both have it"
    )
    assert a.delete(chain) == 2
    holder = {"node": "a", "run_chunks": 2, "tier": "gpu", "shared_chunks": 0}
    wait_until(lambda: b.locate(chain)["holders"] == [holder], 60, "the engine alone has it")
    assert engines.b.ask(prompt, max_tokens=1).cached == 0
    forget(engines)
    engines.a.ask(prompts(8), max_tokens=1)
    wait_until(lambda: "a" not in [holder["node"] for holder in b.locate(chain)["holders"]], 60, "a has it no more")
