"""Checks this machine for ``kvmesh doctor``.

Each check is a small function that makes a `Finding` of values, so that tests need no special machine. `examine` reads
the values, and runs all checks on the caller's thread. The checks change nothing, and import no large package: versions
come from the packages' metadata.

    ok        as it should be
    note      good to know; nothing to do now
    warning   kvmesh is slower than it could be, or does not work yet
    problem   kvmesh cannot work
"""

from __future__ import annotations

import math
import os
import re
import resource
import shutil
import socket
import stat
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Any, Literal, Protocol

from kvmesh.discovery.limits import FEATURES, SETS_FEATURE
from kvmesh.node.host import HostFacts, host_facts
from kvmesh.node.memory import HugePages, huge_pages_now
from kvmesh.protocol.queries import QUOTAS_META
from kvmesh.sessions.socket_file import listens
from kvmesh.settings import is_loopback
from kvmesh.transport import syscalls
from kvmesh.transport.errors import AgentUnavailableError, KVMeshError, VersionMismatchError
from kvmesh.transport.limits import GIB, MIB
from kvmesh.transport.nixl.settings import NIXL_INSTALL, rdma_cards

Status = Literal["ok", "note", "warning", "problem"]
DESCRIPTORS_WANTED = 4096
"""Enough for hundreds of connections and peers."""
DEV_SHM = "/dev/shm"  # noqa: S108 - only its size is read
DEV_SHM_WANTED_BYTES = 1 * GIB
PACKAGES = (
    # name, the oldest version that works, whether an agent needs it
    ("kvmesh", "0", True),
    ("torch", "2.4", False),
    ("msgspec", "0.19", True),
    ("msgpack", "1.0.8", True),
    ("cryptography", "47", True),
    ("pynacl", "1.5", True),
    ("safetensors", "0.5", False),
    ("transformers", "5.19", False),
)
NO_RESERVATION = {
    "zfs": "ZFS does not reserve space, so it can fill up later",
    "btrfs": "btrfs copies on write, so it can fill up later",
    "nfs": "NFS before 4.2 cannot reserve space, so a first start writes the whole size",
    "nfs4": "NFS before 4.2 cannot reserve space, so a first start writes the whole size",
}
"""By the type of a file system."""
INDEX_HEADROOM = 1.25
INDEX_ENTRY_BYTES = 130
"""For a chunk that one node holds."""
DISK_WRITES_A_DAY_MAX = 1.0
"""Many drives are rated for one full write a day over five years."""
VersionOf = Callable[[str], str | None]


@dataclass(frozen=True, slots=True)
class Finding:
    """The outcome of one check."""

    name: str
    status: Status
    what: str
    advice: str = ""
    """What to do. Empty: nothing."""
    figures: dict[str, Any] = field(default_factory=dict)
    """What was measured, for programs."""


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
    shm = shutil.disk_usage(DEV_SHM).total if os.path.isdir(DEV_SHM) else None
    agent, addresses = check_agent(agent_socket, os.getuid(), connect)
    return [
        check_python(sys.version_info[:3]),
        *(check_package(name, oldest, needed, version_of) for name, oldest, needed in PACKAGES),
        check_compiled(COMPILED is not None, wanted=not os.environ.get("KVMESH_PLAIN")),
        check_socket_directory(agent_socket.parent, os.getuid(), agent_runs=agent.status == "ok"),
        agent,
        *(check_running(agent_socket, connect) if agent.status == "ok" else ()),
        check_mesh_port(host, mesh_port, addresses),
        check_gossip_port(host, gossip_port, addresses),
        check_other_hosts(addresses),
        check_memfd(syscalls.memfd_create),
        check_memory(facts.memory_available_bytes, arena_bytes, agent_runs=agent.status == "ok")
        if not huge_pages
        else check_huge_pages(huge_pages_now(), arena_bytes, agent_runs=agent.status == "ok"),
        check_dev_shm(shm),
        check_memlock(resource.getrlimit(resource.RLIMIT_MEMLOCK)[0], arena_bytes),
        check_descriptors(resource.getrlimit(resource.RLIMIT_NOFILE)[1]),
        check_gpus(facts, version_of("torch")),
        check_nixl(nixl_missing_reason(), rdma_cards()),
    ]


