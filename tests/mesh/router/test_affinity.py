"""Several engines on one host: each has its own load, namespace and GPU cache."""

import random
from dataclasses import replace
from types import SimpleNamespace

import msgspec
import pytest

from kvmesh.agent.usage.engine_loads import EngineLoads, ProcessId
from kvmesh.discovery.journal.index import Run
from kvmesh.keys.descriptions import namespace_to_json
from kvmesh.node.scoring.node_load import NodeLoad
from kvmesh.node.scoring.parameters import DEFAULT, RoutingParameters
from kvmesh.node.scoring.prompt import InferenceRequest
from kvmesh.node.scoring.prompt_router import PromptRouter
from kvmesh.router.decision import EngineSelector
from kvmesh.router.engines.engine import Attempt
from kvmesh.router.engines.pool import EnginePool
from kvmesh.router.statistics import Statistics
from tests.support.chunks import SPACE
from tests.support.engine import occupy


class Host:
    """The engines `a` and `b` of one agent, and a router."""

    def __init__(self, max_wait_s=1000, **engines):
        self.pool = EnginePool(None, ())
        routes = PromptRouter(SimpleNamespace(runs=lambda keys, **_: []))
        self.selector = EngineSelector(self.pool, routes, lambda *_: None, Statistics(), max_wait_s)
        self.report(**engines)

    def report(self, **engines):
        table = EngineLoads()
        for pid, name in enumerate("ab"):
            told = {"queue_tokens": 0, "space": SPACE, **engines.get(name, {})}
            serves = {"m": namespace_to_json(told.pop("space")).decode()}
            table.tell(ProcessId(pid, "id"), 0.0, rate=1000.0, url=name, serves=serves, **told)
        self.pool.update_from_agents({"host": msgspec.json.decode(table.load(0.0, {}).encode(), type=NodeLoad)})

    def select(self, tokens):
        made = self.selector.select(InferenceRequest("m", tokens=tokens, may_disaggregate=True), (), disaggregates=True)
        if hasattr(made, "engine"):
            made.engine.account.gpu.add(made.work.prompt, 1e9)
        return made


def prompt(tokens=600):
    return random.choices(range(1000), k=tokens)


def test_second_turn_is_routed_to_the_engine_that_served_the_first_turn():
    host, system = Host(), prompt(32)
    chats = [system + prompt() for _ in range(8)]
    first = []
    for chat in chats:
        first.append(host.select(chat).engine)
        occupy(first[-1], 1)
    assert {engine.url for engine in first} == {"a", "b"}
    host.report()
    assert [host.select(chat + prompt(30)).engine for chat in chats] == first


@pytest.mark.parametrize(("queue_tokens", "max_wait_s", "stays"), [(1500, 9, True), (5000, 9, False), (1500, 1, False)])
def test_session_affinity_is_dropped_when_the_engine_is_much_busier(queue_tokens, max_wait_s, stays):
    host, chat = Host(max_wait_s), prompt()
    url = host.select(chat).engine.url
    host.report(**{url: {"queue_tokens": queue_tokens}})
    assert (host.select(chat).engine.url == url) == stays


def test_prefill_engine_queue_does_not_count_against_a_decoder_on_the_same_host():
    host = Host(2, a={"role": "prefill", "queue_tokens": 20_000}, b={"role": "decode"})
    assert host.select(prompt(20)).engine.url == "b"


@pytest.mark.parametrize("revision", [SPACE.revision, "older"])
def test_colocated_prefill_and_decode_engines_are_paired_only_if_weights_match(revision):
    host = Host(a={"role": "prefill", "space": replace(SPACE, revision=revision)}, b={"role": "decode"})
    assert (host.select(prompt()).prefill is not None) == (revision == SPACE.revision)


@pytest.mark.parametrize("role", ["decode", "both"])
def test_prefill_queue_over_max_wait_gives_429_unless_the_decoder_can_prefill(role):
    decision = Host(2, a={"role": "prefill", "queue_tokens": 5000}, b={"role": role}).select(prompt())
    if role == "decode":
        assert (decision.status, decision.headers["Retry-After"]) == (429, "3")
    else:
        assert "queues of over 2 s" in decision.reason


def ranks(host, *reports):
    table = EngineLoads(("url",))
    for pid, report in enumerate(reports):
        serves = {"m": namespace_to_json(SPACE).decode()}
        table.tell(ProcessId(pid, "id"), 0.0, queue_tokens=0, rate=1000.0, serves=serves, report=report)
    host.pool._known.clear()
    host.pool.update_from_agents({"host": msgspec.json.decode(text := table.load(0.0, {}).encode(), type=NodeLoad)})
    return text


def test_dp_ranks_are_routed_separately_and_their_reports_are_relayed_verbatim():
    host, chats = Host(), [prompt() for _ in range(30)]
    assert b'{"rank":1,"later field":7}' in ranks(host, b"{}", b'{"rank":1,"later field":7}')
    first = [host.select(chat).engine for chat in chats]
    assert {(engine.name, engine.needs_rank) for engine in first} == {("url", True), ("url#1", True)}
    assert ([host.select(chat + prompt()).engine for chat in chats], len(host.pool.servers())) == (first, 1)


def test_dp_ranks_that_are_not_individually_addressable_share_one_queue_estimate():
    ranks(host := Host(max_wait_s=2), *[b""] * 8)
    for _ in range(8):
        decision = host.select(prompt(1000))
        Attempt(decision.engine, "m", decision.work)
    assert (decision.engine.needs_rank, decision.expected_s < 2) == (False, True)


@pytest.mark.parametrize(("weight", "stays"), [(DEFAULT.gpu_copy_weight, True), (1, False)])
def test_session_stays_on_its_gpu_even_if_another_engine_could_load_it_from_ram(weight, stays):
    """The session's engine has a queue of 1 s. The other engine would load it in 0.5 s, but evict as much."""
    host, chat = Host(), prompt(40 * SPACE.chunk_tokens)
    bus_bytes_per_s = 40 * SPACE.chunk_bytes / 0.5
    index = SimpleNamespace(runs=lambda keys, **_: [Run("host", 40, "ram", 0)])
    routes = PromptRouter(index, RoutingParameters(gpu_copy_weight=weight, bus_bytes_per_s=bus_bytes_per_s))
    host.selector = EngineSelector(host.pool, routes, lambda *_: None, Statistics())

    url = host.select(chat).engine.url
    host.report(**{url: {"queue_tokens": 1000}})

    assert (host.select(chat).engine.url == url) == stays
