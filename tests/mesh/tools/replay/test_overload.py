"""An overloaded simulation of ``kvmesh replay`` ends early, and gets no verdict."""

import json

import pytest

from kvmesh.tools.replay.cluster import SimulatedMesh
from kvmesh.tools.replay.conclusion import conclude

CHUNK = 512
RATES = ("--prefill=5120", "--prefill-halves-at=0", "--output-token-ms=10")  # a chunk is prefilled in 0.1 s


def request(at_s, ids, output_tokens=1):
    ids = list(ids)
    return {"timestamp": 1000 * at_s, "input_length": CHUNK * len(ids), "output_length": output_tokens, "hash_ids": ids}


def distinct(count, gap_s, chunks=10, **fields):
    return [request(gap_s * index, range(chunks * index, chunks * (index + 1)), **fields) for index in range(count)]


@pytest.fixture
def replay(cli, tmp_path):
    def run(requests, *flags):
        (tmp_path / "trace").write_text("".join(f"{json.dumps(row)}\n" for row in requests))
        ran = cli("replay", tmp_path / "trace", "--model=Qwen3-8B", "--nodes=1", *RATES, *flags)
        assert ran.code == 0, ran.err
        return json.loads(ran.out) if "--json" in flags else ran.out

    return run


@pytest.mark.slow  # three replays
def test_overload_gets_no_verdict_but_a_remedy_that_works(replay):
    comparison = replay(distinct(101, 0.5), "--json")["comparison"]

    assert comparison["has_gain"] is None
    assert comparison["conclusion"].startswith("No conclusion: the nodes are overloaded in all set-ups")
    assert "would take 202% of their time: raise --nodes" in comparison["conclusion"]
    for remedy in ("--nodes=4", "--load=0.5"):
        assert replay(distinct(101, 0.5), "--json", remedy)["comparison"]["has_gain"] is False


@pytest.mark.slow  # fills a queue of a thousand requests
@pytest.mark.parametrize(("gap_s", "arrivals_max"), [(0.1, 600), (0, 2100)])
def test_simulation_stops_when_a_queue_keeps_growing(replay, monkeypatch, gap_s, arrivals_max):
    arrivals = []
    assign = SimulatedMesh.assign
    monkeypatch.setattr(SimulatedMesh, "assign", lambda mesh, job: arrivals.append(job) or assign(mesh, job))
    result = replay(distinct(1500, gap_s), "--json")

    assert 0 < len(arrivals) < arrivals_max
    assert (result["requests"], result["hit_rate"], result["comparison"]["has_gain"]) == (1500, None, None)
    assert [(row["is_overloaded"], row["ttft_s"]) for row in result["comparison"]["rows"]] == [(True, None)] * 3


@pytest.mark.parametrize("memory", ["9GiB", "9GiB,99GiB"])
def test_tables_have_no_figures_of_a_stopped_simulation(replay, memory):
    text = replay(distinct(400, 0.1), "--memory", memory)
    rows = [line for line in text.splitlines() if line.split()[:1] == ["9GiB"]]
    assert [row.split()[-1] for row in rows] == ["overloaded"] * 3


def test_few_conversations_that_need_more_than_the_nodes_get_no_verdict(replay):
    turns = [request(turn / 2, range(10 * (turn + 1))) for turn in range(40)]
    comparison = replay(turns, "--json")["comparison"]

    assert comparison["rows"][2]["ttft_s"]["mean"] < 2
    assert comparison["has_gain"] is None


def test_overload_by_a_small_gpu_cache_is_not_blamed_on_prefill(replay):
    comparison = replay(distinct(40, 4, output_tokens=1000), "--json", "--gpu-cache=1GiB")["comparison"]
    assert (comparison["has_gain"], "--gpu-cache" in comparison["conclusion"]) == (None, True)


@pytest.mark.parametrize(
    "requests",
    [
        [request(0, [0]) for _ in range(300)] + [request(600, [1])],
        [request(at_s, range(400 * index, 400 * (index + 1))) for index, at_s in enumerate((0, 0, 600))],
    ],
    ids=["burst", "long prompts"],
)
def test_wait_that_passes_is_no_overload(replay, requests):
    result = replay(requests, "--json")
    assert None not in (result["hit_rate"], result["comparison"]["has_gain"])


@pytest.mark.parametrize(
    ("overloaded", "has_gain", "text"),
    [
        ((True, False, False), False, "over local offloading, without which the nodes are overloaded"),
        ((True, True, False), None, "overloaded with GPU caches alone and with local offloading."),
        ((False, False, True), None, "overloaded with kvmesh."),
    ],
)
def test_conclusion_names_the_overloaded_set_ups(overloaded, has_gain, text):
    served = {"prefill_gpu_hours": 1, "ttft_s": {"mean": 1}, "is_overloaded": False}
    conclusion = conclude(*({"is_overloaded": True} if flag else served for flag in overloaded), 0.5)
    assert (conclusion.has_gain, text in conclusion.text) == (has_gain, True)
