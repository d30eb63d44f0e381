"""``kvmesh replay`` beside sticky sessions: its engines, its conversations, its fairness and its conclusion."""

import json
from itertools import count, islice
from random import Random

import msgspec
import pytest
from msgspec.structs import replace

from kvmesh.tools.replay.baselines import POLICIES
from kvmesh.tools.replay.comparison import Comparison, previous_turns
from kvmesh.tools.replay.conclusion import conclude
from kvmesh.tools.replay.model import Gpus, Machine, RecordedRequest, TracedRequest

CHUNK = 512
MACHINE = Machine(1024.0, 0.01, 1e12, CHUNK, 1_000_000, gpus=Gpus(1, 100 * CHUNK))  # a chunk is prefilled in 0.5 s


def turn(at_s, ids, output=1):
    return TracedRequest(1000 * at_s, CHUNK * len(ids), output, list(ids))


def gpu_alone(*requests, machine=MACHINE):
    return Comparison(requests, 1, CHUNK).with_gpu_caches(machine)


def chats(conversations, turns, gap_s, *, system=0, growth=4, seed=1):
    """Conversations that begin at random times within one gap, and may share a system prompt."""
    random = Random(seed)
    ids = count(system)
    requests = []
    for _ in range(conversations):
        history = list(range(system))
        start_s = random.uniform(0, gap_s)
        for number in range(turns):
            history += islice(ids, growth)
            requests.append(turn(start_s + number * gap_s, history, 100))
    return sorted(requests, key=lambda request: request.timestamp)


@pytest.fixture
def replay(cli, tmp_path):
    def run(requests, *flags):
        (trace := tmp_path / "trace").write_bytes(msgspec.json.Encoder().encode_lines(requests))
        ran = cli("replay", trace, "--model", "Qwen3-8B", *flags)
        assert ran.code == 0, ran.err
        return json.loads(ran.out) if "--json" in flags else ran

    return run


def rows_of(document):
    return {row["name"]: row for row in document["comparison"]["rows"]}


# --- the engine -------------------------------------------------------------------------------------------------------
def test_gpu_cache_keeps_the_most_recent_prefixes():
    small = replace(MACHINE, gpus=Gpus(1, 7 * CHUNK))
    outcomes = gpu_alone(turn(0, range(4)), turn(9, range(10, 14)), turn(19, range(5)), machine=small)
    assert [outcome.cached_chunks for outcome in outcomes] == [0, 0, 2]
    assert (outcomes[2].prefill_s, outcomes[2].ttft_s) == pytest.approx((1.5, 1.5))


def test_short_prompt_does_not_wait_for_the_end_of_a_long_prefill():
    long, short = gpu_alone(turn(0, range(64)), turn(1, [100]))
    assert (short.ttft_s, long.ttft_s) == pytest.approx((7 + 2.5, 32.5))  # the first step, and one with a slice


def test_request_waits_until_it_fits_into_the_gpu_cache_and_prefills_delay_decoding():
    first, second, third = turn(0, range(60), 1000), turn(31, range(100, 104)), turn(35, range(200, 260))
    *_, waiting = gpu_alone(first, second, third)
    assert waiting.ttft_s == pytest.approx(30 + 10 + 1.99 - 35 + 30)


def test_prefix_that_is_still_being_prefilled_is_no_hit():
    prompts = [turn(0, [*range(32), 100 + number]) for number in range(6)]
    assert [outcome.cached_chunks for outcome in gpu_alone(*prompts)][:2] == [0, 16]


def test_response_is_cached_for_the_next_turn_in_all_set_ups():
    requests = [RecordedRequest(0, CHUNK, CHUNK, [1], response_ids=[2]), turn(20, range(10, 200)), turn(200, [1, 2, 3])]
    comparison = Comparison(requests, 1, CHUNK)
    assert comparison.with_gpu_caches(MACHINE)[-1].cached_chunks == 0
    assert comparison.with_gpu_caches(replace(MACHINE, gpus=Gpus(1, 999 * CHUNK)))[-1].cached_chunks == 2
    assert comparison.with_offloading(MACHINE, 999)[-1].cached_chunks == 2
    assert comparison.with_kvmesh(MACHINE, 999, POLICIES["kvmesh"], Random(1))[-1].cached_chunks == 2


def test_client_waits_for_its_response_before_the_next_turn():
    outcomes = gpu_alone(*(turn(number, range(40 + number)) for number in range(5)))
    assert [outcome.ttft_s for outcome in outcomes] == pytest.approx([20, 0.5, 0.5, 0.5, 0.5])


