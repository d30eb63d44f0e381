"""The fetch-or-recompute cost model of an engine whose workers fetch concurrently over one link, with real agents.

A 70B model at TP 8 has 10 MiB per chunk per worker, and prefills 20,000 tokens/s. These tests scale sizes and
bandwidths down by the same factor, and inject the bandwidth into the agent, so no result depends on timing.
"""

import dataclasses
import threading
from collections import Counter
from dataclasses import replace
from functools import partial
from random import Random
from types import SimpleNamespace

import msgspec
import pytest
import torch

from kvmesh.agent.fetch.rates import PeerPath, Rates
from kvmesh.cli.explain import predict
from kvmesh.cli.flags.prompts import TokenizedPrompt
from kvmesh.discovery.journal.index import Run
from kvmesh.engines.link import AgentLink, connect_to
from kvmesh.engines.rate import PrefillRate
from kvmesh.engines.vllm.messages import HeadSlice, SaveJob, WorkerCacheSpec
from kvmesh.engines.vllm.scheduler.lookup.lookups import LookupClient
from kvmesh.engines.vllm.scheduler.lookup.prefix_lookup import PrefixLookup
from kvmesh.engines.vllm.scheduler.spaces import CacheSpaces
from kvmesh.engines.vllm.scheduler.step_timer import StepTimer
from kvmesh.engines.vllm.sharding import space_of
from kvmesh.engines.vllm.worker.paged_cache import PagedCache
from kvmesh.engines.vllm.worker.worker import MeshConnectorWorker
from kvmesh.keys.namespace_set import NamespaceSet
from kvmesh.node.scoring.node_load import NodeLoad
from kvmesh.node.scoring.node_selector import NodeSelector
from kvmesh.node.scoring.prompt import InferenceRequest
from kvmesh.node.scoring.route import prompt_maker
from kvmesh.node.scoring.score import Candidate
from kvmesh.protocol.engine_report import EngineReport, LoadTerms
from kvmesh.protocol.queries.views import LoadQuery
from tests.mesh.engines.vllm.fixtures import fake_mesh, start, text

__all__ = ["fake_mesh", "start"]

TP, CHUNKS, SCALE = 8, 8, 2560
TOKENS = list(range(256 * CHUNKS))
CACHES = {(0, rank): WorkerCacheSpec(rank, (rank, TP), (0, 1), 1, 1, 8, 256, 16, "uint8", "x") for rank in range(TP)}


