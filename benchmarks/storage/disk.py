"""Benchmarks an agent's disk tier: ``python -m benchmarks.storage.disk [--json] [--rounds N]``.

Reads are compared with fio on the same device. Three prompts are read in rotation and the RAM cache fits only one, so
each read loads and verifies a whole prompt from disk, through the same code as a fetch from a peer. Writes are compared
with an agent of release 0.4.0, which does not fsync.

The files are in the temporary directory: set ``TMPDIR`` to measure another device.
"""

from __future__ import annotations

import itertools
import json
import os
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil  # type: ignore[import-untyped]

import kvmesh
from benchmarks.support.agents import Agent, agents, chunks, range_of, space
from benchmarks.support.figures import Figure, Prepared, Skip, in_turns, main
from benchmarks.transfer.wire_bulk import MIB, size_words
from kvmesh.disk.disk import DISK_READ_THREADS
from kvmesh.disk.record import HEAD, Record, pack
from tests.compat import old

TITLE = "disk: KV cache offloading to disk"
TOTAL = 256 * MIB
PROMPTS = (0, 10_000_000, 20_000_000)
"""The first token id of each prompt on disk."""
GETS = 200
CPU_S_A_GB = 0.35
START_CPU_S = 2.0
WAIT_S = 60.0
UNSYNCED_RELEASE = "121deb4f"
WRITTEN_CHUNK_BYTES = 10 * MIB
WRITTEN_CHUNKS = 24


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


def writes(rounds: int) -> list[Figure]:
    """Write throughput to an empty disk tier, and to a full tier in which each write evicts a chunk.

    The baseline, release 0.4.0, confirms a write while the data is still in the drive's volatile cache, which on a
    virtual disk can hold a whole prompt. So the current code and the baseline are each timed twice: until the agent
    confirms the write, and until a subsequent fdatasync returns.
    """
    if subprocess.run(["git", "-C", old.ROOT, "cat-file", "-e", UNSYNCED_RELEASE], check=False).returncode:
        raise Skip(f"this clone lacks the commit {UNSYNCED_RELEASE}")

    with tempfile.TemporaryDirectory() as source:
        released = old.environment(Path(source), UNSYNCED_RELEASE)
        return [row for is_full in (False, True) for row in _writes(rounds, released, is_full=is_full)]


def _writes(rounds: int, released: Mapping[str, str], *, is_full: bool) -> list[Figure]:
    name = f"write to {'a full' if is_full else 'an empty'} disk, chunks of {size_words(WRITTEN_CHUNK_BYTES)}"
    # Size the disk tier for at least 5 prompts: with under 1 GiB of disk or RAM, the agent uses smaller write batches.
    prompts = 5 if is_full else max(5, rounds + 1)
    prompt_bytes = WRITTEN_CHUNKS * WRITTEN_CHUNK_BYTES

    with (
        _writer(prompts * prompt_bytes, {}) as (ours, our_times),
        _writer(prompts * prompt_bytes, released) as (theirs, their_times),
    ):
        if is_full:
            in_turns(ours, theirs, rounds=prompts)
        synced_s = in_turns(ours, theirs, rounds=rounds)
        confirmed_s = [statistics.median(times[-rounds:]) for times in (our_times, their_times)]

    prompt_gb = prompt_bytes / 1e9
    return [
        Figure(f"{name}, {end}", prompt_gb / our_s, "GB/s", UNSYNCED_RELEASE, prompt_gb / their_s, goal_ratio=0.9)
        for end, (our_s, their_s) in (("until confirmed", confirmed_s), ("until synced", synced_s))
    ]


@contextmanager
def _writer(disk_bytes: int, environment: Mapping[str, str]) -> Iterator[tuple[Prepared, list[float]]]:
    """Start an agent. Yields a timed action that writes one new prompt to disk and calls fdatasync, and a list that
    collects each write's duration in seconds without the fdatasync.

    The prompt is stored in RAM beforehand, untimed. Pinning its chunks then triggers the disk write.
    """
    namespace = space(WRITTEN_CHUNK_BYTES)
    values = list(chunks(namespace, WRITTEN_CHUNKS).values())
    firsts = itertools.count()
    keys: list[bytes] = []
    times: list[float] = []

    def prepare() -> None:
        agent.mesh.unpin(keys)
        keys[:] = namespace.chain(range_of(next(firsts), WRITTEN_CHUNKS * namespace.chunk_tokens))
        assert agent.mesh.put(namespace, dict(zip(keys, values, strict=True))).stored == WRITTEN_CHUNKS
        os.sync()  # flush earlier writes, so that the timed fdatasync covers only this prompt

    def write() -> None:
        began_s = time.perf_counter()
        agent.mesh.pin(keys)
        _wait_until_written(agent)
        times.append(time.perf_counter() - began_s)

        for name in ("data", "records"):
            with Path(folder, "kvmesh", name).open("rb") as file:
                os.fdatasync(file)

    with (
        tempfile.TemporaryDirectory(prefix="kvmesh-disk-") as folder,
        agents(["a"], memory="1GiB", environment=environment, flags=("--disk", f"{folder}:{disk_bytes}")) as (agent,),
    ):
        yield Prepared(write, prepare), times
        assert agent.mesh.stats()["disk"]["written"] == next(firsts) * WRITTEN_CHUNKS