# --- conversations ----------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("system", [0, 40])
def test_common_system_prompt_does_not_make_one_conversation(system):
    assert previous_turns(chats(20, 3, 60, system=system), CHUNK).count(None) == 20


def test_short_questions_after_one_document_are_not_one_conversation():
    questions = [RecordedRequest(number, 40 * CHUNK + 50, 100, list(range(40))) for number in range(50)]
    assert previous_turns(questions, CHUNK) == [None] * 50


def test_rewritten_end_and_retry_continue_a_conversation():
    requests = [turn(0, range(20)), turn(1, [*range(17), 30]), turn(2, [*range(17), 30]), turn(3, [0, 1, 50])]
    assert previous_turns(requests, CHUNK) == [None, 0, 1, None]


# --- the command ------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("system", [0, 8])
def test_it_says_that_kvmesh_gains_nothing_if_the_gpus_serve_the_trace(replay, system, seed):
    requests = chats(40, 5, 60, system=system, seed=seed)
    text = replay(requests, "--memory", "128GiB").out
    assert text.splitlines()[-1].startswith("kvmesh gains nothing")
    assert "2 GPUs with 100.0 GiB of KV cache (the default: set --gpu-cache)" in text


def test_at_given_rates_only_the_comparison_depends_on_the_gpus(replay):
    requests = chats(20, 5, 30)
    rates = ("--prefill=12300", "--prefill-halves-at=0", "--output-token-ms=40")
    large, small = (
        replay(requests, "--json", *rates, "--gpus", gpus, "--gpu-cache", size)
        for gpus, size in ((8, "1TiB"), (1, "2GiB"))
    )
    assert large | {"comparison": None} == small | {"comparison": None}

    assert (
        rows_of(large)["gpu_caches"]["hit_rate"]
        == large["unbounded_hit_rate"]
        > rows_of(small)["gpu_caches"]["hit_rate"]
    )
    assert rows_of(large)["kvmesh"]["prefill_gpu_hours"] == pytest.approx(8 * 20 * 20 * CHUNK / 12_300 / 3600)
    assert small["comparison"]["conclusion"].startswith("kvmesh gains nothing over local offloading")


@pytest.mark.parametrize(
    "capacity", [("--disk", "100GiB", "--disk-write", "all"), ("--cache-nodes", 1, "--cache-memory", "100GiB")]
)
def test_offloading_gets_the_same_disks_and_memory(replay, capacity):
    flags = ("--json", "--gpu-cache", "2GiB", "--memory", "2GiB", "--prefill", 12_300)
    without, document = (replay(chats(20, 5, 30), *flags, *more) for more in ((), capacity))
    assert rows_of(without)["offloading"]["hit_rate"] < 0.5
    assert rows_of(document)["offloading"]["hit_rate"] == document["unbounded_hit_rate"]


def test_kvmesh_gains_where_other_nodes_have_prefilled_a_document(replay):
    questions = [
        turn(10 * number, [*range(100 * (number // 8), 100 * (number // 8) + 60), 9000 + number])
        for number in range(64)
    ]
    document = replay(questions, "--json", "--nodes", 8)
    assert rows_of(document)["kvmesh"]["hit_rate"] > 0.8 > 0.4 > rows_of(document)["offloading"]["hit_rate"]
    assert document["comparison"]["has_gain"]


def test_gpu_cache_that_no_prompt_fits_into_is_named(replay):
    assert "longer prompts, which an engine would refuse" in replay(chats(2, 2, 30), "--gpu-cache", "1MiB").err


@pytest.mark.parametrize(
    ("offloading", "kvmesh", "has_gain", "text"),
    [
        ((99, 1), (97, 0.95), False, "kvmesh gains nothing: the GPUs' own caches serve this trace as well."),
        ((60, 1), (70, 1.5), False, "kvmesh gains nothing over local offloading, which saves 40% of the prefill time."),
        ((60, 1), (45, 0.7), True, "Against local offloading, kvmesh saves 25% of the prefill time, and has a lower"),
        (
            (99, 1),
            (50, 1.2),
            True,
            "Against the GPUs' own caches, kvmesh saves 50% of the prefill time, and has a high",
        ),
        (
            (60, 1),
            (66, 0.7),
            True,
            "kvmesh gains nothing over local offloading in prefill time, which is 10% higher, b",
        ),
    ],
)
def test_conclusion(offloading, kvmesh, has_gain, text):
    rows = [
        {"prefill_gpu_hours": hours, "ttft_s": {"mean": ttft_s}, "is_overloaded": False}
        for hours, ttft_s in ((100, 1), offloading, kvmesh)
    ]
    conclusion = conclude(*rows, 0.5)
    assert (conclusion.has_gain, conclusion.text[: len(text)]) == (has_gain, text)
