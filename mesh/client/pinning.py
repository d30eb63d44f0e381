"""Pins (page-locks) the arena for the GPU copies of a `Mesh`, and reports the outcome to the agent.

The state is process-wide, in `kvmesh.client.gpu.cuda` and `kvmesh.client.gpu.registration`. Both need torch, so they
are imported on first use.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

from kvmesh.base.errors import AgentUnavailableError, KVMeshError
from kvmesh.base.extras import needs
from kvmesh.client.gpu.pinned_arena import Mappings
from kvmesh.client.pool import Pool
from kvmesh.protocol import messages as protocol

if TYPE_CHECKING:
    from kvmesh.client.gpu.cuda import CopyPath


class Pinning:
    """Registers the arena of a pool's agent with CUDA."""

    def __init__(self, pool: Pool) -> None:
        self._pool = pool
        self._first_epoch: int | None = None

    def register(self) -> bool:
        """See `Mesh.pin_memory`."""
        from kvmesh.client.gpu import cuda

        with self._pool.borrow() as connection:
            mappings = connection.arenas
        return cuda.register_views(mappings)

    def start(self, paths: Sequence[CopyPath], *, wait: bool, whole: bool = False) -> None:
        """See `Mesh.start_pinning`."""
        with needs("torch"):
            import torch

        from kvmesh.client.gpu import cuda

        with self._pool.borrow() as connection:
            mappings = connection.arenas
        if whole:
            cuda.wait_until_allocated(mappings)

        if not paths and torch.cuda.is_available():
            paths = (cuda.default_path(torch.device("cuda", torch.cuda.current_device())),)
        for path in paths:
            thread = path.start(mappings, self._scratch, self._report_pinning)
            if wait and thread is not None:
                thread.join()
        self.report_fallback()

    def start_for_put(self, paths: Sequence[CopyPath]) -> None:
        """Register the arena with CUDA. After an agent's restart, do not make the running engine wait for that."""
        with self._pool.borrow() as connection:
            epoch = connection.welcome.epoch
        if self._first_epoch is None:
            self._first_epoch = epoch

        self.start(paths, wait=epoch == self._first_epoch)

    @contextmanager
    def _scratch(self, mappings: Mappings, size_bytes: int) -> Iterator[int]:
        """Reserve an extent for the self-test, and yield its offset. This is a `kvmesh.client.gpu.cuda.Reserve`."""
        with self._pool.borrow() as connection:
            if connection.arenas is not mappings:
                raise AgentUnavailableError("the agent was restarted")

            request = protocol.ScratchRequest(connection.next_id(), size_bytes)
            [offset] = self._pool.call(connection, request, protocol.ReserveReply).offsets
            if offset < 0:
                raise KVMeshError(f"the host memory cache has no free space for {size_bytes} bytes")

            try:
                yield offset
            finally:
                connection.notify(protocol.ScratchRequest(0, 0))

    def _report_pinning(self) -> None:
        """Tell the agent how much of its memory this process has registered, for its metrics and `kvmesh doctor`."""
        from kvmesh.client.gpu import cuda, registration

        self.report_fallback()
        with suppress(KVMeshError), self._pool.borrow() as connection:
            pinned = connection.arenas.pinned
            if registration.has_begun(pinned):
                share = 0.0 if cuda.fallback_error() else pinned.registered_bytes / pinned.size_bytes
                connection.send(protocol.RegisteredReport(0, share, registration.has_ended(pinned)))

            refusal = registration.refusal(pinned)
            if refusal and not pinned.registered_bytes:  # all copies are pageable
                connection.send(protocol.FallbackReport(0, refusal[: protocol.ERROR_CHARS_MAX]))

    def report_fallback(self) -> None:
        """Tell the agent if a GPU of this process has fallen back to pageable copies."""
        from kvmesh.client.gpu import cuda

        error = cuda.fallback_error()
        if error:
            with suppress(KVMeshError), self._pool.borrow() as connection:
                connection.send(protocol.FallbackReport(0, error[: protocol.ERROR_CHARS_MAX]))
