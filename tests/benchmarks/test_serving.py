"""Unit tests of the serving benchmark, without inference servers: workloads, proxy, statistics and reports."""

from __future__ import annotations

import asyncio
import contextlib
import gzip
import itertools
import json
import re
import signal
import sys
from collections import Counter
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace as Fields
from typing import Any
from xml.etree import ElementTree

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer as StubServer

from benchmarks.serving import accuracy, prediction, report, systems, testbed
from benchmarks.serving.__main__ import main
from benchmarks.serving.agents import AgentReplay, Window, agent_window
from benchmarks.serving.balancer import Balancer
from benchmarks.serving.capacity import conversations_at_target
from benchmarks.serving.chart import BAR_WIDTH, chart
from benchmarks.serving.dynamo import WEIGHTS
from benchmarks.serving.engine import shrunk
from benchmarks.serving.engine.gpu_timing import GpuTiming
from benchmarks.serving.engine.timelines import Timelines
from benchmarks.serving.processes import RunError
from benchmarks.serving.proxy import Exchange, Proxy, parse_exchanges
from benchmarks.serving.results import SYSTEMS, Request, Run, known_prefixes, load_runs, top_tokens
from benchmarks.serving.rivals import LMCacheDeployment, check_routes_by_cache
from benchmarks.serving.runner import Traces, deployment_of, plan_runs, run_all
from benchmarks.serving.series import Series
from benchmarks.serving.systems import Installation
from benchmarks.serving.traces import Trace, chat_trace
from benchmarks.serving.ttft_parts import PARTS
from benchmarks.serving.workloads import AGENT_LOADS, AMPLE_MEMORY, HALF_SPEED, SHORT_PROMPTS, WORKLOADS, client_plan
from benchmarks.support.figures import Figure, machine
from kvmesh.agent.fetch import shares
from kvmesh.node.scoring.parameters import RoutingParameters
from kvmesh.tools.replay.model import TracedRequest

HERE = machine()
PACED = testbed.Testbed(4, testbed.Pace())


def run(system: str, workload: str, cached: int = 512, seconds: float = 2.0, **more: Any) -> Run:
    """Two prompts of 1,000 tokens. The ideal is 30 %, and 25.6 % in blocks of 256 tokens."""
    requests = [Request("n0", 0.0, [0.5, 0.6], 1000), Request("n1", 1.0, [1.2, seconds], 1000, cached, 600)]
    return Run(system, workload, 1, HERE, **{"requests": requests, "block_tokens": 256} | more)


def top(engine: int, computed: int) -> dict[str, Any]:
    return {
        "nodes": [{"prompt_tokens": {"engine": engine, "memory": 0, "disk": 0, "peer": 1, "computed": computed}}] * 2
    }


def document_of(runs):
    return report.document(Series.of(runs))


def verdicts(*runs: Run, of: str = "") -> list[bool | None]:
    return [figure["met"] for figure in document_of(runs)["figures"] if of in figure["name"]]


def stream(prompt: list[int], cached: int) -> bytes:
    usage = {"prompt_tokens": len(prompt), "prompt_tokens_details": {"cached_tokens": cached}}
    events = [{"choices": [{"prompt_token_ids": prompt}]}, {"choices": [{}]}, {"choices": [], "usage": usage}]
    return "".join(f"data: {json.dumps(event)}\n\n" for event in events).encode() + b"data: [DONE]\n\n"


def test_ideal_cache_hit_is_longest_seen_prefix_excluding_last_token() -> None:
    assert known_prefixes([[1, 2, 3], [1, 2, 4, 3], [9, 2, 3], [1, 2, 3], [], [1, 2, 4, 3, 5]]) == [0, 2, 0, 3, 0, 4]

    usage = b'data: {"choices": [{}], "usage": {"prompt_tokens": 2500}}\n'
    exchanges = [Exchange("n0", 0.0, pieces=[(1.0, usage)], prompt=ids) for ids in ([1, 2, 3], [1, 2, 4], [1, 2, 3])]
    assert [request.ideal_tokens for request in parse_exchanges(exchanges, id_tokens=1024)] == [0, 2048, 2499]


