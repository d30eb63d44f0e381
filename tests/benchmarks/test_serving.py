"""The serving benchmark without servers: its workloads, its proxy, its arithmetic and its reports."""

from __future__ import annotations

import asyncio
import gzip
import json
import sys
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer as StubServer

from benchmarks.figures import Figure, machine
from benchmarks.serving import report
from benchmarks.serving.__main__ import main
from benchmarks.serving.chart import BAR_WIDTH, chart
from benchmarks.serving.proxy import Exchange, Proxy, parse_exchanges
from benchmarks.serving.results import Request, Run, ideal_tokens, load_runs, top_tokens
from benchmarks.serving.runner import plan_runs, run_all
from benchmarks.serving.systems import Installation
from benchmarks.serving.traces import PROMPT_TOKENS_MAX, Trace, chat_trace, read_trace
from benchmarks.serving.workloads import WORKLOADS, client_plan

HERE = machine()


def run(system: str, workload: str, cached: int = 512, seconds: float = 2.0, **more: Any) -> Run:
    """Two prompts of 1,000 tokens. The ideal is 30 %, and 25.6 % in whole chunks."""
    requests = [Request("n0", 0.0, [0.5, 0.6], 1000), Request("n1", 1.0, [1.2, seconds], 1000, cached, 600)]
    return Run(system, workload, 1, HERE, **{"requests": requests, "cpu_s": {"engine0": 6.0, "engine1": 4.0}} | more)


def top(engine: int, computed: int) -> dict[str, Any]:
    return {
        "nodes": [{"prompt_tokens": {"engine": engine, "memory": 0, "disk": 0, "peer": 1, "computed": computed}}] * 2
    }


def verdicts(*runs: Run) -> dict[str, bool | None]:
    return {figure["name"].partition(": ")[2]: figure["met"] for figure in report.document(runs)["figures"]}


def stream(prompt: list[int], cached: int) -> bytes:
    usage = {"prompt_tokens": len(prompt), "prompt_tokens_details": {"cached_tokens": cached}}
    events = [{"choices": [{"prompt_token_ids": prompt}]}, {"choices": [{}]}, {"choices": [], "usage": usage}]
    return "".join(f"data: {json.dumps(event)}\n\n" for event in events).encode() + b"data: [DONE]\n\n"


def test_the_ideal_is_the_longest_earlier_prefix_without_the_last_token() -> None:
    assert ideal_tokens([[1, 2, 3], [1, 2, 4, 3], [9, 2, 3], [1, 2, 3], [], [1, 2, 4, 3, 5]]) == [0, 2, 0, 2, 0, 4]


