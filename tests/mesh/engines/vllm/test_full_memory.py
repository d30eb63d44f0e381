"""Which chunks a full agent keeps, case by case, with the real connector. `tests/steady` uses random traffic."""

import contextlib
import logging

import pytest

from kvmesh.agent.store.duplicates import READ_PAUSE_S
from kvmesh.base import limits_reached
from kvmesh.engines.vllm.scheduler import refresher
from kvmesh.engines.vllm.scheduler.lookup.lookups import QUEUE_HEAD_REQUESTS
from kvmesh.keys.namespace import ROOT_KEY
from tests.mesh.engines.vllm.pair import patient
from tests.steady.hosts import PromptKeys, watch_reports
from tests.support.long_engine import CHUNK, Layers, LongEngine, text
from tests.support.waiting import wait_until

__all__ = ["patient"]

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]  # dozens of turns

SIZE = 65_536
PLAIN = [Layers(SIZE)]
HYBRID = [Layers(SIZE), Layers(2 * SIZE, 1023)]


def chunks(count, seed):
    return text(int(count * CHUNK), seed)


class Host:
    def __init__(self, agents, name, memory_chunks, kinds, **settings):
        self.agents = agents
        self.agent = agents.start(name, memory=memory_chunks * SIZE, **settings)
        self.mesh = agents.mesh(name)
        self.engine = LongEngine(self.mesh.socket, 200 * CHUNK, tp=1, kinds=kinds, tails=True, deadline_s=30)
        self.engine.idle_step_s = 0.001
        self._unsent = watch_reports(self.engine)

    def run(self, request, gpu_tokens=0):
        self.engine.dequeue(request, gpu_tokens)
        self.engine.run()
        wait_until(lambda: not self._unsent and not self.agent.fetcher.flights, 10, "the agent has all reports")
        return request

    def answer(self, prompt, gpu_tokens=0, response=(1,), **hint):
        return self.run(self.engine.enqueue(prompt, response=response, hint=hint), gpu_tokens)

    def converse(self, history, turns, **hint):
        """Run `turns` turns, and return the history. Every other response is dropped from it."""
        for turn in range(turns):
            prompt = history + chunks(3.3, len(history))
            request = self.answer(prompt, response=chunks(1.4, turn), **hint)
            history = request.all_token_ids if turn % 2 else prompt
        return history

    def keys(self, tokens, kind=0):
        return PromptKeys(self.engine, "", tokens).chains[kind, 0]

    def held(self, tokens, kind=0, store=None):
        """The positions, from 1, of the chunks of `tokens` that the agent has for one kind of layers."""
        keys = self.keys(tokens, kind)
        get = (store or self.agent.store).get
        return self.agents.do(lambda: [end for end, key in enumerate(keys, 1) if get(key)])

    def learn_of(self, other):
        def seq_at(host):
            return {node.name: node.seq for node in host.agent.node.discovery.map.summary().nodes}.get(other.mesh.node)

        self.agents.wait_for(lambda: seq_at(self) == seq_at(other))

    def wait_for_lookups(self):
        for tracker in self.engine.planner._requests.values():
            assert (tracker.newer or tracker.lookup).done.wait(10)


@pytest.fixture
def start(agents):
    with contextlib.ExitStack() as stack:

        def new(name="a", memory_chunks=180, kinds=PLAIN, **settings):
            host = Host(agents, name, memory_chunks, kinds, **settings)
            stack.callback(host.engine.close)
            return host

        yield new


# --- short branches --------------------------------------------------------------------------------------------------
@pytest.mark.long
def test_tails_cost_live_conversations_no_chunk(start):
    a = start(memory_chunks=400)
    histories = [chunks(20, seed) for seed in range(4)]
    for turn in range(100):
        history = histories[turn % 4]
        request = a.answer(history + text(130 + turn * 37 % 256, 100 + turn))
        assert turn < 4 or request.loaded_tokens >= len(history) - 16

        histories[turn % 4] = request.all_token_ids
        if turn % 4 == 3:
            a.answer(chunks(30, 1000 + turn))
    assert a.mesh.stats()["store"]["evicted"] > 300


