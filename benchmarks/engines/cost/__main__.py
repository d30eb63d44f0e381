"""What each KV connector costs vLLM: ``python -m benchmarks.engines.cost``. The package's docstring has the method.

``make bench-connectors`` installs what it needs. kvmesh and offloading run on the newest supported vLLM. LMCache does
not import with that, so it runs on the installed one. The number of samples is fixed, whatever ``--rounds`` says.
"""

from __future__ import annotations

import functools
import json
import os
import subprocess
import tempfile
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from statistics import median

from benchmarks.support.figures import Figure, Skip, main
from benchmarks.support.gil_meter import GilMeter
from benchmarks.support.package_path import LINKS

type Samples = dict[str, list[dict[str, float]]]
"""The samples of one connector, by workload."""

ROOT = Path(__file__).parents[3]
PYTHON = ROOT / ".venv/vllm/bin/python"
NEWEST_VLLM = ROOT / ".venv/releases/vllm-0.36.0"
IMPORT_PATHS = {"kvmesh": NEWEST_VLLM, "offloading": NEWEST_VLLM, "lmcache": ROOT / ".venv/serving"}
QUIET = {
    "OMP_NUM_THREADS": "1",
    "HF_HUB_OFFLINE": "1",
    "DO_NOT_TRACK": "1",
    "VLLM_NO_USAGE_STATS": "1",
    "LMCACHE_TRACK_USAGE": "false",
    "VLLM_LOGGING_LEVEL": "ERROR",
    "LMCACHE_LOG_LEVEL": "ERROR",
}
MODELS = {"8B": "Llama 8B", "70B": "Llama 70B at TP 8"}
WORKLOADS = {
    "decode": "a step of 256 decodes",
    "chat": "a step of short chats",
    "new": "a new prompt of 100,000 tokens",
    "cached": "its next turn, in the GPU's cache",
    "loaded": "its next turn, loaded",
}
RIVALS = {"offloading": "vLLM's offloading", "lmcache": "LMCache"}
TITLE = "engines: the connector's cost in the scheduler's and one worker's process"


def costs(model: str, _rounds: int) -> list[Figure]:
    """GIL time and CPU time for each workload, beside each rival."""
    if not all(path.exists() for path in (PYTHON, *IMPORT_PATHS.values())):
        raise Skip("vLLM or LMCache is not installed: make bench-connectors")
    samples = sample_in_turns(model, {name: (name, [LINKS, path, ROOT]) for name, path in IMPORT_PATHS.items()})

    figures = []
    for workload, description in WORKLOADS.items():
        ours = samples["kvmesh"][workload]
        for measure, label in (("gil_ms", "GIL time"), ("cpu_ms", "CPU time")):
            name = f"{label} of the connector, {MODELS[model]}: {description}"
            for rival, rival_name in RIVALS.items():
                goal = 1.0 if (rival, measure) == ("offloading", "gil_ms") and workload != "new" else None
                theirs = both_sides(samples[rival][workload], measure)
                figures.append(Figure(name, both_sides(ours, measure), "ms", rival_name, theirs, goal_ratio=goal))

        for side in ("scheduler", "worker"):
            name = f"of that GIL time, in the {side}'s process"
            theirs = _median(samples["offloading"][workload], f"{side} gil_ms")
            figures.append(Figure(name, _median(ours, f"{side} gil_ms"), "ms", RIVALS["offloading"], theirs))
        figures.append(Figure("CPU time of vLLM's own scheduler", _median(ours, "vllm cpu_ms"), "ms"))
    return figures


def sample_in_turns(model: str, sides: Mapping[str, tuple[str, Sequence[Path]]]) -> dict[str, Samples]:
    """Run `workloads` for all `sides`, which take turns. Each is a connector's name, and its import path."""
    samples: dict[str, Samples] = {name: defaultdict(list) for name in sides}
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        environment = os.environ | QUIET | GilMeter(folder).environment

        running = {}
        for name, (connector, paths) in sides.items():
            command = [str(PYTHON), "-P", "-m", "benchmarks.engines.cost.workloads", connector, model]
            own = environment | {"PYTHONPATH": os.pathsep.join(map(str, paths))}
            with (folder / f"{name}.log").open("w") as log:
                pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": log.fileno()}
                running[name] = stack.enter_context(subprocess.Popen(command, env=own, **pipes))  # type: ignore[call-overload]

        while running:
            for name, process in list(running.items()):
                if line := _next_line(process):
                    workload, sample = json.loads(line)
                    samples[name][workload].append(sample)
                elif running.pop(name).wait():
                    raise RuntimeError(f"{name} has failed: {(folder / f'{name}.log').read_text()[-2000:]}")
    return samples


def both_sides(samples: Sequence[Mapping[str, float]], measure: str) -> float:
    """The median sum of the scheduler's and one worker's process. At TP 1 they are one process, with one GIL."""
    return median(sample[f"scheduler {measure}"] + sample[f"worker {measure}"] for sample in samples)


def _median(samples: Sequence[Mapping[str, float]], name: str) -> float:
    return median(sample[name] for sample in samples)


def _next_line(process: subprocess.Popen[bytes]) -> bytes:
    """Let a process take one sample. Empty if it has ended."""
    assert process.stdin is not None
    assert process.stdout is not None
    try:
        os.write(process.stdin.fileno(), b"\n")
    except BrokenPipeError:
        return b""
    return process.stdout.readline()


if __name__ == "__main__":
    main({model: functools.partial(costs, model) for model in MODELS}, TITLE)
