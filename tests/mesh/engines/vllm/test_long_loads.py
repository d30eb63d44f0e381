"""Loads of 100,000 tokens at TP 8, with real agents. Chunk counts are realistic, but each chunk is one memory page.

Durations are scaled down, and no test depends on a load being fast.
"""

import threading
import time
from contextlib import ExitStack

import pytest

from kvmesh.agent.fetch.rates import PeerPath, Rates
from kvmesh.cost import load_policy
from kvmesh.engines import rate
from kvmesh.engines.vllm.scheduler import request_lookups
from kvmesh.engines.vllm.worker.load_stream import ENGINE_LOAD_THREADS, LEASED_SHARE, LoadStream
from kvmesh.keys.namespace import Namespace
from tests.support.agents import MIB
from tests.support.long_engine import CHUNK, CHUNK_BYTES, LLAMA_70B, TP, LongEngine, Pace, text
from tests.support.prediction import explained
from tests.support.waiting import wait_until

TOKENS = 100_000
CHUNKS = TOKENS // CHUNK
PROMPT_BYTES = CHUNKS * TP * CHUNK_BYTES
SLOW = Pace(0.01)
"""A prefill so slow that a load is faster even on a busy machine."""


@pytest.fixture(autouse=True)
def _patient(monkeypatch):
    monkeypatch.setattr(request_lookups, "ENGINE_LOOKUP_TIMEOUT_S", 60.0)


class Site:
    """Two agents: "a" holds the prompts, and "b" fetches them."""

    def __init__(self, agents, stack):
        self.agents, self._stack = agents, stack
        self.holder = agents.start("a", memory=96 * MIB)

    def engine(self, name, tokens=TOKENS, **how):
        engine = LongEngine(self.agents.mesh(name).socket, tokens, **{"pace": SLOW} | how)
        self._stack.callback(engine.close)
        return engine

    def reader_of(self, prompts, memory=32 * MIB, writer_tp=TP, **how):
        """Save the prompts at "a", and return an engine at "b" that has measured its prefill throughput."""
        longest = max(map(len, prompts))
        writer = self.engine("a", longest, tp=writer_tp)
        for prompt in prompts:
            writer.answer(prompt)

        self.reader = self.agents.start("b", memory=memory, join=("a",))
        held = self.stats("a")["store"]["chunks"]
        wait_until(lambda: self.stats("b")["discovery"]["map_entries"] >= held, 60, "b knows the chunks")
        engine = self.engine("b", longest, slots=len(prompts), **how)
        engine.answer(text(2 * CHUNK + 1, 99))
        return engine

    def explain(self, engine, prompt):
        return explained(self.agents.mesh("b"), engine, prompt)

    def answer(self, engine, prompt):
        """Run a request at b, and check that `explain` has predicted its hit."""
        predicted = self.explain(engine, prompt)["found"]
        request = engine.answer(prompt)
        assert request.loaded_tokens == predicted * CHUNK
        return request

    def set_link(self, monkeypatch, bytes_per_s):
        """Inject the bandwidth that agent "b" has measured from "a"."""
        monkeypatch.setattr(Rates, "bytes_per_s", lambda *_: bytes_per_s)
        monkeypatch.setattr(Rates, "rtt_s", lambda *_: 0.0)
        rates = self.reader.fetcher.reads.rates
        path = PeerPath("a", "memory")
        self.agents.do(lambda: (rates.began(path, 0.0), rates.ended(path, 0.0)))

    def stats(self, name):
        return self.agents.mesh(name).stats()

    def in_memory(self, engine, prompt):
        """The prefix that b has of all shards, in chunks."""
        chains = [space.chain(prompt) for space in engine.spaces.values()]
        return self.agents.do(lambda: min(map(self.reader.store.prefix_length, chains)))


@pytest.fixture
def site(agents):
    with ExitStack() as stack:
        yield Site(agents, stack)


def after_each_piece(monkeypatch, call):
    copy = LoadStream._copy
    monkeypatch.setattr(LoadStream, "_copy", lambda stream, piece: (copy(stream, piece), call(stream, piece)))