@pytest.mark.parametrize("pack", [bytes, gzip.compress])
def test_trace_replay_preserves_token_counts_and_shared_prefixes(tmp_path: Path, pack: Any) -> None:
    turns = [(500, range(20)), (610, range(22)), (620, [*range(5), *range(50, 70)]), (950, range(24))]
    rows = [
        {"timestamp": 1000 * at_s, "input_length": 1024 * len(ids), "output_length": 100, "hash_ids": [*ids]}
        for at_s, ids in turns
    ]
    (tmp_path / "trace").write_bytes(pack("\n\n".join(map(json.dumps, rows)).encode()))
    (tmp_path / "tokenizer.json").write_text(json.dumps({"model": {"vocab": ["\u0120one", "\u0120two", "x"]}}))
    window = agent_window(tmp_path / "trace", 1, 300)
    replay = AgentReplay(window, tmp_path)
    assert sorted([row.timestamp for row in rows] for rows in window.conversations) == [[610_000], [620_000]]
    ((session, before),) = window.earlier.items()
    first, second = (json.loads(replay.body(row)) for row in (before, *window.conversations[session]))
    assert (len(second["prompt"].split()), second["max_tokens"]) == (22 * 1024, 100)
    assert second["prompt"].startswith(first["prompt"])


def test_accuracy_compares_the_simulated_window_with_the_real_runs(tmp_path):
    turns = [(500, 20), (610, 22), (620, 24)]
    rows = [
        {"timestamp": 1000 * at_s, "input_length": 1024 * ids, "output_length": 100, "hash_ids": [*range(ids)]}
        for at_s, ids in turns
    ]
    (tmp_path / "trace").write_text("\n".join(map(json.dumps, rows)))

    def checked(cached_percent):
        real = {"workload": "agents", "seed": 1, "cached_percent": cached_percent, "ttft_mean_ms": 500}
        runs = [real | {"system": system} for system in (accuracy.KVMESH, accuracy.OFFLOADING)]
        [row] = accuracy.check(tmp_path / "trace", runs)
        return row

    assert checked(91)["predicted"]["kvmesh_hit_rate"] == pytest.approx((20 + 22) / (22 + 24))
    assert checked(91)["met"]
    assert not checked(88)["met"]


def test_session_pauses_after_each_response_for_what_the_trace_leaves(monkeypatch, tmp_path):
    events = []

    async def sleep(seconds):
        events.append(seconds)

    async def send(*_):
        events.append("turn")

    rows = [
        TracedRequest(timestamp=1000 * at_s, input_length=1, output_length=100, hash_ids=[]) for at_s in (5, 15, 16)
    ]
    (tmp_path / "tokenizer.json").write_text(json.dumps({"model": {"vocab": []}}))
    replay = AgentReplay(Window(0, [rows]), tmp_path)
    monkeypatch.setattr("asyncio.sleep", sleep)
    asyncio.run(replay.run(Fields(serving=contextlib.nullcontext, send=send), print))

    assert events == [5, "turn", 7, "turn", 0.5, "turn"]


@pytest.mark.parametrize("system", ["lmcache-bound125", "lmcache-dynamo1", "mooncake", "kvmesh-router"])
@pytest.mark.parametrize(
    ("hit_share", "arrived_share", "error"), [(1, 1.02, ""), (1, 0.26, "carried 26% of its"), (0, 0, "only 0 of")]
)
def test_hit_from_a_peer_must_have_crossed_the_link(monkeypatch, tmp_path, system, hit_share, arrived_share, error):
    link = Fields(bytes=123)

    def complete(url, prompt, output_tokens=8):
        if url == deployment.engines[0]:
            return 0, ""
        link.bytes += arrived_share * len(prompt) * testbed.TINY_TOKEN_BYTES
        return hit_share * len(prompt), ""

    monkeypatch.setattr(systems, "complete", complete)
    monkeypatch.setattr(systems, "SAVE_S", 0)
    hosts = Fields(address=lambda _: "127.0.0.1", received_bytes=lambda _: link.bytes)
    installation = Installation(Path(), Path(), Path(), PACED, hosts)
    deployment = deployment_of(system)(installation, AMPLE_MEMORY, tmp_path, tmp_path)

    with pytest.raises(RunError, match=error) if error else contextlib.nullcontext():
        deployment.verify_peer_hit()


def test_each_system_has_its_deployment():
    classes = {system: deployment_of(system).__name__ for system in SYSTEMS}

    assert {system for system, name in classes.items() if "Dynamo" in name} == WEIGHTS.keys()
    assert (classes["offload-sticky"], classes["lmcache-bound150"]) == ("OffloadingDeployment", "LMCacheDeployment")


