"""The trace replay simulator: small traces with known expected results, and a comparison of routing policies."""

from __future__ import annotations

import json
from pathlib import Path
from random import Random
from typing import Any

import msgspec
import pytest

from kvmesh.base.errors import SettingsError
from kvmesh.cli.inputs.traces import read_trace
from kvmesh.discovery.journal.holdings import Holdings
from kvmesh.tools.replay.baselines import POLICIES
from kvmesh.tools.replay.hints import hints, next_turns
from kvmesh.tools.replay.link import SimulatedLink
from kvmesh.tools.replay.model import Machine, TracedRequest, key_of
from kvmesh.tools.replay.replay import Replay, unbounded
from tests.mesh.cli.fakes import Cli

MACHINE = Machine(1000.0, 0.1, 1e9, 100, 1_000_000)  # 100 tokens take 0.1 s to compute, 1 ms to fetch


def requests(*rows: tuple[float, list[int]]) -> list[TracedRequest]:
    return [TracedRequest(at_s * 1000, len(ids) * 100, 10, ids) for at_s, ids in rows]


def replayed(trace: list[TracedRequest], nodes: int = 2, room: int = 1000, policy: str = "kvmesh") -> dict[str, Any]:
    run = Replay(nodes, room, MACHINE, POLICIES[policy], Random(1))
    run.run(trace)
    return run.document()


def made(count: int, seed: int = 1) -> list[TracedRequest]:
    """Growing conversations: each turn begins with the previous one, and all with one of four system prompts."""
    random, talks, last = Random(seed), [[n, n + 10] for n in range(4)], 100
    rows = []
    for number in range(count):
        before = random.choice(talks)
        ids = [*before, *range(last, last + random.randint(1, 6))]
        last += 10
        talks.append(ids)
        rows.append((number * 0.2, ids))
    return requests(*rows)


def test_small_trace_gives_expected_hit_rate_and_ttft() -> None:
    found = replayed(requests((0, [1, 2, 3]), (1, [1, 2, 3, 4]), (2, [5])), nodes=1)
    assert (found["requests"], found["blocks"]) == (3, 8)
    assert found["hit_rate"] == found["local_hit_rate"] == 3 / 8
    assert found["ttft_s"] == pytest.approx({"mean": 0.5 / 3, "p50": 0.1, "p90": 0.3, "p99": 0.3})
    assert found["load"] == pytest.approx({"mean": 0.5 / 2.1, "busiest": 0.5 / 2.1})


def test_replay_fetches_prefix_from_other_node() -> None:
    found = replayed(requests((0, [1, 2, 3]), (1, [1, 2, 3, 4])), policy="round-robin")
    assert (found["hit_rate"], found["local_hit_rate"], found["bytes_moved"]) == (3 / 7, 0, 3_000_000)
    assert found["ttft_s"]["p50"] == pytest.approx(0.1 + 0.001 + 0.003)


def busy(link_bytes_per_s: float, *rows: tuple[float, list[int]]) -> dict[str, Any]:
    run = Replay(4, 1000, Machine(1000.0, 0.1, link_bytes_per_s, 100, 1_000_000), POLICIES["round-robin"], Random(1))
    run.run(requests(*rows))
    return run.document()


def test_concurrent_fetches_share_bandwidth_and_are_skipped_if_prefill_is_faster() -> None:
    found = busy(1e6 / 0.03, (0, [1, 2]), *[(1, [1, 2])] * 3)  # 30 ms a chunk, or 100 ms to compute it
    assert found["bytes_moved"] == 4_000_000
    assert found["ttft_s"]["p50"] == pytest.approx(2 * 0.061 + 0.001)


def test_simulated_link_cuts_off_a_transfer_at_its_deadline() -> None:
    now, alarms, cut = [0.0], [], []
    link = SimulatedLink(lambda: now[0], lambda at, call: alarms.append((at, call)))
    link.send(1.0, 1.5, cut.append)
    link.send(2.0, 9.0, cut.append)
    while len(cut) < 2:
        now[0], call = alarms[-1]
        call()
    assert (cut, now[0]) == (pytest.approx([0.25, 0.0]), pytest.approx(2.75))


def test_evicting_duplicate_chunks_first_raises_the_local_hit_rate() -> None:
    """The prompt without a duplicate is the oldest on its node, so plain LRU would evict it."""
    trace = requests((0, [1, 2]), (1, [9]), (2, [3, 4]), (3, [3, 4]), (4, [5, 6]), (5, [9]), (6, [1, 2]))

    def local_hit_rate(**changes: bool) -> float:
        run = Replay(2, 4, msgspec.structs.replace(MACHINE, **changes), POLICIES["round-robin"], Random(1))
        run.run(trace)
        return run.document()["local_hit_rate"]

    assert (local_hit_rate(), local_hit_rate(evicts_duplicates=False)) == (3 / 12, 1 / 12)


