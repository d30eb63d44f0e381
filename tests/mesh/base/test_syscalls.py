"""Raw system calls, invoked by syscall number, and the NUMA memory policy of an arena."""

import errno
import mmap
import os
import select
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from kvmesh.base import syscalls
from kvmesh.protocol.arena import Arena
from kvmesh.transport import numa

MIB = 1 << 20
MPOL_LOCAL = 4


def thread_mode() -> int | None:
    """The NUMA policy of this thread, or None if the kernel or a sandbox refuses the query."""
    try:
        mode, _ = syscalls.get_mempolicy()
    except OSError:
        return None
    return mode


NODES = numa.NODES
HERE = numa.read_layout()
needs_numa = pytest.mark.skipif(not (HERE.can_set_policy and HERE.sockets), reason="NUMA policies cannot be set here")


@pytest.fixture(autouse=True)
def _real_numa_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    """The root conftest hides them."""
    monkeypatch.setattr(numa, "NODES", NODES)


def policy(arena: Arena) -> str:
    lines = Path("/proc/thread-self/numa_maps").read_text().splitlines()
    return next(line.split()[1] for line in lines if int(line.split()[0], 16) == arena.address)


@pytest.fixture
def by_number(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("memfd_create", "pidfd_open"):
        monkeypatch.delattr(os, name, raising=False)


@pytest.mark.usefixtures("by_number")
def test_memfd_can_be_created_and_sealed() -> None:
    fd = syscalls.memfd_create("mine", syscalls.MFD_CLOEXEC | syscalls.MFD_ALLOW_SEALING)
    assert os.readlink(f"/proc/self/fd/{fd}").startswith("/memfd:mine")
    assert not os.get_inheritable(fd)
    assert syscalls.can_shrink(fd)
    syscalls.seal_size(fd)
    assert not syscalls.can_shrink(fd)
    os.close(fd)
    with pytest.raises(OSError, match="Invalid argument"):
        syscalls.memfd_create("x" * 300)


@pytest.mark.usefixtures("by_number")
def test_a_pidfd_is_readable_when_its_process_has_ended() -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        fd = syscalls.pidfd_open(child.pid)
        assert select.select([fd], [], [], 0)[0] == []
    assert select.select([fd], [], [], 0)[0] == [fd]
    os.close(fd)


@pytest.mark.usefixtures("by_number")
def test_syscall_numbers_are_not_guessed_on_an_unknown_architecture(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "uname", lambda: os.uname_result(("Linux", "", "", "", "riscv64")))
    with pytest.raises(OSError, match="no memfd_create on riscv64"):
        syscalls.memfd_create("mine")


@pytest.mark.parametrize(("machine", "header"), [("x86_64", "*/asm/unistd_64.h"), ("aarch64", "asm-generic/unistd.h")])
def test_syscall_numbers_match_the_kernel_headers(machine: str, header: str) -> None:
    path = next(Path("/usr/include").glob(header), None)
    if path is None:
        pytest.skip(f"there is no {header}")
    for name, number in syscalls.NUMBERS[machine].items():
        assert f"#define __NR_{name} {number}\n" in path.read_text()


@needs_numa
def test_numa_interleave_policy_applies_to_a_second_mapping_of_the_arena() -> None:
    with closing(Arena.create(MIB)) as arena, closing(Arena(arena.fileno(), MIB, writable=True)) as engine:
        assert policy(engine).startswith("interleave:")
    assert thread_mode() == syscalls.MPOL_DEFAULT


@needs_numa
def test_interleave_thread_affects_only_the_calling_thread() -> None:
    with ThreadPoolExecutor(1, initializer=numa.interleave_thread, initargs=[HERE]) as thread:
        assert thread.submit(thread_mode).result() == syscalls.MPOL_INTERLEAVE
    assert thread_mode() == syscalls.MPOL_DEFAULT


@needs_numa
def test_arena_does_not_override_an_explicitly_set_numa_policy() -> None:
    def create() -> str:
        syscalls.set_mempolicy(MPOL_LOCAL, ())
        with closing(Arena.create(MIB)) as arena:
            return policy(arena)

    with ThreadPoolExecutor(1) as thread:
        assert thread.submit(create).result() == "local"


@needs_numa
def test_bound_thread_sees_only_its_socket() -> None:
    socket = max(HERE.sockets)
    with ThreadPoolExecutor(1, initializer=numa.bind_thread, initargs=[[socket]]) as thread:
        layout = thread.submit(numa.read_layout).result()

    assert list(layout.sockets) == [socket]
    assert layout.has_own_policy


def test_arena_works_when_numa_syscalls_and_madvise_fail(monkeypatch: pytest.MonkeyPatch) -> None:
    call = syscalls._call

    def refuse(name: str, *arguments: int | bytes) -> int:
        if name != "memfd_create":
            raise OSError(errno.EPERM, os.strerror(errno.EPERM))
        return call(name, *arguments)

    monkeypatch.setattr(syscalls, "_call", refuse)
    monkeypatch.setattr(mmap, "MADV_DONTDUMP", -1)
    numa.interleave_thread(numa.read_layout())
    with closing(Arena.create(MIB)) as arena:
        arena.view(0, 3)[:] = b"abc"
