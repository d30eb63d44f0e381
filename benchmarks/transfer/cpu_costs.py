"""An agent's CPU time and GIL hold time per GB of network transfers and disk I/O, compared with release 0.4.0.

`core_scaling` runs these measurements. Agents use eight transfer threads, as on a large host, and the chunk sizes of
real models. The client requests chunks, but does not access their bytes.
"""

from __future__ import annotations

import itertools
import subprocess
import sysconfig
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import kvmesh
from benchmarks.support.agents import ZMQ_ONLY, Agent, agents, range_of, space, wait_until_known
from benchmarks.support.figures import Figure, Skip
from benchmarks.support.gil_meter import Cost, GilMeter, median
from kvmesh.transport.limits import KIB, MIB
from tests.compat import old

RELEASE = "121deb4f"
TOTAL_BYTES = 480 * MIB
CHUNKS_MAX = 256
PIECE_CHUNKS = 64
FRAME_BYTES = 3_125_000
"""The transport frame size that a sender would choose at 100 Gbit/s with 16 concurrent reads, as when a TP 8 engine
loads one prompt's KV cache."""
SIZES = {"32 MiB": 32 * MIB, "10 MiB": 10 * MIB, "1.1 MiB": 1152 * KIB, "248 KiB": 248 * KIB}
"""The size of one KV cache chunk of Llama 8B, Llama 70B at TP 8, gpt-oss and DeepSeek V4, in that order."""
GOALS = {
    "encrypted reader, 32 MiB: GIL": 0.45,
    "encrypted reader, 10 MiB: GIL": 0.45,
    "encrypted reader, 1.1 MiB: GIL": 0.7,
    "encrypted reader, 248 KiB: GIL": 1.0,
    "encrypted holder, 10 MiB: GIL": 0.6,
    "encrypted reader, 1.1 MiB: event loop": 0.7,
    "disk read, 1.1 MiB: event loop": 0.7,
}
"""Performance goals by result name: the maximum time per GB, as a fraction of the same time in release 0.4.0."""

_prompts = itertools.count()


def encrypted(rounds: int, total: int = TOTAL_BYTES) -> list[Figure]:
    """The sender's and the receiver's CPU and GIL time per GB of encrypted transfers between two agents."""
    return _fetches("encrypted", "sealed", list(SIZES), rounds, total)


def clear(rounds: int, total: int = TOTAL_BYTES) -> list[Figure]:
    """The sender's and the receiver's CPU and GIL time per GB of unencrypted transfers (``--bulk clear``)."""
    return _fetches("clear", "clear", ["10 MiB", "1.1 MiB"], rounds, total)


def disk(rounds: int, total: int = TOTAL_BYTES // 2) -> list[Figure]:
    """An agent's CPU and GIL time per GB for writing chunks to its disk tier, and for reading them back."""
    with _metered() as (meter, environments):
        return [row for size in ("10 MiB", "1.1 MiB") for row in _disk(meter, environments, size, rounds, total)]


def _disk(meter: GilMeter, environments: list[dict[str, str]], size: str, rounds: int, total: int) -> list[Figure]:
    namespace = space(SIZES[size])
    prompts = [_prompt(namespace, total) for _ in range(rounds + 1)]
    writes: list[list[Cost]] = [[], []]
    reads: list[list[Cost]] = [[], []]

    with ExitStack() as stack:
        nodes = []
        for environment in environments:
            folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="kvmesh-disk-"))
            flags = ("--disk", f"{folder}:{4 * total}", "--disk-write", "all")
            nodes += stack.enter_context(_agents("a", total, environment, flags=flags))

        for keys, (node, costs) in itertools.product(prompts, zip(nodes, writes, strict=True)):
            with meter.measuring(node.pid, costs):
                _put(node, namespace, keys)
                while node.mesh.stats()["disk"]["unwritten_chunks"]:
                    time.sleep(0.3)

        # Read the last two prompts alternately. The RAM cache fits only one, so every read comes from disk.
        for number, (node, costs) in itertools.product(range(rounds + 1), zip(nodes, reads, strict=True)):
            with meter.measuring(node.pid, costs):
                _get(node, namespace, prompts[number % 2 - 2])

    moved_bytes = len(prompts[0]) * namespace.chunk_bytes
    return [*_rows(f"disk read, {size}", reads, moved_bytes), *_rows(f"put and write, {size}", writes, moved_bytes)]


