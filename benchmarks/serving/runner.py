"""Runs the chosen workloads on the chosen systems, with as few starts as it can, and saves each run as it ends."""

from __future__ import annotations

import asyncio
import contextlib
import json
import math
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import psutil  # type: ignore[import-untyped]

from benchmarks.figures import machine
from benchmarks.serving.agents import AgentReplay
from benchmarks.serving.processes import RunError, child_environment
from benchmarks.serving.proxy import Proxy, parse_exchanges
from benchmarks.serving.results import DISAGGREGATING, Run, top_tokens
from benchmarks.serving.rivals import LMCacheDeployment, MooncakeDeployment, NixlDeployment
from benchmarks.serving.systems import (
    Deployment,
    DisaggregatedDeployment,
    Installation,
    KVMeshDeployment,
    OracleDeployment,
)
from benchmarks.serving.testbed import Scale, Testbed
from benchmarks.serving.workloads import DISAGGREGATED, DRAIN, WORKLOADS, ClientPlan, client_plan
from kvmesh import KVMeshError

TOP_TIMEOUT_S = 3.0
"""How long the agents' counts may lag behind the last response."""
TOP_QUIET_S = 0.6
EXPLAIN_ROWS = 1000
QUIET_BYTES = 1_000_000
DEPLOYMENTS: dict[str, type[Deployment]] = {
    "none": Deployment,
    "local": KVMeshDeployment,
    "kvmesh": KVMeshDeployment,
    "lmcache": LMCacheDeployment,
    "mooncake": MooncakeDeployment,
    "oracle": OracleDeployment,
    "kvmesh-pd": DisaggregatedDeployment,
    "nixl-pd": NixlDeployment,
}


class Client:
    """The process of `client.py`. It starts at once, so that its imports overlap the engines' start."""

    def __init__(self, installation: Installation, log: Path) -> None:
        self._model, self._log = installation.model, log
        command = [str(installation.python), "-P", str(Path(__file__).with_name("client.py"))]
        with log.open("a") as file:
            self._process = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=file, env=child_environment(), text=True
            )

    async def run(self, proxy: Proxy, plan: ClientPlan) -> dict[str, Any]:
        """Send the plan's requests through the proxy. Returns the client's summary."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        flags = ["--model=m", f"--tokenizer={self._model}", "--ignore-eos", "--temperature=0", "--disable-tqdm"]
        flags += ["--request-id-prefix=request-", "--extra-body", '{"return_token_ids": true}', *plan.flags]
        async with proxy.serving() as url:
            print(json.dumps([*flags, f"--base-url={url}"]), file=self._process.stdin, flush=True)
            try:
                line = await asyncio.to_thread(self._process.stdout.readline)
            except asyncio.CancelledError:
                self._process.kill()  # or the thread would read on
                raise
        if not line:
            raise RunError(f"the client has exited: see {self._log}")
        return dict(json.loads(line))

    def close(self) -> None:
        """End the process."""
        with contextlib.suppress(BrokenPipeError), self._process:
            self._process.kill()


def plan_runs(
    systems: Sequence[str], workloads: Sequence[str], seeds: Sequence[int], scale: float, testbed: Testbed
) -> list[Run]:
    """The runs to make. Those that share servers alternate, so that a change of the machine's speed hits both."""
    here = machine()
    return [
        Run(system, workload, seed, here, scale, testbed=testbed)
        for seed in seeds
        for workload in workloads
        for system in systems
        if workload != "kill" or system == "kvmesh-router"
        if workload != DRAIN or system == "kvmesh-pd"
        if (workload in (DISAGGREGATED, DRAIN)) == (system in DISAGGREGATING)
    ]


def run_all(runs: Sequence[Run], installation: Installation, trace: Path | None, out: Path) -> bool:
    """Measure and save the runs. Returns whether no run broke; one that did ends no other deployment."""
    groups: dict[tuple[type[Deployment], Scale], list[Run]] = {}
    for run in runs:
        workload = WORKLOADS[run.workload]
        lacks_trace = not (workload.concurrency or (trace and run.testbed.pace))
        run.skipped = "it needs --pace and --trace FILE" if lacks_trace else installation.missing(run.system)
        if run.skipped is None:
            groups.setdefault((deployment_of(run.system), workload.units if run.testbed.pace else Scale()), []).append(
                run
            )
        elif not run.path(out).exists():
            run.save(out)
    if not groups:
        return True
    with contextlib.closing(Client(installation, out / "client.log")) as client:
        results = [_run_group(group, units, installation, client, trace, out) for (_, units), group in groups.items()]
    return all(results)


def deployment_of(system: str) -> type[Deployment]:
    """The servers that a system needs."""
    return DEPLOYMENTS.get(system) or DEPLOYMENTS[system.partition("-")[0]]


def _run_group(
    runs: list[Run], units: Scale, installation: Installation, client: Client, trace: Path | None, out: Path
) -> bool:
    """The runs of one deployment."""
    first, started_s, done = runs[0], time.monotonic(), 0
    with tempfile.TemporaryDirectory(prefix="serving") as name:  # a short path, for sockets
        deployment = deployment_of(first.system)(installation, units, Path(name), out / "logs" / first.system)
        try:
            deployment.start()
            _say(f"{first.system}: started in {time.monotonic() - started_s:.0f} s")
            for run in map(replace, runs):
                _measure(run, deployment, client, _plan(run, installation.model, trace, Path(name)))
                run.save(out)
                _say(_outcome(run))
                done += 1
        except (RunError, KVMeshError, OSError, subprocess.CalledProcessError) as error:
            _say(f"{first.system}: {error}")
            for run in runs[done:]:
                replace(run, skipped=f"it failed: {error}").save(out)
        finally:
            deployment.close()
    return done == len(runs)


