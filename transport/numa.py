"""The NUMA nodes that this process may use, and the means to choose the node on which a page is allocated.

A node with CPUs and memory is called a socket here. A node with only memory is a GPU's memory (GH200, GB200) or a CXL
device. Linux allocates a page when it is first used, and picks its node by the memory policy:

    default      the node of the allocating CPU. If that has no free page, any node that has one
    interleave   the policy's nodes in turn. If one has no free page, any node that has one
    bind         the nearest of the policy's nodes that has a free page. If none has, the OOM killer may run

Page cache is not free memory: Linux drops it only when no permitted node has a free page. So only *bind* keeps pages
off a node. A policy that is set on a mapping of a memfd holds for every process that uses it, except with huge pages.
The default seccomp profiles of containers refuse all policies, which leaves the choice of the CPU.

Keeps no state, and may be called on any thread. A call that the kernel refuses has no effect. Does not know how much
memory a node has: `kvmesh.agent.placement` decides what is bound.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from kvmesh.base import syscalls
from kvmesh.base.units import MIB

NODES = Path("/sys/devices/system/node")
OWN_STATUS = Path("/proc/self/status")
STRIPE_BYTES: Final = 16 * MIB
"""Where pages cannot be interleaved one by one, the sockets take turns in ranges of this size."""


@dataclass(frozen=True, slots=True)
class NumaLayout:
    """The host's NUMA nodes as the calling thread may use them. There are none if /sys does not list them."""

    sockets: dict[int, set[int]]
    """The sockets that the cpuset and the policy allow, each with those of its CPUs on which the thread may run."""
    cpuless_nodes: set[int]
    """All nodes of the host that have memory, but no CPUs."""
    overflow_nodes: set[int]
    """Those of `cpuless_nodes` that the cpuset and the policy allow."""
    has_own_policy: bool
    """Whether the operator has chosen a policy, as with numactl. It is never overridden."""
    can_set_policy: bool
    """False if there is such a policy, or if the kernel or a seccomp profile refuses ``mbind``."""

    @property
    def must_bind(self) -> bool:
        """Whether pages can and must be bound to keep them on the sockets."""
        return self.can_set_policy and bool(self.sockets) and bool(self.overflow_nodes)

    @property
    def needs_stripes(self) -> bool:
        """Whether no policy spreads pages over the sockets, so that whoever allocates them must do it."""
        if self.has_own_policy or len(self.sockets) < 2:
            return False
        return self.must_bind or not self.can_set_policy

    def socket_of(self, stripe: int) -> int:
        """The socket for the stripe with this index. Without a policy, only one with a usable CPU can be chosen."""
        usable = [socket for socket, cpus in self.sockets.items() if cpus or self.can_set_policy]
        sockets = usable or list(self.sockets)
        return sockets[stripe % len(sockets)]


def read_nodes() -> tuple[set[int], set[int]]:
    """The host's sockets, and its nodes that have only memory. Makes no system call that a sandbox may forbid."""
    with_cpus = _parse_list(_read(NODES / "has_cpu"))
    with_memory = _parse_list(_read(NODES / "has_memory")) if with_cpus else set()
    return with_memory & with_cpus, with_memory - with_cpus


def read_layout() -> NumaLayout:
    """Read the layout. It changes with the cpuset, and when a GPU's driver is loaded."""
    try:
        mode, policy_nodes = syscalls.get_mempolicy()
    except OSError:  # an inherited policy still applies, since none can be set either
        mode, policy_nodes = syscalls.MPOL_DEFAULT, set()

    all_sockets, cpuless_nodes = read_nodes()
    allowed = _cpuset_nodes() or all_sockets | cpuless_nodes
    if mode == syscalls.MPOL_BIND:
        allowed = allowed & policy_nodes

    own_cpus = os.sched_getaffinity(0)
    sockets = sorted(all_sockets & allowed)
    has_own_policy = mode != syscalls.MPOL_DEFAULT
    return NumaLayout(
        sockets={socket: own_cpus & _parse_list(_read(NODES / f"node{socket}/cpulist")) for socket in sockets},
        cpuless_nodes=cpuless_nodes,
        overflow_nodes=cpuless_nodes & allowed,
        has_own_policy=has_own_policy,
        can_set_policy=not has_own_policy and _has_mbind(),
    )


def interleave(address: int, size_bytes: int, layout: NumaLayout) -> None:
    """Interleave the not yet allocated pages of a mapped memfd across the sockets."""
    if layout.can_set_policy:
        with contextlib.suppress(OSError):
            syscalls.mbind(address, size_bytes, syscalls.MPOL_INTERLEAVE, layout.sockets)


def bind(address: int, size_bytes: int, nodes: Collection[int]) -> None:
    """Allow only `nodes` for the not yet allocated pages of a mapped memfd. They must have room for those pages."""
    with contextlib.suppress(OSError):
        syscalls.mbind(address, size_bytes, syscalls.MPOL_BIND, nodes)


def interleave_thread(layout: NumaLayout) -> None:
    """Interleave all pages that this thread allocates across the sockets."""
    if layout.can_set_policy:
        with contextlib.suppress(OSError):
            syscalls.set_mempolicy(syscalls.MPOL_INTERLEAVE, layout.sockets)


def bind_thread(nodes: Collection[int]) -> None:
    """Allow only `nodes` for all pages that this thread allocates."""
    with contextlib.suppress(OSError):
        syscalls.set_mempolicy(syscalls.MPOL_BIND, nodes)


@contextlib.contextmanager
def on_socket_of(stripe: int, layout: NumaLayout) -> Iterator[None]:
    """Run this thread on the CPUs of a stripe's socket, if the layout needs stripes. That takes no privilege."""
    if not layout.needs_stripes:
        yield
        return

    own_cpus = os.sched_getaffinity(0)
    _run_on(layout.sockets[layout.socket_of(stripe)])
    try:
        yield
    finally:
        _run_on(own_cpus)


def _run_on(cpus: set[int]) -> None:
    with contextlib.suppress(OSError):  # there are none, or the cpuset has lost them
        os.sched_setaffinity(0, cpus)


def _has_mbind() -> bool:
    try:
        syscalls.mbind(0, 0, syscalls.MPOL_DEFAULT, ())  # an empty range
    except OSError:
        return False
    return True


def _cpuset_nodes() -> set[int]:
    """The nodes that the cpuset allows; empty if the kernel has no cpusets."""
    _, _, rest = _read(OWN_STATUS).partition("\nMems_allowed_list:")
    return _parse_list(rest.partition("\n")[0])


def _parse_list(text: str) -> set[int]:
    """The numbers in a list such as ``0-1,4``."""
    numbers: set[int] = set()
    for span in text.replace(",", " ").split():
        first, _, last = span.partition("-")
        numbers.update(range(int(first), int(last or first) + 1))
    return numbers


def _read(path: Path) -> str:
    try:
        return path.read_text(errors="replace")
    except OSError:
        return ""
