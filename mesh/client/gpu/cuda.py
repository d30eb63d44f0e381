"""Copies chunks between the arena and a GPU, using pinned memory if a self-test passes and pageable memory otherwise.

Besides its read-only and writable mappings of the arena (the agent's shared memory), a client has a third, pinned one,
which it registers with CUDA in regions of `STEP_BYTES` (see `registration`). Only this module copies through it, and it
splits each copy at region boundaries. Callers get views of the other two mappings, so their own copies never span two
registered regions. Chunks beyond the registered part use pageable copies through those two mappings: while the agent is
still allocating its arena, and if a limit or a refusal has ended the registration.

A `CopyPath` is one copy method, with its CUDA calls, streams and staging buffers. Before it uses the pinned mapping, it
runs a self-test: it copies random bytes to the GPU and back across a region boundary, in a scratch reservation that is
never published as a chunk. If the bytes differ, or if a later copy raises, that GPU falls back to blocking pageable
copies for the life of the process. The fallback is slower, but loses no chunk.

Network transfers never write directly into GPU memory, although NIXL could: a chunk is valid only after the CPU has
verified its checksum, and a GPU-only copy could not serve other gets or nodes.

This module is thread-safe.
"""

from __future__ import annotations

import ctypes
import functools
import itertools
import logging
import threading
import time
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Final, NamedTuple

import numpy as np

from kvmesh.base.extras import needs

with needs("torch"):
    import torch

from kvmesh.base.errors import KVMeshError
from kvmesh.base.units import MIB
from kvmesh.client.gpu import host_regions, registration
from kvmesh.client.gpu.pinned_arena import Mappings, PinnedArena
from kvmesh.protocol.arena import Arena

STEP_BYTES = 8 * MIB
"""The size of each region that is registered with CUDA, unless huge pages are larger. Registering one takes a few
milliseconds. Copies are split at its multiples, which include the boundaries of larger pages."""
FIRST_BYTES = 1024 * MIB
"""The self-test is first attempted once this many bytes are registered. If it cannot run yet, it is attempted again
each time the registered size doubles."""
SELF_TEST_RETRY_S: Final = 10.0
"""The retry delay for a self-test that could not run because the arena was full or the agent was unavailable."""
REGISTER_AGAIN_S = 1.0
"""The delay before registration resumes, while the agent is still allocating its arena."""
ALLOCATION_STALL_S = 10.0
"""Stop waiting for the agent to allocate its arena after this long without progress."""

log = logging.getLogger(__name__)

type Reserve = Callable[[Mappings, int], AbstractContextManager[int]]
"""Reserves a number of bytes in an arena for a `with` block, and yields their offset. Raises `KVMeshError` if it
cannot."""

_lock = threading.Lock()
_errors: dict[int, str] = {}
"""For each GPU that has fallen back to pageable copies, the reason."""


class HostBytes(NamedTuple):
    """The bytes of chunks in the arena, as flat pieces that CUDA can each copy in one call."""

    pieces: list[torch.Tensor]
    are_pinned: list[bool]
    """For each piece, whether it is in pinned memory."""

    @property
    def sizes(self) -> list[int]:
        """The bytes of each piece."""
        return [piece.nbytes for piece in self.pieces]

    @property
    def is_pinned(self) -> bool:
        """Whether any piece is pinned. Its copy is asynchronous, and the caller must synchronize the stream."""
        return any(self.are_pinned)

    def upload(self, into: torch.Tensor) -> None:
        """Copy to flat bytes on a GPU, in the current stream."""
        for is_pinned, piece, part in self._copies(into):
            part.copy_(piece, non_blocking=is_pinned)

    def download(self, source: torch.Tensor) -> None:
        """Copy from flat bytes on a GPU, in the current stream."""
        for is_pinned, piece, part in self._copies(source):
            piece.copy_(part, non_blocking=is_pinned)

    def _copies(self, on_gpu: torch.Tensor) -> list[tuple[bool, torch.Tensor, torch.Tensor]]:
        """Each piece with its part of `on_gpu`. Pageable ones come first: they would wait for all copies before."""
        copies = zip(self.are_pinned, self.pieces, on_gpu.split_with_sizes(self.sizes), strict=True)
        return sorted(copies, key=lambda copy: copy[0])


