"""Long sessions count against their engine between their turns, with the sizes of Llama 8B on one GPU."""

from random import Random

import pytest

from kvmesh.discovery.journal.index import Run
from kvmesh.node.scoring.account import PAUSE_S_MAX, PROMPTS_SHARE, SESSIONS_MAX, EngineAccount, SentRequest
from kvmesh.node.scoring.node_load import NodeLoad
from kvmesh.node.scoring.node_selector import NodeSelector
from kvmesh.node.scoring.parameters import DEFAULT, RoutingParameters
from kvmesh.node.scoring.prompt import ChunkedPrompt
from kvmesh.protocol.engine_report import EngineReport

CACHE_CHUNKS = 1664


def prompt(name, chunks=400):
    """A prompt that shares its first 36 chunks with all others, as LLM agents share their tool definitions."""
    keys = [f"{name * (index >= 36)} {index}".encode() for index in range(chunks)]
    return ChunkedPrompt(keys, 256 * chunks, 256, 32 << 20)


def engine(*served, blocks=CACHE_CHUNKS):
    account = EngineAccount()
    report = EngineReport(slots=64, blocks=blocks, free_blocks=blocks, block_tokens=256)
    account.correct(NodeLoad(0, paths={"a": 3e9}, report=report), 12_000.0)
    for chunked in served:
        account.end(send(account, chunked), 2.0)
    return account


def send(account, chunked, begun_at=1.5):
    request = SentRequest(chunked, 0.0, is_stream=True, begun_at=begun_at)
    account.add(request, 1.0)
    return request


def crowding_chunks(account, name="new", now=3.0):
    return round(account.candidate("a", prompt(name), now).crowding * PROMPTS_SHARE * CACHE_CHUNKS)


def best_nodes(chunked, runs=(), parameters=DEFAULT, **accounts):
    selector = NodeSelector(Random(0), parameters)
    candidates = [account.candidate(node, chunked, 3.0) for node, account in accounts.items()]
    return [cost.node for cost in selector.ties(selector.costs(chunked, candidates, runs))]


@pytest.mark.parametrize(
    ("parameters", "nodes"), [(DEFAULT, ["b"]), (RoutingParameters(crowding_weight=0), ["a", "b"])]
)
def test_new_session_avoids_an_engine_whose_sessions_are_between_turns(parameters, nodes):
    crowded = engine(*map(prompt, "wxyz"))
    assert best_nodes(prompt("new"), (), parameters, a=crowded, b=engine(prompt("v"))) == nodes


def test_full_gpu_cache_alone_does_not_move_a_session():
    crowded = engine(*map(prompt, "vwxyz"))
    assert best_nodes(prompt("v", 404), [Run("a", 400, "ram", 0)], a=crowded, b=engine(prompt("u"))) == ["a"]


def test_session_counts_once_with_its_last_turn_and_not_against_itself():
    account = engine(*(prompt("x", chunks) for chunks in range(100, 401, 4)))
    assert (crowding_chunks(account), crowding_chunks(account, "x")) == (400, 0)


def test_session_counts_during_a_long_request_and_until_it_pauses():
    account = engine()
    request = send(account, prompt("x"))
    assert crowding_chunks(account, now=500.0) == 400

    account.end(request, 500.0)
    assert [crowding_chunks(account, now=500.0 + PAUSE_S_MAX + late_s) for late_s in (-1, 1)] == [400, 0]


def test_failed_request_does_not_count():
    account = engine()
    account.end(send(account, prompt("x"), begun_at=float("inf")), 2.0)
    assert crowding_chunks(account) == 0


def test_reported_keys_replace_the_guessed_ones():
    account = engine()
    request = send(account, prompt("guess"))
    account.replace_prompt(request, prompt("x", 300))
    assert crowding_chunks(account) == 300

    account.end(request, 2.0)
    assert crowding_chunks(account, now=100.0) == 0


def test_short_chats_and_engines_of_unknown_size_have_no_crowding():
    assert crowding_chunks(engine(prompt("x", 40)._replace(keys=[b"chat"] * 40))) == 0
    assert crowding_chunks(engine(prompt("x"), blocks=0)) == 0


def test_number_of_tracked_sessions_is_bounded():
    account = engine(*(prompt(str(name), 100) for name in range(2 * SESSIONS_MAX)))
    assert crowding_chunks(account) == 100 * SESSIONS_MAX