def version_of(package: str) -> str | None:
    """The installed version, without an import of the package. None: it is not installed."""
    try:
        return version(package)
    except PackageNotFoundError:
        return None


def check_python(running: Sequence[int]) -> Finding:
    """Whether Python is new enough."""
    text = ".".join(map(str, running))
    if tuple(running) < (3, 11):
        return Finding("python", "problem", f"{text} is too old", "use Python 3.11 or later")
    return Finding("python", "ok", text)


def check_package(name: str, oldest: str, needed: bool, version_of: VersionOf) -> Finding:
    """Whether the package is installed, and new enough."""
    found = version_of(name)
    if found is None:
        if needed:
            return Finding(name, "problem", "not installed", f"pip install '{name}>={oldest}'")
        return Finding(name, "note", "not installed", f"only for engines: pip install '{name}>={oldest}'")
    if _numbers(found) < _numbers(oldest):
        status: Status = "problem" if needed else "warning"
        return Finding(name, status, f"{found} is too old", f"pip install '{name}>={oldest}'")
    return Finding(name, "ok", found)


def check_compiled(there: bool, *, wanted: bool) -> Finding:
    """Whether the module in C is in use."""
    if there:
        return Finding("compiled part", "ok", "in use")
    advice = "install a C compiler and the Python headers, then reinstall kvmesh"
    if not wanted:
        advice = "unset KVMESH_PLAIN"
    return Finding("compiled part", "warning", "C extension not in use: transfers need more CPU", advice)


def check_socket_directory(path: Path, uid: int, *, agent_runs: bool = False) -> Finding:
    """Whether an agent can use the directory of its socket, and only this user can enter it. If an agent runs there, it
    may allow other users on purpose."""
    name = "socket directory"
    if agent_runs:
        return Finding(name, "ok", f"{path}, in use by the agent")
    try:
        found = path.lstat()
    except FileNotFoundError:
        return Finding(name, "ok", f"{path} does not exist yet; the agent creates it")
    except OSError as error:
        return Finding(name, "problem", f"{path}: {error.strerror}", "use --socket with a path that you can access")
    if not stat.S_ISDIR(found.st_mode):
        return Finding(name, "problem", f"{path} is not a directory", "use --socket with a path in a directory")
    shared = bool(found.st_mode & stat.S_ISVTX)  # like /tmp, which the agent also uses
    if found.st_uid not in (uid, 0) and not shared:
        return Finding(
            name, "problem", f"{path} belongs to user {found.st_uid}", "use --socket with a path of your own"
        )
    if found.st_mode & 0o077:
        # Do not advise `chmod`: others may need the directory, for example / or /run.
        mode = stat.S_IMODE(found.st_mode)
        advice = "use --socket in a directory that only you can access"
        return Finding(name, "warning", f"{path} is open to other users (mode {mode:04o})", advice)
    return Finding(name, "ok", f"{path}, only for this user")


@dataclass(frozen=True, slots=True)
class Addresses:
    """The addresses at which other nodes reach an agent."""

    mesh: str
    gossip: str | None
    """None: its membership is static."""


def check_agent(path: Path, uid: int, connect: Callable[[Path], AgentConnection]) -> tuple[Finding, Addresses | None]:
    """Whether an agent answers at the socket, and its addresses."""
    not_ours = "start that agent with --socket-group GROUP, or use --agent with your own agent's socket"
    try:
        found = path.lstat()
    except PermissionError:
        return Finding("agent", "problem", f"user {uid} cannot access {path}", not_ours), None
    except OSError:
        return Finding("agent", "warning", f"not running: no socket at {path}", "start it: kvmesh agent"), None
    if not stat.S_ISSOCK(found.st_mode):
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
        if found.st_uid != uid:
            what = f"{path} belongs to user {found.st_uid}; user {uid} is denied access"
            return Finding("agent", "problem", what, not_ours), None
        return Finding("agent", "problem", str(error), "restart that agent"), None
    try:
        own = next((node for node in mesh.nodes()["nodes"] if node["name"] == mesh.node), None)
    except KVMeshError as error:
        return Finding("agent", "problem", f"{mesh.node}: {error}", "restart that agent"), None
    finally:
        mesh.close()
    addresses = Addresses(str(own["address"]), own.get("gossip_address")) if own else None
    return Finding("agent", "ok", f"{mesh.node} responds at {path}"), addresses