class Hosts:
    """The agents of a test. The engine's scheduler is connected to agent "a"."""

    def __init__(self, agents, monkeypatch):
        self.agents, self.gbit_per_s, self.nodes = agents, 10, {}
        monkeypatch.setattr(Rates, "bytes_per_s", lambda *_: self.gbit_per_s * 1e9 / 8 / SCALE)
        monkeypatch.setattr(Rates, "rtt_s", lambda *_: 0.0)
        agents.start("b")
        agents.start("c", join=("b",))
        self.agent = agents.start("a", join=("b", "c"))
        agents.wait_alive(self.agent, "b", "c")
        self.rates = self.agent.fetcher.reads.rates
        for path in (PeerPath("b", "memory"), PeerPath("c", "memory")):
            agents.do(lambda path=path: (self.rates.began(path, 0.0), self.rates.ended(path, 0.0)))

    def prompt(self, caches, *, is_local=True):
        """The prompt as a router sees it, after the engine's report has passed through the agent."""
        spaces = CacheSpaces(caches, model="m", revision="r", tenant="", chunk_tokens=256)
        mesh, whole = self.agents.mesh("a"), NamespaceSet(spaces.namespace_set().groups, is_local)
        mesh.tell_load(0, 1.0, serves=spaces.served(["m"]), namespaces=whole)
        load = msgspec.json.decode(msgspec.json.encode(mesh._ask(LoadQuery())), type=NodeLoad)
        return prompt_maker(InferenceRequest("m", tokens=TOKENS), len(TOKENS))(load)

    def put(self, node, ranks, caches=CACHES, chunks=slice(None)):
        mesh = self.agents.mesh(node)
        for cache in [cache for cache in caches.values() if cache.rank in ranks]:
            space = space_of(cache, "m", "r", "", 256)
            keys = space.chain(TOKENS)[chunks]
            mesh.put(space, dict.fromkeys(keys, lambda _: None))
            runs = self.agent.node.discovery.map.runs
            self.agents.wait_for(
                lambda keys=keys, runs=runs: (node, len(keys)) in [(r.node, r.run_chunks) for r in runs(keys)]
            )

    def offered(self, caches=CACHES, tokens_per_s=20_000, waiting=0):
        link = AgentLink(connect_to(self.agents.directory / "a.sock"))
        client = LookupClient(link, caches)
        client.nodes |= self.nodes
        spaces = {which: space_of(cache, "m", "r", "", 256) for which, cache in caches.items()}
        rate = PrefillRate(tokens_per_s)
        rate.waiting_requests = waiting
        lookup = PrefixLookup(TOKENS, (), lambda: spaces, rate, None, 0.0)
        client.submit(lookup)
        assert lookup.done.wait(10)
        client.close()
        link.close()
        assert self.explain(caches, tokens_per_s, waiting)["found"] == lookup.loadable_chunks
        return lookup.loadable_chunks

    def explain(self, caches=CACHES, tokens_per_s=20_000, waiting=0, deadline_s=None):
        spaces = CacheSpaces(caches, model="m", revision="r", tenant="", chunk_tokens=256)
        served = spaces.served(["m"])
        hosts = tuple((self.nodes.get(rank, "a"), 1) for rank in sorted({rank for _, rank in caches}))
        terms = LoadTerms(tokens_per_s, waiting_requests=waiting, stages=caches[0, 0].stage[1], hosts=hosts)

        mesh = self.agents.mesh("a")
        report = EngineReport(load_terms=terms)
        mesh.tell_load(0, tokens_per_s, serves=served, namespaces=spaces.namespace_set(), report=report)
        return predict(mesh, TokenizedPrompt(served["m"], TOKENS, "the prompt", ""), deadline_s)


@pytest.fixture
def hosts(agents, monkeypatch):
    return Hosts(agents, monkeypatch)


@pytest.mark.parametrize(("gbit_per_s", "chunks"), [(10, 0), (60, 0), (70, CHUNKS), (400, CHUNKS)])
def test_fetch_cost_includes_the_shards_of_all_workers(hosts, gbit_per_s, chunks):
    """Fetching all shards of a chunk takes 0.8 of its prefill time at 65.5 Gbit/s; a single shard needs 8.2 Gbit/s."""
    hosts.gbit_per_s = gbit_per_s
    hosts.put("b", range(TP))
    assert hosts.offered() == chunks


@pytest.mark.parametrize(
    ("gbit_per_s", "waiting", "chunks"), [(40, 1, 0), (40, 2, CHUNKS), (20, 2, 0), (20, 4, CHUNKS), (15, 99, 0)]
)
def test_slow_load_is_accepted_when_other_requests_are_queued_for_prefill(hosts, gbit_per_s, waiting, chunks):
    hosts.gbit_per_s = gbit_per_s
    hosts.put("b", range(TP))
    assert hosts.offered(waiting=waiting) == chunks


def test_load_deadline_grows_with_queue_length_unless_configured(start):
    engine = start(budget=0)
    engine.planner._rate.tokens_per_s = 1000
    requests = [engine.ask(text(20, seed)) for seed in range(3)]
    assert engine.planner._rate.load_deadline_s(1000) == 3
    for request in requests:
        engine.abort(request)
    engine.step()
    assert engine.planner._rate.load_deadline_s(1000) == 1
    fixed = PrefillRate(1000, deadline_s=0.5)
    fixed.waiting_requests = 3
    assert fixed.load_deadline_s(1000) == 0.5


