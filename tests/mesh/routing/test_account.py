"""What a router's account makes of KV blocks and GPU caches, and when a session moves."""

from random import Random
from types import SimpleNamespace

import pytest

from kvmesh.protocol.engine_report import EngineReport
from kvmesh.routing.account import EngineAccount, SentRequest
from kvmesh.routing.loads import NodeLoad
from kvmesh.routing.node_selector import NodeSelector
from kvmesh.routing.prompt import ChunkedPrompt
from kvmesh.routing.score import Candidate


def prompt(name, chunks):
    return ChunkedPrompt([f"{name}{index}".encode() for index in range(chunks)], 100 * chunks, 100, 10**7)


def account(open_requests=0, free_blocks=110):
    report = EngineReport(slots=64, blocks=110, free_blocks=free_blocks, block_tokens=10)
    (one := EngineAccount()).correct(NodeLoad(0, open_requests=open_requests, report=report), 1000.0)
    return one


def send(one, name, chunks, is_stream=True, begun_at=1.0):
    one.add(request := SentRequest(prompt(name, chunks), 0.0, is_stream, begun_at=begun_at), 1.0)
    return request


@pytest.mark.parametrize("is_stream", [True, False])
def test_a_prompt_waits_for_blocks_unless_it_shares_them(is_stream):
    request = send(one := account(), "a", 8, is_stream)
    assert [one.wait_s(2.0, prompt(*new)) > 0 for new in (("b", 2), ("b", 4), ("a", 9))] == [False, True, False]
    one.end(request, 3.0)
    assert one.wait_s(3.0, prompt("b", 10)) == one.gpu.used_tokens == 0


def test_the_blocks_of_other_routers_count():
    assert account(2, free_blocks=20).wait_s(1.0, prompt("a", 4)) > 0 == account(2, 60).wait_s(1.0, prompt("a", 4))


def test_the_gpu_cache_loses_the_end_of_the_oldest_prompt():
    one = account()
    for name in "abc":
        one.end(send(one, name, 4), 2.0)
    assert [one.gpu.cached_chunks(prompt(name, 5).keys) for name in "abc"] == [2, 4, 4]
    one.end(send(one, "failed", 1, begun_at=float("inf")), 2.0)
    assert not one.gpu.cached_chunks(prompt("failed", 1).keys)


def chosen(holders, *candidates):
    runs = [SimpleNamespace(node=node, run_chunks=50, disk_chunks=0) for node in holders]
    return (selector := NodeSelector(Random(0))).choose(selector.costs(prompt("a", 50), candidates, runs)).node


@pytest.mark.parametrize(("home_s", "other_s", "node"), [(0.4, 0, "home"), (1, 0, "other"), (5, 3, "home")])
def test_a_session_moves_only_to_a_much_shorter_queue(home_s, other_s, node):
    nodes = Candidate("home", 1000 * home_s, 1000, {}), Candidate("other", 1000 * other_s, 1000, {})
    assert chosen(["home"], *nodes) == node


def test_of_two_holders_the_one_with_the_prefix_in_its_gpu_wins():
    assert chosen("ab", Candidate("a", 0, 1000, {}, gpu_chunks=0), Candidate("b", 5, 1000, {}, gpu_chunks=50)) == "b"