def reads(rounds: int, total: int = TOTAL) -> list[Figure]:
    """The throughput of loading chunks from disk into RAM. The baseline is fio with one thread per concurrent read."""
    return [
        row
        for size, in_flight, goal in ((4, 16, 0.8), (32, 4, 1.0))
        for row in _reads(rounds, total, size, in_flight, goal)
    ]


def _reads(rounds: int, total: int, chunk_mib: int, in_flight: int, goal: float) -> list[Figure]:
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
            goal_ratio=goal,
        ),
        Figure(f"CPU time per GB, {name}", used_s / (2 * rounds * total / 1e9), "s", goal=CPU_S_A_GB),
    ]  # fmt: skip


def _fio(folder: Path, total: int, size: int, in_flight: int) -> float:
    """Run fio, and return its read bandwidth in GB/s."""
    command = [*_fio_command(folder, total, size, in_flight), f"--io_size={total // in_flight}"]
    output = subprocess.run(command, check=True, capture_output=True, text=True).stdout
    return float(json.loads(output[output.index("{") :])["jobs"][0]["read"]["bw_bytes"]) / 1e9


def _fio_command(folder: Path, total: int, size: int, in_flight: int) -> list[str]:
    if shutil.which("fio") is None:
        raise Skip("fio is not installed")
    return [
        "fio", "--name=x", f"--filename={folder}/fio", f"--size={total}", "--rw=randread", f"--bs={size}", "--direct=1",
        "--ioengine=psync", "--thread", f"--numjobs={in_flight}", "--group_reporting", "--output-format=json",
    ]  # fmt: skip


def memory(rounds: int, total: int = TOTAL) -> list[Figure]:
    """The latency of RAM cache hits while the agent reads and writes its disk tier, compared with an idle disk.

    With few cores, disk I/O by any process raises this latency. So a control run has fio load the disk instead.
    """
    namespace = space(4 * MIB)
    hot_namespace = space(4096)
    count = total // (4 * MIB)
    with with_disk(total * 5 // 4, 8 * total) as (agent, folder):
        hot = chunks(hot_namespace, 64)
        assert agent.mesh.put(hot_namespace, hot, pin=True).stored == 64
        for first in PROMPTS:
            put(agent, namespace, count, first)
        keys = list(hot)

        def get() -> None:
            for _ in range(GETS):
                with agent.mesh.get(hot_namespace, keys) as hit:
                    assert hit.count == len(keys)

        def beside(command: list[str], what: str, goal: float | None = None) -> Figure:
            with _DiskLoad(command) as busy:
                times = in_turns(Prepared(get, busy.start), Prepared(get, busy.pause), rounds=rounds)
            value, base = (seconds / GETS * 1e6 for seconds in times)
            name = f"get of 64 chunks in memory while {what}"
            return Figure(name, value, "µs", "the same while it is idle", base, goal_ratio=goal)

        run = "import sys; from benchmarks.storage.disk import keep_busy; keep_busy(sys.argv[1], int(sys.argv[2]))"
        rows = [beside([sys.executable, "-c", run, str(agent.mesh.socket), str(count)], "the disk is busy", 0.95)]
        with suppress(Skip):
            fio = [*_fio_command(folder, total, 4 * MIB, DISK_READ_THREADS), "--time_based", "--runtime=1h"]
            rows.append(beside(fio, "fio reads the disk"))
    return rows


class _DiskLoad:
    """A background process that generates disk I/O, and can be paused and resumed."""

    def __init__(self, command: list[str]) -> None:
        self._command = command
        self._process: subprocess.Popen[bytes]

    def start(self) -> None:
        self._process.send_signal(signal.SIGCONT)
        time.sleep(0.3)

    def pause(self) -> None:
        self._process.send_signal(signal.SIGSTOP)
        time.sleep(0.5)

    def __enter__(self) -> _DiskLoad:
        self._process = subprocess.Popen(self._command, stdout=subprocess.DEVNULL)
        time.sleep(3)  # wait for the load generator to start up: Python imports torch, fio creates its test file
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.wait()


def keep_busy(socket: str, count: int) -> None:
    """Generate disk I/O in the agent at `socket` until killed: store new chunks, and prefetch prompts from disk.

    `count` is the number of chunks in each prefetched prompt.
    """
    namespace = space(4 * MIB)
    new = 0
    prompts = [namespace.chain(range_of(first, count * namespace.chunk_tokens)) for first in PROMPTS]
    values = list(chunks(namespace, 4).values())
    with kvmesh.connect(socket) as mesh:
        while True:
            new += 1
            chain = namespace.chain(range_of(1_000_000_000 + 1000 * new, len(values) * namespace.chunk_tokens))
            mesh.put(namespace, dict(zip(chain, values, strict=True)))
            mesh.prefetch(namespace, prompts[new % len(prompts)])
            time.sleep(0.1)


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


SECTIONS = {"reads": reads, "writes": writes, "memory": memory, "start": start}

if __name__ == "__main__":
    main(SECTIONS, TITLE)