@pytest.mark.long
@pytest.mark.parametrize("hint", [{}, {"keep_s": 600}], ids=["plain", "retained"])
@pytest.mark.parametrize("end", ["moved", "finished"])
def test_abandoned_conversation_goes_first_with_its_tails_and_dropped_responses(start, agents, end, hint):
    a, b = start(), start("b", join=("a",))
    a.answer(paused := chunks(80, 1))
    history = a.converse(chunks(60, 2), 5, **hint)

    if end == "moved":
        b.learn_of(a)
        assert b.answer(history + chunks(2, 3)).loaded_tokens >= 79 * CHUNK
        a.learn_of(b)
        agents.advance(READ_PAUSE_S)
    else:
        a.answer(history + chunks(2, 3), keep_s=0)
    a.answer(chunks(90, 4))

    assert len(a.held(paused)) == 80


@pytest.mark.long
@pytest.mark.parametrize("end", ["moved", "finished"])
def test_short_conversation_under_a_shared_prompt_is_no_short_branch(start, agents, end):
    a, b = start(), start("b", join=("a",))
    a.answer(chunks(90, 1))
    document = chunks(70, 2)
    a.answer(other := document + chunks(2.5, 3))

    if end == "moved":
        b.learn_of(a)
        assert b.answer(document + chunks(2, 4)).loaded_tokens
        a.learn_of(b)
        agents.advance(READ_PAUSE_S)
    else:
        a.answer(document + chunks(2, 4), keep_s=0)
    a.answer(chunks(80, 5))

    assert len(a.held(other)) == 72


# --- queues ----------------------------------------------------------------------------------------------------------
@pytest.mark.long
@pytest.mark.parametrize("ahead", [0, QUEUE_HEAD_REQUESTS])
def test_queued_request_keeps_its_prefix_while_memory_turns_over(start, agents, ahead):
    a = start()
    a.answer(history := chunks(80, 1))
    a.answer(chunks(80, 2))
    for seed in range(ahead):
        a.engine.enqueue(chunks(2, 100 + seed))
    turn = a.engine.enqueue(history + chunks(2, 3))

    for seed in range(4, 8):
        a.wait_for_lookups()
        a.answer(chunks(80, seed))
        a.wait_for_lookups()
        agents.advance(refresher.QUEUE_REST_INTERVAL_S)
        a.engine.step()

    assert a.run(turn).loaded_tokens == 80 * CHUNK


def test_plain_lookup_is_no_use(start):
    a = start()
    a.answer(old := chunks(90, 1))
    a.answer(chunks(90, 2))

    assert a.mesh.lookup(a.engine.spaces[0, 0], a.keys(old), each=True, shards=1).chunks == 90
    a.answer(chunks(90, 3))

    assert not a.held(old)


# --- the engine's own cache ------------------------------------------------------------------------------------------
@pytest.mark.long
def test_turns_save_about_what_they_compute_if_the_gpu_caches_more_than_the_agent(start, agents, caplog):
    a = start(memory_chunks=256)
    histories = [a.answer(chunks(128, seed)).all_token_ids for seed in range(6)]
    reached = limits_reached.counts["resaves"]
    a.engine.counts.clear()

    for turn in range(36):
        history = histories[turn % 6]
        histories[turn % 6] = a.answer(history + chunks(4, 100 + turn), len(history) - 1).all_token_ids

    assert a.engine.counts["saved_bytes"] / SIZE <= 1.25 * 36 * 4
    assert limits_reached.counts["resaves"] > reached
    assert "memory_small" in [problem["cause"] for problem in a.mesh.problems()]
    (warning,) = [record for record in caplog.records if "is larger than the memory" in record.message]
    assert (warning.levelno, "--memory 1GiB" in warning.message) == (logging.WARNING, True)

    a.answer(histories[1], len(histories[1]) - 2, keep_s=60)
    assert len(a.held(histories[1])) == 152, "retention is exempt"

    document = chunks(40, 7)
    together = [a.engine.enqueue(document + chunks(2, seed)) for seed in (8, 9)]
    a.wait_for_lookups()
    a.engine.planner._request_lookups._refresher._lookups_per_s = -1e9  # the second request's lookup is never refreshed
    a.run(together[0])
    assert len(a.held(a.run(together[1], len(document)).all_token_ids)) == 42, "their common prefix is not lost"


