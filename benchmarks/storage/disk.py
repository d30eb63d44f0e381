"""Benchmarks an agent's disk tier: ``python -m benchmarks.storage.disk [--json] [--rounds N]``.

Reads are compared with fio on the same device. Three prompts are read in rotation and the RAM cache fits only one, so
each read loads and verifies a whole prompt from disk, through the same code as a fetch from a peer.

The files are in the temporary directory: set ``TMPDIR`` to measure another device.
"""

from __future__ import annotations

import json
import os
import shutil
import statistics
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil  # type: ignore[import-untyped]

import kvmesh
from benchmarks.support.agents import Agent, agents, chunks, space
from benchmarks.support.figures import Figure, Skip, main
from benchmarks.transfer.wire_bulk import MIB, size_words
from kvmesh.agent.disk.record import HEAD, Record, pack

TITLE = "disk: KV cache offloading to disk"
TOTAL = 256 * MIB
PROMPTS = (0, 10_000_000, 20_000_000)
"""The first token id of each prompt on disk."""
LINK_GB_PER_S = 25 / 8
"""The goal for reads: a disk serves its host as fast as a peer does over 25 Gbit/s."""
CPU_S_A_GB = 0.35
START_CPU_S = 2.0
WAIT_S = 60.0


@contextmanager
def with_disk(memory: int, disk: int, folder: Path | None = None) -> Iterator[tuple[Agent, Path]]:
    """Run an agent with `memory` bytes of RAM cache, which writes every chunk to a disk tier of `disk` bytes.

    Yields the agent and the tier's directory: `folder`, or a temporary one. The directory is deleted afterwards.
    """
    disk_folder = Path(tempfile.mkdtemp(prefix="kvmesh-disk-")) if folder is None else folder
    flags = ("--disk", f"{disk_folder}:{disk // MIB}MiB", "--disk-write", "all", "--shutdown-s", "0")
    try:
        with agents(["a"], memory=f"{memory // MIB}MiB", flags=flags) as (agent,):
            yield agent, disk_folder
    finally:
        shutil.rmtree(disk_folder)


def put(agent: Agent, namespace: kvmesh.Namespace, count: int, first: int) -> list[bytes]:
    """Store a prompt of `count` random chunks, and wait until they are on disk. Returns their keys."""
    values = chunks(namespace, count, first)
    assert agent.mesh.put(namespace, values).stored == count
    _wait_until_written(agent)
    return list(values)


def _wait_until_written(agent: Agent) -> None:
    deadline = time.monotonic() + WAIT_S
    while agent.mesh.stats()["disk"]["unwritten_chunks"]:
        assert time.monotonic() < deadline, "the disk does not keep up"
        time.sleep(0.002)


def reads(rounds: int, total: int = TOTAL) -> list[Figure]:
    """The throughput of loading chunks from disk into RAM. The baseline is fio with one thread per concurrent read."""
    return [row for size, in_flight in ((4, 16), (32, 4)) for row in _reads(rounds, total, size, in_flight)]


def _reads(rounds: int, total: int, chunk_mib: int, in_flight: int) -> list[Figure]:
    namespace = space(chunk_mib * MIB)
    count = total // (chunk_mib * MIB)
    name = f"get from disk, chunks of {size_words(chunk_mib * MIB)}"
    with with_disk(total * 5 // 4, 5 * total) as (agent, folder):
        prompts = [put(agent, namespace, count, first) for first in PROMPTS]
        ours = []
        theirs = []
        process = psutil.Process(agent.pid)
        used_s = 0.0
        read_before = agent.mesh.stats()["disk"]["read"]

        for turn in range(2 * rounds + 1):
            before = sum(process.cpu_times()[:2])
            start = time.perf_counter()
            with agent.mesh.get(namespace, prompts[turn % 3], deadline_s=WAIT_S) as hit:
                assert hit.count == count, f"{hit.count} of {count} chunks were received: {hit.reason}"
                took_s = time.perf_counter() - start
            if turn:  # discard the first read, the warm-up
                ours.append(took_s)
                used_s += sum(process.cpu_times()[:2]) - before
                theirs.append(_fio(folder, total, chunk_mib * MIB, in_flight))

        read = agent.mesh.stats()["disk"]["read"] - read_before
        assert read >= 2 * rounds * count, f"only {read} chunks came from disk"

    rate = total / statistics.median(ours) / 1e9
    return [
        Figure(
            name, rate, "GB/s", f"fio, {in_flight} threads, random reads of the same size", statistics.median(theirs),
            goal=LINK_GB_PER_S,
        ),
        Figure(f"CPU time per GB, {name}", used_s / (2 * rounds * total / 1e9), "s", goal=CPU_S_A_GB),
    ]  # fmt: skip


def _fio(folder: Path, total: int, size: int, in_flight: int) -> float:
    """Run fio, and return its read bandwidth in GB/s."""
    if shutil.which("fio") is None:
        raise Skip("fio is not installed")

    command = [
        "fio", "--name=x", f"--filename={folder}/fio", f"--size={total}", "--rw=randread", f"--bs={size}", "--direct=1",
        "--ioengine=psync", "--thread", f"--numjobs={in_flight}", "--group_reporting", "--output-format=json",
        f"--io_size={total // in_flight}",
    ]  # fmt: skip
    output = subprocess.run(command, check=True, capture_output=True, text=True).stdout
    return float(json.loads(output[output.index("{") :])["jobs"][0]["read"]["bw_bytes"]) / 1e9


def start(rounds: int, count: int = 100_000) -> list[Figure]:
    """The CPU seconds that an agent needs at startup to index `count` chunks on disk, beyond an empty disk's cost."""
    times: list[list[float]] = [[], []]
    for _ in range(rounds):
        for chunks_on_disk, took in zip((count, 0), times, strict=True):
            folder = Path(tempfile.mkdtemp(prefix="kvmesh-disk-"))
            _write_records(folder / "kvmesh", chunks_on_disk)
            with with_disk(64 * MIB, (count * 4096 // MIB + 1) * MIB, folder) as (agent, _):
                deadline = time.monotonic() + WAIT_S
                while _indexed_chunks(agent) < chunks_on_disk:
                    assert time.monotonic() < deadline
                    time.sleep(0.05)
                took.append(sum(psutil.Process(agent.pid).cpu_times()[:2]))

    value, base = map(statistics.median, times)
    name = f"CPU time to index {count:,} chunks on disk"
    return [Figure(name, max(0.0, value - base), "s", goal=START_CPU_S)]


def _indexed_chunks(agent: Agent) -> int:
    (node,) = agent.mesh.nodes()["nodes"]
    return int(node["chunks"])


def _write_records(folder: Path, count: int) -> None:
    """Write the disk files that an agent would leave for `count` chunks of 4 KiB."""
    folder.mkdir(mode=0o700)
    (folder / "head").write_bytes(HEAD)
    with (folder / "data").open("wb") as file:
        file.truncate(count * 4096)
    with (folder / "records").open("wb") as file:
        for number in range(count):
            file.write(pack(Record(os.urandom(32), bytes(32), bytes(16), number * 4096, 4096, 1, time.time(), 0.0, 0)))


SECTIONS = {"reads": reads, "start": start}

if __name__ == "__main__":
    main(SECTIONS, TITLE)
