"""Keeps the arena in the sockets' memory, and says when that cannot be done.

On Grace, a GPU's memory is a NUMA node without CPUs, which Linux would fill before it drops any page cache. So the
arena is bound to the sockets, but only as far as they have room: a bound page that does not fit calls the OOM killer.
`confine_arena` binds what fits at the start, for the pages that engines touch early. The preallocation decides again
for each stripe, because memory comes and goes.

Keeps no state. `kvmesh.transport.numa` has the kernel's rules.
"""

from __future__ import annotations

import contextlib
import ctypes
import mmap
from collections.abc import Collection, Iterator
from typing import Final

from kvmesh.base.wording import size_text
from kvmesh.node.memory import node_huge_pages, node_memory, socket_memory
from kvmesh.protocol.responses.agent_stats import PlacementWarning
from kvmesh.transport import numa
from kvmesh.transport.numa import STRIPE_BYTES, NumaLayout

SOCKET_SPARED_SHARE: Final = 32
"""This fraction (1/n) of the sockets' memory is left to other processes."""


def confine_arena(address: int, size_bytes: int, layout: NumaLayout) -> None:
    """Bind as much of a new arena to the sockets as they have room for."""
    if layout.must_bind:
        room_bytes = _room_bytes(layout.sockets) // STRIPE_BYTES * STRIPE_BYTES
        numa.bind(address, min(size_bytes, room_bytes), layout.sockets)


def are_sockets_full(layout: NumaLayout) -> bool:
    """Whether the sockets lack room for a stripe, though the host's figures may count free memory on other nodes."""
    return socket_memory(layout) is not None and _room_bytes(layout.sockets) < STRIPE_BYTES


def confine_stripe(arena: int, offset: int, size_bytes: int, layout: NumaLayout) -> None:
    """Bind a stripe that is about to be allocated: to the socket whose turn it is, or to all if that one is full."""
    if not layout.must_bind:
        return

    socket = layout.socket_of(offset // STRIPE_BYTES)
    nodes = [socket] if _room_bytes([socket]) >= size_bytes else list(layout.sockets)
    if _room_bytes(nodes) >= size_bytes:
        with contextlib.suppress(OSError), _mapped(arena, offset, size_bytes) as address:
            numa.bind(address, size_bytes, nodes)


def release_range(arena: int, offset: int, size_bytes: int, layout: NumaLayout) -> None:
    """Let a range of the arena overflow to other nodes."""
    if layout.must_bind:
        with contextlib.suppress(OSError), _mapped(arena, offset, size_bytes) as address:
            numa.interleave(address, size_bytes, layout)


def fits_sockets(size_bytes: int, layout: NumaLayout) -> bool:
    """Whether the sockets could hold an arena, if nothing else used them."""
    memory = socket_memory(layout)
    return memory is None or size_bytes <= memory.total_bytes - memory.total_bytes // SOCKET_SPARED_SHARE


def foresee_warning(size_bytes: int, layout: NumaLayout, *, huge_pages: bool) -> PlacementWarning | None:
    """Why an arena that this thread creates may leave the sockets, or is not spread over them."""
    warning = _huge_page_warning(layout) if huge_pages else _gpu_memory_warning(size_bytes, layout)
    return warning or _spread_warning(layout)


def overflow_warning(size_bytes: int, layout: NumaLayout) -> PlacementWarning:
    """The warning for an arena for which the sockets lack room."""
    return {
        "reason": f"the host memory cache of {size_text(size_bytes)} does not fit into the CPUs' free memory, so it "
        f"takes memory of {_cpuless_text(layout.overflow_nodes)}",
        "remedy": "use a smaller --memory",
    }


def _gpu_memory_warning(size_bytes: int, layout: NumaLayout) -> PlacementWarning | None:
    if not layout.overflow_nodes:
        return None

    if not fits_sockets(size_bytes, layout):
        return overflow_warning(size_bytes, layout)

    risk = f"the host memory cache may take memory of {_cpuless_text(layout.overflow_nodes)}"
    sockets = _list_text(layout.sockets) or "NODES_WITH_CPUS"
    if layout.has_own_policy:
        return {
            "reason": f"{risk}, which the agent's NUMA policy allows",
            "remedy": f"start the agent without numactl, or with numactl --membind={sockets}",
        }
    if not layout.must_bind:
        return {
            "reason": f"{risk}, because the agent cannot bind it to the CPUs' memory (mbind)",
            "remedy": f"give its container --cpuset-mems={sockets} or CAP_SYS_NICE, or put NVIDIA's driver in CDMM "
            "mode (NVreg_CoherentGPUMemoryMode=driver)",
        }
    return None


def _huge_page_warning(layout: NumaLayout) -> PlacementWarning | None:
    """``vm.nr_hugepages`` reserves pages on every node. They take its memory whether the arena uses them or not."""
    nodes = [node for node in layout.cpuless_nodes if node_huge_pages(node)]
    if not nodes:
        return None

    sockets = _list_text(layout.sockets) or "NODES_WITH_CPUS"
    return {
        "reason": f"huge pages are reserved on {_cpuless_text(nodes)}",
        "remedy": "stop the agent, set vm.nr_hugepages=0, and reserve them with "
        f"numactl --membind={sockets} sysctl vm.nr_hugepages_mempolicy=PAGES",
    }


def _spread_warning(layout: NumaLayout) -> PlacementWarning | None:
    unreached = [socket for socket, cpus in layout.sockets.items() if not cpus]
    if not unreached or layout.can_set_policy or not layout.needs_stripes:
        return None

    return {
        "reason": f"the host memory cache is not spread to NUMA node {_list_text(unreached)}, because the agent may "
        "neither run on its CPUs nor call mbind",
        "remedy": "give the agent a CPU of each NUMA node, or CAP_SYS_NICE",
    }


def _room_bytes(nodes: Collection[int]) -> int:
    """The bytes that may be bound to `nodes`; 0 if their memory is unknown."""
    memory = node_memory(nodes)
    if memory is None:
        return 0
    return max(0, memory.available_bytes - memory.total_bytes // SOCKET_SPARED_SHARE)


@contextlib.contextmanager
def _mapped(arena: int, offset: int, size_bytes: int) -> Iterator[int]:
    """The address of a temporary mapping. A policy that is set there stays with the memfd."""
    with mmap.mmap(arena, size_bytes, offset=offset) as mapping:
        yield ctypes.addressof(ctypes.c_char.from_buffer(mapping))


def _cpuless_text(nodes: Collection[int]) -> str:
    return f"NUMA node {_list_text(nodes)} (without CPUs: GPU memory on Grace, or CXL memory)"


def _list_text(nodes: Collection[int]) -> str:
    return ",".join(map(str, sorted(nodes)))
