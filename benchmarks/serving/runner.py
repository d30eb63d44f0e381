"""Runs the chosen workloads on the chosen systems, reuses servers between runs, and saves each run's results."""

from __future__ import annotations

import contextlib
import math
import string
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from benchmarks.serving.agents import AgentReplay, agent_window
from benchmarks.serving.dynamo import LMCacheBehindDynamo, OffloadingBehindDynamo
from benchmarks.serving.kvmesh_systems import DisaggregatedDeployment, KVMeshDeployment
from benchmarks.serving.measurement import Client, Measurement
from benchmarks.serving.offloading import OffloadingDeployment
from benchmarks.serving.processes import RunError
from benchmarks.serving.results import DISAGGREGATING, Run
from benchmarks.serving.rivals import LMCacheDeployment, LMCacheDiskDeployment, MooncakeDeployment, NixlDeployment
from benchmarks.serving.subagents import subagent_window
from benchmarks.serving.systems import Deployment, Installation, OracleDeployment
from benchmarks.serving.testbed import Profile, Testbed
from benchmarks.serving.workloads import DISAGGREGATED, DRAIN, SUBAGENTS, WORKLOADS, ClientPlan, client_plan
from benchmarks.support.figures import machine
from kvmesh import KVMeshError

DEPLOYMENTS: dict[str, type[Deployment]] = {
    "none": Deployment,
    "local": KVMeshDeployment,
    "kvmesh": KVMeshDeployment,
    "lmcache": LMCacheDeployment,
    "lmcache-disk": LMCacheDiskDeployment,
    "lmcache-dynamo": LMCacheBehindDynamo,
    "offload": OffloadingDeployment,
    "offload-dynamo": OffloadingBehindDynamo,
    "mooncake": MooncakeDeployment,
    "oracle": OracleDeployment,
    "kvmesh-pd": DisaggregatedDeployment,
    "nixl-pd": NixlDeployment,
}


class Traces(NamedTuple):
    """The files that workloads replay, if they are given."""

    coding: Path | None = None
    sessions: Path | None = None

    def of(self, workload: str) -> tuple[str, Path | None]:
        """The flag that names a workload's file, and the file."""
        return ("--sessions", self.sessions) if workload == SUBAGENTS else ("--trace", self.coding)


def plan_runs(
    systems: Sequence[str], workloads: Sequence[str], seeds: Sequence[int], scale: float, testbed: Testbed
) -> list[Run]:
    """One `Run` for each valid combination of seed, workload and system.

    Systems that share servers alternate, so that a drift in the machine's speed affects them equally.
    """
    here = machine()
    return [
        Run(system, workload, seed, here, scale, testbed=testbed)
        for seed in seeds
        for workload in workloads
        for system in systems
        if workload != "kill" or system == "kvmesh-router"
        if workload != DRAIN or system == "kvmesh-pd"
        if not (WORKLOADS[workload].replaces_host and "dynamo" in system)
        if workload == SUBAGENTS or not system.endswith("-parent")
        if (workload in (DISAGGREGATED, DRAIN)) == (system in DISAGGREGATING)
    ]


def run_all(runs: Sequence[Run], installation: Installation, traces: Traces, out: Path) -> bool:
    """Measure and save the runs. Returns whether none failed. A failure does not stop other deployments."""
    groups: dict[tuple[type[Deployment], Profile, int | None], list[Run]] = {}
    for index, run in enumerate(runs):
        workload = WORKLOADS[run.workload]
        flag, trace = traces.of(run.workload)
        lacks_trace = not (workload.concurrency or (trace and run.testbed.pace))
        run.skipped = f"it needs --pace and {flag}" if lacks_trace else installation.missing(run.system)
        if run.skipped is None:
            profile = workload.profile if run.testbed.pace else Profile()
            deployment = deployment_of(run.system)
            groups.setdefault((deployment, profile, index if deployment.serves_one_run else None), []).append(run)
        elif not run.path(out).exists():
            run.save(out)

    if not groups:
        return True
    with contextlib.closing(Client(installation, out / "client.log")) as client:
        results = [
            _run_group(group, profile, installation, client, traces, out) for (_, profile, _), group in groups.items()
        ]
    return all(results)


def deployment_of(system: str) -> type[Deployment]:
    """The `Deployment` class that starts the servers for the benchmarked system of this name."""
    return DEPLOYMENTS.get(system.rstrip(string.digits)) or DEPLOYMENTS[system.partition("-")[0]]


def _run_group(
    runs: list[Run], profile: Profile, installation: Installation, client: Client, traces: Traces, out: Path
) -> bool:
    """Measure and save the runs that share one deployment. Returns whether all succeeded."""
    first = runs[0]
    done = 0
    with tempfile.TemporaryDirectory(prefix="serving") as name:  # Unix socket paths must be short
        deployment = deployment_of(first.system)(installation, profile, Path(name), out / "logs" / first.system)
        try:
            for run in map(replace, runs):
                load = _plan(run, installation.long_model, traces, Path(name))
                started_s = time.monotonic()
                deployment.start(has_spare=WORKLOADS[run.workload].replaces_host)
                Measurement(run, deployment, client, load).take()
                run.wall_s = time.monotonic() - started_s

                run.save(out)
                _log(_outcome(run))
                done += 1
        except (RunError, KVMeshError, OSError, subprocess.CalledProcessError) as error:
            _log(f"{first.system}: {error}")
            for run in runs[done:]:
                replace(run, skipped=f"it failed: {error}").save(out)
        finally:
            deployment.close()
    return done == len(runs)


def _plan(run: Run, model: Path, traces: Traces, scratch: Path) -> ClientPlan | AgentReplay:
    workload = WORKLOADS[run.workload]
    engines = run.testbed.engines
    _, trace = traces.of(run.workload)
    if workload.concurrency or trace is None:
        return client_plan(workload, run.seed, run.scale, scratch, engines=engines)

    requests = math.ceil(workload.requests * run.scale * engines / 2)
    window = (subagent_window if run.workload == SUBAGENTS else agent_window)(trace, run.seed, requests)
    if not window.requests:
        raise RunError(f"{trace} has no request in the window of seed {run.seed}: it must last an hour")
    return AgentReplay(window, model, follows_parent=run.system.endswith("-parent"))


def _outcome(run: Run) -> str:
    row = run.summary()
    figures = (
        "{cached_percent:.1f} % cached, {requests_per_s:.1f} req/s, mean TTFT {ttft_mean_ms:.0f} ms, {failed} failed"
    )
    name = f"{run.system}, {run.workload}, seed {run.seed}"
    saturated = "; the cores were saturated" * row["is_saturated"]
    return f"{name}: {row['skipped'] or figures.format_map(row)}, in {run.wall_s:.0f} s{saturated}"


def _log(text: str) -> None:
    print(f"serving: {text}", file=sys.stderr, flush=True)
