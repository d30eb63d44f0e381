"""Runs the checks of ``kvmesh doctor`` on this host, and checks the agent that runs here.

`examine` reads the host's values and passes them to small functions, each of which returns a `Finding`, so tests need
no special machine. The checks run on the caller's thread and change nothing.
"""

from __future__ import annotations

import math
import os
import resource
import shutil
import stat
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Protocol

from kvmesh.cli.disk_advice import idle_disk_advice
from kvmesh.cli.doctor.endpoints import (
    Addresses,
    check_gossip_port,
    check_mesh_port,
    check_other_hosts,
    check_socket_directory,
)
from kvmesh.cli.doctor.finding import Finding
from kvmesh.cli.doctor.host import (
    DEV_SHM,
    check_descriptors,
    check_dev_shm,
    check_file_system,
    check_gpus,
    check_huge_pages,
    check_memfd,
    check_memlock,
    check_memory,
    check_nixl,
)
from kvmesh.cli.doctor.rdma import check_rdma
from kvmesh.cli.doctor.software import PACKAGES, check_compiled, check_package, check_python, version_of
from kvmesh.discovery.limits import FEATURES, SETS_FEATURE
from kvmesh.node.host import host_facts
from kvmesh.node.memory import huge_pages_now
from kvmesh.protocol.queries import QUOTAS_META
from kvmesh.sessions.socket_file import listens
from kvmesh.transport import syscalls
from kvmesh.transport.errors import AgentUnavailableError, KVMeshError, VersionMismatchError
from kvmesh.transport.limits import GIB
from kvmesh.transport.nixl.settings import rdma_cards

INDEX_HEADROOM = 1.25
INDEX_ENTRY_BYTES = 130
"""The memory that one cluster index entry takes, for a chunk with a single holder."""
DISK_WRITES_A_DAY_MAX = 1.0
"""The warning threshold in drive writes per day (DWPD). Many SSDs are rated for 1 DWPD over five years."""


class AgentConnection(Protocol):
    """The part of `kvmesh.Mesh` that a check needs."""

    @property
    def node(self) -> str: ...

    def nodes(self) -> dict[str, Any]: ...

    def stats(self) -> dict[str, Any]: ...

    def close(self) -> None: ...


def examine(
    agent_socket: Path,
    host: str,
    mesh_port: int,
    gossip_port: int,
    arena_bytes: int,
    connect: Callable[[Path], AgentConnection],
    huge_pages: bool = False,
) -> list[Finding]:
    """Run all checks, with the settings of an agent on this machine."""
    from kvmesh.transport.hashed_buffer import COMPILED  # imported here because they import numpy
    from kvmesh.transport.nixl.nixl_backend import nixl_missing_reason

    facts = host_facts()
    shm_bytes = shutil.disk_usage(DEV_SHM).total if os.path.isdir(DEV_SHM) else None
    agent, addresses = check_agent(agent_socket, os.getuid(), connect)
    agent_runs = agent.status == "ok"

    findings = [
        check_python(sys.version_info[:3]),
        *(check_package(name, oldest, needed, version_of) for name, oldest, needed in PACKAGES),
        check_compiled(COMPILED is not None, wanted=not os.environ.get("KVMESH_PLAIN")),
        check_socket_directory(agent_socket.parent, os.getuid(), agent_runs=agent_runs),
        agent,
    ]
    if agent_runs:
        findings += check_running(agent_socket, connect)

    findings += [
        check_mesh_port(host, mesh_port, addresses),
        check_gossip_port(host, gossip_port, addresses),
        check_other_hosts(addresses),
        check_memfd(syscalls.memfd_create),
    ]
    if huge_pages:
        findings.append(check_huge_pages(huge_pages_now(), arena_bytes, agent_runs=agent_runs))
    else:
        findings.append(check_memory(facts.memory_available_bytes, arena_bytes, agent_runs=agent_runs))

    findings += [
        check_dev_shm(shm_bytes),
        check_memlock(resource.getrlimit(resource.RLIMIT_MEMLOCK)[0], arena_bytes),
        check_descriptors(resource.getrlimit(resource.RLIMIT_NOFILE)[1]),
        check_gpus(facts, version_of("torch")),
    ]
    if not any(finding.name == "nixl" for finding in findings):  # no agent has reported on it
        findings.append(check_nixl(nixl_missing_reason(), rdma_cards()))
    return findings


