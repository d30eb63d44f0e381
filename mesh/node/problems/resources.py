"""The rules about a node's memory, disks, cluster index, RDMA and GPU copies."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Final

from kvmesh.base.limits import MEMORY_FACTOR
from kvmesh.base.units import GIB
from kvmesh.base.wording import counted, size_text
from kvmesh.node.problems.forecast import forecast
from kvmesh.node.problems.state import NO_STATS, ClusterState, ReportedDisk, problem
from kvmesh.protocol.responses.agent_stats import RdmaStats
from kvmesh.protocol.responses.problems import Problem
from kvmesh.transport.nixl.settings import NIXL_INSTALL

EVICTED_SHARE_MAX: Final = 0.2
EVICTED_TOKENS_MIN: Final = 100_000
"""A full cache always evicts. It is too small if that costs this many prompt tokens, and over `EVICTED_SHARE_MAX`."""
INDEX_HEADROOM: Final = 1.25
INDEX_ENTRY_BYTES: Final = 130
"""The memory that one cluster index entry takes, for a chunk with a single holder."""
DISK_WRITES_A_DAY_MAX: Final = 1.0
"""The warning threshold in drive writes per day (DWPD). Many SSDs are rated for 1 DWPD over five years."""
RDMA_REMEDIES: Final = {
    "starting": "wait: it may take 20 s plus 2 s per GiB",
    "no_device": "load ib_uverbs, give the agent access to /dev/infiniband, and restart it",
    "encrypted": "on a trusted network, use --bulk clear on all nodes; otherwise --transports shm,zmq",
    "not_installed": f"{NIXL_INSTALL}, then restart the agent",
    "port_down": "check the link with ibv_devinfo; the agent uses a port once it is active",
    "no_driver": "set LD_PRELOAD=libibverbs.so.1 for the agent; install ibverbs-providers",
    "memlock": "ulimit -l unlimited (systemd: LimitMEMLOCK=infinity), then restart the agent",
    "failed": "see UCX's errors in the agent's log; check --nixl-devices, and the agent's memory limit",
}


def _small_memory(state: ClusterState) -> Iterator[Problem]:
    for node, load in state.loads.items():
        memory_bytes = state.stats.get(node, NO_STATS).store.capacity_bytes
        cache_bytes = sum(report.cache_bytes for _, report in load.decoded_reports)
        if 0 < memory_bytes < cache_bytes:
            evidence = (
                f"the engines' own KV cache ({size_text(cache_bytes)}) is larger than the agent's memory "
                f"({size_text(memory_bytes)}), so the agent evicts conversations before they do"
            )
            remedy = f"start the agent with --memory {math.ceil(MEMORY_FACTOR * cache_bytes / GIB)}GiB or more"
            yield problem("memory_small", [node], evidence, remedy, alerts=False)


def _evictions(state: ClusterState) -> Iterator[Problem]:
    recent = {node: stats.gets.recent for node, stats in state.stats.items() if stats.gets.recent}
    evicted = {node: counts["tokens"].get("evicted", 0) for node, counts in recent.items()}
    lost_tokens = sum(evicted.values())
    all_tokens = sum(sum(counts["tokens"].values()) for counts in recent.values())

    if all_tokens >= lost_tokens >= max(EVICTED_TOKENS_MIN, EVICTED_SHARE_MAX * all_tokens):
        evidence = f"{lost_tokens / all_tokens:.0%} of the cluster's recent prompt tokens were lost to eviction"
        memory_bytes = sum(stats.store.capacity_bytes for stats in state.stats.values())
        has_disks = any(stats.disk.disks for stats in state.stats.values())
        more = forecast(recent.values(), memory_bytes, has_disks=has_disks)
        if more:
            evidence += f"; {more['summary']}"

        cache = "--disk space" if more and not more["saved_tokens"] else "--memory or a --disk"
        remedy = f"add {cache}; kvmesh router --trace and kvmesh replay tell how much"
        yield problem("evictions", [node for node, tokens in evicted.items() if tokens], evidence, remedy, alerts=False)


def _disks(state: ClusterState) -> Iterator[Problem]:
    for node, stats in state.stats.items():
        yield from filter(None, (disk_problem(node, disk) for disk in stats.disk.disks))


def disk_problem(node: str, disk: ReportedDisk) -> Problem | None:
    """What is wrong with a disk, if anything."""
    if disk.state == "out of use":
        evidence = disk.reason.removeprefix("--disk ") or f"{disk.path}: not in use; see the agent's log"
        return problem("disk_fault", [node], evidence, "fix that, then restart the agent", "problem")
    if disk.state == "hangs":
        remedy = "check the kernel log (dmesg); the disk is used again once it responds"
        return problem("disk_fault", [node], f"{disk.path}: not responding", remedy, "problem")
    if disk.state == "waits" and disk.is_slot:
        remedy = "wait two minutes for a lost host's lock to expire; if it lasts, give each agent its own --name"
        return problem("disk_fault", [node], f"{disk.path}: the slot that it wants is locked", remedy)
    if disk.state == "waits":
        remedy = "give each agent its own directory; after a restart, this one takes over once the old one has exited"
        return problem("disk_fault", [node], f"{disk.path}: another agent uses it", remedy)
    if disk.state == "read only":
        return problem("disk_fault", [node], f"{disk.path}: read-only after an error", "check the agent's log")

    if disk.writes_a_day > DISK_WRITES_A_DAY_MAX and not disk.is_slot:
        remedy = "most drives are rated for 1 per day: check this one's rating, add disks, or drop --disk-write all"
        evidence = f"{disk.path}: {disk.writes_a_day:.2g} drive writes per day"
        return problem("disk_wear", [node], evidence, remedy, alerts=False)
    return None


def _full_indexes(state: ClusterState) -> Iterator[Problem]:
    """An agent with a full index asks a controller, so it misses nothing while a controller has the whole index."""
    has_whole_index = any(
        state.members[node]["role"] == "controller" and not stats.discovery.map_entries_missing
        for node, stats in state.stats.items()
    )
    for node, stats in state.stats.items():
        missing = stats.discovery.map_entries_missing
        if not missing or (has_whole_index and node in state.agents):
            continue

        total = stats.discovery.map_entries + missing
        needed = math.ceil(INDEX_HEADROOM * total / 1e6) * 1_000_000
        evidence = f"the cluster index is full, and lacks {missing:,} of the peers' {total:,} chunks"
        remedy = (
            f"use --map-entries {needed}, which takes up to {needed * INDEX_ENTRY_BYTES / GIB:.1f} GiB, on controllers "
            "and routers, or on all agents"
        )
        yield problem("index_full", [node], evidence, remedy)


def _rdma(state: ClusterState) -> Iterator[Problem]:
    yield from filter(None, (rdma_problem(node, stats.rdma) for node, stats in state.stats.items() if stats.rdma))


def rdma_problem(node: str, rdma: RdmaStats) -> Problem | None:
    """Why an agent that should use RDMA reads over TCP. None if it has no NIC, or its operator has chosen TCP."""
    if rdma["state"] in ("no_nic", "disabled", "tcp"):
        return None
    if rdma["state"] != "ready":
        remedy = RDMA_REMEDIES.get(rdma["state"], RDMA_REMEDIES["failed"])
        return problem("rdma_off", [node], f"the agent does not use RDMA: {rdma['reason']}", remedy)

    reasons = list(rdma["tcp_peers"].values())
    if not reasons:
        return None

    nics = ", ".join(rdma["nics"])
    evidence = f"RDMA is ready on {nics}, but reads from {counted(len(reasons), 'peer')} use TCP: {reasons[-1]}"
    return problem("rdma_off", [node], evidence, "run kvmesh doctor on that peer, and check the RDMA link to it")


def _gpu_copies(state: ClusterState) -> Iterator[Problem]:
    for node, stats in state.stats.items():
        for fallback in stats.gpu.fallbacks:
            evidence = f"process {fallback['pid']} uses pageable copies, which are slower: {fallback['error']}"
            remedy = "run kvmesh doctor --gpu; the engine retries when it restarts"
            yield problem("gpu_copies_slow", [node], evidence, remedy)

        fallen_back = {fallback["pid"] for fallback in stats.gpu.fallbacks}
        ended = [row for row in stats.gpu.registered if row["has_ended"] and row["pid"] not in fallen_back]
        lowest = min(ended, key=lambda row: row["ratio"], default=None)
        if lowest and lowest["ratio"] < 1:
            evidence = (
                f"process {lowest['pid']} has pinned {int(100 * lowest['ratio'])} % of the agent's memory; copies of "
                "the rest are slower"
            )
            remedy = "see the warning in the engine's log for the cause and the setting, or lower the agent's --memory"
            yield problem("gpu_copies_slow", [node], evidence, remedy, alerts=False)


RULES: Final = (_small_memory, _evictions, _disks, _full_indexes, _rdma, _gpu_copies)