def test_full_node_keeps_prefix_of_most_recent_prompt() -> None:
    trace = requests((0, [1, 2, 3]), (1, [4, 5, 6]), (2, [4, 5, 6]), (3, [1, 2, 3]))
    assert replayed(trace, nodes=1, room=3)["hit_rate"] == 3 / 12
    assert replayed(trace, nodes=1)["hit_rate"] == 6 / 12 == unbounded(trace, 100)[0]


def with_disk(trace: list[TracedRequest], *, writes_all: bool, rate: float = 1e9, nodes: int = 1) -> dict[str, Any]:
    machine = msgspec.structs.replace(
        MACHINE, evicts_duplicates=False, disk_chunks=10, disk_bytes_per_s=rate, disk_writes_all=writes_all
    )
    run = Replay(nodes, 3, machine, POLICIES["round-robin"], Random(1))
    run.run(trace)
    return run.document()


def test_disk_holds_chunks_evicted_from_memory() -> None:
    trace = requests((0, [1, 2, 3]), (1, [4, 5, 6]), (2, [1, 2, 3]), (3, [4, 5, 6]), (4, [1, 2, 3]))
    found = with_disk(trace, writes_all=True)
    assert (found["hit_rate"], found["disk_hit_rate"], found["disk_bytes_written"]) == (9 / 15, 9 / 15, 6_000_000)
    found = with_disk(trace, writes_all=False)
    assert (found["disk_hit_rate"], found["disk_bytes_written"]) == (9 / 15, 6_000_000), "written into free space"
    assert with_disk(trace, writes_all=True, rate=1e6)["hit_rate"] == 0, "computing is faster"


def test_full_disk_takes_only_chunks_that_are_asked_for_again() -> None:
    once = [(at_s, [100 + 3 * at_s + index for index in range(3)]) for at_s in range(6)]
    trace = requests(*once, (6, [1, 2, 3]), (7, [4, 5, 6]), (8, [1, 2, 3]), (9, [4, 5, 6]), (10, [1, 2, 3]))
    found = with_disk(trace, writes_all=False)
    assert (found["disk_hit_rate"], found["disk_bytes_written"]) == (3 / 33, 16_000_000)


def test_replay_fetches_chunks_from_a_peers_disk() -> None:
    trace = requests((0, [1, 2, 3]), (1, [7]), (2, [4, 5, 6]), (3, [1, 2, 3]))
    found = with_disk(trace, writes_all=True, nodes=2)
    assert (found["disk_hit_rate"], found["bytes_moved"]) == (0, 3_000_000)


def test_replay_fetches_only_the_in_memory_prefix_if_the_peers_disk_is_too_slow() -> None:
    trace = requests((0, [1, 2, 3]), (1, [7]), (2, [4]), (3, [1, 2, 3]))
    assert with_disk(trace, writes_all=True, nodes=2, rate=1e6)["bytes_moved"] == 2_000_000


def test_replay_combines_a_prefix_from_peer_memory_with_the_rest_from_local_disk() -> None:
    trace = requests((0, [1, 2, 3]), (1, [1, 2]), (2, [4, 5, 6]), (3, [1, 2]), (4, [1, 2, 3]))
    found = with_disk(trace, writes_all=True, nodes=2, rate=MACHINE.link_bytes_per_s / 2)
    assert (found["bytes_moved"], found["disk_hit_rate"]) == (4_000_000, 1 / 13)


def test_simulated_retention_hints_target_turns_that_a_later_request_extends() -> None:
    trace = requests((0, [1, 2, 3]), (1, [1, 2, 9]), (2, [1, 2, 3, 4]), (3, [1, 2, 3, 4, 5]), (4, [7, 8]), (5, [7, 8]))
    assert next_turns(trace, 100) == {0: 2, 2: 3}
    trace = made(300)
    right = set(next_turns(trace, 100))
    said = hints(trace, 100, 0.6, Random(1))
    assert len(said & right) == pytest.approx(0.6 * len(right), rel=0.2)
    assert len(said - right) == pytest.approx(0.1 * len(said), abs=1)


def test_turn_with_retention_hint_is_retained() -> None:
    trace = requests((0, [1, 2]), (3, [3, 4]), (6, [5, 6]), (9, [1, 2, 7]))
    found = []
    for keeps in ((), {0}):
        run = Replay(1, 4, MACHINE, POLICIES["kvmesh"], Random(1))
        run.run(trace, keeps=keeps)
        found.append(run.document()["hit_rate"])
    assert found == [0, 2 / 9]