class CopyPath:
    """Copies 1-D byte tensors between the arena and one GPU, in the caller's current CUDA stream.

    A subclass with a different copy method overrides `scratch`, `upload` and `download`, so that the self-test
    exercises that method.
    """

    def __init__(self, device: torch.device, test_bytes: int = MIB) -> None:
        self.device = device
        self._test_bytes = test_bytes
        self.is_paused = False
        """True while the engine is in sleep mode. Free GPU memory then overstates how much registration may use."""
        self._passed: weakref.WeakKeyDictionary[Arena, Arena] = weakref.WeakKeyDictionary()
        """Maps an arena's writable and read-only mappings to its pinned mapping, once the self-test has passed."""
        self._tests: weakref.WeakKeyDictionary[Arena, threading.Thread] = weakref.WeakKeyDictionary()
        self._retry_at = 0.0

    @property
    def error(self) -> str:
        """Why this GPU has fallen back to pageable copies; empty if it has not."""
        return _errors.get(self.device.index, "")

    def run[T](self, views: Sequence[torch.Tensor], copy: Callable[[HostBytes], T]) -> T:
        """Call `copy` with the bytes of `views`, which are contiguous parts of chunks, in pinned memory if possible.

        If `copy` raises `RuntimeError`, this GPU falls back to pageable memory and `copy` is retried once. `copy` must
        leave no transfer in flight when it raises.
        """
        try:
            return copy(self._host_bytes(views))
        except RuntimeError as error:
            fall_back(self.device.index, str(error))
            return copy(_pageable(views))

    def start(self, mappings: Mappings, reserve: Reserve, on_end: Callable[[], None]) -> threading.Thread | None:
        """Start a thread that registers the allocated part of the arena and runs the self-test once, and return it."""
        with _lock:
            # A registration that has ended early continues once an older arena is unregistered, or after a pause.
            last = self._tests.get(mappings.pinned)
            is_needed = last is None or not (last.is_alive() or registration.has_ended(mappings.pinned))
            if not is_needed or self.error or time.monotonic() < self._retry_at:
                return last

            work = functools.partial(self._prepare, mappings, reserve, on_end)
            try:
                thread = host_regions.start_thread(self.device.index, work)
            except RuntimeError:  # no thread can be started
                self._retry_at = time.monotonic() + SELF_TEST_RETRY_S
                return None
            self._tests[mappings.pinned] = thread
            return thread

    def has_passed(self) -> bool:
        """Whether this path has passed the self-test, and copies through pinned memory."""
        return bool(self._passed) and not self.error

    @contextmanager
    def scratch(self) -> Iterator[torch.Tensor]:
        """Yield a 1-D byte tensor on the GPU, as the self-test's scratch buffer."""
        yield torch.empty(self._test_bytes, dtype=torch.uint8, device=self.device)

    def upload(self, host: HostBytes, into: torch.Tensor) -> None:
        """Copy to flat bytes on the GPU. Returns when the copy is done."""
        try:
            host.upload(into)
        finally:
            torch.cuda.current_stream(self.device).synchronize()

    def download(self, host: HostBytes, source: torch.Tensor) -> None:
        """Copy from flat bytes on the GPU. Returns when the copy is done."""
        try:
            host.download(source)
        finally:
            torch.cuda.current_stream(self.device).synchronize()

    def _host_bytes(self, views: Sequence[torch.Tensor]) -> HostBytes:
        """Choose the mapping for each view: the pinned one, if the view is within its registered part."""
        with _lock:
            passed = [] if self.error else list(self._passed.items())

        def registered_arena(view: torch.Tensor) -> tuple[Arena, Arena] | None:
            for arena, pinned in passed:
                if 0 <= view.data_ptr() - arena.address <= pinned.registered_bytes - view.nbytes:
                    return arena, pinned
            return None

        host = HostBytes([], [])
        for mappings, neighbours in itertools.groupby(views, registered_arena):
            if mappings is None:
                part = _pageable(list(neighbours))
            else:
                arena, pinned = mappings
                part = _pieces(pinned, [(view.data_ptr(), view.nbytes) for view in neighbours], arena.address)
            host.pieces.extend(part.pieces)
            host.are_pinned.extend(part.are_pinned)
        return host

    def _prepare(self, mappings: Mappings, reserve: Reserve, on_end: Callable[[], None]) -> None:
        pinned = mappings.pinned
        try:
            error = self._register(mappings, reserve)
        except KVMeshError as why:
            log.debug("the self-test of GPU copies is postponed: %s", str(why))
            self._retry(pinned, SELF_TEST_RETRY_S if registration.has_ended(pinned) else REGISTER_AGAIN_S)
            if registration.has_ended(pinned):
                on_end()
            return
        except Exception as why:  # noqa: BLE001 - pageable copies work whatever has failed
            error = f"the self-test raised {type(why).__name__}: {why}"

        if error:
            fall_back(self.device.index, error)
        elif not registration.has_ended(pinned):
            self._retry(pinned, REGISTER_AGAIN_S)
        on_end()

    def _register(self, mappings: Mappings, reserve: Reserve) -> str:
        """Register the allocated part of the arena, and enable pinned copies as soon as the self-test passes.

        Returns the self-test's error message; empty on success.
        """
        pinned = mappings.pinned
        allocated = pinned.allocated_bytes()
        doublings = (allocated // FIRST_BYTES).bit_length()
        register = functools.partial(registration.register, pinned, is_paused=lambda: self.is_paused)

        for doubling in range(doublings + 1):
            end = min(FIRST_BYTES << doubling, allocated)
            host_regions.run_in_thread(functools.partial(register, end, _region_bytes(pinned)))

            try:
                error = "" if mappings.writable in self._passed else self._test(mappings, reserve)
                if error:
                    return error
            except KVMeshError:
                if end == allocated or registration.has_ended(pinned):
                    raise
            else:
                with _lock:
                    self._passed[mappings.writable] = self._passed[mappings.readable] = pinned
        return ""

    def _retry(self, pinned: Arena, after_s: float) -> None:
        with _lock:
            self._retry_at = time.monotonic() + after_s
            del self._tests[pinned]

    def _test(self, mappings: Mappings, reserve: Reserve) -> str:
        """Run the self-test of pinned copies, in each direction separately. Returns the error; empty if it passes."""
        pinned = mappings.pinned
        size_bytes = self._test_bytes
        spare_bytes = 0
        if size_bytes <= STEP_BYTES:
            spare_bytes = max(0, min(STEP_BYTES, pinned.size_bytes - size_bytes))

        needed_bytes = 1 if registration.has_ended(pinned) else min(size_bytes + spare_bytes, pinned.size_bytes)
        if pinned.registered_bytes < needed_bytes:
            raise KVMeshError("too little of the agent's memory is registered yet")

        with reserve(mappings, size_bytes + spare_bytes) as offset, self.scratch() as on_gpu:
            # Shift the test buffer so that its copy is split. Reserving a whole huge page would evict too much.
            offset += min(-(offset + size_bytes // 2) % STEP_BYTES, spare_bytes)
            with registration.covering(pinned, offset, size_bytes, _region_bytes(pinned)):
                return self._test_extent(mappings, offset, on_gpu)

    def _test_extent(self, mappings: Mappings, offset: int, on_gpu: torch.Tensor) -> str:
        """Copy random bytes from a registered extent to `on_gpu`, and back. Returns the error; empty if none."""
        pattern = np.random.default_rng().integers(0, 256, self._test_bytes, dtype=np.uint8)
        host = _pieces(mappings.pinned, [(offset, self._test_bytes)])
        memory = np.frombuffer(mappings.writable.view(offset, self._test_bytes), np.uint8)

        try:
            memory[:] = pattern
            self.upload(host, on_gpu)
            # Overwrite the source, so that an upload that returned too early fails the comparison.
            np.invert(pattern, out=memory)
            if not np.array_equal(on_gpu.cpu().numpy(), pattern):
                return "the self-test found corrupt data after a copy to the GPU"

            self.download(host, on_gpu)
            if not np.array_equal(memory, pattern):
                return "the self-test found corrupt data after a copy from the GPU"
        finally:
            torch.cuda.synchronize(self.device)  # nothing may write to the extent after its release
        return ""


@functools.cache
def default_path(device: torch.device) -> CopyPath:
    """The `CopyPath` that `copy_to_chunk` and `copy_to_gpu` use for this GPU."""
    return CopyPath(device)


def copy_to_chunk(source: torch.Tensor, into: torch.Tensor) -> None:
    """Copy from a GPU into the view of a reserved chunk, of the same dtype and size. Returns when the copy is done."""
    path = default_path(source.device)
    flat = source.detach().contiguous().view(-1).view(torch.uint8)
    path.run([into], lambda host: path.download(host, flat))


def copy_to_gpu(view: torch.Tensor, device: torch.device) -> torch.Tensor:
    """A copy of a chunk's view on a GPU. Returns when the copy is done."""
    path = default_path(device)
    flat = torch.empty(view.nbytes, dtype=torch.uint8, device=device)
    path.run([view], lambda host: path.upload(host, flat))
    return flat.view(view.dtype).view(view.shape)


def wait_until_allocated(mappings: Mappings) -> bool:
    """Wait for the agent to allocate its whole arena. Returns False if the allocation stalls."""
    arena = mappings.pinned
    last_allocated = 0
    progress_at = time.monotonic()

    while (allocated := arena.allocated_bytes()) < arena.size_bytes:
        if allocated > last_allocated:
            last_allocated = allocated
            progress_at = time.monotonic()
        elif time.monotonic() - progress_at >= ALLOCATION_STALL_S:
            return False
        time.sleep(0.02)
    return True


def register_views(mappings: Mappings) -> bool:
    """Register the writable and read-only mappings, which back callers' tensors, with CUDA. True if both succeed.

    Each mapping is registered as a single region, because callers do not split their copies at region boundaries.
    """
    wanted = {
        mappings.writable: host_regions.PORTABLE,
        mappings.readable: host_regions.PORTABLE | host_regions.READ_ONLY,
    }

    warning = "the host memory cache is not registered with CUDA, so GPU copies are slower: %s"

    if torch.cuda.is_available() and not wait_until_allocated(mappings):
        log.warning(warning, "the agent has not allocated all of its memory; see the agent's log")
        return False

    for arena, flags in wanted.items():
        try:
            register = functools.partial(registration.register, arena, arena.size_bytes, arena.size_bytes, flags)
            host_regions.run_in_thread(register)
        except (KVMeshError, RuntimeError) as error:  # no thread can be started, or there is no GPU
            log.warning(warning, str(error))
    return all(map(registration.is_registered, wanted))


def fall_back(device: int, error: str) -> None:
    """Switch this GPU to pageable copies for the life of the process. The first error is logged."""
    with _lock:
        if device in _errors:
            return
        _errors[device] = error.strip().partition("\n")[0] or "an error without a message"
    log.warning(
        "GPU %s falls back to pageable copies (slower); sharing continues. Run `kvmesh doctor --gpu`. Cause: %s",
        device,
        error,
    )


def fallback_error() -> str:
    """Why a GPU of this process has fallen back; empty if none has."""
    with _lock:
        return next((f"GPU {device}: {error}" for device, error in _errors.items()), "")


def _region_bytes(pinned: PinnedArena) -> int:
    """CUDA refuses a part of a huge page (``sglang/srt/mem_cache/storage/mmap/mmap_allocator.py``)."""
    return max(STEP_BYTES, pinned.huge_page_bytes)


def _pageable(views: Sequence[torch.Tensor]) -> HostBytes:
    return HostBytes([view.view(-1).view(torch.uint8) for view in views], [False] * len(views))


def _pieces(pinned: Arena, spans: Sequence[tuple[int, int]], base: int = 0) -> HostBytes:
    """The bytes of `spans` in the pinned mapping, split at the boundaries of its registered regions (`STEP_BYTES`).

    Each span is an (address, size) in another mapping of the same arena, which starts at the address `base`. Adjacent
    spans are joined, so that they take fewer copies.
    """
    memory = flat_bytes(pinned)
    cuts: list[tuple[int, int]] = []
    for address, size_bytes in spans:
        start = address - base
        end = start + size_bytes
        if cuts and cuts[-1][1] == start:
            start, _ = cuts.pop()
        cuts += itertools.pairwise((start, *range(start - start % STEP_BYTES + STEP_BYTES, end, STEP_BYTES), end))
    return HostBytes([memory[start:end] for start, end in cuts], [True] * len(cuts))


def flat_bytes(arena: Arena) -> torch.Tensor:
    """A whole mapping as a 1-D byte tensor. The tensor keeps the mapping alive and registered."""
    memory = (ctypes.c_char * arena.size_bytes).from_address(arena.address)
    memory.arena = arena  # type: ignore[attr-defined]
    return torch.frombuffer(memory, dtype=torch.uint8)