@pytest.mark.long
def test_prompt_twice_the_arena_size_loads_and_its_prefix_stays_cached(site, monkeypatch):
    prompt, blocked = text(TOKENS), []
    engine = site.reader_of([prompt], memory=PROMPT_BYTES // 2)
    store = site.reader.store
    after_each_piece(monkeypatch, lambda *_: blocked.append(store.capacity_bytes - site.agents.do(store.room_bytes)))

    assert site.answer(engine, prompt).loaded_tokens == CHUNKS * CHUNK
    assert 0 < max(blocked) <= LEASED_SHARE * store.capacity_bytes * 1.1
    assert site.stats("b")["fetch"]["landed"] == CHUNKS * TP
    assert site.in_memory(engine, prompt) >= CHUNKS // 3

    wait_until(lambda: site.stats("b")["gets"]["prompt_tokens"]["peer"], 10, "the request is reported")
    assert site.stats("b")["gets"]["prompt_tokens"]["peer"] == CHUNKS * CHUNK


@pytest.mark.long
def test_prompt_that_fits_in_arena_stays_cached_and_is_evicted_suffix_first(site):
    prompt = text(TOKENS)
    engine = site.reader_of([prompt])
    site.answer(engine, prompt)

    assert site.in_memory(engine, prompt) == CHUNKS
    chain = next(iter(engine.spaces.values())).chain(prompt)
    coldest = site.agents.do(lambda: [chunk.key for chunk in site.reader.store.order.victims()])
    assert [key for key in coldest if key in set(chain)] == chain[::-1]


@pytest.mark.long
def test_five_concurrent_loads_interleave_and_complete_with_small_arena(site, monkeypatch):
    prompts, pieces = [text(TOKENS, seed) for seed in range(5)], []
    engine = site.reader_of(prompts, memory=PROMPT_BYTES // 2)
    after_each_piece(monkeypatch, lambda stream, piece: pieces.append((stream, piece.chunks.stop)))
    assert [site.explain(engine, prompt)["found"] for prompt in prompts] == [CHUNKS] * 5
    requests = [engine.ask(prompt, slot=slot) for slot, prompt in enumerate(prompts)]
    wait_until(
        lambda: all(tracker.lookup.done.is_set() for tracker in engine.planner._requests.values()), 60, "all are found"
    )
    engine.run()

    assert [request.loaded_tokens for request in requests] == [CHUNKS * CHUNK] * 5
    first_end = next(index for index, (_, end) in enumerate(pieces) if end == CHUNKS)
    worker = pieces[first_end][0]._rank
    assert len({stream for stream, _ in pieces[:first_end] if stream._rank == worker}) == 5 > ENGINE_LOAD_THREADS


@pytest.mark.long
def test_load_completes_when_arena_is_almost_entirely_pinned(site):
    prompt = text(20_000)
    engine = site.reader_of([prompt], memory=4 * MIB)
    space = Namespace(model="other", revision="1", dtype="uint8", layers=8, kv_heads=1, head_dim=1)
    pinned = dict.fromkeys(space.chain(range(1000 * space.chunk_tokens)), lambda _: None)
    assert site.agents.mesh("b").put(space, pinned, pin=True).stored == 1000

    assert site.answer(engine, prompt).loaded_tokens == len(prompt) // CHUNK * CHUNK


@pytest.mark.long
@pytest.mark.parametrize("pace", [SLOW, None], ids=["measured", "no prefill was measured"])
def test_load_that_makes_progress_may_run_longer_than_stall_timeout(site, monkeypatch, pace):
    prompt = text(TOKENS)
    monkeypatch.setattr(load_policy, "ENGINE_STALL_S_MAX", 2.0)
    monkeypatch.setattr(load_policy, "ENGINE_FIRST_DEADLINE_S", 2.0)
    monkeypatch.setattr(load_policy, "FIRST_TOKENS_PER_S", 100.0)
    monkeypatch.setattr(rate.PrefillRate, "assume", lambda *_: None)
    engine = site.reader_of([prompt], pace=pace)
    after_each_piece(monkeypatch, lambda *_: time.sleep(0.5))

    assert site.answer(engine, prompt).loaded_tokens == CHUNKS * CHUNK


@pytest.mark.long
def test_configured_deadline_truncates_load_to_prefix_common_to_all_shards(site, monkeypatch):
    prompt, everybody = text(TOKENS), threading.Barrier(TP)
    engine = site.reader_of([prompt], deadline_s=60.0)

    def pass_the_deadline(stream, piece):
        if piece.chunks.start == 0:
            everybody.wait(60)
            stream.began_at -= 60

    after_each_piece(monkeypatch, pass_the_deadline)
    monkeypatch.setattr(
        "kvmesh.engines.vllm.scheduler.lookup.lookups._prefetch", lambda *_: None
    )  # only the load fetches
    assert site.explain(engine, prompt)["deadline_s"] == 60
    request = engine.answer(prompt)
    assert request.loaded_tokens == 128 * CHUNK  # the second piece was already in flight
    assert site.stats("b")["fetch"]["landed"] == 128 * TP


@pytest.mark.long
def test_slow_load_is_accepted_once_long_prefill_cost_is_measured(site, monkeypatch):
    prompt, scale = text(250_000), 100
    engine = site.reader_of([prompt], 64 * MIB, pace=Pace(*(scale * cost_s for cost_s in LLAMA_70B)), step_tokens=2048)
    load_s = 18 * scale  # the prompt's prefill takes 29 s, but 10 s at the throughput of a short prompt
    site.set_link(monkeypatch, len(prompt) / CHUNK * TP * CHUNK_BYTES / load_s)

    assert site.explain(engine, prompt)["found"] == 0
    refused = engine.ask(prompt)
    engine.run(until=lambda: refused.num_computed_tokens >= 20_000)
    assert (refused.loaded_tokens, refused.state) == (0, "running")
    engine.requests.clear()
    engine.planner.request_finished(refused, [refused.blocks])
    engine.run()

    assert site.answer(engine, prompt).hit > 0.99


@pytest.mark.long
@pytest.mark.parametrize(("tp", "load_s", "prefill_s", "chunks"), [(1, 420, 2000, CHUNKS), (8, 1000, 700, 0)])
def test_explain_prices_all_shards_against_the_prefill(site, monkeypatch, tp, load_s, prefill_s, chunks):
    """Llama 8B and 70B behind 25 Gbit/s, a hundred times slower."""
    prompt = text(TOKENS)
    engine = site.reader_of([prompt], writer_tp=tp, tp=tp, pace=Pace(prefill_s / TOKENS))
    site.set_link(monkeypatch, CHUNKS * tp * CHUNK_BYTES / load_s)

    by_chunk = site.explain(engine, prompt)["by_chunk"]
    assert sum(chunk["fetch_s"] for chunk in by_chunk) == pytest.approx(load_s, rel=0.02)
    assert by_chunk[-1]["reason"] == (None if chunks else "slower_than_computing")
    assert site.answer(engine, prompt).loaded_tokens == chunks * CHUNK


@pytest.mark.long
def test_explain_names_the_reason_of_the_shard_that_ends_the_hit(site):
    prompt = text(20_000)
    engine = site.reader_of([prompt])
    lost = engine.spaces[0, 5].chain(prompt)[30:]
    site.agents.mesh("a").delete(lost)
    site.agents.wait_for(lambda: site.reader.node.discovery.map.departure(lost[0]))

    assert site.explain(engine, prompt)["by_chunk"][30]["reason"] == "evicted"
    assert site.answer(engine, prompt).loaded_tokens == 30 * CHUNK


def test_explain_ends_the_hit_at_a_configured_deadline(site, monkeypatch):
    prompt = text(20_000)
    engine = site.reader_of([prompt], deadline_s=50.5)
    site.set_link(monkeypatch, TP * CHUNK_BYTES)

    response = site.explain(engine, prompt)
    assert (response["found"], response["by_chunk"][50]["reason"]) == (50, "deadline")


def test_engine_begins_no_load_on_a_link_that_was_slow_a_minute_ago_and_explain_says_so(site):
    prompt = text(100 * CHUNK + 1)
    engine = site.reader_of([prompt], pace=Pace(1 / CHUNK))
    rates = site.reader.fetcher.reads.rates
    site.agents.do(lambda: rates.confirm(PeerPath("a", "memory"), TP * CHUNK_BYTES / 3, time.monotonic() - 60))

    response = site.explain(engine, prompt)
    assert (response["found"], response["by_chunk"][0]["reason"]) == (0, "slower_than_computing")
    assert (engine.answer(prompt).hit, engine.counts["loads"]) == (0, 0)


def test_scheduler_measures_and_reports_prefill_cost(site):
    pace = Pace(*(1000 * cost_s for cost_s in LLAMA_70B))
    engine = site.engine("a", pace=pace, step_tokens=2048)
    engine.answer(text(30_000))
    assert engine.planner._rate.cost.seconds(0, 1_000_000) == pytest.approx(pace.seconds(0, 1_000_000), rel=0.1)

    def reported_s():
        cost = site.agents.do(lambda: site.holder.engines.load(time.monotonic(), {}).prefill_cost())
        return cost and cost.seconds(0, 1_000_000)

    wait_until(lambda: reported_s() == pytest.approx(pace.seconds(0, 1_000_000), rel=0.1), 10, "the agent has it")


@pytest.mark.long
def test_follow_up_turn_hashes_and_saves_only_its_new_tokens(site, monkeypatch):
    prompt, hashed, extend = text(TOKENS + 2000), [], Namespace.extend
    engine = site.engine("a", len(prompt), pace=LLAMA_70B)
    engine.answer(prompt[:TOKENS])
    engine.counts.clear()

    monkeypatch.setattr(Namespace, "extend", lambda *given: hashed.append(len(given[2])) or extend(*given))
    request = engine.ask(prompt, gpu_tokens=TOKENS)
    wait_until(engine.planner._requests[request.request_id].lookup.done.is_set, 60, "it is found")
    time.sleep(0.05)  # the lookup of a short prompt would be stale by then
    engine.run()

    assert sum(hashed) < TP * 10_000
    assert (engine.counts["saved_chunks"], engine.counts["known_chunks"]) == (TP * (len(prompt) // CHUNK - CHUNKS), 0)
    assert engine.counts["plan_bytes"] < 20_000
