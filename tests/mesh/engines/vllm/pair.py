"""Two `SimulatedVllm` engines, each with a real agent."""

import pytest

from kvmesh.engines.vllm.scheduler import request_lookups
from kvmesh.protocol.handover import Handover
from tests.mesh.engines.vllm.simulated_vllm import SimulatedVllm
from tests.support.waiting import wait_until

PAGE = 4096
"""The bytes that one KV chunk of a `SimulatedVllm` occupies in an agent's memory: one memory page."""


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    monkeypatch.setattr(request_lookups, "ENGINE_LOOKUP_WAIT_S", 5.0)
    monkeypatch.setattr(request_lookups, "ENGINE_LOOKUP_TIMEOUT_S", 10.0)
    monkeypatch.setattr("kvmesh.cost.load_policy.ENGINE_DEADLINE_MIN_S", 10.0)


class Pair:
    """A cluster of two real agents, "a" and "b", each with a `SimulatedVllm` engine."""

    def __init__(self, agents, a=None, b=None, **how):
        """`a`, `b`: the settings of agents "a" and "b". `how`: keyword arguments for both `SimulatedVllm` engines."""
        self.agents = agents
        agents.start("a", **a or {})
        agents.wait_alive(agents.start("b", join=("a",), **b or {}), "a")
        self.a, self.b = (SimulatedVllm(agents.mesh(name), name=name, **how) for name in "ab")
        self.asked = {"a": 0, "b": 0}

    def answer(self, engine, tokens, **more):
        """Run a request on `engine`, and wait until the peer node's cluster index has the saved chunks. Returns the
        request's record, as listed by ``kvmesh explain --last``."""
        engine.ask(tokens, 1, **more)
        engine.run()
        return self.last_row(engine)

    def last_row(self, engine):
        self.asked[engine.name] += 1
        mesh = self.agents.mesh(engine.name)
        wait_until(lambda: len(mesh.last_gets(99)["gets"]) == self.asked[engine.name], 10, "it has one row a request")
        other = self.agents.mesh("b" if engine is self.a else "a")
        wait_until(lambda: self.chunks(other, engine.name) == self.chunks(mesh, engine.name), 10, "the map has it")
        return mesh.last_gets(1)["gets"][0]

    def close(self):
        self.a.close()
        self.b.close()

    @staticmethod
    def chunks(mesh, name):
        return next((node["fingerprint"] for node in mesh.map()["nodes"] if node["name"] == name), None)


@pytest.fixture
def pair(request, agents):
    made = Pair(agents, **getattr(request, "param", {}))
    yield made
    made.close()


def sources(row):
    return {source: tokens for source, tokens in row["prompt_tokens"].items() if tokens}


def hand_over(pair, prompts, **hints):
    """Run disaggregated prefill: send each prompt to the prefill engine `pair.a` and the decode engine `pair.b` at
    once, as ``kvmesh router`` does. Returns the number of tokens that the decode engine loaded for each prompt."""
    handover = Handover(1, node="a", wait_s=20).params()
    requests = [pair.b.ask(prompt, 4, kv_transfer_params=handover | hints) for prompt in prompts]
    for prompt in prompts:
        pair.a.ask(prompt, 1, kv_transfer_params={"do_remote_decode": True} | hints)
    pair.b.step()
    pair.a.run()
    pair.b.run()
    return [request.loaded_tokens for request in requests]
