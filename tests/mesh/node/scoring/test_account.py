"""`EngineAccount`, the router's model of an engine's KV blocks and GPU prefix cache, and when a session migrates."""

from random import Random
from types import SimpleNamespace

import pytest

from kvmesh.node.scoring.account import EngineAccount, SentRequest
from kvmesh.node.scoring.node_load import NodeLoad
from kvmesh.node.scoring.node_selector import NodeSelector
from kvmesh.node.scoring.prompt import ChunkedPrompt
from kvmesh.node.scoring.score import Candidate
from kvmesh.protocol.engine_report import EngineReport


def prompt(name, chunks):
    return ChunkedPrompt([f"{name}{index}".encode() for index in range(chunks)], 100 * chunks, 100, 10**7)


def account(open_requests=0, free_blocks=110):
    report = EngineReport(slots=64, blocks=110, free_blocks=free_blocks, block_tokens=10)
    (engine := EngineAccount()).correct(NodeLoad(0, open_requests=open_requests, report=report), 1000.0)
    return engine


def send(engine, name, chunks, is_stream=True, begun_at=1.0):
    engine.add(request := SentRequest(prompt(name, chunks), 0.0, is_stream, begun_at=begun_at), 1.0)
    return request


@pytest.mark.parametrize("is_stream", [True, False])
def test_prompt_waits_for_free_kv_blocks_unless_it_shares_a_running_prefix(is_stream):
    request = send(engine := account(), "a", 8, is_stream)
    assert [engine.wait_s(2.0, prompt(*new)) > 0 for new in (("b", 2), ("b", 4), ("a", 9))] == [False, True, False]
    engine.end(request, 3.0)
    assert engine.wait_s(3.0, prompt("b", 10)) == engine.gpu.used_tokens == 0


def test_kv_blocks_used_by_other_routers_add_to_the_wait():
    assert account(2, free_blocks=20).wait_s(1.0, prompt("a", 4)) > 0 == account(2, 60).wait_s(1.0, prompt("a", 4))


@pytest.mark.parametrize("is_stream", [True, False])
@pytest.mark.parametrize("reported_at", [1.5, 2.5], ids=["on time", "overdue"])
@pytest.mark.parametrize("other_requests", [0, 1])
def test_reported_queue_ends_with_our_request_unless_it_has_other_clients(is_stream, reported_at, other_requests):
    engine = account()
    request = SentRequest(prompt("a", 10), 1.0, is_stream)
    engine.add(request, 1.0)

    load = NodeLoad(1000, open_requests=1 + other_requests)
    load.reported_at = reported_at
    engine.correct(load, 1000.0)

    request.begun_at = 2.6
    engine.end(request, 2.6)
    assert (engine.wait_s(2.7) > 0) == bool(other_requests)


def test_gpu_cache_evicts_the_end_of_the_oldest_prompt_first():
    engine = account()
    for name in "abc":
        engine.end(send(engine, name, 4), 2.0)
    assert [engine.gpu.cached_chunks(prompt(name, 5).keys) for name in "abc"] == [2, 4, 4]
    engine.end(send(engine, "failed", 1, begun_at=float("inf")), 2.0)
    assert not engine.gpu.cached_chunks(prompt("failed", 1).keys)


def test_prompt_leaves_the_gpu_cache_at_its_end_if_others_wait_for_its_blocks():
    engine = account()
    first = send(engine, "a", 8)
    send(engine, "waiting", 7)
    engine.end(first, 2.0)
    assert engine.gpu.cached_chunks(prompt("a", 9).keys) == 3


def test_expected_ttft_includes_the_copy_of_what_the_gpu_cache_lacks():
    runs = [SimpleNamespace(node="a", run_chunks=50, disk_chunks=0)]
    engines = [Candidate("a", 0, 1000, {}, gpu_chunks=chunks) for chunks in (50, 0)]
    cached, evicted = NodeSelector(Random(0)).costs(prompt("a", 50), engines, runs)
    assert evicted.ttft_s - cached.ttft_s == pytest.approx(50 * 10**7 / 25e9)


def chosen(holders, *candidates):
    runs = [SimpleNamespace(node=node, run_chunks=50, disk_chunks=0) for node in holders]
    return (selector := NodeSelector(Random(0))).choose(selector.costs(prompt("a", 50), candidates, runs)).node


@pytest.mark.parametrize(("home_s", "other_s", "node"), [(0.4, 0, "home"), (1, 0, "other"), (5, 3, "home")])
def test_a_session_moves_only_to_a_much_shorter_queue(home_s, other_s, node):
    nodes = Candidate("home", 1000 * home_s, 1000, {}), Candidate("other", 1000 * other_s, 1000, {})
    assert chosen(["home"], *nodes) == node


def test_of_two_holders_the_one_with_the_prefix_in_its_gpu_wins():
    assert chosen("ab", Candidate("a", 0, 1000, {}, gpu_chunks=0), Candidate("b", 5, 1000, {}, gpu_chunks=50)) == "b"


def queue_s_behind(prefills, tokens, *, decoding=1, foreign_tokens=0, **reported):
    """The wait of a prompt of `tokens` tokens, on an engine of 1,000 tokens/s that has just got these prefills."""
    limits = {"slots": 64, "blocks": 1000, "free_blocks": 1000, "block_tokens": 100}
    report = EngineReport(**limits | {"step_tokens": 2000, "prefill_slice_tokens": 500} | reported)
    engine = EngineAccount()
    engine.correct(NodeLoad(foreign_tokens, open_requests=int(foreign_tokens > 0), report=report), 1000.0)

    for index in range(decoding):
        send(engine, f"decoding {index}", 1)
    for index, length in enumerate(prefills):
        engine.add(SentRequest(prompt(f"long {index}", length // 100), length / 1000, is_stream=True), 1.0)

    new = prompt("new", tokens // 100)
    [cost] = NodeSelector(Random(1)).costs(new, [engine.candidate("a", new, 1.0)], [])
    return cost.queue_s


@pytest.mark.parametrize(
    ("prefills", "tokens", "more", "expected_s"),
    [
        ([40_000], 500, {}, 1.25),
        ([40_000], 2000, {}, 2.75),
        ([20_000, 20_000], 500, {}, 2.5),
        ([], 500, {"foreign_tokens": 40_000}, 1.25),
        ([40_000], 500, {"decoding": 0}, 3.5),
        ([300], 500, {}, 0.3),
        ([40_000], 50_000, {}, 40),
        ([40_000], 500, {"prefill_slice_tokens": 0}, 40),
        ([10_000] * 4, 500, {}, 40),
        ([40_000], 500, {"slots": 2}, 40),
    ],
    ids=[
        "a short turn", "four steps of its own", "two prefills", "another router's", "a lone prefill gets whole steps",
        "a short prefill", "a long prompt", "no slices", "the steps are full", "no slot",
    ],
)  # fmt: skip
def test_short_turn_waits_only_a_few_steps_of_a_long_chunked_prefill(prefills, tokens, more, expected_s):
    assert queue_s_behind(prefills, tokens, **more) == pytest.approx(expected_s)


def test_turn_without_free_kv_blocks_waits_for_the_whole_running_prefill():
    assert queue_s_behind([40_000], 500, blocks=420, free_blocks=420) > 40
