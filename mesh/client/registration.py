"""Registers a mapping of the arena with CUDA (page-locks it), so that a GPU copies from it and to it by DMA.

The process that copies (the engine) does this, once for each mapping. The agent has no CUDA context, so a fault of the
GPU does not end it. The rules of CUDA that matter here:

- A refused call is reported once more, by the thread's next kernel launch. So registering and unregistering run in
  threads that launch nothing afterwards.
- A thread that has chosen no GPU makes a context on GPU 0 with its first call, which takes some 500 MiB there.
- Registering holds up the process's other calls, and one call fails from 512 GiB on. So the mapping is
  registered in fixed-size segments, called steps.
- A copy must not span two registrations. `kvmesh.client.cuda` splits its copies at step boundaries.
- Registering invalidates a CUDA graph that another thread captures. Engines start it after their capture.
- Registering allocates the pages that are missing, and Linux charges them to the engine's cgroup. So only steps that
  the agent has allocated (`kvmesh.node.prefault`) are registered, and later calls add the others.
- Registering takes GPU memory for page tables, 8 bytes for each 4 KiB (NVIDIA's driver 595.45, ``uvm_mmu.c``), after
  the engine has sized its KV cache. So the cost is measured, and `gpu_budget` limits it.
- Free memory also changes for other reasons: an engine in sleep mode releases its KV cache, which is not torch's
  memory. So registering pauses then, counts on the least free memory that it has seen, and ignores outliers of the
  cost.
- Unregistering may hold up other calls too, so it is paced in the same way. After an agent's restart, the new mapping
  is registered once the old one has returned its page tables, and may take as much GPU memory as those did.

This module is independent of chunks, and can be called from any thread.
"""

from __future__ import annotations

import atexit
import contextlib
import logging
import math
import os
import statistics
import threading
import time
import weakref
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final

import torch

from kvmesh.client import gpu_budget
from kvmesh.store.arena import Arena
from kvmesh.transport.limits import GIB, MIB

PORTABLE: Final = 1
"""cudaHostRegisterPortable: for all devices of this process."""
READ_ONLY: Final = 8
"""cudaHostRegisterReadOnly: required for a mapping without write access."""
EXIT_WAIT_S: Final = 5.0
UNREGISTER_STALL_S: Final = 5.0
"""Registering is left to a later call if the unregistering that it waits for makes no progress for this long."""
UNREGISTER_POLL_S: Final = 0.02
COST_SHARE_ASSUMED: Final = 8 / 4096
COST_SHARE_PLAUSIBLE: Final = 8 * COST_SHARE_ASSUMED
"""Measured costs (GPU bytes per registered byte) are clipped to this value, unless their median is higher."""
MEDIAN_SAMPLES_MIN: Final = 3
STEPS_MEASURED = 128
"""The number of segments to register between two measurements of GPU memory use. Copies can use such a batch of
segments as soon as all of it is registered."""

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class _Release:
    """A mapping that was unregistered."""

    device: int
    registered_bytes: int
    free_bytes: int
    """The free GPU memory with which the engine ran while the mapping was registered."""


@dataclass(slots=True, eq=False)
class _Registration:
    """The CUDA registration state of one mapping. `addresses` has the start address of each registered segment."""

    cost_shares: list[float] = field(default_factory=list)
    """The measured costs, in bytes of GPU memory per registered byte of host memory."""
    spare_bytes: float = math.inf
    """The least free GPU memory seen so far, counting the page tables as free."""
    torch_bytes: int = 0
    """What torch's allocator held at that moment."""
    is_capped: bool = False
    releases: int = 0
    """The length of `_releases` for which `spare_bytes` and `is_capped` hold."""
    registered_bytes: int = 0
    addresses: list[int] = field(default_factory=list)
    error: str = ""
    """CUDA's error. After one, no part of the mapping counts as registered, and nothing is tried again."""


_lock = threading.Lock()
_registrations: weakref.WeakKeyDictionary[Arena, _Registration] = weakref.WeakKeyDictionary()
_threads: weakref.WeakSet[threading.Thread] = weakref.WeakSet()
_exiting = threading.Event()
# A finaliser may run in a thread that holds the lock. So these two are changed only by atomic operations.
_unregistering: set[_Registration] = set()
_releases: list[_Release] = []
_budgets: dict[int, gpu_budget.EngineBudget] = {}