def test_hit_rate_matches_one_unbounded_cache_if_capacity_suffices() -> None:
    trace = made(300)
    assert replayed(trace, nodes=4)["hit_rate"] >= 0.99 * unbounded(trace, 100)[0]


@pytest.mark.long
def test_kvmesh_policy_balances_load_and_is_within_5_percent_of_best_median_ttft() -> None:
    trace = made(300)
    speed = 60 * 0.7 * 4 * MACHINE.prefill_tokens_per_s / unbounded(trace, 100)[1]
    found = {}
    for name, policy in POLICIES.items():
        run = Replay(4, 200, MACHINE, policy, Random(1))
        run.run(trace, speed)
        found[name] = run.document()
    ours = found["kvmesh"]
    assert ours["load"]["busiest"] <= 1.5 * ours["load"]["mean"]
    assert ours["ttft_s"]["p50"] <= 1.05 * min(result["ttft_s"]["p50"] for result in found.values())


def write(path: Path, trace: list[TracedRequest]) -> Path:
    path.write_text(
        "".join(
            json.dumps(
                {"timestamp": r.timestamp, "input_length": r.input_length, "output_length": 5, "hash_ids": r.hash_ids}
            )
            + "\n"
            for r in trace
        )
    )
    return path


def test_trace_reader_accepts_json_lines_json_arrays_and_a_byte_order_mark(tmp_path: Path) -> None:
    row = '{"timestamp": 27482.0, "input_length": 6955.0, "output_length": 52.0, "hash_ids": [46.0, 47]}'
    expected = [TracedRequest(27482.0, 6955, 52, [46, 47])] * 2
    texts = {"lines": f"{row}\n\n{row}\n", "list": f"[{row},\n {row}]", "mark": f"\ufeff{row}\r\n{row}"}
    for name, text in texts.items():
        (tmp_path / name).write_bytes(text.encode())
        assert read_trace(tmp_path / name) == expected
    for text, said in (("[]", "has no requests"), (f"[{row}, 1]", "Expected `object`"), ("\xff", "line 1")):
        (tmp_path / "wrong").write_text(text)
        with pytest.raises(SettingsError, match=said):
            read_trace(tmp_path / "wrong")


def test_replay_command_reports_hit_rate_and_ttft(cli: Cli, tmp_path: Path) -> None:
    trace = write(tmp_path / "t.jsonl", made(20))
    ran = cli("replay", trace, "--nodes", 2, "--capacity-chunks", 50, "--load", 0.5, "--json")
    found = json.loads(ran.out)
    assert (ran.code, found["requests"], found["nodes"], found["policy"]) == (0, 20, 2, "kvmesh")
    assert set(found["ttft_s"]) == {"mean", "p50", "p90", "p99"}
    assert found["hit_rate"] <= found["unbounded_hit_rate"]
    ran = cli("replay", trace, env={"COLUMNS": "80"})
    assert "mean TTFT" in ran.out


@pytest.mark.parametrize(
    ("text", "flags", "said"),
    [
        ("", [], "has no requests"),
        ('{"timestamp": 1}', [], "line 1"),
        ("x", [], "line 1"),
        ("", ["--policy", "best"], "use one of kvmesh"),
        ('{"prompt": "x"}', ["--model", "m"], "use one of"),
        ("", ["--load", "nan"], "above 0"),
    ],
)
def test_replay_rejects_bad_trace_or_flags(cli: Cli, tmp_path: Path, text: str, flags: list[str], said: str) -> None:
    (tmp_path / "t.jsonl").write_text(text)
    ran = cli("replay", tmp_path / "t.jsonl", *flags)
    assert ran.code == 2
    assert said in ran.err


def test_cache_nodes_serve_what_the_engine_nodes_evict_and_get_no_requests() -> None:
    trace = requests(*((at, [10 * (at % 30) + index for index in range(4)]) for at in range(60)))
    found = {}
    for caches in (0, 2):
        machine = msgspec.structs.replace(MACHINE, cache_nodes=caches, cache_chunks=100)
        run = Replay(1, 40, machine, POLICIES["kvmesh"], Random(1))
        run.run(trace)
        found[caches] = run.document()
    assert (found[0]["hit_rate"], found[0]["bytes_spilled"], found[2]["hit_rate"]) == (0, 0, 0.5)
    assert found[2]["load"]["mean"] == found[2]["load"]["busiest"]


