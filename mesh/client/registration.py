"""Registers a mapping of the arena with CUDA (page-locks it), so that a GPU copies from it and to it by DMA.

The process that copies (the engine) does this, once for each mapping. The agent has no CUDA context, so a fault of the
GPU does not end it. The rules of CUDA that matter here:

- A refused call is reported once more, by the thread's next kernel launch. So registering and unregistering run in
  threads that launch nothing afterwards.
- A thread that has chosen no GPU makes a context on GPU 0 with its first call, which takes some 500 MiB there.
- Registering holds up the process's other calls, and one call fails from 512 GiB on. So it is done in steps.
- A copy must not span two registrations. `kvmesh.client.cuda` cuts its copies at the steps.
- Registering spoils a CUDA graph that another thread captures. Engines start it after their capture.
- Registering allocates the pages that are missing, and Linux charges them to the engine's cgroup. So only steps that
  the agent has allocated (`kvmesh.node.prefault`) are registered, and later calls add the others.

Knows nothing of chunks. Any thread may call it.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import threading
import time
import weakref
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final

import torch

from kvmesh.store.arena import Arena

PORTABLE: Final = 1
"""cudaHostRegisterPortable: for all devices of this process."""
READ_ONLY: Final = 8
"""cudaHostRegisterReadOnly: required for a mapping without write access."""
EXIT_WAIT_S: Final = 5.0


@dataclass(slots=True)
class _Registration:
    """The part of a mapping that is registered: its first `size_bytes`, in steps at these `addresses`."""

    size_bytes: int = 0
    addresses: list[int] = field(default_factory=list)
    error: str = ""
    """CUDA's. Then no part of the mapping counts as registered, and nothing is tried again."""


_lock = threading.Lock()
_registrations: weakref.WeakKeyDictionary[Arena, _Registration] = weakref.WeakKeyDictionary()
_threads: weakref.WeakSet[threading.Thread] = weakref.WeakSet()
_exiting = threading.Event()


def start_thread(device: int, work: Callable[[], object]) -> threading.Thread:
    """Run `work` in a new thread that uses this GPU. Raises `RuntimeError` if no thread can be started."""

    def run() -> None:
        torch.cuda.set_device(device)
        work()

    thread = threading.Thread(target=run, name="kvmesh-pins", daemon=True)
    thread.start()
    _threads.add(thread)
    return thread


def register(arena: Arena, allocated_bytes: int, step_bytes: int, flags: int = PORTABLE) -> str:
    """Register the steps of a mapping that lie in its first `allocated_bytes`, for as long as it lives. Returns CUDA's
    error; empty if there was none. Call it in a thread of `start_thread`."""
    with _lock:
        if (done := _registrations.get(arena)) is None:
            done = _registrations[arena] = _Registration()
            mapped, device = arena.view(0, arena.size_bytes), torch.cuda.current_device()
            weakref.finalize(arena, _unregister_soon, device, done.addresses, mapped, os.getpid()).atexit = False
        end = allocated_bytes if allocated_bytes == arena.size_bytes else allocated_bytes // step_bytes * step_bytes
        if not done.error and done.size_bytes < end:
            done.error = _register_steps(arena.address, range(done.size_bytes, end, step_bytes), flags, done.addresses)
            done.size_bytes = 0 if done.error else end
        return done.error


def registered_bytes(arena: Arena) -> int:
    """How much of this mapping is registered, from the front."""
    done = _registrations.get(arena)
    return 0 if done is None else done.size_bytes


def is_registered(arena: Arena) -> bool:
    """Whether all of this mapping is registered."""
    return registered_bytes(arena) == arena.size_bytes


def _register_steps(base: int, offsets: range, flags: int, addresses: list[int]) -> str:
    """Adds to `addresses`. After an error, earlier calls' steps stay registered: copies may be using them."""
    cudart: Any = torch.cuda.cudart()  # type: ignore[no-untyped-call]
    added: list[int] = []
    for offset in offsets:
        start = time.monotonic()
        code = cudart.cudaHostRegister(base + offset, min(offsets.step, offsets.stop - offset), flags)
        if int(code):
            _unregister(added)
            return f"cudaHostRegister: {cudart.cudaGetErrorString(code)} ({int(code)})"
        added.append(base + offset)
        # Pause as long as the step took, so that other CUDA calls get their turn.
        if offset != offsets[-1] and _exiting.wait(time.monotonic() - start):
            return "the process is exiting"
    addresses += added
    return ""


def _unregister_soon(device: int, addresses: list[int], mapped: memoryview, pid: int) -> None:
    """Runs in whichever thread drops the arena. `mapped` keeps the memory mapped until it is unregistered."""

    def unregister() -> None:
        with mapped:
            _unregister(addresses)

    if addresses and os.getpid() == pid and not _exiting.is_set():  # CUDA does not work in a forked child
        with contextlib.suppress(RuntimeError):
            start_thread(device, unregister)


def _unregister(addresses: list[int]) -> None:
    cudart: Any = torch.cuda.cudart()  # type: ignore[no-untyped-call]
    for address in addresses:
        if not _exiting.is_set():
            cudart.cudaHostUnregister(address)


@atexit.register
def _wait_for_threads() -> None:
    """A daemon thread that is inside torch when the interpreter ends aborts the process."""
    _exiting.set()
    for thread in list(_threads):
        thread.join(EXIT_WAIT_S)
