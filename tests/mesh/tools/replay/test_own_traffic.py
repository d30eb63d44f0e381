"""``kvmesh replay`` of routers' traces and request logs, and its comparison of sizes."""

import json
from random import Random

import pytest

from kvmesh.tools.replay.baselines import POLICIES
from tests.mesh.cli.input_formats import FORMS, SAVED

START_S = 1_767_225_600
PREFILL = "--prefill=12300"


def line(at_s, ids, **fields):
    return {
        "kvmesh_trace": 1, "timestamp": (START_S + at_s) * 1000, "model": "m", "input_length": 256 * len(ids),
        "output_length": 0, "chunk_tokens": 256, "kv_bytes_per_token": 4096, "hash_ids": ids,
    } | fields  # fmt: skip


def chat(turns=10):
    messages = [
        {"role": ("user", "assistant")[index % 2], "content": Random(index).randbytes((4000, 100)[index % 2]).hex()}
        for index in range(2 * turns)
    ]
    return [{"model": "Qwen/Qwen3-8B", "messages": messages[: 2 * turn + 1]} for turn in range(turns)]


@pytest.fixture
def save(tmp_path):
    def write(rows, name="trace.jsonl"):
        (tmp_path / name).write_text("".join(f"{json.dumps(row)}\n" for row in rows))
        return tmp_path / name

    return write


@pytest.fixture
def replay(cli):
    def run(*words):
        ran = cli("replay", *words, PREFILL, "--json")
        assert ran.code == 0, ran.err
        return json.loads(ran.out) | {"notes": ran.err}

    return run


def test_files_of_several_routers_are_merged_by_time_and_read_once(replay, save, tmp_path):
    first = save([line(20, [1, 2, 3]), line(0, [1])], "a")
    second = save([line(10, [1, 2])], "b")
    merged = replay(first, second, save([], "idle"))

    assert (merged["hit_rate"], merged["trace"]["duration_s"], merged["notes"]) == (0.5, 20, "")
    assert (merged["kv_bytes_per_token"], merged["kv_bytes_guessed"]) == (4096, False)
    assert replay(tmp_path, first) == merged


@pytest.mark.parametrize("saved", SAVED)
@pytest.mark.parametrize("form", FORMS)
def test_trace_is_read_however_it_was_saved(replay, tmp_path, saved, form):
    (tmp_path / "t").write_bytes(SAVED[saved](FORMS[form]([line(0, [1]), line(9, [1])])))
    assert replay(tmp_path / "t")["hit_rate"] == 0.5


@pytest.mark.parametrize("policy", POLICIES)
def test_hit_rate_counts_short_prompts_and_partial_chunks(replay, save, policy):
    trace = save([line(0, [1]), line(9, [1], input_length=500), line(9, [], input_length=244, output_length=400)])
    result = replay(trace, "--policy", policy, "--disk=1GiB", "--keep=1", "--nodes=1")
    assert result["hit_rate"] == result["unbounded_hit_rate"] == pytest.approx(0.256)


@pytest.mark.parametrize(("output_tokens", "hit_chunks"), [(512, 4), (1024, 2)], ids=["repeated", "dropped"])
def test_response_hits_if_the_next_turn_can_contain_it(replay, save, output_tokens, hit_chunks):
    trace = save([line(0, [1, 2], output_length=output_tokens), line(99, [1, 2, 3, 4, 5])])
    assert replay(trace)["hit_rate"] == hit_chunks / 7


def test_dropped_response_takes_memory(replay, save):
    trace = save([line(0, [1, 2]), line(9, [3], output_length=768), line(99, [1, 2])])
    runs = replay(trace, "--nodes=1", "--memory=4MiB,6MiB")["runs"]
    assert [run["hit_rate"] for run in runs] == [0, 0.4]


def test_one_model_is_replayed_with_its_own_size(replay, save):
    trace = save([line(0, [1]), line(1, [1, 2]), line(2, [3], model="small", kv_bytes_per_token=64)])
    busiest = replay(trace)
    small = replay(trace, "--model=small")

    assert (busiest["requests"], "replaying m, with 75%" in busiest["notes"]) == (2, True)
    assert (small["requests"], small["kv_bytes_per_token"], small["notes"]) == (1, 64, "")
    assert replay(trace, "--model=Llama-3.1-70B")["kv_bytes_per_token"] == 327_680
    assert replay(trace, "--kv-bytes-per-token=7.4kB")["kv_bytes_per_token"] == 7400


def test_engines_with_different_chunk_sizes_are_replayed_with_the_largest(replay, save):
    trace = save([line(0, [1, 2, 3, 4]), line(9, [1, 2, 3, 5]), line(9, [6], chunk_tokens=512, input_length=512)])
    assert replay(trace)["hit_rate"] == 1 / 5


