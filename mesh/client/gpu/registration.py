"""Registers a mapping of the arena with CUDA (page-locks it), so that a GPU copies from it and to it by DMA.

The process that copies (the engine) does this, once for each mapping. The agent has no CUDA context, so a fault of the
GPU does not end it. The rules of CUDA that matter here, beside those in `host_regions`:

- Registering holds up the process's other calls, and one call fails from 512 GiB on. So the mapping is
  registered in fixed-size segments, called steps.
- A refusal is a shortage, and says nothing against the steps before it. They stay in use, and the rest is tried again
  a few times.
- AMD's driver has one limit for all processes of a host. `amd_limit` gives each its share.
- A copy must not span two registrations. `kvmesh.client.gpu.cuda` splits its copies at step boundaries.
- Registering invalidates a CUDA graph that another thread captures. Engines start it after their capture.
- Registering allocates the pages that are missing, and Linux charges them to the engine's cgroup. So only steps that
  the agent has allocated (`kvmesh.agent.prefault`) are registered, and later calls add the others.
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

import contextlib
import functools
import logging
import math
import os
import statistics
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Final

import torch

from kvmesh.base.errors import KVMeshError
from kvmesh.base.units import GIB, MIB
from kvmesh.client.gpu import amd_limit, gpu_budget, host_regions
from kvmesh.protocol.arena import Arena

RESUME_PAUSES_S = (10.0, 60.0, 600.0)
"""How long registering rests after each refusal of a step. After one more refusal, it ends."""
LOCK_WAIT_S: Final = 1.0
"""How long `covering` waits for other threads. Its caller holds a staging buffer meanwhile."""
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
BATCH_BYTES_MAX: Final = GIB
"""A batch of large huge pages has fewer segments, so that the GPU's memory is checked as often."""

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

    device: int
    cost_shares: list[float] = field(default_factory=list)
    """The measured costs, in bytes of GPU memory per registered byte of host memory."""
    spare_bytes: float = math.inf
    """The least free GPU memory seen so far, counting the page tables as free."""
    torch_bytes: int = 0
    """What torch's allocator held at that moment."""
    capped_until: float = 0.0
    """Nothing more is registered before this time, unless another mapping is released. Infinite at a limit."""
    releases: int = 0
    """The length of `_releases` for which `spare_bytes` and `capped_until` hold."""
    registered_bytes: int = 0
    addresses: list[int] = field(default_factory=list)
    refusal: str = ""
    """CUDA's error for the next step; empty if it was not refused."""
    refusals: int = 0
    """How often that step was refused."""


_lock = threading.Lock()
_registrations: weakref.WeakKeyDictionary[Arena, _Registration] = weakref.WeakKeyDictionary()
# A finaliser may run in a thread that holds the lock. So these two are changed only by atomic operations.
_unregistering: set[_Registration] = set()
_releases: list[_Release] = []
_budgets: dict[int, gpu_budget.EngineBudget] = {}


def set_budget(device: int, budget: gpu_budget.EngineBudget) -> None:
    """Say how this process's engine has divided the memory of a GPU. Call it before registering."""
    _budgets[device] = budget


