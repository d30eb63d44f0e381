"""Linux system calls that some Python builds lack: memfds and their seals, pidfds, and NUMA policies.

Python has a call or a constant only if the C library had it at build time. conda-forge builds with glibc 2.17, so its
Python lacks ``os.memfd_create``, ``os.pidfd_open`` and the seals of ``fcntl`` on any kernel. No Python has ``mbind``.
Missing calls are made by system call number, on x86-64 and aarch64. Failures raise `OSError`, as in `os`.

Keeps no state, and may be called on any thread.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import fcntl
import mmap
import os
import sys
from collections.abc import Collection
from typing import Final

# From the kernel's headers linux/memfd.h, fcntl.h, mempolicy.h, mman.h, falloc.h and prctl.h; the same everywhere.
MFD_CLOEXEC = 1
MFD_ALLOW_SEALING = 2
MFD_HUGETLB = 4
F_ADD_SEALS = 1033
F_GET_SEALS = 1034
F_SEAL_SEAL = 1
F_SEAL_SHRINK = 2
F_SEAL_GROW = 4
MPOL_DEFAULT = 0
MPOL_BIND = 2
MPOL_INTERLEAVE = 3
MPOL_F_NUMA_BALANCING = 1 << 13
MPOL_F_STATIC_NODES = 1 << 15
MADV_POPULATE_READ = 22
FALLOC_FL_KEEP_SIZE = 1
PR_SET_PDEATHSIG = 1

NUMBERS: Final = {
    "x86_64": {"memfd_create": 319, "pidfd_open": 434, "mbind": 237, "set_mempolicy": 238, "get_mempolicy": 239,
               "fallocate": 285},
    "aarch64": {"memfd_create": 279, "pidfd_open": 434, "mbind": 235, "set_mempolicy": 237, "get_mempolicy": 236,
                "fallocate": 47},
}  # fmt: skip
"""System call numbers, from asm/unistd_64.h and asm-generic/unistd.h."""
NODE_MASK_BITS: Final = 1024
"""The most NUMA nodes that Linux can be built for."""


def memfd_create(name: str, flags: int = MFD_CLOEXEC) -> int:
    """As ``os.memfd_create``."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name, flags)
    return _call("memfd_create", os.fsencode(name), flags)


def pidfd_open(pid: int) -> int:
    """As ``os.pidfd_open``."""
    if hasattr(os, "pidfd_open"):
        return os.pidfd_open(pid)
    return _call("pidfd_open", pid, 0)


def signal_at_parent_exit(signal: int) -> None:
    """Have the kernel send this process `signal` when its parent exits, even by SIGKILL.

    The parent may have exited already, so check ``os.getppid`` afterwards.
    """
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal)


def reserve_space(fd: int, size_bytes: int) -> None:
    """Allocate the first `size_bytes` of a file without changing its size, which ``os.posix_fallocate`` would."""
    _call("fallocate", fd, FALLOC_FL_KEEP_SIZE, 0, size_bytes)


def seal_size(fd: int) -> None:
    """Seal a memfd, so that its size can never change."""
    fcntl.fcntl(fd, F_ADD_SEALS, F_SEAL_GROW | F_SEAL_SHRINK | F_SEAL_SEAL)


def can_shrink(fd: int) -> bool:
    """Whether a memfd lacks the seal against shrinking."""
    return not fcntl.fcntl(fd, F_GET_SEALS) & F_SEAL_SHRINK


def map_arena(fd: int, size_bytes: int, *, writable: bool) -> mmap.mmap:
    """Map an arena, and leave it out of core dumps: each mapping would be written whole, with all tenants' chunks."""
    protection = mmap.PROT_READ
    if writable:
        protection |= mmap.PROT_WRITE

    mapping = mmap.mmap(fd, size_bytes, mmap.MAP_SHARED, protection)
    with contextlib.suppress(OSError):  # a sandbox may refuse it
        mapping.madvise(mmap.MADV_DONTDUMP)
    return mapping


def mbind(address: int, size_bytes: int, mode: int, nodes: Collection[int]) -> None:
    """Set the NUMA policy of a mapped range. Pages that are already allocated stay where they are."""
    _call("mbind", address, size_bytes, mode, *_node_mask(nodes), 0)


def set_mempolicy(mode: int, nodes: Collection[int]) -> None:
    """Set the NUMA policy of this thread."""
    _call("set_mempolicy", mode, *_node_mask(nodes))


def get_mempolicy() -> tuple[int, set[int]]:
    """The mode and the nodes of this thread's NUMA policy. The mode keeps the flag that makes the nodes relative."""
    mode = ctypes.c_int()
    mask = ctypes.create_string_buffer(NODE_MASK_BITS // 8)
    _call("get_mempolicy", ctypes.addressof(mode), ctypes.addressof(mask), NODE_MASK_BITS, 0, 0)

    bits = int.from_bytes(mask.raw, "little")
    nodes = {node for node in range(bits.bit_length()) if bits >> node & 1}
    return mode.value & ~(MPOL_F_NUMA_BALANCING | MPOL_F_STATIC_NODES), nodes


def _node_mask(nodes: Collection[int]) -> tuple[bytes, int]:
    """A node mask and its length in bits, of which the kernel reads one less."""
    bits = sum(1 << node for node in nodes)
    return bits.to_bytes(NODE_MASK_BITS // 8, "little"), NODE_MASK_BITS + 1


def _call(name: str, *arguments: int | bytes) -> int:
    machine = os.uname().machine
    if machine not in NUMBERS or sys.maxsize < 1 << 32:  # a 32-bit process has other numbers
        raise OSError(errno.ENOSYS, f"this Python has no {name} on {machine}")

    syscall = ctypes.CDLL(None, use_errno=True).syscall
    syscall.restype = ctypes.c_long
    words = [ctypes.c_long(word) if isinstance(word, int) else word for word in (NUMBERS[machine][name], *arguments)]
    result: int = syscall(*words)
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


def trim_heap() -> None:
    """Return the free pages of the C heap to the kernel. Only glibc retains them and has ``malloc_trim``."""
    malloc_trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    if malloc_trim is not None:
        malloc_trim(0)