def check_running(path: Path, connect: Callable[[Path], AgentConnection]) -> list[Finding]:
    """Whether a running agent has joined and serves its clients, whether its disks work and last, and whether its
    engines have their fast GPU copies."""
    try:
        mesh = connect(path)
        try:
            stats, members = mesh.stats(), mesh.nodes()["nodes"]
        finally:
            mesh.close()
    except KVMeshError:
        return []  # it has just ended
    disks, fallbacks = stats.get("disk", {}).get("disks", []), stats.get("gpu", {}).get("fallbacks", [])
    notes = filter(None, (check_file_system(disk["path"]) for disk in disks))
    return [
        *_refusals(stats),
        *_full_index(stats.get("discovery", {})),
        *_other_quotas(members),
        *(_check_engine(**engine) for own in members[:1] for engine in own.get("engines", ())),
        *map(_check_disk, disks),
        *notes,
        *map(_check_fallback, fallbacks),
        *_check_registered(stats.get("gpu", {}).get("registered", []), fallbacks),
    ]


def _other_quotas(members: Sequence[dict[str, Any]]) -> Iterator[Finding]:
    """`members`: this agent first. Agents before 0.3 do not show their quotas."""
    agents = [one for one in members if one.get("role") == "agent" and one["state"] == "alive"]
    shown = {
        one["name"]: one["meta"].get(QUOTAS_META) for one in agents if SETS_FEATURE in one["meta"].get(FEATURES, "")
    }
    if others := [name for name, digest in shown.items() if digest != next(iter(shown.values()))]:
        what = f"--quota or --quota-by differs on {', '.join(others[:5])}{' and others' * (len(others) > 5)}"
        yield Finding("quotas", "warning", what, "give all agents the same; each logs its quotas at startup")


def _check_engine(url: str, model: str, state: str, **_: object) -> Finding:
    name = " at ".join(filter(None, (model, url)))
    if state == "absent":
        return Finding("engine", "warning", f"{name} has not connected", "start it with the connector and this socket")
    if state in ("down", "stalled"):
        return Finding("engine", "problem", f"{name} is {state}", "see the engine's log, and restart it")
    return Finding("engine", "ok", f"{name} is {state}")


def _full_index(discovery: dict[str, Any]) -> Iterator[Finding]:
    """The size that a cluster index needs, if it is full."""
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


def check_file_system(path: str, mounts: Path = Path("/proc/self/mounts")) -> Finding | None:
    """A note if the file system of a disk does not keep the space that the agent reserves at its start."""
    try:
        lines = [line.split() for line in mounts.read_text(errors="replace").splitlines()]
    except OSError:
        return None
    kinds = {Path(point.replace("\\040", " ")): kind for _, point, kind, *_ in lines}
    real = Path(os.path.realpath(path))
    kind = next((kinds[folder] for folder in (real, *real.parents) if folder in kinds), "")
    if (why := NO_RESERVATION.get(kind)) is None:
        return None
    return Finding("disk", "note", f"{path}: {why}", "leave free space there, or use ext4 or XFS")


def _check_fallback(fallback: dict[str, Any]) -> Finding:
    what = f"process {fallback['pid']} uses pageable copies, which are slower: {fallback['error']}"
    return Finding("gpu copies", "warning", what, "run kvmesh doctor --gpu; the engine retries when it restarts")


def _check_registered(processes: list[dict[str, Any]], fallbacks: list[dict[str, Any]]) -> list[Finding]:
    """One finding, about the process that has pinned least. Those that fell back have their own."""
    fallen_back = {one["pid"] for one in fallbacks}
    lowest = min(
        (one for one in processes if one["pid"] not in fallen_back), key=lambda one: one["ratio"], default=None
    )
    if lowest is None:
        return []
    if lowest["ratio"] == 1:
        return [Finding("gpu copies", "ok", "the engines have pinned all of the agent's memory")]

    what = f"process {lowest['pid']} has pinned {int(100 * lowest['ratio'])} % of the agent's memory"
    if not lowest["has_ended"]:
        return [Finding("gpu copies", "note", f"{what} so far")]
    advice = "lower --gpu-memory-utilization, or the agent's --memory"
    return [Finding("gpu copies", "warning", f"{what}; copies of the rest are slower", advice)]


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


