"""Multi-tenant benchmarks at TP 8 with one vLLM ``cache_salt`` per user. `benchmarks.cluster.pooling` runs them.

The agents and the KV connector are real; vLLM is simulated by the tests' `SimulatedVllm`.
"""

from __future__ import annotations

import importlib
import tempfile
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path
from random import Random
from statistics import median
from typing import Any

import kvmesh
from benchmarks.support.agents import Agent, agents, space
from benchmarks.support.figures import Figure
from kvmesh.keys.namespace import salted
from tests.support.ports import free_port
from tests.support.waiting import wait_until

TP = 8
NAMESPACES = 100_000
SALTS = 5000
TURNS = 3
TURN_TOKENS = 16
TOKEN_BYTES = 4096
BATCH = 8
POLLED = ("api/v1/map", "api/v1/nodes", "api/v1/top", "metrics", "api/v1/overview")
POLL_S = 20.0
NEW_SALTS = 200
REQUESTS = 100_000


def tenants(_rounds: int) -> list[Figure]:
    """An agent's CPU time per new ``cache_salt``, and its longest stall under HTTP polling, in a cluster with 100,000
    namespaces (one per salt and TP rank). The agent caches half of the namespaces.

    Also measures how the disk tier's ``provenance`` file grows with the number of labelled requests.
    """
    port = free_port()
    flags = ["--quota-by", "salt"]
    with (
        agents(["alone"], memory="256MiB", flags=flags) as (alone,),
        agents("ab", memory="256MiB", flags=flags, own_flags={"a": ["--http-port", str(port)]}) as pair,
        closing(_engine(alone, TP)) as first,
        closing(_engine(pair[0], TP)) as second,
    ):
        for number in range(NAMESPACES):
            tenant_space = replace(space(4096), shard=(number % TP, TP), tenant=salted("", f"user {number // TP}"))
            pair[number // TP % 2].mesh.put(tenant_space, dict.fromkeys(tenant_space.chain([0] * 16), lambda _: None))

        costs = [(_new_salt_ms(alone, first, user), _new_salt_ms(pair[0], second, user)) for user in range(NEW_SALTS)]
        empty_ms, crowded_ms = map(median, zip(*costs, strict=True))
        stall_ms = _stall_ms(pair[0], port)

    many = _provenance_bytes(REQUESTS)
    few = _provenance_bytes(1000)
    return [
        Figure("agent CPU for a new salt", crowded_ms, "ms", "in an empty cluster", empty_ms, goal_ratio=1 / 1.5),
        Figure("longest stall while polled", stall_ms, "ms", goal=50),
        Figure("provenance, 100,000 requests", many, "bytes", "1,000 requests", few, goal_ratio=0.5),
    ]


def tenant_hits(_rounds: int) -> list[Figure]:
    """The token hit rate of 5,000 interleaved conversations, each with its own ``cache_salt``, at TP 8 and TP 1.

    Their KV cache is twice the total memory of the two agents that serve them.
    """
    return [Figure("hit rate, 5,000 salts, TP 8", _hit_rate(TP), "%", "TP 1", _hit_rate(1), goal_ratio=0.95)]


def _engine(agent: Agent, tp: int) -> Any:
    """A simulated vLLM engine of tensor-parallel size `tp`, connected to `agent`.

    At TP 8, one rank's chunk fills a memory page, so padding does not make cache usage depend on `tp`.
    """
    harness = importlib.import_module("tests.mesh.engines.vllm.simulated_vllm")  # hides this untyped module from mypy
    return harness.SimulatedVllm(
        kvmesh.connect(agent.mesh.socket), tp=tp, heads=TP, head_dim=32, shares=False, blocks=256, deadline_s=10.0
    )


def _new_salt_ms(agent: Agent, engine: Any, number: int) -> float:
    schedule = Path(f"/proc/{agent.pid}/schedstat")
    before_ns = int(schedule.read_text().split()[0])
    engine.ask(range(33), 1, salted("", f"new user {number}"))
    engine.wait_lookups()
    engine.run()
    return (int(schedule.read_text().split()[0]) - before_ns) / 1e6


def _stall_ms(agent: Agent, port: int) -> float:
    def poll() -> None:
        until = time.monotonic() + POLL_S
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        while time.monotonic() < until:
            for path in POLLED:
                with opener.open(f"http://127.0.0.1:{port}/{path}") as response:
                    response.read()

    longest_s = 0.0
    with ThreadPoolExecutor(1) as thread:
        polling = thread.submit(poll)
        while not polling.done():
            began = time.monotonic()
            agent.mesh.changes(())
            longest_s = max(longest_s, time.monotonic() - began)
        polling.result()
    return 1000 * longest_s


def _provenance_bytes(requests: int) -> int:
    with tempfile.TemporaryDirectory() as folder:
        provenance = Path(folder, "kvmesh/provenance")
        with agents("a", memory="4MiB", flags=["--disk", f"{folder}:4MiB"]) as (agent,):
            wait_until(provenance.exists, 60, "the disk is open")

            chains = [space(4096).chain([number] * 256) for number in range(10)]
            for chain in chains:
                agent.mesh.put(space(4096), dict.fromkeys(chain, lambda _: None))
            for number in range(requests):
                agent.mesh.keep(chains[number % 10], None, label=f"customer {number % 10}")
        return provenance.stat().st_size


def _hit_rate(tp: int) -> float:
    users = Random(1).sample([*range(SALTS)] * TURNS, SALTS * TURNS)
    turns = [0] * SALTS
    loaded_tokens = 0
    prompt_tokens = 0

    with ExitStack() as stack:
        pair = stack.enter_context(agents("ab", memory=str(SALTS * TURNS * TURN_TOKENS * TOKEN_BYTES // 4)))
        engines = [stack.enter_context(closing(_engine(agent, tp))) for agent in pair]
        for start in range(0, len(users), BATCH):
            engine = engines[start // BATCH % 2]
            requests = []
            for user in users[start : start + BATCH]:
                turns[user] += 1
                tokens = turns[user] * TURN_TOKENS + 1
                prompt_tokens += tokens
                requests.append(engine.ask([user] * tokens, 1, salted("", f"user {user}")))

            engine.wait_lookups()
            engine.run()
            loaded_tokens += sum(request.loaded_tokens for request in requests)
    return 100 * loaded_tokens / prompt_tokens
