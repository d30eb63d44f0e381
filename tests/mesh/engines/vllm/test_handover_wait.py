"""The state machine of a decode engine's wait for a handover, with a simulated prefill node and events in any order."""

import random

import pytest

from kvmesh.engines.vllm.scheduler.handover.wait import (
    HANDOVER_GRACE_S,
    HANDOVER_WAIT_S,
    POLL_INTERVAL_S,
    End,
    ExpectedChain,
    HandoverWait,
)
from kvmesh.protocol.handover import Handover
from kvmesh.transport.limits import CHAIN_CHUNKS_MAX

KEYS = [bytes([number]) * 32 for number in range(4)]
ROUND_TRIP_S = 0.001


def waiting(wait_s=10.0):
    wait = HandoverWait(Handover(1, node="p", wait_s=wait_s), 0.0)
    wait.expect([ExpectedChain("p", KEYS, KEYS[-1])], 0.0)
    return wait


def respond(wait, held, now):
    poll = wait.next_poll(now)
    wait.polled(poll, [index for index, key in enumerate(poll.keys) if key in held], now)
    return poll


@pytest.mark.parametrize(
    ("signal", "held", "end"), [("saved", 4, End.COMPLETE), ("saved", 2, End.SHORT), ("failed", 2, End.FAILED)]
)
def test_prefill_ended_signal_ends_wait_after_one_non_blocking_poll(signal, held, end):
    wait = waiting()
    wait.prefill_ended(signal, 1.0)
    assert not wait.must_wait
    assert (respond(wait, KEYS[:held], 1.0).wait_s, wait.end, wait.is_node_silent) == (0, end, False)


def test_poll_sent_before_prefill_ended_does_not_mark_handover_incomplete():
    wait = waiting()
    early = wait.next_poll(0.0)
    wait.prefill_ended("saved", 1.0)
    wait.polled(early, [0], 1.0)
    assert wait.end is None
    respond(wait, KEYS, 1.0)
    assert wait.end is End.COMPLETE


def test_handover_wait_completes_even_if_already_seen_chunks_are_evicted():
    wait = waiting()
    respond(wait, KEYS[:2], 1.0)
    assert respond(wait, KEYS[3:], 2.0).keys == KEYS[2:]
    assert wait.end is End.COMPLETE


def test_each_new_chunk_postpones_the_timeout():
    wait = waiting()
    respond(wait, KEYS[:1], 9.0)
    respond(wait, [], 19.0 + HANDOVER_WAIT_S - 0.1)
    assert wait.end is None
    assert wait.is_overdue(19.0 + HANDOVER_WAIT_S + HANDOVER_GRACE_S)
    respond(wait, [], 19.0 + HANDOVER_WAIT_S)
    assert (wait.end, wait.is_node_silent) == (End.TIMED_OUT, True)


def test_an_agent_that_answers_at_once_is_not_polled_in_a_busy_loop():
    wait, now, polls = waiting(), 0.0, 0
    while (poll := wait.next_poll(now)) is not None:
        now, polls = now + poll.pause_s + ROUND_TRIP_S, polls + 1
        wait.polled(poll, [], now)
    assert polls <= now / POLL_INTERVAL_S + 2


def test_long_chains_of_many_workers_are_split_into_valid_queries():
    chains = [[f"{rank} {index}".encode() for index in range(CHAIN_CHUNKS_MAX // 2 + 1)] for rank in range(3)]
    wait = HandoverWait(Handover(3, node="p"), 0.0)
    wait.expect([ExpectedChain("p", keys, keys[-1]) for keys in chains], 0.0)
    for _ in chains:
        assert len(respond(wait, {keys[-1] for keys in chains}, 0.0).keys) <= CHAIN_CHUNKS_MAX
    assert wait.end is End.COMPLETE


@pytest.mark.parametrize("first_seed", range(0, 2000, 500))
def test_handover_wait_ends_once_and_correctly_for_any_event_order(first_seed):
    ends = {run_scenario(seed) for seed in range(first_seed, first_seed + 500)}
    assert ends == set(End)


def run_scenario(seed):
    """Chunks are saved and evicted, polls overlap and return late, and signals, losses and aborts come at any time."""
    rng, now = random.Random(seed), 0.0
    keys = [[f"{rank} {index}".encode() for index in range(rng.randrange(5))] for rank in range(rng.randrange(1, 4))]
    chains = [ExpectedChain(rng.choice("pq"), own, rng.choice([*own[-1:] * 5, None])) for own in keys]
    wait = HandoverWait(Handover(1, wait_s=rng.choice((0, 1, 10))), now)
    wait.expect(chains, now)
    unsaved, held, delivered, in_flight = [key for own in keys for key in own], set(), set(), []
    awaited, is_signalled, final_polls, end = {chain.last for chain in chains} - {None}, False, 0, None

    def deliver(poll, found):
        new = wait.polled(poll, found, now)
        assert not new & delivered, f"seed {seed}: a chunk was reported twice"
        delivered.update(new)

    def ask():
        poll = wait.next_poll(now)
        assert not (is_signalled and poll.wait_s + poll.pause_s), f"seed {seed}: it waits after the signal"
        return poll, [index for index, key in enumerate(poll.keys) if key in held]

    events = ["save", "evict", "ask", "deliver", "time", "signal", "lose", "cancel"]
    for event in rng.choices(events, [30, 5, 30, 30, 10, 3, 1, 1], k=rng.randrange(60)):
        if event == "save" and unsaved and not is_signalled:
            held.add(unsaved.pop(0))
        elif event == "evict" and held & delivered:
            held.remove(rng.choice(sorted(held & delivered)))
        elif event == "ask" and wait.end is None:
            in_flight.append(ask())
        elif event == "deliver" and in_flight:
            deliver(*in_flight.pop(rng.randrange(len(in_flight))))
        elif event == "time":
            now += rng.random()
        elif event == "signal":
            wait.prefill_ended(rng.choice(("saved", "failed")), now)
            is_signalled = True
        elif event in ("lose", "cancel"):
            (wait.node_lost if event == "lose" else wait.cancel)(now)
            assert wait.end is not None, f"seed {seed}"
        assert end in (None, wait.end), f"seed {seed}: the end has changed"
        end = wait.end
    quiet_at = now
    while wait.end is None:
        poll, found = ask()
        now += poll.pause_s + (0 if found else poll.wait_s) + ROUND_TRIP_S
        deliver(poll, found)
        quiet_at = now if found else quiet_at
        final_polls += is_signalled
    assert final_polls <= len(wait.nodes), f"seed {seed}: more than one round trip to a node after the signal"
    assert now - quiet_at <= wait.handover.wait_s + HANDOVER_WAIT_S + 0.1, f"seed {seed}"
    assert wait.end is not End.COMPLETE or awaited <= delivered, f"seed {seed}"
    assert wait.end is not End.SHORT or not awaited <= held | delivered, f"seed {seed}"
    assert not wait.must_wait
    return wait.end