def test_lines_that_end_with_cr_are_not_taken_for_one_cut_line(cli, save):
    trace = save([line(0, [1]), line(9, [1])])
    trace.write_bytes(trace.read_bytes().replace(b"\n", b"\r"))
    assert "CR alone" in cli("replay", trace).err


def har(at_s, body):
    request = {"method": "POST", "url": "http://a/v1/chat/completions", "postData": {"text": json.dumps(body)}}
    return {"log": {"entries": [{"startedDateTime": f"2026-01-01T00:00:{at_s:02}.000Z", "request": request}]}}


LOGS = {
    "relative ms": lambda at_s, body: {"timestamp": at_s * 1000, "body": body},
    "Unix ns": lambda at_s, body: {"time": str((START_S + at_s) * 10**9), "request": body},
    "time zones": lambda at_s, body: body | {"timestamp": f"2026-01-01 0{at_s % 2}:00:{at_s:02}+0{at_s % 2}:00"},
    "LiteLLM": lambda at_s, body: body | {"call_type": "acompletion", "startTime": START_S + at_s + 0.5},
    "HAR": har,
}


@pytest.mark.parametrize("form", LOGS)
def test_request_log_is_replayed_with_its_times_and_its_models_size(replay, save, form):
    result = replay(save(LOGS[form](5 * turn, body) for turn, body in enumerate(chat())))

    assert result["hit_rate"] == pytest.approx(45 / 55, abs=0.02)
    assert (result["trace"]["duration_s"], result["kv_bytes_per_token"]) == (45, 147_456)
    assert "10 prompts are estimated" in result["notes"]


def test_log_with_salts_and_without_times_says_what_is_assumed(replay, save):
    log = save(body | {"cache_salt": str(turn), "model": "ours"} for turn, body in enumerate(chat()))
    log.write_bytes(log.read_bytes()[:-9])
    result = replay(log)

    assert (result["requests"], result["hit_rate"], result["kv_bytes_guessed"]) == (9, 0, True)
    for note in ("one second apart", "incomplete lines skipped: 1", "is a guess", "--kv-bytes-per-token"):
        assert note in result["notes"]


@pytest.mark.parametrize("command", ["replay", "breaks"])
def test_input_without_a_model_is_refused_for_that(cli, save, command):
    assert 'it has "input", but no "model"' in cli(command, save([{"timestamp": 1, "input": "a"}])).err


@pytest.mark.parametrize(
    ("row", "flag", "said"),
    [
        ({"prompt": "a", "timestamp": "01/02/2026"}, "--json", "line 2: '01/02/2026' is not a time"),
        ({"timestamp": 0, "input_length": 1, "output_length": 1, "hash_ids": [1]}, "--json", "do not mix"),
        (line(1, [1], kvmesh_trace=2), "--json", "kvmesh_trace"),
        (line(1, [1]), "--disk=1,5TB", "a comma separates sizes"),
        (line(1, [1]), "--disk=13,000", "a comma separates sizes"),
        (line(1, [1]), "--kv-bytes-per-token=0", "above 0"),
        (line(1, [1]), "--chunk-tokens=16", "at least the trace's 256"),
    ],
)
def test_ambiguous_input_is_refused(cli, save, row, flag, said):
    ran = cli("replay", save([line(0, [1]), row]), PREFILL, flag)
    assert (ran.code, said in ran.err) == (2, True)


def test_comparison_has_the_result_of_each_single_run(cli, replay, save):
    trace = save(line(at_s, [at_s % 4]) for at_s in range(16))
    flags = (trace, "--nodes=1", "--memory=1MiB", "--memory=4MiB", "--disk=0,1GiB")
    singles = [
        replay(trace, "--nodes=1", "--memory", memory, "--disk", disk)
        for memory in ("1MiB", "4MiB")
        for disk in ("0", "1GiB")
    ]
    assert [run | {"notes": ""} for run in replay(*flags)["runs"]] == singles

    _, sized, compared, conclusions = cli("replay", *flags, PREFILL, env={"COLUMNS": "80"}).out.split("\n\n")
    rows = [row.split()[:3] for row in sized.splitlines() if "GiB" in row]
    assert rows == [["1MiB", "1GiB", "75.0%"], ["4MiB", "1GiB", "75.0%"]]
    assert (compared.count("local offloading"), conclusions.count("gains nothing")) == (4, 4)


def test_progress_bar_is_shown_on_a_terminal(cli, save):
    ran = cli("replay", save([line(0, [1])]), "--disk=0,9", PREFILL, env={"FORCE_COLOR": "1", "TERM": "xterm"})
    assert "simulating" in ran.err
    assert "100%" in ran.err
