"""Registers a mapping of the arena with CUDA (page-locks it), so that a GPU copies from it and to it by DMA.

The process that copies (the engine) does this, once for each mapping. The agent has no CUDA context, so a fault of the
GPU does not end it. The rules of CUDA that matter here:

- A refused call is reported once more, by the thread's next kernel launch. So registering and unregistering run in
  threads that launch nothing afterwards.
- A thread that has chosen no GPU makes a context on GPU 0 with its first call, which takes some 500 MiB there.
- Registering holds up the process's other calls, and one call fails from 512 GiB on. So it is done in steps.
- A copy must not span two registrations. `kvmesh.client.cuda` cuts its copies at the steps.
- Registering spoils a CUDA graph that another thread captures. Engines start it after their capture.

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
from typing import Any, Final

import torch

from kvmesh.store.arena import Arena

PORTABLE: Final = 1
"""cudaHostRegisterPortable: for all devices of this process."""
READ_ONLY: Final = 8
"""cudaHostRegisterReadOnly: required for a mapping without write access."""
EXIT_WAIT_S: Final = 5.0

_lock = threading.Lock()
_refusals: weakref.WeakKeyDictionary[Arena, str] = weakref.WeakKeyDictionary()
"""For each mapping that was tried: CUDA's error; empty if it is registered."""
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


def register(arena: Arena, step_bytes: int, flags: int = PORTABLE) -> str:
    """Register a mapping for as long as it lives, unless that was tried before. Returns CUDA's error; empty if it is
    registered. Call it in a thread of `start_thread`."""
    with _lock:
        if arena not in _refusals:
            _refusals[arena] = _register_steps(arena, step_bytes, flags)
        return _refusals[arena]


def is_registered(arena: Arena) -> bool:
    """Whether all of this mapping is registered."""
    return _refusals.get(arena) == ""


def _register_steps(arena: Arena, step_bytes: int, flags: int) -> str:
    cudart: Any = torch.cuda.cudart()  # type: ignore[no-untyped-call]
    addresses: list[int] = []
    for offset in range(0, arena.size_bytes, step_bytes):
        start = time.monotonic()
        code = cudart.cudaHostRegister(arena.address + offset, min(step_bytes, arena.size_bytes - offset), flags)
        if int(code):
            _unregister(addresses)
            return f"cudaHostRegister: {cudart.cudaGetErrorString(code)} ({int(code)})"
        addresses.append(arena.address + offset)
        if offset + step_bytes < arena.size_bytes and _exiting.wait(time.monotonic() - start):  # half of the time
            return "the process is exiting"
    mapped = arena.view(0, arena.size_bytes)
    weakref.finalize(
        arena, _unregister_soon, torch.cuda.current_device(), addresses, mapped, os.getpid()
    ).atexit = False
    return ""


def _unregister_soon(device: int, addresses: list[int], mapped: memoryview, pid: int) -> None:
    """Runs in whichever thread drops the arena. `mapped` keeps the memory mapped until it is unregistered."""

    def unregister() -> None:
        with mapped:
            _unregister(addresses)

    if os.getpid() == pid and not _exiting.is_set():  # CUDA does not work in a forked child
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