def test_shrink_bandwidths_scales_only_the_assumed_bandwidth_defaults(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shrunk, "DEFAULT", RoutingParameters())
    monkeypatch.setattr(shares, "PLAN_RATE_ASSUMED_BYTES_PER_S", 1000)
    shrunk.shrink_bandwidths(0.5)

    assert RoutingParameters(link_bytes_per_s=0.5e9, bus_bytes_per_s=12.5e9, disk_bytes_per_s=1e9) == shrunk.DEFAULT
    assert shares.PLAN_RATE_ASSUMED_BYTES_PER_S == 500


def test_simulated_prefill_slows_with_position_and_takes_20_s_for_100k_tokens() -> None:
    gpu = GpuTiming(**PACED.timing(AMPLE_MEMORY))
    assert sum(gpu.tokens_s(first, 2000) for first in range(0, 100_000, 2000)) == pytest.approx(20)
    assert gpu.tokens_s(100_000, 2) / gpu.tokens_s(0, 2) == pytest.approx(4.28, abs=0.01)


@pytest.mark.parametrize(("profile", "seconds"), [(SHORT_PROMPTS, 0.2), (HALF_SPEED, 0.4)])
def test_simulated_prefill_rate_is_constant_for_short_prompt_profiles(profile: testbed.Profile, seconds: float) -> None:
    gpu = GpuTiming(**PACED.timing(profile))
    assert [gpu.tokens_s(first, 1000) for first in (0, 6000)] == pytest.approx([seconds] * 2)


@pytest.mark.parametrize("policy", ["cache", "turns", "first idle"])
def test_routing_check_raises_if_router_is_not_cache_aware(policy: str) -> None:
    served, homes, turns = Counter(), {}, itertools.cycle("abcd")

    def send(prompt):
        served[{"turns": (turn := next(turns)), "cache": homes.setdefault(prompt, turn)}.get(policy, "a")] += 1

    with contextlib.nullcontext() if policy == "cache" else pytest.raises(RunError, match="does not route by cache"):
        check_routes_by_cache(send, served.copy)


@pytest.mark.parametrize("content", [b"", b"words", b"{}", b"[]", b'{"hash_ids": []}', b"\x1f\x8b"])
def test_invalid_trace_is_refused(tmp_path: Path, content: bytes, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "trace").write_bytes(content)
    with pytest.raises(SystemExit):
        main(["--trace", str(tmp_path / "trace")])
    assert f"--trace: {tmp_path}" in capsys.readouterr().err


def test_trace_links_each_turn_to_its_previous_turn() -> None:
    assert chat_trace(2, 3).previous_turns() == {2: 0, 3: 1, 4: 2, 5: 3}
    moved = [(later - earlier) % 4 for later, earlier in chat_trace(48, 6).previous_turns().items()]
    assert 0.15 < moved.count(0) / len(moved) < 0.35, "round robin over 4 engines keeps a chat in place only by chance"
    assert Trace([[0, 1, 2], [0, 5, 6], [0, 1, 3, 4]], 8).previous_turns() == {2: 0}


@pytest.mark.parametrize("scale", [0.001, 0.1, 0.3, 1.0])
def test_client_plans_are_deterministic_and_use_distinct_seeds(tmp_path: Path, scale: float) -> None:
    workloads = [workload for workload in WORKLOADS.values() if workload.concurrency]
    plans = [client_plan(workload, seed, scale, tmp_path) for seed in (1, 2) for workload in workloads]
    assert plans[0] == client_plan(workloads[0], 1, scale, tmp_path)
    assert len({plan.flags[-1] for plan in plans}) == len(plans)
    assert all(2 <= plan.requests <= max(6, 150 * scale) for plan in plans)