def check_agent(path: Path, uid: int, connect: Callable[[Path], AgentConnection]) -> tuple[Finding, Addresses | None]:
    """Whether an agent responds at the socket, and its addresses."""
    not_ours = "start that agent with --socket-group GROUP, or use --agent with your own agent's socket"
    try:
        info = path.lstat()
    except PermissionError:
        return Finding("agent", "problem", f"user {uid} cannot access {path}", not_ours), None
    except OSError:
        return Finding("agent", "warning", f"not running: no socket at {path}", "start it: kvmesh agent"), None

    if not stat.S_ISSOCK(info.st_mode):
        advice = "name the agent's socket with --agent, or start the agent with another --socket"
        return Finding("agent", "problem", f"{path} is not a socket", advice), None
    if not listens(path):
        what = f"not running: {path} is a stale socket"
        return Finding("agent", "warning", what, "restart it: kvmesh agent"), None

    try:
        mesh = connect(path)
    except VersionMismatchError as error:
        return Finding("agent", "problem", str(error), "upgrade the older one of the two"), None
    except AgentUnavailableError as error:
        if info.st_uid != uid:
            what = f"{path} belongs to user {info.st_uid}; user {uid} is denied access"
            return Finding("agent", "problem", what, not_ours), None
        return Finding("agent", "problem", str(error), "restart that agent"), None

    try:
        member = next((node for node in mesh.nodes()["nodes"] if node["name"] == mesh.node), None)
    except KVMeshError as error:
        return Finding("agent", "problem", f"{mesh.node}: {error}", "restart that agent"), None
    finally:
        mesh.close()

    addresses = Addresses(str(member["address"]), member.get("gossip_address")) if member else None
    return Finding("agent", "ok", f"{mesh.node} responds at {path}"), addresses


def check_running(path: Path, connect: Callable[[Path], AgentConnection]) -> list[Finding]:
    """Check a running agent: its join, clients, cluster index, quotas, engines, disks, GPU copies and RDMA."""
    try:
        mesh = connect(path)
        try:
            stats = mesh.stats()
            members = mesh.nodes()["nodes"]
        finally:
            mesh.close()
    except KVMeshError:
        return []  # the agent has just exited

    disks = stats.get("disk", {}).get("disks", [])
    fallbacks = stats.get("gpu", {}).get("fallbacks", [])
    notes = filter(None, (check_file_system(disk["path"]) for disk in disks))
    return [
        *_refusals(stats),
        *_full_index(stats.get("discovery", {})),
        *_other_quotas(members),
        *(_check_engine(**engine) for member in members[:1] for engine in member.get("engines", ())),
        *map(_check_disk, disks),
        *_idle_disks(stats.get("disk", {})),
        *notes,
        *map(_check_fallback, fallbacks),
        *_check_registered(stats.get("gpu", {}).get("registered", []), fallbacks),
        *_rdma(stats),
    ]


def _rdma(stats: dict[str, Any]) -> Iterator[Finding]:
    """Nothing if neither the host nor the agent has anything to do with RDMA."""
    cards = rdma_cards()
    if "rdma" in stats and (cards or stats["rdma"]["state"] not in ("no_nic", "disabled")):
        yield check_rdma(stats["rdma"], cards)


def _other_quotas(members: Sequence[dict[str, Any]]) -> Iterator[Finding]:
    """Warn about agents whose quotas differ from those of the local agent, which is the first of `members`.

    Agents older than 0.3 do not advertise their quotas, and are skipped.
    """
    agents = [member for member in members if member.get("role") == "agent" and member["state"] == "alive"]
    digests = {
        agent["name"]: agent["meta"].get(QUOTAS_META)
        for agent in agents
        if SETS_FEATURE in agent["meta"].get(FEATURES, "")
    }
    others = [name for name, digest in digests.items() if digest != next(iter(digests.values()))]
    if not others:
        return

    what = f"--quota or --quota-by differs on {', '.join(others[:5])}"
    if len(others) > 5:
        what += " and others"
    yield Finding("quotas", "warning", what, "give all agents the same; each logs its quotas at startup")


