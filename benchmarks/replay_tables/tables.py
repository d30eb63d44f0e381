"""Defines the tables of ``kvmesh replay`` results. benchmarks/replays.md has those in `PUBLISHED`.

Each public function runs the replays of one table, and yields its header row and then its data rows.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from benchmarks.replay_tables.replays import Replays, Result
from benchmarks.storage.eviction import SegmentedLruOrder
from kvmesh.tools.replay.defaults import PREFILL_TOKENS_PER_S

type Rows = Iterator[list[str]]

AMPLE_MEMORY: Final = "--nodes 8 --capacity-chunks 3000"
SHORT_MEMORY: Final = "--nodes 8 --capacity-chunks 1500"


def disks(replays: Replays) -> Rows:
    """Hit rate, mean TTFT and disk writes of a small RAM cache, with and without a disk tier and retention hints."""
    cases = {
        "memory only": "",
        "hints on 60 % of turns": "--keep 0.6",
        "hints on all turns": "--keep 1",
        "a disk": "--disk 13000",
        "a disk, and hints on all turns": "--disk 13000 --keep 1",
        "a disk that takes every chunk": "--disk 13000 --disk-write all",
    }

    yield ["case", "flags", "hit rate", "mean TTFT", "written to disks"]
    for name, flags in cases.items():
        result = replays.run("chat", f"--nodes 4 --capacity-chunks 2000 --load 0.6 {flags}")
        written_tib = result["disk_bytes_written"] / 2**40
        written = f"{written_tib:.1f} TiB" if written_tib else ""
        yield [name, _code(flags), _percent(result["hit_rate"]), _mean_ttft(result), written]


def policies(replays: Replays) -> Rows:
    """The TTFT of each routing policy, at a moderate load and near overload."""
    yield ["`--policy`", "`--load 0.7`: mean TTFT, s", "median", "p90", "`--load 0.95`: mean", "median", "p90"]
    for policy in ("kvmesh", "lmetric", "least-loaded", "dynamo", "round-robin", "sglang"):
        row = [_code(policy)]
        for load in (0.7, 0.95):
            result = replays.run("chat", f"--nodes 16 --capacity-chunks 8000 --load {load} --policy {policy}")
            row += [f"{result['ttft_s'][statistic]:.2f}" for statistic in ("mean", "p50", "p90")]
        yield row


def memory(replays: Replays) -> Rows:
    """Miss rate and mean TTFT by where the cache RAM is: in engine hosts, in cache-only nodes, or in one ideal pool.

    Two rows replace KV-aware routing with round robin.
    """
    cases = {
        "8 nodes of 1,500": SHORT_MEMORY,
        "8 nodes of 1,500, and 4 cache nodes of 3,000": f"{SHORT_MEMORY} --cache-nodes 4 --cache-chunks 3000",
        "8 nodes of 3,000": AMPLE_MEMORY,
        "8 nodes of 3,000, round robin": f"{AMPLE_MEMORY} --policy round-robin",
        "8 nodes of 3,000, round robin, 400 Gbit/s": f"{AMPLE_MEMORY} --policy round-robin --link 400",
    }

    yield ["memory, in chunks", "recomputed", "mean TTFT", "received by each cache node"]
    for name, flags in cases.items():
        result = replays.run("coding", flags)
        yield [name, _percent(1 - result["hit_rate"]), _mean_ttft(result), _spill_rate(result)]

    # The ideal pool is one node with the RAM and prefill throughput of eight. It prefills each prompt eight times as
    # fast, so its TTFT is not comparable and is left out.
    pooled = replays.run("coding", f"--nodes 1 --capacity-chunks 24000 --prefill {8 * PREFILL_TOKENS_PER_S}")
    yield ["one pooled cache of 24,000", _percent(1 - pooled["hit_rate"]), "", ""]
    yield ["an unbounded cache", _percent(1 - pooled["unbounded_hit_rate"]), "", ""]


def quotas(replays: Replays) -> Rows:
    """The miss rate of an interactive tenant that shares the cache with a batch job, for several per-tenant quotas."""
    cases = {
        "none": "",
        "90 % for the coding agents, 10 % for the batch job": "--quota interactive=90% --quota batch=10%",
        "50 % each": "--quota interactive=50% --quota batch=50%",
    }

    yield ["quotas", "the coding agents recompute"]
    for name, flags in cases.items():
        result = replays.run("coding", f"{AMPLE_MEMORY} {flags}", has_batch_tenant=True)
        hit_rates = {tenant["name"]: tenant["hit_rate"] for tenant in result["tenants"]}
        yield [name, _percent(1 - hit_rates["interactive"])]


def eviction(replays: Replays) -> Rows:
    """The hit rates of kvmesh's LRU and of segmented LRU."""
    yield ["trace", "chunks on each of 8 nodes", "hit rate: LRU", "segmented LRU"]
    for trace, chunks in (("chat", 1000), ("chat", 4000), ("coding", 1500)):
        flags = f"--nodes 8 --capacity-chunks {chunks}"
        lru = replays.run(trace, flags)
        segmented = replays.run(trace, flags, new_order=SegmentedLruOrder)
        yield [trace, f"{chunks:,}", _percent(lru["hit_rate"]), _percent(segmented["hit_rate"])]


class Table(NamedTuple):
    """One generated table: the function that yields its rows, and the names of the request traces that it needs."""

    rows: Callable[[Replays], Rows]
    traces: tuple[str, ...]


TABLES: Final = {
    "memory": Table(memory, ("coding",)),
    "disks": Table(disks, ("chat",)),
    "policies": Table(policies, ("chat",)),
    "quotas": Table(quotas, ("coding",)),
    "eviction": Table(eviction, ("chat", "coding")),
}
PUBLISHED: Final = ("memory", "disks", "policies")
"""The tables that the manual has."""


def _code(text: str) -> str:
    return f"`{text}`" if text else ""


def _percent(share: float) -> str:
    return f"{100 * share:.1f} %"


def _mean_ttft(result: Result) -> str:
    return f"{result['ttft_s']['mean']:.2f} s"


def _spill_rate(result: Result) -> str:
    """The mean GB/s of KV cache that engine hosts offload to each cache-only node; empty if there is no such node."""
    if not result["cache_nodes"]:
        return ""

    bytes_per_s = result["bytes_spilled"] / result["cache_nodes"] / result["trace"]["duration_s"]
    return f"{bytes_per_s / 1e9:.1f} GB/s"