def test_proxy_round_robins_and_delays_a_turn_until_the_previous_one_ends() -> None:
    async def engine(request: web.Request) -> web.Response:
        return web.Response(body=stream(await request.json(), 1))

    async def send() -> list[Exchange]:
        app = web.Application()
        app.router.add_post("/v1/completions", engine)
        async with StubServer(app) as server, aiohttp.ClientSession() as session:
            proxy = Proxy([f"http://127.0.0.1:{server.port}"] * 2, "", {1: 0}, lambda _: None, balancer=Balancer("", 2))
            async with proxy.serving() as url:

                async def post(index: int, prompt: list[int]) -> None:
                    headers = {"x-request-id": f"request-{index}"}
                    async with session.post(f"{url}/v1/completions", json=prompt, headers=headers) as response:
                        assert await response.read() == stream(prompt, 1)

                await asyncio.gather(post(1, [5, 6, 7]), post(0, [5, 6]))
        return proxy.exchanges

    first, second = parse_exchanges(asyncio.run(send()))
    assert (first.node, first.prompt_tokens, first.ideal_tokens) == ("n0", 2, 0)
    assert (second.node, second.cached_tokens, second.ideal_tokens) == ("n1", 1, 2)
    assert second.start_s >= first.token_times_s[-1] - 1e-4


def test_truncated_response_stream_counts_as_failed_request() -> None:
    whole = stream([1, 2], 0)
    exchanges = [
        Exchange("n0", 1.0, pieces=[(2.0, whole[:60])]),
        Exchange("n1", 1.0, pieces=[(2, whole[:9]), (3, whole[9:])]),
    ]
    cut, split = parse_exchanges(exchanges)
    assert cut.error
    assert (split.error, split.token_times_s, split.ideal_tokens) == ("", [2.0, 2.0], 0)


def test_run_summary_has_hit_rate_latency_and_cpu_time() -> None:
    measured = run(
        "kvmesh", "queue", cpu_s={"engine0": 6.0, "agent0": 0.5, "agent1": 1.0, "router2": 2.0, "master": 3.0}
    )
    measured.requests.append(Request("n0", 1.0, error="status 502"))
    expected = {
        "ok": 2, "failed": 1, "cached_percent": 25.6, "ideal_percent": 30, "ideal_blocks_percent": 25.6,
        "requests_per_s": 1, "ttft_p50_ms": 200, "ttft_p99_ms": 500, "itl_p50_ms": 100, "itl_p99_ms": 800,
        "turn_mean_ms": 800, "turn_p50_ms": 600, "turn_p90_ms": 1000,
        "engines_cpu_s": 6, "agents_cpu_s": 1.5, "routers_cpu_s": 2, "masters_cpu_s": 3,
    }  # fmt: skip
    assert {name: measured.summary()[name] for name in expected} == pytest.approx(expected)


def test_goals_compare_with_best_competing_system() -> None:
    def seeds(system, *seconds):
        return [replace(run(system, "chat", seconds=each), seed=seed) for seed, each in enumerate(seconds)]

    ours, slow = seeds("kvmesh-router", 1.3, 2.2), seeds("mooncake", 2, 2)
    assert verdicts(*ours, *slow, of="throughput")[0] is True
    assert verdicts(*ours, *slow, *seeds("local-sticky", 1.6, 1.6), of="throughput")[0] is False
    assert verdicts(ours[0], *slow, of="throughput")[0] is None, "a seed is missing"


def test_report_prints_the_factor_with_the_goal_and_the_baseline_unscaled() -> None:
    runs = [
        run(system, "agents", requests=[Request("n0", 0.0, [ttft_s], 1000)])
        for system, ttft_s in [("kvmesh-router", 1.0), ("mooncake-sticky", 2.0)]
    ]
    lines = [line.strip() for line in report.text(document_of(runs)).splitlines()]

    heading = lines.index("met    agents: mean TTFT, kvmesh-router")
    assert lines[heading + 1] == "1000 ms, goal ≤ 1700 ms (0.85 times the baseline)"
    assert lines[heading + 2] == "baseline: Mooncake, sticky: 2000 ms"


def test_two_routers_are_compared_with_one_router_on_same_seed() -> None:
    runs = [
        replace(run(system, "agents", requests=[Request("n0", 0.0, [ttft_s], 1000)]), seed=seed)
        for system, seed, ttft_s in [("kvmesh-router", 1, 1.0), ("kvmesh-router", 2, 9.0), ("kvmesh-routers", 1, 1.2)]
    ]
    assert verdicts(*runs, of="kvmesh-routers") == [False]


