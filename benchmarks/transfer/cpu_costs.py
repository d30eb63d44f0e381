"""An agent's CPU time and GIL hold time per GB of network transfers and disk I/O.

`core_scaling` runs these measurements. Agents use eight transfer threads, as on a large host, and the chunk sizes of
real models. The client requests chunks, but does not access their bytes.
"""

from __future__ import annotations

import itertools
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import kvmesh
from benchmarks.support.agents import ZMQ_ONLY, Agent, agents, range_of, space, wait_until_known
from benchmarks.support.figures import Figure
from benchmarks.support.gil_meter import Cost, GilMeter, median
from kvmesh.base.units import KIB, MIB

TOTAL_BYTES = 480 * MIB
CHUNKS_MAX = 256
PIECE_CHUNKS = 64
FRAME_BYTES = 3_125_000
"""The transport frame size that a sender would choose at 100 Gbit/s with 16 concurrent reads, as when a TP 8 engine
loads one prompt's KV cache."""
SIZES = {"32 MiB": 32 * MIB, "10 MiB": 10 * MIB, "1.1 MiB": 1152 * KIB, "248 KiB": 248 * KIB}
"""The size of one KV cache chunk of Llama 8B, Llama 70B at TP 8, gpt-oss and DeepSeek V4, in that order."""
GIL_MS_PER_GB_MAX = 320.0
"""The goal for GIL time: with more, one agent cannot fill a link of 25 Gbit/s, however many cores it has."""

_prompts = itertools.count()


def encrypted(rounds: int, total: int = TOTAL_BYTES) -> list[Figure]:
    """The sender's and the receiver's CPU and GIL time per GB of encrypted transfers between two agents."""
    return _fetches("encrypted", "sealed", list(SIZES), rounds, total)


def clear(rounds: int, total: int = TOTAL_BYTES) -> list[Figure]:
    """The sender's and the receiver's CPU and GIL time per GB of unencrypted transfers (``--bulk clear``)."""
    return _fetches("clear", "clear", ["10 MiB", "1.1 MiB"], rounds, total)


def disk(rounds: int, total: int = TOTAL_BYTES // 2) -> list[Figure]:
    """An agent's CPU and GIL time per GB for writing chunks to its disk tier, and for reading them back."""
    return [row for size in ("10 MiB", "1.1 MiB") for row in _disk(size, rounds, total)]


def _disk(size: str, rounds: int, total: int) -> list[Figure]:
    namespace = space(SIZES[size])
    prompts = [_prompt(namespace, total) for _ in range(rounds + 1)]
    writes: list[Cost] = []
    reads: list[Cost] = []

    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="kvmesh-disk-"))
        flags = ("--disk", f"{folder}:{4 * total}", "--disk-write", "all")
        meter, [node] = stack.enter_context(_metered_agents("a", total, flags=flags))

        for keys in prompts:
            with meter.measuring(node.pid, writes):
                _put(node, namespace, keys)
                while node.mesh.stats()["disk"]["unwritten_chunks"]:
                    time.sleep(0.3)

        # Read the last two prompts alternately. The RAM cache fits only one, so every read comes from disk.
        for number in range(rounds + 1):
            with meter.measuring(node.pid, reads):
                _get(node, namespace, prompts[number % 2 - 2])

    moved_bytes = len(prompts[0]) * namespace.chunk_bytes
    return [*_rows(f"disk read, {size}", reads, moved_bytes), *_rows(f"put and write, {size}", writes, moved_bytes)]


def _fetches(path: str, bulk: str, sizes: Sequence[str], rounds: int, total: int) -> list[Figure]:
    rows: list[Figure] = []
    with _metered_agents("ab", total, bulk=bulk) as (meter, [holder, reader]):
        for size in sizes:
            namespace = space(SIZES[size])
            keys = _prompt(namespace, total)
            _put(holder, namespace, keys)
            wait_until_known(reader.mesh, keys)

            sending: list[Cost] = []
            receiving: list[Cost] = []
            for _ in range(rounds + 1):
                with meter.measuring(holder.pid, sending), meter.measuring(reader.pid, receiving):
                    _get(reader, namespace, keys)
                reader.mesh.delete(keys)

            holder.mesh.delete(keys)
            while holder.mesh.stats()["store"]["leases"]:
                time.sleep(0.01)

            rows += _rows(f"{path} reader, {size}", receiving, len(keys) * namespace.chunk_bytes)
            rows += _rows(f"{path} holder, {size}", sending, len(keys) * namespace.chunk_bytes)
    return rows


def _rows(subject: str, costs: list[Cost], moved_bytes: int) -> list[Figure]:
    ms_per_gb = 1e12 / moved_bytes
    cost = median(costs)
    return [
        Figure(f"{subject}: CPU per GB", cost.cpu_s * ms_per_gb, "ms"),
        Figure(f"{subject}: GIL per GB", cost.gil_s * ms_per_gb, "ms", goal=GIL_MS_PER_GB_MAX),
    ]


@contextmanager
def _metered_agents(names: str, memory_bytes: int, **options: Any) -> Iterator[tuple[GilMeter, list[Agent]]]:
    with tempfile.TemporaryDirectory() as folder:
        meter = GilMeter(Path(folder))
        environment = meter.environment | {"LANES": "8", "FRAME_BYTES": str(FRAME_BYTES)}
        options |= {"transports": ZMQ_ONLY, "module": "benchmarks.transfer.lane_agent", "environment": environment}
        with agents(names, memory=f"{memory_bytes // MIB}MiB", **options) as started:
            yield meter, started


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