def _check_engine(url: str, model: str, state: str, **_: object) -> Finding:
    name = " at ".join(filter(None, (model, url)))
    if state == "absent":
        return Finding("engine", "warning", f"{name} has not connected", "start it with the connector and this socket")
    if state in ("down", "stalled"):
        return Finding("engine", "problem", f"{name} is {state}", "see the engine's log, and restart it")
    return Finding("engine", "ok", f"{name} is {state}")


def _full_index(discovery: dict[str, Any]) -> Iterator[Finding]:
    """Warn if the cluster index is full, and suggest a size for it."""
    missing = discovery.get("map_entries_missing")
    if not missing:
        return

    total = discovery["map_entries"] + missing
    needed = math.ceil(INDEX_HEADROOM * total / 1e6) * 1_000_000
    what = f"it is full, and lacks {missing:,} of the peers' {total:,} chunks"
    advice = (
        f"use --map-entries {needed}, which takes up to {needed * INDEX_ENTRY_BYTES / GIB:.1f} GiB, on controllers and "
        "routers, or on all agents"
    )
    yield Finding("cluster index", "warning", what, advice)


def _refusals(stats: dict[str, Any]) -> Iterator[Finding]:
    if refusal := stats.get("discovery", {}).get("join_refusal"):
        yield Finding("join", "problem", refusal, "copy the key file of a member, and restart the agent")

    for reason, advice in (("version", "upgrade kvmesh in these engines"), ("user", "set --socket-group")):
        if count := stats.get("refused_clients", {}).get(reason):
            yield Finding("clients", "warning", f"{count:,} connections were refused for their {reason}", advice)


def _check_fallback(fallback: dict[str, Any]) -> Finding:
    what = f"process {fallback['pid']} uses pageable copies, which are slower: {fallback['error']}"
    return Finding("gpu copies", "warning", what, "run kvmesh doctor --gpu; the engine retries when it restarts")


def _check_registered(processes: list[dict[str, Any]], fallbacks: list[dict[str, Any]]) -> list[Finding]:
    """Report the engine process that has pinned (page-locked) the smallest fraction of the agent's memory.

    Processes that fell back to pageable copies are skipped, because `_check_fallback` reports them.
    """
    fallen_back = {fallback["pid"] for fallback in fallbacks}
    pinning = [process for process in processes if process["pid"] not in fallen_back]
    lowest = min(pinning, key=lambda process: process["ratio"], default=None)
    if lowest is None:
        return []
    if lowest["ratio"] == 1:
        return [Finding("gpu copies", "ok", "the engines have pinned all of the agent's memory")]

    what = f"process {lowest['pid']} has pinned {int(100 * lowest['ratio'])} % of the agent's memory"
    if not lowest["has_ended"]:
        return [Finding("gpu copies", "note", f"{what} so far")]
    advice = "lower --gpu-memory-utilization, or the agent's --memory"
    return [Finding("gpu copies", "warning", f"{what}; copies of the rest are slower", advice)]


def _idle_disks(tier: dict[str, Any]) -> Iterator[Finding]:
    if idle := tier.get("idle"):
        yield Finding("disk", "warning", *idle_disk_advice(idle))


def _check_disk(disk: dict[str, Any]) -> Finding:
    what = f"{disk['path']}: {disk['chunks']} chunks; {disk['writes_a_day']:.2g} drive writes per day"
    if disk["state"] == "out of use":
        reason = disk.get("reason") or f"{disk['path']}: not in use; see the agent's log"  # older agents have none
        return Finding("disk", "problem", reason.removeprefix("--disk "), "fix that, then restart the agent")
    if disk["state"] == "hangs":
        advice = "check the kernel log (dmesg); the disk is used again once it responds"
        return Finding("disk", "problem", f"{disk['path']}: not responding", advice)
    if disk["state"] == "waits":
        advice = "give each agent its own directory; after a restart, this one takes over once the old one has exited"
        return Finding("disk", "warning", f"{disk['path']}: another agent uses it", advice)
    if disk["state"] == "read only":
        return Finding("disk", "warning", f"{disk['path']}: read-only after an error", "check the agent's log")

    if disk["writes_a_day"] > DISK_WRITES_A_DAY_MAX:
        return Finding(
            "disk", "warning", what, "most drives are rated for 1 per day: use --disk-write asked, or a larger SIZE"
        )
    return Finding("disk", "ok", what)
