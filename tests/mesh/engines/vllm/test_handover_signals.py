"""Incomplete handovers through real agents: a signal ends the decode engine's wait long before its timeout."""

import contextlib
import random
import threading
from types import SimpleNamespace

import pytest

from kvmesh.engines.vllm.scheduler.handover import waiter as handover_waiter
from kvmesh.engines.vllm.scheduler.handover.wait import End
from kvmesh.protocol.handover import ID_FIELD, Handover, handover_in
from tests.mesh.agent.tiers.support import SPACE, chain
from tests.mesh.engines.vllm.fixtures import text
from tests.mesh.engines.vllm.pair import Pair, pair, patient
from tests.support import content
from tests.support.waiting import wait_until

__all__ = ["pair", "patient"]


def decode(pair, prompt, name):
    """Submit a decode request with a handover timeout of a minute. Returns the request and its wait state."""
    request = pair.b.ask(prompt, 2, kv_transfer_params=Handover(1, node="a", wait_s=60, id=name).params())
    return request, pair.b.planner._requests[request.request_id].lookup.wait


def prefill(pair, prompt, name):
    return pair.a.ask(prompt, 1, kv_transfer_params={"do_remote_decode": True, ID_FIELD: name})


def parked(pair):
    return len(pair.b.lookups.handovers._parked)


@pytest.mark.parametrize("is_decoder_first", [True, False])
def test_full_arena_on_prefill_node_ends_handover_wait_as_incomplete(agents, is_decoder_first):
    with contextlib.closing(Pair(agents, a={"memory": 4 * SPACE.chunk_bytes})) as pair:
        agents.mesh("a").put(SPACE, {key: content.fill(key) for key in chain(1)}, pin=True)
        if is_decoder_first:
            _, wait = decode(pair, text(50), "x")
            wait_until(lambda: parked(pair), 10, "it waits")
        prefill(pair, text(50), "x")
        pair.a.run()
        if not is_decoder_first:
            _, wait = decode(pair, text(50), "x")
        pair.b.run()
        assert (wait.end, pair.last_row(pair.b)["misses"][0]["reason"]) == (End.SHORT, "handover_failed")


def test_prefill_engine_generates_the_handover_id_behind_other_proxies(agents):
    with contextlib.closing(Pair(agents, a={"memory": 4 * SPACE.chunk_bytes})) as pair:
        agents.mesh("a").put(SPACE, {key: content.fill(key) for key in chain(1)}, pin=True)
        responses, finished = [], pair.a.planner.request_finished
        pair.a.planner.request_finished = lambda *given: responses.append(finished(*given)[1])
        prefill(pair, text(50), ["no id"])
        pair.a.run()
        request = pair.b.ask(text(50), 2, kv_transfer_params=responses[0])
        wait = pair.b.planner._requests[request.request_id].lookup.wait
        pair.b.run()
        assert (wait.end, len(handover_in(responses[0]).id)) == (End.SHORT, 32)


@pytest.mark.long
@pytest.mark.parametrize(
    ("cause", "ends"),
    [
        ("abort", {End.FAILED}),
        ("router", {End.FAILED}),
        ("drain", {End.SHORT, End.FAILED}),  # by the signal or by the poll, whichever returns first
        ("stop", {End.FAILED}),
    ],
)
def test_handover_waits_end_when_prefills_fail(pair, cause, ends):
    names = [str(number) for number in range(2 * handover_waiter.POLLERS_MAX)]
    waits = [decode(pair, text(20, name), name)[1] for name in names]
    wait_until(lambda: parked(pair) == len(names), 10, "all wait")
    for name in names:
        if cause == "abort":
            pair.a.abort(prefill(pair, text(20, name), name))
        elif cause == "router":
            pair.agents.mesh("b").connector.end_handover("a", name, "failed")
    if cause == "drain":
        pair.agents.mesh("a").drain(timeout_s=5)
    elif cause == "stop":
        pair.agents.stop("a")
    pair.b.run()
    assert {wait.end for wait in waits} <= ends


def test_new_handover_is_not_blocked_by_older_ones(pair):
    threads = threading.active_count()
    older = [decode(pair, text(20, number), str(number)) for number in range(300)]
    wait_until(lambda: parked(pair) == len(older), 10, "all wait")
    assert threading.active_count() - threads <= handover_waiter.POLLERS_MAX + 2
    request, wait = decode(pair, text(50, "young"), "young")
    prefill(pair, text(50, "young"), "young")
    pair.a.run()
    wait_until(lambda: pair.b.step() or request.state == "over", 20, "it is answered")
    assert (wait.end, request.loaded_tokens, {older_wait.end for _, older_wait in older}) == (End.COMPLETE, 48, {None})
    for older_request, _ in older:
        pair.b.abort(older_request)
    assert (parked(pair), {older_wait.end for _, older_wait in older}) == (0, {End.CANCELLED})


def test_engine_step_sleeps_only_while_all_requests_wait_for_handovers(pair):
    pauses = []
    pair.b.lookups.answered = SimpleNamespace(set=lambda: None, clear=lambda: None, wait=pauses.append)
    decode(pair, text(20), "x")
    pair.b.step()
    assert len(pauses) == 1
    other = pair.b.ask(text(20, 1), 3)
    while other.state != "over":
        pair.b.step()
    assert len(pauses) == 1


@pytest.mark.long
@pytest.mark.parametrize("seed", range(3))
def test_random_order_of_prefills_and_aborts_leaks_no_waiters_or_blocks(pair, seed):
    rng, requests, waits = random.Random(seed), [], []
    todo = [(start, str(number)) for number in range(12) for start in (decode, prefill)]
    rng.shuffle(todo)
    for start, name in todo:
        begun = start(pair, text(20 + int(name) * 3, name), name)
        requests.append((pair.b, begun[0]) if start is decode else (pair.a, begun))
        waits += begun[1:] if start is decode else []
        for _ in range(rng.randrange(3)):
            rng.choice((pair.a, pair.b)).step()
        if rng.random() < 0.3:
            engine, request = rng.choice(requests)
            engine.abort(request)
    pair.a.run()  # `run` asserts that all blocks are free
    pair.b.run()
    assert {wait.end for wait in waits} <= {End.COMPLETE, End.FAILED, End.CANCELLED}
    assert (parked(pair), pair.a.planner.has_active_saves) == (0, False)