def register(
    arena: Arena,
    allocated_bytes: int,
    step_bytes: int,
    flags: int = host_regions.PORTABLE,
    *,
    is_paused: Callable[[], bool] = lambda: False,
) -> None:
    """Register the first `allocated_bytes` of `arena` with CUDA, in segments of `step_bytes`, until the arena is freed.

    Stops with a warning at a limit or a refusal, and without one once `is_paused()` is true. Waits while other mappings
    are unregistered. Call it through `host_regions.run_in_thread`.
    """
    batch_bytes = step_bytes * min(STEPS_MEASURED, max(BATCH_BYTES_MAX // step_bytes, 1))

    with _lock:
        state = _registrations.get(arena)
        if state is None:
            state = _begin_registration(arena)
        end = allocated_bytes if allocated_bytes == arena.size_bytes else allocated_bytes // step_bytes * step_bytes

        while arena.registered_bytes < end and not host_regions.exiting.is_set():
            if not _wait_for_unregistering() or is_paused() or _is_capped(state):
                break
            if state.releases != len(_releases):
                state.capped_until = 0.0
                state.spare_bytes = math.inf
                state.releases = len(_releases)

            start = arena.registered_bytes
            steps = _allowed_steps(arena, state, range(start, min(start + batch_bytes, end), step_bytes))
            if not steps:
                state.capped_until = math.inf
                break

            before = _outside_torch()
            _register_batch(arena, state, steps, flags)
            if state.refusal:
                break

            is_disturbed = is_paused() or bool(_unregistering) or state.releases != len(_releases)
            if not is_disturbed:
                state.cost_shares.append((_outside_torch() - before) / (steps.stop - start))


@contextlib.contextmanager
def covering(arena: Arena, offset: int, size_bytes: int, step_bytes: int) -> Iterator[None]:
    """Keep an extent registered for a `with` block. Raises `KVMeshError` if that is not possible yet.

    The agent chooses the self-test's extent, and may never choose one in the part at which registering has ended. So
    the few steps that it lacks are then registered for the block.
    """
    if offset + size_bytes <= arena.registered_bytes:
        yield
        return

    end = min(-(-(offset + size_bytes) // step_bytes) * step_bytes, arena.size_bytes)
    if not has_ended(arena) or end > arena.allocated_bytes():
        raise KVMeshError("the free part of the agent's memory is not registered yet")
    if not _lock.acquire(timeout=LOCK_WAIT_S):
        raise KVMeshError("another thread is registering memory")

    with contextlib.ExitStack() as stack:
        stack.callback(_lock.release)
        start = max(offset - offset % step_bytes, arena.registered_bytes)
        addresses: list[int] = []
        stack.callback(host_regions.run_in_thread, functools.partial(host_regions.unregister, addresses))

        steps = range(start, end, step_bytes)
        work = functools.partial(host_regions.register, arena.address, steps, host_regions.PORTABLE, addresses)
        error = host_regions.run_in_thread(work)
        if error:
            raise KVMeshError(error)
        yield


def cost_share(arena: Arena) -> float:
    """The bytes of GPU memory used per registered byte: the measured value, or a default before any measurement."""
    state = _registrations.get(arena)
    if state is None or not state.cost_shares:
        return COST_SHARE_ASSUMED
    shares = state.cost_shares

    # The driver may allocate page tables for several measurements at once, so the median alone could be 0.
    mean = statistics.fmean(min(max(share, 0.0), COST_SHARE_PLAUSIBLE) for share in shares)
    if len(shares) < MEDIAN_SAMPLES_MIN:
        return mean
    return max(mean, statistics.median(shares))


def has_begun(arena: Arena) -> bool:
    """Whether this process has tried to register the mapping."""
    return arena in _registrations


def has_ended(arena: Arena) -> bool:
    """Whether all of this mapping is registered, or as much as the GPU's memory and its driver allow at present."""
    state = _registrations.get(arena)
    return is_registered(arena) or (state is not None and _is_capped(state))


def refusal(arena: Arena) -> str:
    """The GPU and CUDA's error, if the rest of this mapping was refused; otherwise empty."""
    state = _registrations.get(arena)
    if state is None or not state.refusal:
        return ""
    return f"GPU {state.device}: {state.refusal}"


def is_registered(arena: Arena) -> bool:
    """Whether all of this mapping is registered."""
    return arena.registered_bytes == arena.size_bytes


def _begin_registration(arena: Arena) -> _Registration:
    """Track a new mapping, and unregister it when it is freed. Call it with the lock."""
    state = _Registration(torch.cuda.current_device())
    _registrations[arena] = state

    mapped = arena.view(0, arena.size_bytes)
    weakref.finalize(arena, _unregister_soon, state, mapped, os.getpid()).atexit = False
    return state


def _is_capped(state: _Registration) -> bool:
    """Whether a limit or a refusal stops the registration, and no mapping has been released since."""
    return time.monotonic() < state.capped_until and state.releases == len(_releases)


def _register_batch(arena: Arena, state: _Registration, steps: range, flags: int) -> None:
    """Register `steps` up to the first that is refused, and let copies use them."""
    count_before = len(state.addresses)
    state.refusal = host_regions.register(arena.address, steps, flags, state.addresses)
    accepted = len(state.addresses) - count_before

    arena.registered_bytes = steps[accepted] if state.refusal else steps.stop
    state.registered_bytes = arena.registered_bytes
    if accepted:
        state.refusals = 0
    if not state.refusal or host_regions.exiting.is_set():
        return

    if not state.refusals:
        _warn(arena, f"the driver refused more ({state.refusal}). Run `kvmesh doctor --gpu`")

    pause_s = RESUME_PAUSES_S[state.refusals] if state.refusals < len(RESUME_PAUSES_S) else math.inf
    state.capped_until = time.monotonic() + pause_s
    state.refusals += 1


def _wait_for_unregistering() -> bool:
    """Wait until no mapping is being unregistered. Returns False if that stalls, or if the process is exiting."""
    last_steps = 0
    progress_at = time.monotonic()

    while _unregistering:
        steps = sum(len(state.addresses) for state in _unregistering.copy())
        if steps != last_steps:
            last_steps = steps
            progress_at = time.monotonic()

        if time.monotonic() - progress_at >= UNREGISTER_STALL_S or host_regions.exiting.wait(UNREGISTER_POLL_S):
            return False
    return True


def _allowed_steps(arena: Arena, state: _Registration, steps: range) -> range:
    """The leading `steps` for which the driver's limit and the GPU's memory have room. Warns if there are none."""
    bytes_max = amd_limit.worker_bytes_max()
    if bytes_max is not None:
        taken_bytes = sum(other.registered_bytes for other in _registrations.values() if other.device == state.device)
        room_bytes = bytes_max - taken_bytes
        if steps.stop - steps.start > room_bytes:
            steps = range(steps.start, steps.start + room_bytes // steps.step * steps.step, steps.step)

        if not steps:
            share = f"each worker keeps to {bytes_max / GIB:.1f} GiB of the limit that AMD's driver has for the host"
            _warn(arena, f"{share}. To lift that, {amd_limit.REMEDY}")
            return steps

    if not _has_room(state, steps, cost_share(arena)):
        _warn_of_gpu_memory(arena, state)
        return range(0)
    return steps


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


def _warn_of_gpu_memory(arena: Arena, state: _Registration) -> None:
    budget = _budgets.get(torch.cuda.current_device())
    _, total_bytes = torch.cuda.mem_get_info()
    needed_bytes = arena.size_bytes * cost_share(arena)
    kept_free = gpu_budget.kept_free_bytes(budget, needed_bytes, total_bytes, state.torch_bytes)
    remedy = gpu_budget.remedy(budget, needed_bytes, total_bytes, needed_bytes + kept_free - state.spare_bytes)

    _warn(arena, f"all would take {needed_bytes / MIB:.0f} MiB of GPU memory. {remedy}")


def _warn(arena: Arena, reason_and_remedy: str) -> None:
    log.warning(
        "only %.1f of the %.1f GiB of the host memory cache are registered with CUDA, so other copies are slower: %s, "
        "or lower the agent's --memory",
        arena.registered_bytes / GIB,
        arena.size_bytes / GIB,
        reason_and_remedy,
    )


def _outside_torch() -> int:
    """The bytes of GPU memory in use, excluding torch's allocator, whose usage fluctuates while the model runs."""
    free_bytes, total_bytes = torch.cuda.mem_get_info()
    return total_bytes - free_bytes - torch.cuda.memory_reserved()


def _unregister_soon(state: _Registration, mapped: memoryview, pid: int) -> None:
    """Unregister in a new thread. Called by whichever thread drops the arena. `mapped` keeps the memory mapped until it
    is unregistered."""

    def unregister() -> None:
        free_bytes = None
        with mapped:
            try:
                with contextlib.suppress(RuntimeError):  # unregister even if CUDA cannot tell
                    free_bytes, _ = torch.cuda.mem_get_info()
                if host_regions.unregister(state.addresses) and free_bytes is not None:
                    _releases.append(_Release(state.device, state.registered_bytes, free_bytes))
            finally:
                _unregistering.discard(state)

    if state.addresses and os.getpid() == pid and not host_regions.exiting.is_set():  # no CUDA in a forked child
        _unregistering.add(state)
        try:
            host_regions.start_thread(state.device, unregister)
        except RuntimeError:
            _unregistering.discard(state)