@pytest.mark.parametrize(("writer", "reader"), [(8, 2), (2, 8)])
@pytest.mark.parametrize(("gbit_per_s", "reason"), [(60, "slower_than_computing"), (70, None)])
def test_chunks_of_another_tensor_parallel_size_are_priced_alike(hosts, writer, reader, gbit_per_s, reason):
    def caches(tp):
        return {(0, rank): replace(CACHES[0, rank], shard=(rank, tp), heads=TP // tp) for rank in range(tp)}

    hosts.gbit_per_s = gbit_per_s
    hosts.put("b", range(writer), caches(writer))
    assert hosts.offered(caches(reader)) == (0 if reason else CHUNKS)
    assert hosts.explain(caches(reader))["by_chunk"][0]["reason"] == reason


def test_explain_with_a_deadline_simulates_one_get_of_one_shard(hosts):
    hosts.put("b", [0])
    assert [hosts.explain(deadline_s=seconds)["found"] for seconds in (None, 0.01, 0.5)] == [0, 2, CHUNKS]


def test_local_shards_add_no_fetch_cost(hosts):
    hosts.put("b", range(TP))
    hosts.put("a", range(1, TP))
    assert hosts.offered() == CHUNKS


def test_the_local_part_of_a_prefix_is_loaded_if_the_rest_is_too_slow(hosts):
    hosts.put("b", range(TP))
    hosts.put("a", range(TP), chunks=slice(3))
    assert hosts.offered() == 3


def test_sliding_window_fetch_cost_counts_only_needed_chunks(hosts):
    full = dataclasses.replace(CACHES[0, 0], shard=(0, 1))
    caches = {(0, 0): full, (1, 0): dataclasses.replace(full, kind=1, layers=5, reach=255, layout="window")}
    hosts.put("b", [0], caches)
    assert hosts.offered(caches) == 0, "13 chunks of one layer in the time of 9.8"
    hosts.gbit_per_s = 14
    assert hosts.offered(caches) == CHUNKS


@pytest.mark.parametrize(("holder", "chunks"), [("b", CHUNKS), ("a", 0), ("c", 0)])
def test_multi_host_fetch_cost_counts_shards_missing_from_each_workers_local_agent(hosts, holder, chunks):
    hosts.nodes = {rank: "a" if rank < 4 else "b" for rank in range(TP)}
    hosts.put("a", range(4))
    hosts.put(holder, range(4, TP))
    assert hosts.offered() == chunks


@pytest.mark.parametrize(("gbit_per_s", "saved"), [(10, CHUNKS), (400, 0)])
def test_worker_skips_saving_peer_held_chunks_only_if_fetching_beats_prefill(hosts, gbit_per_s, saved):
    hosts.gbit_per_s = gbit_per_s
    hosts.put("b", [0])
    cache, space = (
        PagedCache([torch.zeros(200, 1, 16, 16, dtype=torch.uint8)], 200),
        space_of(CACHES[0, 0], "m", "r", "", 256),
    )
    worker = MeshConnectorWorker(AgentLink(connect_to(hosts.agents.directory / "a.sock")), {0: cache}, 0)
    slices = dict.fromkeys(range(TP), HeadSlice(space, space.chain(TOKENS), None, (0, 1)))
    counts = Counter()
    worker._put(SaveJob(0, 0, slices, [range(1, 129)], 1.0, 20_000), threading.Event(), counts)
    worker.close()
    assert counts["saved_chunks"] == saved


def test_each_worker_reports_its_agents_node_name_to_the_scheduler(start):
    engine = start(tp=2)
    engine.answer(text(20))
    assert engine.lookups.nodes == {0: "fake_mesh", 1: "fake_mesh"}


# --- the prefill rate ------------------------------------------------------------------------------------------------
def test_large_decode_batches_do_not_lower_the_measured_prefill_rate():
    rate, now = PrefillRate(), 0.0
    timer = StepTimer(rate)
    for step in range(1, 200):
        tokens, seconds = (2144, 2144 / 20_000) if step % 50 == 1 else (96, 0.025)
        request = SimpleNamespace(num_computed_tokens=0, num_in_flight_tokens=0, num_preemptions=0)
        timer.planned(request, tokens, now, decoded=96)
        request.num_computed_tokens = request.num_in_flight_tokens = 1
        timer.processed(now := now + 0.01)  # the output of the step before, as under asynchronous scheduling
        request.num_in_flight_tokens = 0
        timer.processed(now := now + seconds)
        assert rate.tokens_per_s == pytest.approx(20_000)


def test_scheduler_times_prefill_steps_but_not_decode_steps(start, monkeypatch):
    timed = []
    monkeypatch.setattr(PrefillRate, "observe", lambda _, tokens, *more: timed.append(tokens))
    engine = start(blocks=400)
    for seed in range(70):
        engine.ask(text(3, seed), 5)
    engine.wait_lookups()
    engine.run()
    assert timed == [210]


STAGES = {(0, rank): replace(CACHES[0, rank], shard=(rank % 4, 4), stage=(rank // 4, 2)) for rank in range(TP)}
REPLICAS = {which: replace(cache, shard=(0, 1)) for which, cache in CACHES.items()}
WINDOWED = CACHES | {(1, spec.rank): replace(spec, kind=1, layout="window", reach=300) for spec in CACHES.values()}


@pytest.mark.parametrize("caches", [CACHES, STAGES])
@pytest.mark.parametrize(("gbit_per_s", "chunks"), [(120, 0), (140, CHUNKS)])
def test_in_flight_load_halves_the_estimated_bandwidth_for_the_next_load(hosts, caches, gbit_per_s, chunks):
    hosts.gbit_per_s = gbit_per_s
    hosts.put("b", range(TP), caches)
    hosts.agents.do(lambda: [hosts.rates.began(PeerPath("b", "memory"), 0.0) for _ in range(TP)])
    assert hosts.offered(caches) == chunks


@pytest.mark.parametrize("caches", [CACHES, STAGES, REPLICAS, WINDOWED])
def test_router_and_engine_estimate_the_same_fetch_time(hosts, caches, monkeypatch):
    priced = []
    monkeypatch.setattr(
        "kvmesh.cost.load_policy.chunks_worth_loading", lambda s, *_, **__: priced.append(s[-1]) or CHUNKS
    )
    hosts.put("b", range(TP), caches)
    hosts.offered(caches, tokens_per_s=1)
    prompt = hosts.prompt(caches)
    candidate = Candidate("a", 0, 1.0, {"b": hosts.rates.bytes_per_s()})
    [cost] = NodeSelector(Random(0)).costs(prompt, [candidate], [Run("b", CHUNKS, "ram", 0)])
    [routed] = hosts.agents.mesh("a").route(prompt.space, prompt.keys, nodes=["a"])["candidates"]
    assert [cost.fetch_s, routed["fetch_s"]] == pytest.approx(priced, rel=0.02)


@pytest.mark.parametrize(
    ("caches", "ranks", "gbit_per_s", "chunks"),
    [
        (CACHES, TP, 70, 64),
        (CACHES, TP, 60, 0),
        (CACHES, TP - 1, 400, 0),
        (STAGES, TP, 70, 64),
        (WINDOWED, TP, 400, 80),
    ],
)
def test_all_shards_are_prefetched_or_none(hosts, caches, ranks, gbit_per_s, chunks):
    hosts.gbit_per_s = gbit_per_s
    hosts.put("b", range(ranks), caches)
    assert (
        hosts.agents.do(partial(hosts.agent.fetcher.prefetch_set, hosts.prompt(caches).chains(), 10, 20_000)) == chunks
    )
    assert not hosts.prompt(caches, is_local=False).chains()