def _plan(run: Run, model: Path, trace: Path | None, scratch: Path) -> ClientPlan | AgentReplay:
    workload, engines = WORKLOADS[run.workload], run.testbed.engines
    if workload.concurrency or trace is None:
        return client_plan(workload, run.seed, run.scale, scratch, engines=engines)
    replay = AgentReplay(trace, model, workload.units, run.seed, math.ceil(workload.requests * run.scale * engines / 2))
    if not replay.sessions:
        raise RunError(f"{trace} has no request in the window of seed {run.seed}: it must last an hour")
    return replay


def _outcome(run: Run) -> str:
    row = run.summary()
    figures = (
        "{cached_percent:.1f} % cached, {requests_per_s:.1f} req/s, mean TTFT {ttft_mean_ms:.0f} ms, {failed} failed"
    )
    name, saturated = (
        f"{run.system}, {run.workload}, seed {run.seed}",
        "; the cores were saturated" * row["is_saturated"],
    )
    return f"{name}: {row['skipped'] or figures.format_map(row)}, in {run.wall_s:.0f} s{saturated}"


def _measure(run: Run, deployment: Deployment, client: Client, load: ClientPlan | AgentReplay) -> None:
    """Fill in `run`."""
    started_s, processes, workload = time.monotonic(), deployment.processes, WORKLOADS[run.workload]
    deployment.pace("set-up", workload.link_times)
    targets = deployment.prepare(run.system)
    warm_up = len(load.earlier) if isinstance(load, AgentReplay) else 0
    plan = ClientPlan([], sum(map(len, load.sessions)), {}) if isinstance(load, AgentReplay) else load
    run.first_turns, run.block_tokens = plan.first_turns, deployment.block_tokens()
    run.killed_after = plan.requests // 2 if run.workload == "kill" else None
    cpu_before_s: dict[str, float] = {}
    later_before: dict[str, float] = {}
    restarts: list[Future[None]] = []

    def on_request(sent: int) -> None:
        if sent == warm_up:  # not before: the client takes seconds to make its prompts
            cpu_before_s.update(processes.cpu_s())
            psutil.cpu_percent()
        if sent == plan.first_turns > 0:
            later_before.update(deployment.counters())
        if sent == run.killed_after:
            processes.kill("agent0")
        if run.workload == DRAIN and sent == plan.first_turns // 3:
            assert isinstance(deployment, DisaggregatedDeployment)
            restarts.append(beside.submit(deployment.drain_and_restart, 0))

    engine, (cache, _, balancer) = deployment.engines[0], run.system.partition("-")
    proxy = Proxy(targets, engine, plan.previous_turns, on_request, plan.first_turns, balancer=balancer)
    if isinstance(load, AgentReplay):
        deployment.pace("warm-up", workload.link_times)
        asyncio.run(load.warm_up(proxy))
    deployment.pace("run", workload.link_times)
    link_before = _settled_link_bytes()
    has_top = cache != "local" and not warm_up  # agents that have not joined know only themselves
    run.top_before, counters = _settled_top(deployment) if has_top else None, deployment.counters()
    with ThreadPoolExecutor(1) as beside:
        if isinstance(load, AgentReplay):
            asyncio.run(load.run(proxy, workload.speed))
        else:
            run.client = asyncio.run(client.run(proxy, plan))
    for restart in restarts:
        restart.result()
    run.busy_share = psutil.cpu_percent() / 100
    run.cpu_s = {name: seconds - cpu_before_s.get(name, 0.0) for name, seconds in processes.cpu_s().items()}
    run.requests, run.link_bytes = parse_exchanges(proxy.exchanges, warm_up), _settled_link_bytes() - link_before
    if len(run.requests) != plan.requests:
        raise RunError(f"the client sent {len(run.requests)} of {plan.requests} requests")
    run.top, run.explain = _settled_top(deployment) if has_top else None, deployment.explain(EXPLAIN_ROWS)
    run.counters = {name: count - counters.get(name, 0.0) for name, count in deployment.counters().items()}
    if run.first_turns:
        run.later_counters = {
            name: count - later_before.get(name, 0.0) for name, count in deployment.counters().items()
        }
    run.wall_s = time.monotonic() - started_s


def _settled_link_bytes() -> int:
    """The bytes that all hosts have received, once the links are quiet."""
    before = -QUIET_BYTES
    while True:
        links = psutil.net_io_counters(pernic=True).items()
        if (sent := sum(one.bytes_sent for name, one in links if name.startswith("host"))) < before + QUIET_BYTES:
            return int(sent)
        before = sent
        time.sleep(0.2)


def _settled_top(deployment: Deployment) -> dict[str, Any] | None:
    """``top``, once its token counts stand still: engines report them a little late."""
    top, deadline_s = deployment.top(), time.monotonic() + TOP_TIMEOUT_S
    while top_tokens(top, top) is not None and time.monotonic() < deadline_s:
        time.sleep(TOP_QUIET_S)
        earlier, top = top, deployment.top()
        if top_tokens(earlier, top) == (0, 0):
            break
    return top


def _say(text: str) -> None:
    print(f"serving: {text}", file=sys.stderr, flush=True)