def _fetches(path: str, bulk: str, sizes: Sequence[str], rounds: int, total: int) -> list[Figure]:
    rows: list[Figure] = []
    with _metered() as (meter, environments), ExitStack() as stack:
        pairs = [stack.enter_context(_agents("ab", total, environment, bulk=bulk)) for environment in environments]
        for size in sizes:
            namespace = space(SIZES[size])
            keys = _prompt(namespace, total)
            for holder, reader in pairs:
                _put(holder, namespace, keys)
                wait_until_known(reader.mesh, keys)

            sending: list[list[Cost]] = [[], []]
            receiving: list[list[Cost]] = [[], []]
            for _, (side, (holder, reader)) in itertools.product(range(rounds + 1), enumerate(pairs)):
                with meter.measuring(holder.pid, sending[side]), meter.measuring(reader.pid, receiving[side]):
                    _get(reader, namespace, keys)
                reader.mesh.delete(keys)

            for holder, _ in pairs:
                holder.mesh.delete(keys)
                while holder.mesh.stats()["store"]["leases"]:
                    time.sleep(0.01)

            rows += _rows(f"{path} reader, {size}", receiving, len(keys) * namespace.chunk_bytes)
            rows += _rows(f"{path} holder, {size}", sending, len(keys) * namespace.chunk_bytes)
    return rows


def _rows(subject: str, costs: Sequence[list[Cost]], moved_bytes: int) -> Iterator[Figure]:
    ms_per_gb = 1e12 / moved_bytes
    for resource, our_s, their_s in zip(("CPU", "GIL", "event loop"), *map(median, costs), strict=True):
        name = f"{subject}: {resource}"
        goal_ratio = round(1 / GOALS[name], 2) if name in GOALS else None
        yield Figure(f"{name} per GB", our_s * ms_per_gb, "ms", RELEASE, their_s * ms_per_gb, goal_ratio=goal_ratio)


@contextmanager
def _metered() -> Iterator[tuple[GilMeter, list[dict[str, str]]]]:
    """Yields a `GilMeter` and two sets of environment variables for measured agents: the first runs the current code,
    the second runs release 0.4.0."""
    if subprocess.run(["git", "-C", old.ROOT, "cat-file", "-e", RELEASE], check=False).returncode:
        raise Skip(f"this clone lacks the commit {RELEASE}")

    with tempfile.TemporaryDirectory() as meter_folder, tempfile.TemporaryDirectory() as source:
        meter = GilMeter(Path(meter_folder))
        released = dict(old.environment(Path(source), RELEASE))
        for file in Path(source).rglob("_*.c"):
            _compile(file)

        shared = meter.environment | {"LANES": "8", "FRAME_BYTES": str(FRAME_BYTES)}
        yield meter, [shared, released | shared]


def _compile(file: Path) -> None:
    include = f"-I{sysconfig.get_path('include')}"
    subprocess.run(["cc", "-O2", "-shared", "-fPIC", include, "-o", file.with_suffix(".so"), file], check=True)


@contextmanager
def _agents(names: str, memory_bytes: int, environment: Mapping[str, str], **options: Any) -> Iterator[list[Agent]]:
    options |= {"transports": ZMQ_ONLY, "module": "benchmarks.transfer.lane_agent", "environment": environment}
    with agents(names, memory=f"{memory_bytes // MIB}MiB", **options) as started:
        yield started


def _prompt(namespace: kvmesh.Namespace, total: int) -> Sequence[bytes]:
    chunks = min(CHUNKS_MAX, total // namespace.chunk_bytes)
    return namespace.chain(range_of(next(_prompts), chunks * namespace.chunk_tokens))


def _put(agent: Agent, namespace: kvmesh.Namespace, keys: Sequence[bytes]) -> None:
    for first in range(0, len(keys), PIECE_CHUNKS):
        assert not agent.mesh.put(namespace, dict.fromkeys(keys[first : first + PIECE_CHUNKS], lambda _: None)).refused


def _get(agent: Agent, namespace: kvmesh.Namespace, keys: Sequence[bytes]) -> None:
    """Load a prompt in batches of `PIECE_CHUNKS` chunks, with two batches in flight, as a vLLM worker does."""
    pieces = (keys[first : first + PIECE_CHUNKS] for first in range(0, len(keys), PIECE_CHUNKS))
    hits = (agent.mesh.get(namespace, piece, deadline_s=200) for piece in pieces)
    for hit, _ in itertools.pairwise(itertools.chain(hits, [None])):
        assert hit is not None
        with hit:
            assert hit.count == hit.wanted, hit.missing[0]