def check_mesh_port(host: str, port: int, agent: Addresses | None) -> Finding:
    """Whether the port is free. If there is an agent, its port is fine: a second one could not have the same socket."""
    name = "mesh port"
    if agent is not None:
        return Finding(name, "ok", f"{agent.mesh} is in use by the agent")
    if (why := why_taken(host, port, socket.SOCK_STREAM)) is not None:
        what = f"{host}:{port} cannot be used: {why}"
        return Finding(name, "warning", what, "start the agent with --mesh-port 0, which picks a free port")
    return Finding(name, "ok", f"{host}:{port} is free" if port else "any free port")


def check_gossip_port(host: str, port: int, agent: Addresses | None) -> Finding:
    """Whether the port is free for UDP and TCP. If there is an agent, its port is fine."""
    name = "gossip port"
    if agent is not None:
        if agent.gossip is None:
            return Finding(name, "ok", "none: the agent's membership is static")
        return Finding(name, "ok", f"{agent.gossip} is in use by the agent")
    for kind, called in ((socket.SOCK_DGRAM, "UDP"), (socket.SOCK_STREAM, "TCP")):
        if (why := why_taken(host, port, kind)) is not None:
            what = f"{host}:{port} cannot be used for {called}: {why}"
            return Finding(name, "warning", what, "start the agent with --gossip-port 0, which picks a free port")
    return Finding(name, "ok", f"{host}:{port} is free" if port else "any free port")


def check_other_hosts(agent: Addresses | None) -> Finding:
    """Whether other machines reach the agent. By default they do not."""
    name = "other machines"
    if agent is not None and not is_loopback(agent.mesh.rpartition(":")[0].strip("[]")):
        return Finding(name, "ok", f"they reach the agent at {agent.mesh}")
    what = "no access: without --bind, an agent listens on loopback only"
    return Finding(name, "note", what, "to share between hosts, give --bind and --key-file on each of them")