def test_agent_that_restarts_empty_is_refilled_from_the_engines_cache(start, agents, caplog):
    a = start(memory_chunks=500)
    histories = [a.answer(chunks(100, seed)).all_token_ids for seed in range(4)]

    agents.stop("a")
    a.agent = agents.start("a", memory=500 * SIZE)
    agents.advance(5)
    for history in histories:
        a.answer(history + chunks(1, 9), len(history) - 1)

    assert [len(a.held(history)) for history in histories] == [100] * 4
    assert "is larger than the memory" not in caplog.text


def test_history_follows_its_conversation_to_an_engine_that_still_caches_it(start):
    a, b = start(), start("b", join=("a",))
    b.answer(history := chunks(60, 1))
    a.learn_of(b)

    a.answer(history + chunks(2, 2), gpu_tokens=len(history))

    assert len(a.held(history)) == 60


def test_request_links_the_transient_pieces_of_its_load_on_disk(start, agents, tmp_path):
    a = start()
    a.answer(prompt := chunks(120.01, 1))
    b = start("b", 140, join=("a",), disks=(f"{tmp_path}:16MiB",), disk_write="all")
    b.learn_of(a)

    for _ in range(2):
        assert b.answer(prompt).loaded_tokens == 120 * CHUNK
        agents.wait_for(lambda: not b.agent.disk.offloader.unwritten)

    keys = b.keys(prompt)
    assert agents.do(lambda: [b.agent.disk.get(key).parent for key in keys]) == [ROOT_KEY, *keys[:-1]]


# --- checkpoints -----------------------------------------------------------------------------------------------------
@pytest.mark.long
def test_superseded_checkpoints_are_not_retained(start, agents):
    a = start("a", 1000, HYBRID)
    history = a.converse(chunks(20, 1), 12, keep_s=600)
    periodic = [21, 22, 23, 24, 45, 46, 47, 48]
    assert len([end for end in a.held(history, 1) if end < 55]) > 30

    kept = agents.do(lambda: {chunk.key for chunk in a.agent.store.kept.chunks})
    assert [end for end, key in enumerate(a.keys(history, 1)[:55], 1) if key in kept] == periodic
    assert a.mesh.stats()["store"]["kept_bytes"] < (68 + 2 * (8 + 10) + 6) * SIZE


@pytest.mark.usefixtures("without_free_space")
def test_disk_gets_the_checkpoint_that_a_turn_uses_and_none_that_it_supersedes(start, agents, tmp_path):
    a = start("a", 1000, HYBRID, disks=(f"{tmp_path}:32MiB",))
    history = a.answer(chunks(34.5, 1), response=chunks(8, 2)).all_token_ids

    a.answer(history + chunks(1, 3))
    agents.wait_for(lambda: not a.agent.disk.offloader.unwritten)
    assert a.held(history, 1, a.agent.disk) == [21, 22, 23, 24, 39, 40, 41, 42]

    agents.run(a.agent.disk.save_memory(10))
    assert 34 in set(a.held(history, 1)) - set(a.held(history, 1, a.agent.disk))


@pytest.mark.long
@pytest.mark.parametrize("hint", [{}, {"keep_s": 0}], ids=["alone", "beside finished conversations"])
def test_checkpoint_of_a_shared_prefix_stays_as_long_as_its_conversations(start, hint):
    a = start("a", 260, HYBRID)
    system = chunks(12, 1)
    a.answer(system + chunks(9, 2))

    history = system + chunks(9, 3)
    for seed in range(10, 18):
        history = a.converse(history, 1)
        if hint:
            a.answer(system + chunks(9, 100 + seed), **hint)
        a.answer(chunks(40, seed))

    assert a.answer(system + chunks(9, 4)).loaded_tokens == 12 * CHUNK


@pytest.mark.long
def test_label_covers_superseded_checkpoints_on_a_peer(start, agents):
    a, b = start("a", 1000, HYBRID), start("b", 1000, HYBRID, join=("a",))
    history = a.converse(chunks(100, 1), 4)
    stored = a.held(history, 1)
    b.learn_of(a)

    b.answer(history + chunks(2, 2), label="x")

    assert stored
    assert b.mesh.purge(label="x")["complete"]
    assert not a.held(history, 1)