def test_replayed_quota_protects_a_tenants_hit_rate_from_a_noisy_neighbour(cli: Cli, tmp_path: Path) -> None:
    def row(at: int, tenant: object, first: int) -> str:
        ids = [first, first + 1]
        return json.dumps(
            {"timestamp": at, "input_length": 1024, "output_length": 1, "hash_ids": ids, "tenant": tenant}
        )

    rows = [row(10_000 * at, "chat", 2 * (at % 5)) for at in range(20)] + [
        row(1000 * at, 7, 2 * at) for at in range(200)
    ]
    (trace := tmp_path / "trace.jsonl").write_text("\n".join(rows))

    def hit_rates(*flags: str) -> dict[str, float]:
        ran = cli("replay", str(trace), "--nodes=1", "--capacity-chunks=20", "--json", *flags)
        return {tenant["name"]: tenant["hit_rate"] for tenant in json.loads(ran.out)["tenants"]}

    assert (hit_rates(), hit_rates("--quota=7=10%")) == ({"7": 0, "chat": 0}, {"7": 0, "chat": 0.75})


def test_prefill_slowdown_on_long_prompts_makes_a_slow_fetch_worthwhile() -> None:
    trace = requests((0, [*range(1000)]), (5000, [*range(1001)]))  # 100 s at the initial prefill throughput
    flat = msgspec.structs.replace(MACHINE, link_bytes_per_s=5e6)  # the fetch takes 200 s

    found = []
    for machine in (flat, msgspec.structs.replace(flat, prefill_slowdown=1 / 10_000)):
        run = Replay(2, 2000, machine, POLICIES["round-robin"], Random(1))
        run.run(trace)
        found.append((run.document()["bytes_moved"], run.document()["ttft_s"]["p99"]))

    assert found == [(0, pytest.approx(100.1)), (1e9, pytest.approx(600))]


def test_prefill_halves_at_flag_slows_the_simulated_prefill_of_long_prompts(cli: Cli, tmp_path: Path) -> None:
    trace = tmp_path / "trace.jsonl"
    trace.write_bytes(msgspec.json.encode(TracedRequest(0, 10_240, 1, [*range(20)])))
    ran = cli("replay", trace, "--prefill", 1024, "--prefill-halves-at", 10_240, "--json")

    assert json.loads(ran.out)["ttft_s"]["mean"] == pytest.approx(15)


@pytest.mark.parametrize(("room", "is_short"), [(10, True), (1000, False)])
def test_simulated_node_reports_memory_pressure_when_it_recomputes_evicted_chunks(room, is_short):
    run = Replay(1, room, MACHINE, POLICIES["kvmesh"], Random(1))
    run.run(requests(*((at_s, [*range(at_s % 4 * 10, at_s % 4 * 10 + 8)]) for at_s in range(20))))
    assert (run.mesh.nodes["n1"].load.evicted_share > 0.5) == is_short


@pytest.mark.parametrize(("output_tokens", "hit_chunks"), [(10, 2), (50, 1)], ids=["no whole block", "a tail"])
def test_tails_take_memory(output_tokens, hit_chunks):
    trace = requests((0, [1, 2]), (10, [3, 4]), (20, [1, 2]))
    trace[1].output_length = output_tokens
    assert replayed(trace, nodes=1, room=4)["hit_rate"] == hit_chunks / 6


def test_index_learns_of_a_prompt_in_one_batch_and_matches_the_node(monkeypatch: pytest.MonkeyPatch) -> None:
    batches: list[int] = []
    admit = Holdings.admit
    monkeypatch.setattr(
        Holdings, "admit", lambda self, keys, *more: batches.append(len(keys)) or admit(self, keys, *more)
    )
    machine = msgspec.structs.replace(MACHINE, disk_chunks=50, disk_writes_all=True)
    trace = [TracedRequest(10_000 * n, 5000, 0, list(range(50 * n, 50 * n + 50))) for n in range(3)]

    run = Replay(1, 50, machine, POLICIES["kvmesh"], Random(1))
    run.run(trace)

    holdings = run.mesh.nodes["n1"].table.holdings
    assert batches == [50] * 5  # each prompt enters the memory, and two move on to the disk
    assert [id_ for id_ in range(150) if key_of(id_) in holdings] == list(range(50, 150))


def test_progress_of_an_overloaded_cluster_counts_prefills_instead_of_arrivals() -> None:
    run = Replay(1, 10, MACHINE, POLICIES["kvmesh"], Random(1))
    times_s: list[float] = []
    run.run(requests((0, [1]), (0, [2]), (0, [3])), on_request=lambda: times_s.append(run.mesh.events.now))
    assert times_s == pytest.approx([0.1, 0.2, 0.3])