@pytest.mark.parametrize("pack", [bytes, gzip.compress])
def test_a_trace_is_scaled_down_and_keeps_its_prefixes(tmp_path: Path, pack: Any) -> None:
    prompts = [*[[0, 1]] * 9, list(range(982)), [7]]
    path = tmp_path / "trace"
    path.write_bytes(pack("".join(json.dumps({"hash_ids": ids}) + "\n\n" for ids in prompts).encode()))
    trace = read_trace(path, 10)
    assert trace == Trace([*prompts[:9], list(range(PROMPT_TOKENS_MAX // 10))], 10)
    first, second = (json.loads(trace.lines(seed).splitlines()[0]) for seed in (1, 2))
    assert first["input_length"] == 20
    assert not set(first["hash_ids"]) & set(second["hash_ids"])


@pytest.mark.parametrize("content", [b"", b"words", b"{}", b"[]", b'{"hash_ids": []}', b"\x1f\x8b"])
def test_what_is_no_trace_is_refused(tmp_path: Path, content: bytes, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "trace").write_bytes(content)
    with pytest.raises(SystemExit):
        main(["--trace", str(tmp_path / "trace")])
    assert f"--trace: {tmp_path}" in capsys.readouterr().err


def test_a_turn_follows_the_one_before_it() -> None:
    assert chat_trace(2, 3).previous_turns() == {2: 0, 3: 1, 4: 2, 5: 3}
    assert Trace([[0, 1, 2], [0, 5, 6], [0, 1, 3, 4]], 8).previous_turns() == {2: 0}


@pytest.mark.parametrize("scale", [0.001, 0.1, 0.3, 1.0])
def test_plans_repeat_and_have_seeds_of_their_own(tmp_path: Path, scale: float) -> None:
    workloads = [workload for workload in WORKLOADS.values() if workload.name != "agent"]
    plans = [client_plan(workload, seed, scale, None, tmp_path) for seed in (1, 2) for workload in workloads]
    assert plans[0] == client_plan(workloads[0], 1, scale, None, tmp_path)
    assert len({plan.flags[-1] for plan in plans}) == len(plans)
    assert all(2 <= plan.requests <= max(6, 100 * scale) for plan in plans)


def test_the_proxy_alternates_and_holds_a_turn_until_the_one_before_has_ended() -> None:
    async def engine(request: web.Request) -> web.Response:
        return web.Response(body=stream(await request.json(), 1))

    async def send() -> list[Exchange]:
        app = web.Application()
        app.router.add_post("/v1/completions", engine)
        async with StubServer(app) as server, aiohttp.ClientSession() as session:
            proxy = Proxy([f"http://127.0.0.1:{server.port}"] * 2, "", {1: 0}, lambda _: None)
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


def test_a_stream_that_ends_early_is_a_failure() -> None:
    whole = stream([1, 2], 0)
    exchanges = [
        Exchange("n0", 1.0, pieces=[(2.0, whole[:60])]),
        Exchange("n1", 1.0, pieces=[(2, whole[:9]), (3, whole[9:])]),
    ]
    cut, split = parse_exchanges(exchanges)
    assert cut.error
    assert (split.error, split.token_times_s, split.ideal_tokens) == ("", [2.0, 2.0], 0)


def test_the_row_of_a_run() -> None:
    one = run("kvmesh", "prefix", cpu_s={"engine0": 6.0, "agent0": 0.5})
    one.requests.append(Request("n0", 1.0, error="status 502"))
    expected = {
        "ok": 2, "failed": 1, "cached_percent": 25.6, "ideal_percent": 30, "ideal_chunks_percent": 25.6,
        "requests_per_s": 1, "ttft_p50_ms": 200, "ttft_p99_ms": 500, "itl_p50_ms": 100, "itl_p99_ms": 800,
        "engines_cpu_s": 6, "helpers_cpu_s": 0.5,
    }  # fmt: skip
    assert {name: one.summary()[name] for name in expected} == pytest.approx(expected)


def test_queue_is_held_against_the_rival_with_most_hits() -> None:
    rivals = run("lmcache", "queue", 100, seconds=1.3), run("mooncake", "queue", 560)
    found = verdicts(run("kvmesh", "queue"), run("kvmesh-router", "queue", 256), *rivals)
    assert list(found.values()) == [False, True, True, None]
    found = verdicts(run("kvmesh", "queue", 490, seconds=2.2), *rivals)
    assert list(found.values()) == [None, False, False, None]


@pytest.mark.parametrize(("agents_s", "met"), [(0.4, True), (0.6, False)])
def test_the_cost_without_reuse_includes_the_agents(agents_s: float, met: bool) -> None:
    ours = run("kvmesh", "random", cpu_s={"engine0": 10.0, "agent0": agents_s})
    assert verdicts(run("none", "random"), ours)["CPU time of engines and agents"] is met


def test_only_requests_after_the_kill_count_for_its_engine() -> None:
    found = verdicts(run("kvmesh-router", "kill", killed_after=1))
    assert (found["failed requests"], found["its engine's share of later requests"]) == (True, False)


@pytest.mark.parametrize(("engine", "met"), [(270, True), (280, False), (230, False)])
def test_top_is_compared_by_its_growth(engine: int, met: bool) -> None:
    one = run("kvmesh", "burst", top_before=top(7, 900), top=top(7 + engine, 1900 - engine))
    assert list(verdicts(one).values()) == [met]
    assert top_tokens({"nodes": [{}]}, {"nodes": [{}]}) is None


def test_what_cannot_run_is_a_row_that_says_so(tmp_path: Path) -> None:
    run("mooncake", "agent").save(tmp_path)
    runs = plan_runs(["lmcache", "mooncake"], ["queue", "agent", "kill"], [1], 1.0)
    assert run_all(runs, Installation(Path(sys.executable), tmp_path, tmp_path), None, tmp_path)
    assert [one.skipped for one in load_runs(tmp_path)] == [
        "lmcache is not installed: make bench-serving",
        "mooncake is not installed: make bench-serving",
        "it needs --trace FILE",
        None,  # a measurement is not overwritten
    ]
    assert "lmcache       not measured: lmcache is not installed" in report.text(report.document(load_runs(tmp_path)))


def test_saved_runs_are_reported_again(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for workload in WORKLOADS:
        run("kvmesh-router", workload, seconds=99.0, killed_after=1).save(tmp_path)
        Run("lmcache", workload, 1, HERE, skipped="it failed: " + "for a long reason " * 9).save(tmp_path)
    assert main(["--from", str(tmp_path), "--chart", str(tmp_path / "chart.svg")]) == 0
    assert max(map(len, capsys.readouterr().out.splitlines())) <= 80
    assert (tmp_path / "chart.svg").read_text().startswith("<svg")
    assert main(["--from", str(tmp_path), "--json"]) == 0
    document = json.loads(capsys.readouterr().out)
    assert list(document) == ["machine", "figures", "runs"]
    assert set(document["figures"][0]) == set(Figure("", None, "").document())


def test_a_bar_is_the_mean_of_the_seeds() -> None:
    rows = [run("kvmesh", "queue", cached).summary() for cached in (400, 600)]
    root = ElementTree.fromstring(chart(rows))
    assert [float(bar.attrib["width"]) for bar in root.findall("{*}rect")] == [0.25 * BAR_WIDTH]
    texts = [text.text for text in root.findall("{*}text")]
    assert {"25 %", "ideal 30 %"} <= set(texts)
    assert texts.count("not measured") == 9