def set_budget(device: int, budget: gpu_budget.EngineBudget) -> None:
    """Say how this process's engine has divided the memory of a GPU. Call it before registering."""
    _budgets[device] = budget


def start_thread(device: int, work: Callable[[], object]) -> threading.Thread:
    """Run `work` in a new thread that uses this GPU. Raises `RuntimeError` if no thread can be started."""

    def run() -> None:
        torch.cuda.set_device(device)
        work()

    thread = threading.Thread(target=run, name="kvmesh-pins", daemon=True)
    thread.start()
    _threads.add(thread)
    return thread


def register(
    arena: Arena,
    allocated_bytes: int,
    step_bytes: int,
    flags: int = PORTABLE,
    *,
    is_paused: Callable[[], bool] = lambda: False,
) -> str:
    """Register the first `allocated_bytes` of `arena` with CUDA, in segments of `step_bytes`, until the arena is freed.

    Returns CUDA's error message, or "" if there was none. Returns early once `is_paused()` is true. Waits while other
    mappings are unregistered. Call it in a thread started by `start_thread`.
    """
    with _lock:
        state = _registrations.get(arena)
        if state is None:
            state = _begin_registration(arena)
        end = allocated_bytes if allocated_bytes == arena.size_bytes else allocated_bytes // step_bytes * step_bytes

        while not state.error and arena.registered_bytes < end:
            if not _wait_for_unregistering() or is_paused() or _is_capped(state):
                break
            if state.releases != len(_releases):
                state.is_capped = False
                state.spare_bytes = math.inf
                state.releases = len(_releases)

            start = arena.registered_bytes
            steps = range(start, min(start + STEPS_MEASURED * step_bytes, end), step_bytes)
            if not _has_room(state, steps, cost_share(arena)):
                state.is_capped = True
                _warn_of_limit(arena, state)
                break

            before = _outside_torch()
            state.error = _register_steps(arena.address, steps, flags, state.addresses)
            arena.registered_bytes = 0 if state.error else steps.stop
            state.registered_bytes = arena.registered_bytes

            is_disturbed = is_paused() or bool(_unregistering) or state.releases != len(_releases)
            if not state.error and not is_disturbed:
                state.cost_shares.append((_outside_torch() - before) / (steps.stop - start))
        return state.error


def cost_share(arena: Arena) -> float:
    """The bytes of GPU memory used per registered byte: the measured value, or a default before any measurement."""
    shares = _registrations.get(arena, _Registration()).cost_shares
    if not shares:
        return COST_SHARE_ASSUMED

    # The driver may allocate page tables for several measurements at once, so the median alone could be 0.
    mean = statistics.fmean(min(max(share, 0.0), COST_SHARE_PLAUSIBLE) for share in shares)
    if len(shares) < MEDIAN_SAMPLES_MIN:
        return mean
    return max(mean, statistics.median(shares))


def has_begun(arena: Arena) -> bool:
    """Whether this process has tried to register the mapping."""
    return arena in _registrations


def has_ended(arena: Arena) -> bool:
    """Whether all of this mapping is registered, or as much as the GPU's memory allows."""
    return is_registered(arena) or _is_capped(_registrations.get(arena, _Registration()))


def is_registered(arena: Arena) -> bool:
    """Whether all of this mapping is registered."""
    return arena.registered_bytes == arena.size_bytes


def _begin_registration(arena: Arena) -> _Registration:
    """Track a new mapping, and unregister it when it is freed. Call it with the lock."""
    state = _Registration()
    _registrations[arena] = state

    mapped = arena.view(0, arena.size_bytes)
    device = torch.cuda.current_device()
    weakref.finalize(arena, _unregister_soon, device, state, mapped, os.getpid()).atexit = False
    return state


def _is_capped(state: _Registration) -> bool:
    """Whether the GPU had no room for more page tables, and none have been released since."""
    return state.is_capped and state.releases == len(_releases)


def _wait_for_unregistering() -> bool:
    """Wait until no mapping is being unregistered. Returns False if that stalls, or if the process is exiting."""
    last_steps = 0
    progress_at = time.monotonic()

    while _unregistering:
        steps = sum(len(state.addresses) for state in _unregistering.copy())
        if steps != last_steps:
            last_steps = steps
            progress_at = time.monotonic()

        if time.monotonic() - progress_at >= UNREGISTER_STALL_S or _exiting.wait(UNREGISTER_POLL_S):
            return False
    return True