def why_taken(host: str, port: int, kind: socket.SocketKind) -> str | None:
    """Why an agent cannot use the port. None: it can."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.socket(family, kind) as probe:
        try:
            if kind == socket.SOCK_STREAM:
                # As the agent does it: old connections in TIME_WAIT do not block the port.
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind((host, port))
            if kind == socket.SOCK_STREAM:
                probe.listen(1)
        except OSError as error:
            return error.strerror or str(error)
    return None


def check_memfd(create: Callable[[str], int]) -> Finding:
    """Whether the kernel provides anonymous shared memory, which the arena needs."""
    try:
        descriptor = create("kvmesh-doctor")
    except OSError as error:
        what = f"memfd_create fails: {error.strerror}"
        return Finding("shared memory", "problem", what, "allow memfd_create in this container's seccomp profile")
    os.close(descriptor)
    return Finding("shared memory", "ok", "memfd_create works")


def check_memory(available_bytes: int, arena_bytes: int, *, agent_runs: bool) -> Finding:
    """Whether there is enough free memory for the arena. A running agent already has its arena."""
    what = f"{_gib(available_bytes)} available"
    if agent_runs:
        return Finding("memory", "ok", f"{what} with the agent running")
    what = f"{what}, and the cache needs {_gib(arena_bytes)}"
    if available_bytes < arena_bytes:
        half = max(1, available_bytes // 2 // MIB)
        return Finding("memory", "warning", what, f"start the agent with --memory {half}MiB")
    return Finding("memory", "ok", what)


def check_huge_pages(pages: HugePages, arena_bytes: int, *, agent_runs: bool) -> Finding:
    """As `check_memory`, for an arena of huge pages."""
    if not pages.page_bytes:
        return Finding("memory", "problem", "this kernel has no huge pages", "leave out --huge-pages")
    what = f"{pages.available} huge pages of {_gib(pages.page_bytes)} available"
    if agent_runs:
        return Finding("memory", "ok", f"{what} with the agent running")
    needed = -(-arena_bytes // pages.page_bytes)
    what = f"{what}, and the cache needs {needed}"
    if pages.available < needed:
        return Finding("memory", "problem", what, f"sysctl vm.nr_hugepages={pages.pool + needed - pages.available}")
    return Finding("memory", "ok", what)


def check_dev_shm(total_bytes: int | None) -> Finding:
    """Whether /dev/shm is large enough for the processes of an engine. The arena does not need it."""
    if total_bytes is None:
        return Finding(DEV_SHM, "note", "missing: kvmesh does not need it, but most engines do")
    if total_bytes < DEV_SHM_WANTED_BYTES:
        what = f"{_gib(total_bytes)}: kvmesh does not need it, but multi-process engines do"
        return Finding(DEV_SHM, "note", what, "in Docker: --shm-size=1g or --ipc=host")
    return Finding(DEV_SHM, "ok", f"{_gib(total_bytes)}")


def check_memlock(limit_bytes: int, arena_bytes: int) -> Finding:
    """Whether the arena may be locked in memory. RDMA needs that, TCP does not."""
    if limit_bytes == resource.RLIM_INFINITY:
        return Finding("locked memory", "ok", "unlimited")
    if limit_bytes >= arena_bytes:
        return Finding("locked memory", "ok", f"{_gib(limit_bytes)} may be locked")
    what = f"{_gib(limit_bytes)} may be locked: enough for TCP, too little to register the cache for RDMA"
    return Finding("locked memory", "note", what, "for RDMA: ulimit -l unlimited (systemd: LimitMEMLOCK=infinity)")


def check_descriptors(most: int) -> Finding:
    """Whether enough files may be open: each client and each peer takes some. A process raises its limit to `most`."""
    if most == resource.RLIM_INFINITY or most >= DESCRIPTORS_WANTED:
        return Finding("open files", "ok", "unlimited" if most == resource.RLIM_INFINITY else f"limit {most}")
    advice = "raise LimitNOFILE (systemd) or nofile (limits.conf)"
    return Finding("open files", "warning", f"limit {most}: a large cluster needs more", advice)


def check_gpus(facts: HostFacts, torch_version: str | None) -> Finding:
    """Whether there are GPUs with a driver, and torch can use them."""
    if not facts.driver:
        return Finding("gpus", "note", "no NVIDIA driver: engines run on the CPU here")
    if not facts.gpus:
        return Finding("gpus", "warning", f"driver {facts.driver}, but no GPU", "check nvidia-smi")
    what = f"{facts.gpu_summary}, driver {facts.driver}"
    if torch_version and torch_version.endswith("+cpu"):
        advice = "install torch for CUDA: https://pytorch.org/get-started/locally"
        return Finding("gpus", "warning", f"{what}, but torch {torch_version} is built without CUDA", advice)
    return Finding("gpus", "ok", what)


def check_nixl(missing: str | None, cards: dict[str, str]) -> Finding:
    """Whether NIXL is installed and has a card, if there is RDMA. `missing`, and the values of `cards`: why it cannot
    be used."""
    if not cards:
        there = "not installed" if missing else "installed"
        return Finding("nixl", "note", f"{there}, and not needed: without RDMA, transfers use shared memory and TCP")
    usable = [name for name, fault in cards.items() if not fault]
    faults = "".join(f"; {name}: {fault}" for name, fault in cards.items() if fault)
    if not usable:
        advice = "check ibv_devinfo; a container needs /dev/infiniband and no limit on locked memory"
        return Finding("nixl", "warning", f"no usable RDMA NIC, so transfers use TCP{faults}", advice)
    if missing:
        return Finding("nixl", "warning", f"this host has RDMA, but {missing}", f"install it: {NIXL_INSTALL}")
    return Finding("nixl", "ok", f"installed, and this host has RDMA: {', '.join(usable)}{faults}")


def _numbers(text: str) -> tuple[int, ...]:
    """``5.19.0rc1`` as (5, 19, 0)."""
    match = re.match(r"\d+(?:\.\d+)*", text)
    return tuple(int(part) for part in match[0].split(".")) if match else ()


def _gib(count: int) -> str:
    return f"{count / GIB:.1f} GiB" if count >= GIB else f"{count / MIB:.0f} MiB"