@pytest.mark.parametrize("system", ["kvmesh-router", "mooncake-sticky"])
def test_report_and_chart_show_the_failed_request_count(system: str) -> None:
    runs = {name: run(name, "agents") for name in ("kvmesh-router", "mooncake-sticky")}
    runs[system].requests += [Request("n0", 1.0, error="status 500")] * 2
    document = document_of([*runs.values()])

    assert "(2 failed)" in report.text(document).partition("Goals")[2]
    assert "(2 failed)" in chart(document)


@pytest.mark.parametrize(("workload", "gb"), [("agents", 512), ("chat", 16)])
def test_inter_host_traffic_is_scaled_to_real_kv_cache_size_in_summary(workload: str, gb: int) -> None:
    row = run("kvmesh-router", workload, testbed=PACED, link_bytes=10**9).summary()
    assert row["link_gb"] == pytest.approx(gb)


def test_ttft_breakdown_is_derived_from_the_engine_timeline(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = Fields(now=0.0)
    monkeypatch.setattr(
        "benchmarks.serving.engine.timelines.time", Fields(monotonic=lambda: clock.now, time=lambda: 500 + clock.now)
    )
    offers = iter([(None, False), (256, True)])
    connector = Fields(get_num_new_matched_tokens=lambda *_: next(offers), update_state_after_alloc=print)
    scheduler = Fields(connector=connector, _update_from_kv_xfer_finished=print)
    core = Fields(preprocess_add_request=print, scheduler=scheduler)
    timelines, request = Timelines(core), Fields(request_id="cmpl-7-0-abc", arrival_time=511.0)

    for clock.now, event in [
        (13, lambda: core.preprocess_add_request(request)),
        (14, lambda: connector.get_num_new_matched_tokens(request, 0)),
        (17, lambda: connector.get_num_new_matched_tokens(request, 0)),
        (17, lambda: connector.update_state_after_alloc(request, [], 256)),
        (22, lambda: scheduler._update_from_kv_xfer_finished(Fields(finished_recving={request.request_id}))),
        (25, lambda: timelines.record(request.request_id, "prefilling")),
        (31, lambda: timelines.record(request.request_id, "prefilled")),
    ]:
        event()

    token = b'data: {"id": "cmpl-7", "choices": [{}], "usage": {"prompt_tokens": 300}}\n'
    [parsed] = parse_exchanges([Exchange("n0", 10.0, pieces=[(38.0, token)])], timelines=timelines.take())
    expected = {"router": 1, "tokenize": 2, "lookup": 3, "step": 4, "load": 5, "prefill": 6, "response": 7}
    assert parsed.ttft_parts_s == expected


def test_summary_compares_the_routers_expected_ttft_with_the_observed_one() -> None:
    requests = [Request("n0", 0.0, [2.0], 100, expected_ttft_s=expected_s) for expected_s in (1.0, 2.5)]
    row = run("kvmesh-router", "agents", requests=requests).summary()
    assert row["expected_ttft_ms"] == {"expected": 1750, "observed": 2000, "error": 750}


def test_median_ttft_breakdown_excludes_fastest_and_slowest_requests() -> None:
    requests = [
        Request("n0", 0.0, [seconds], 1000, ttft_parts_s=dict.fromkeys(PARTS, 0.0) | {"load": seconds})
        for seconds in (90, 1, 2, 3, 4, 5, 6, 7, 80, 70)
    ]
    assert run("kvmesh", "agents", requests=requests).summary()["median_parts_ms"]["load"] == 5500


@pytest.mark.parametrize(("busy_share", "met"), [(0.7, True), (0.8, None)])
def test_cpu_saturated_run_gets_no_throughput_verdict(busy_share: float, met: bool | None) -> None:
    runs = run("kvmesh-router", "chat", seconds=1.3, testbed=PACED), run("mooncake", "chat", testbed=PACED)
    runs[1].busy_share = busy_share
    assert verdicts(*runs, of="throughput")[0] == met
    assert ("the cores were saturated" in report.text(document_of(runs))) is (met is None)


def test_testbed_link_rate_is_scaled_to_keep_transfer_to_prefill_ratio() -> None:
    assert testbed.Testbed(4, testbed.Pace(), token_bytes=128 << 10).link_bits_per_s(SHORT_PROMPTS) == 25e9
    assert testbed.Testbed(4, testbed.Pace.parse("10,10000")).link_bits_per_s(SHORT_PROMPTS) == 25e9 / 16 * 2
    assert PACED.link_bits_per_s(HALF_SPEED) == 25e9 / 16 / 2
    assert PACED.link_bits_per_s(AMPLE_MEMORY) == 25e9 / 512


@pytest.mark.parametrize(
    "words", [["--pace", "20"], ["--pace", "0,5"], ["--pace", "nan,5"], ["--engines", "1"], ["--model", "/absent"]]
)
def test_invalid_testbed_option_is_rejected_and_named_in_the_error(
    words: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit):
        main(words)
    assert f"{words[0]}: " in capsys.readouterr().err.splitlines()[-1]


def test_the_sticky_balancer_keeps_a_prefix_and_a_conversation_on_one_engine() -> None:
    def targets(previous_turns: dict[int, int], prompts: str) -> list[int]:
        balancer = Balancer("sticky", 3)
        proxy = Proxy(["x", "y", "z"], "", previous_turns, lambda _: None, balancer=balancer)
        bodies = [json.dumps({"prompt": start * 300 + str(index)}).encode() for index, start in enumerate(prompts)]
        return [balancer.begin(proxy._session_of(index, body)) for index, body in enumerate(bodies)]

    assert targets({}, "aabab") == [0, 0, 1, 0, 1]
    assert targets({2: 1, 3: 0, 4: 2}, "aaaaa") == [0, 1, 1, 0, 1]


@pytest.mark.parametrize(
    ("policy", "expected"),
    [
        ("sticky", [0, 0, 0, 0, 0, 0, 0]),
        ("bound125", [0, 1, 0, 1, 0, 1, 2]),
        ("bound150", [0, 1, 0, 1, 0, 1, 0]),
        ("least", [0, 1, 2, 0, 1, 2, 0]),
    ],
)
def test_bounded_load_balancer_overflows_session_while_its_engine_is_busy(policy: str, expected: list[int]) -> None:
    balancer = Balancer(policy, 3)
    targets = [balancer.begin("session") for _ in expected]
    assert targets == expected

    for target in targets:
        balancer.end(target)
    assert balancer.begin("session") == 0


@pytest.mark.parametrize("policy", ["", "sticky", "bound125", "least"])
def test_a_balancer_skips_an_engine_that_is_down_and_uses_a_new_one(policy: str) -> None:
    balancer = Balancer(policy, 2)
    assert balancer.begin("old") == 0

    balancer.remove(0)
    assert balancer.begin("old") == 1

    balancer.add(2)
    assert {balancer.begin(session) for session in range(4)} == {1, 2}


def test_agent_kill_goal_counts_only_requests_sent_after_the_kill() -> None:
    assert verdicts(run("kvmesh-router", "kill", killed_after=1), of="kill") == [True, False]


@pytest.mark.parametrize(("engine", "met"), [(270, True), (280, False), (230, False)])
def test_kvmesh_top_goal_uses_counter_deltas_over_the_run(engine: int, met: bool) -> None:
    measured = run("kvmesh", "queue", top_before=top(7, 900), top=top(7 + engine, 1900 - engine))
    assert verdicts(measured, of="top") == [met]
    assert top_tokens({"nodes": [{}]}, {"nodes": [{}]}) is None


def test_unrunnable_benchmark_is_reported_as_skipped(tmp_path: Path) -> None:
    run("mooncake", "agents").save(tmp_path)
    runs = plan_runs(["lmcache", "mooncake"], ["queue", "agents", "kill"], [1], 1.0, PACED)
    assert run_all(runs, Installation(Path(sys.executable), tmp_path, tmp_path), Traces(), tmp_path)
    assert [saved.skipped for saved in load_runs(tmp_path)] == [
        "it needs --pace and --trace",
        None,  # a measurement is not overwritten
        "lmcache is not installed: make bench-serving",
        "mooncake is not installed: make bench-serving",
    ]
    assert "lmcache           not measured: lmcache is not installed" in report.text(document_of(load_runs(tmp_path)))


def test_from_option_builds_report_from_saved_runs(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for workload in WORKLOADS:
        ours = run("kvmesh-disk", workload, seconds=9.0, killed_after=1)
        ours.requests[0].ttft_parts_s = dict.fromkeys(PARTS, 10.0)
        ours.save(tmp_path)
        replace(ours, system="kvmesh-router").save(tmp_path)
        Run("lmcache", workload, 1, HERE, skipped="it failed: " + "for a long reason " * 9).save(tmp_path)
    assert main(["--from", str(tmp_path), "--chart", str(tmp_path / "chart.svg")]) == 0
    text = capsys.readouterr().out
    assert max(map(len, text.splitlines())) <= 80
    assert ("Costs" in text, "median request" in text) == (True, True)
    assert (tmp_path / "chart.svg").read_text().startswith("<svg")
    assert main(["--from", str(tmp_path), "--json"]) == 0
    document = json.loads(capsys.readouterr().out)
    assert list(document) == ["testbed", "figures", "runs"]
    assert set(document["figures"][0]) == set(Figure("", None, "").document())


def test_least_ttft_is_the_prefill_of_the_new_tokens():
    cold = Request("n0", 0.0, [60.0], 100_000)
    repeated = Request("n0", 0.0, [60.0], 100_000, ideal_tokens=99_999)

    least_ms = run("none", "subagents", requests=[cold, repeated], testbed=PACED).summary()["least_ttft_ms"]

    assert least_ms["mean"] == pytest.approx(20_000 / 2 + 20, abs=1)


def test_chart_has_the_mean_and_the_range_of_the_seeds() -> None:
    runs = [
        replace(run(system, "agents", requests=[Request("n0", 0.0, [ttft_s], 1000)]), seed=seed)
        for system, times in {"mooncake": (3.0, 5.0), "kvmesh-router": (1.0, 2.0), "none": (9.0,)}.items()
        for seed, ttft_s in enumerate(times)
    ]
    root = ElementTree.fromstring(chart(document_of(runs)))
    widths = [float(bar.attrib["width"]) / BAR_WIDTH for bar in root.findall("{*}rect")]
    assert widths == pytest.approx([1.5 / 5, 4 / 5] * 3, abs=0.001)

    left = float(root.find("{*}rect").attrib["x"])
    start, _, end = map(float, re.findall(r"[\d.]+", root.find("{*}path").attrib["d"]))
    assert [(x - left) / BAR_WIDTH for x in (start, end)] == pytest.approx([1 / 5, 2 / 5], abs=0.001)


def test_host_shutdown_terminates_only_that_hosts_lmcache_server(tmp_path):
    deployment = LMCacheDeployment(Installation(Path(), Path(), Path()), AMPLE_MEMORY, tmp_path, tmp_path)
    deployment._router = ""
    with contextlib.closing(deployment):
        for name in ("engine0", "lmcache0", "lmcache1"):
            deployment.processes.start(name, ["sleep", 600])
        deployment.shut_down_host()

        assert deployment.processes.running["lmcache0"].wait(60) == -signal.SIGTERM
        assert deployment.processes.running["lmcache1"].poll() is None


def timed(system, workload, ttft_s, seed=1, **more):
    return replace(
        run(system, workload, requests=[Request("n0", 0.0, [ttft_s], 1000)], testbed=PACED, **more), seed=seed
    )


def test_only_kvmesh_pays_for_checksums_and_for_encryption_on_a_fast_link():
    plain, verified = (PACED.timing(AMPLE_MEMORY, is_verified=flag)["copy_token_s"] for flag in (False, True))
    assert verified / plain == pytest.approx(1.04)
    assert PACED.link_bits_per_s(AMPLE_MEMORY, is_encrypted=True) == 25e9 / 512

    fast = testbed.Testbed(4, testbed.Pace.parse("20,40000"))
    rates = [512 * fast.link_bits_per_s(AMPLE_MEMORY, is_encrypted=flag) for flag in (False, True)]
    assert rates == pytest.approx([200e9, 42e9])


def test_dead_conversations_become_minutes_old_in_their_order():
    chunks = {used_s: Fields(used_s=used_s) for used_s in (9980.0, 9990.0, 10_000.0)}
    shrunk.age_chunks(Fields(chunks=chunks), 10_000.0)
    assert [10_000 - chunk.used_s for chunk in chunks.values()] == [480, 300, 120]


@pytest.mark.parametrize(("second_s", "met"), [(1.9, True), (2.1, False)])
def test_one_seed_behind_the_rival_is_reported_despite_a_good_mean(second_s, met):
    ours = [timed("kvmesh-router", "agents", ttft_s, seed) for seed, ttft_s in enumerate((0.5, second_s))]
    theirs = [timed("lmcache-bound125", "agents", 2.0, seed) for seed in range(2)]
    assert verdicts(*ours, *theirs, of="mean TTFT, kvmesh-router")[0] is True
    assert verdicts(*ours, *theirs, of="worst seed, 1") == [met]


@pytest.mark.parametrize(
    ("last_s", "busy_share", "expected"),
    [(20, 0.5, 70), (20, 0.9, "has 60 conversations, at a p90 TTFT of 5.0 s"), (9, 0.5, "has 80 conversations")],
)
def test_load_at_the_target_is_interpolated_between_valid_steps_only(last_s, busy_share, expected):
    steps = zip(AGENT_LOADS, (40, 60, 80), (3, 5, last_s), strict=False)
    runs = [timed("kvmesh-router", name, ttft_s, conversations=count) for name, count, ttft_s in steps]
    runs[-1].busy_share = busy_share

    found = conversations_at_target([step.summary() for step in runs], "kvmesh-router", 1)
    assert expected in found if isinstance(expected, str) else found == pytest.approx(expected)


@pytest.mark.parametrize(("cached", "met"), [(512, True), (256, False)])
def test_disk_is_compared_with_an_unbounded_cache(cached, met):
    assert verdicts(run("kvmesh-disk", "agents-tight", cached), of="kvmesh-disk") == [met]


@pytest.mark.long  # starts two processes
def test_prediction_counts_only_the_requests_after_the_warm_up(tmp_path):
    common = {"kvmesh_trace": 1, "model": "m", "chunk_tokens": 256, "output_length": 0}
    lines = [
        common | {"timestamp": 1.8e12 + chunks, "input_length": 256 * chunks, "hash_ids": [*range(chunks)]}
        for chunks in (100, 104)
    ]
    (trace := tmp_path / "trace").write_text("\n".join(map(json.dumps, lines)))

    flags = prediction.cluster_flags(PACED, AMPLE_MEMORY, has_disks=True)
    assert prediction.predicted_computed_tokens(trace, 1, flags) == 4 * 256


def test_runs_of_two_machines_do_not_mix(tmp_path, capsys):
    replace(run("kvmesh", "queue"), machine=HERE | {"cpu": "another"}, testbed=PACED).save(tmp_path)
    with pytest.raises(SystemExit):
        main(["--pace", "--long-prefill=0", "--out", str(tmp_path)])
    assert "runs of another machine" in capsys.readouterr().err


def test_report_of_one_machine_joins_the_runs_of_another(tmp_path, capsys):
    earlier = [timed("kvmesh-router", "agents", 1.0, seed=2), timed("offload-sticky", "agents", 4.0, seed=2)]
    (saved := tmp_path / "report.json").write_text(json.dumps(document_of(earlier)))
    for system in ("offload-sticky", "kvmesh-router"):
        replace(timed(system, "agents", 2.0, seed=1), machine=HERE | {"cpu": "another CPU"}).save(tmp_path)

    assert main(["--from", str(saved), str(tmp_path), str(saved), "--json"]) == 0
    document = json.loads(capsys.readouterr().out)

    assert [(row["seed"], row["ttft_mean_ms"]) for row in document["runs"]] == [(1, 2e3), (1, 2e3), (2, 4e3), (2, 1e3)]
    assert (document["figures"][0]["value"], document["figures"][0]["baseline_value"]) == (1500, 3000)
    assert all(cpu in report.text(document) for cpu in ("another CPU", HERE["cpu"]))


def test_report_names_each_python_on_one_kind_of_cpu():
    earlier = replace(timed("offload-sticky", "agents", 2.0), machine=HERE | {"python": "3.11.2"})
    printed = report.text(document_of([earlier, timed("kvmesh-router", "agents", 1.0)]))

    assert all(version in printed for version in ("3.11.2", HERE["python"]))


@pytest.mark.parametrize(
    ("content", "error"),
    [(None, "has no results"), ("[]", "is not the output of --json"), ('{"testbed": "", "runs": []}', "other engines")],
)
def test_only_results_of_one_testbed_are_joined(tmp_path, capsys, content, error):
    timed("kvmesh-router", "agents", 1.0).save(tmp_path)
    if content is not None:
        (tmp_path / "other").write_text(content)

    with pytest.raises(SystemExit):
        main(["--from", str(tmp_path), str(tmp_path / "other")])
    assert error in capsys.readouterr().err