def _has_room(state: _Registration, steps: range, share: float) -> bool:
    """Whether the GPU has room for the page tables of the next `steps`, at a cost of `share` per registered byte."""
    taken_bytes = steps.start * share
    needed_bytes = steps.stop * share
    free_bytes, total_bytes = torch.cuda.mem_get_info()
    if free_bytes + taken_bytes < state.spare_bytes:
        state.spare_bytes = free_bytes + taken_bytes
        state.torch_bytes = torch.cuda.memory_reserved()

    budget = _budgets.get(torch.cuda.current_device())
    kept_free = math.inf
    if gpu_budget.is_within(budget, needed_bytes):
        kept_free = gpu_budget.kept_free_bytes(budget, needed_bytes, total_bytes, state.torch_bytes)

    # torch's allocator grows after the first registration, so a running engine may have less than that margin.
    for release in _releases:
        if release.device == torch.cuda.current_device() and steps.stop <= release.registered_bytes:
            kept_free = min(kept_free, release.free_bytes)
    return state.spare_bytes - needed_bytes >= kept_free


def _warn_of_limit(arena: Arena, state: _Registration) -> None:
    budget = _budgets.get(torch.cuda.current_device())
    _, total_bytes = torch.cuda.mem_get_info()
    needed_bytes = arena.size_bytes * cost_share(arena)
    kept_free = gpu_budget.kept_free_bytes(budget, needed_bytes, total_bytes, state.torch_bytes)

    log.warning(
        "only %.1f of the %.1f GiB of the host memory cache are registered with CUDA, so other copies are slower: all "
        "would take %.0f MiB of GPU memory. %s, or lower the agent's --memory",
        arena.registered_bytes / GIB,
        arena.size_bytes / GIB,
        needed_bytes / MIB,
        gpu_budget.remedy(budget, needed_bytes, total_bytes, needed_bytes + kept_free - state.spare_bytes),
    )


def _outside_torch() -> int:
    """The bytes of GPU memory in use, excluding torch's allocator, whose usage fluctuates while the model runs."""
    free_bytes, total_bytes = torch.cuda.mem_get_info()
    return total_bytes - free_bytes - torch.cuda.memory_reserved()


def _register_steps(base: int, offsets: range, flags: int, addresses: list[int]) -> str:
    """Register the steps at `offsets`, add them to `addresses`, and return CUDA's error, if any. After an error,
    earlier calls' steps stay registered: copies may be using them."""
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


def _unregister_soon(device: int, state: _Registration, mapped: memoryview, pid: int) -> None:
    """Unregister in a new thread. Called by whichever thread drops the arena. `mapped` keeps the memory mapped until it
    is unregistered."""

    def unregister() -> None:
        free_bytes = None
        with mapped:
            try:
                with contextlib.suppress(RuntimeError):  # unregister even if CUDA cannot tell
                    free_bytes, _ = torch.cuda.mem_get_info()
                if _unregister(state.addresses) and free_bytes is not None:
                    _releases.append(_Release(device, state.registered_bytes, free_bytes))
            finally:
                _unregistering.discard(state)

    if state.addresses and os.getpid() == pid and not _exiting.is_set():  # CUDA does not work in a forked child
        _unregistering.add(state)
        try:
            start_thread(device, unregister)
        except RuntimeError:
            _unregistering.discard(state)


def _unregister(addresses: list[int]) -> bool:
    """Unregister these steps, and remove each from the list. Returns whether CUDA has accepted every call."""
    cudart: Any = torch.cuda.cudart()  # type: ignore[no-untyped-call]
    is_accepted = True
    while addresses and not _exiting.is_set():
        start = time.monotonic()
        if int(cudart.cudaHostUnregister(addresses.pop())):
            is_accepted = False

        if addresses:
            _exiting.wait(time.monotonic() - start)
    return is_accepted


@atexit.register
def _wait_for_threads() -> None:
    """Stop the registering threads: a daemon thread that is inside torch when the interpreter ends aborts the
    process."""
    _exiting.set()
    for thread in list(_threads):
        thread.join(EXIT_WAIT_S)
