"""The GPU staging buffers for all host-device copies of one worker, shared by all its kinds of layers.

Each buffer has its own CUDA stream, not the model's. So one batch is transferred while another is scattered, a load
does not wait behind saves, and a buffer is reused in stream order, without a wait. The buffers are allocated at
startup: while the engine serves, the GPU may be out of memory.
"""

from __future__ import annotations

import queue
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

import torch

BUFFER_BYTES = 64 << 20
"""The maximum size of one copy to or from a GPU. A copy holds whole chunks, or part of a chunk larger than this."""
LOAD_BUFFERS: Final = 2


class StagingBuffer:
    """A buffer and its stream. Devices without CUDA have no stream here."""

    def __init__(self, device: torch.device, size_bytes: int) -> None:
        self.stream: Any = None
        if device.type == "cuda":
            lowest, _ = torch.cuda.Stream.priority_range()  # type: ignore[call-arg]
            self.stream = torch.cuda.Stream(device, priority=lowest)  # type: ignore[no-untyped-call]

        with torch.cuda.stream(self.stream):
            self.buffer = torch.empty(size_bytes, dtype=torch.uint8, device=device)

    def synchronize(self) -> None:
        """Wait for the copies that were launched."""
        (self.stream or torch.get_device_module(self.buffer.device)).synchronize()


class StagingBuffers:
    """One buffer for saves, and `LOAD_BUFFERS` for loads. A buffer is checked out only to launch a copy."""

    def __init__(self, buffer_bytes: int | None = None) -> None:
        self.buffer_bytes = buffer_bytes or BUFFER_BYTES
        self.for_saves: queue.SimpleQueue[StagingBuffer] = queue.SimpleQueue()
        self.for_loads: queue.SimpleQueue[StagingBuffer] = queue.SimpleQueue()
        self._buffers: list[StagingBuffer] = []
        self._borrowing = threading.Lock()

    @property
    def size_bytes(self) -> int:
        """The GPU memory of all buffers."""
        return self.buffer_bytes * len(self._buffers)

    def allocate(self, device: torch.device) -> None:
        """Allocate the buffers, unless another cache of this worker has already done so."""
        if self._buffers:
            return

        self._buffers = [StagingBuffer(device, self.buffer_bytes) for _ in range(1 + LOAD_BUFFERS)]
        self.for_saves.put(self._buffers[0])
        for buffer in self._buffers[1:]:
            self.for_loads.put(buffer)

    def synchronize(self) -> None:
        """Wait for all copies that were launched."""
        for buffer in self._buffers:
            buffer.synchronize()

    @contextmanager
    def borrowed(self) -> Iterator[torch.Tensor]:
        """The memory of an idle buffer, for a self-test. Only one is lent at a time: the test's copy needs another."""
        with self._borrowing:
            staging = self.for_loads.get()
            try:
                staging.synchronize()
                yield staging.buffer
            finally:
                self.for_loads.put(staging)
