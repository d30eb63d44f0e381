"""The process in which NIXL runs: ``python -m kvmesh.transport.nixl.child ROLE SOCKET ARENA BYTES LOOPBACK PLUGIN``.

    serve   registers the arena. NIXL's own thread answers peers' reads. Waits until the socket closes.
    read    copies runs from peers' arenas into ours, on the agent's request (process_supervisor.py has the messages).

transfers.py schedules the copies. This module has the calls into NIXL, and the main loop. The process has one thread,
plus NIXL's progress thread in the serve role. It exits when the socket closes, so a killed agent leaves no orphan.

This module uses NIXL's bindings without NIXL's Python API. That API sets the delay of NIXL's thread to zero, which
keeps a core busy for nothing (measured: 50 to 100 % of one, against 0.3 %), and (de)serialises descriptors with pickle.
Here the descriptors are built from numbers, and the only data of a peer that reaches NIXL is its agent's metadata.
"""

from __future__ import annotations

import contextlib
import os
import resource
import secrets
import select
import signal
import socket
import sys
import time
import traceback
from collections.abc import Sequence
from importlib import import_module
from typing import Final

import msgspec
import numpy as np
from numpy.typing import NDArray

from kvmesh.base import syscalls
from kvmesh.transport.limits import NIXL_PROBE_BYTES
from kvmesh.transport.nixl.process_supervisor import (
    LENGTH,
    READ,
    SERVE,
    ChildFailed,
    ChildReady,
    ToChild,
    frame,
    installed,
)
from kvmesh.transport.nixl.settings import opened_cards
from kvmesh.transport.nixl.transfers import NixlCalls, TransferScheduler, UncertainError

NIXL_POLL_MIN_S: Final = 50e-6
"""The polling interval for in-flight transfers right after one has completed. It doubles with each poll that finds no
completion, up to `NIXL_POLL_MAX_S`."""
NIXL_POLL_MAX_S: Final = 1e-3
NIXL_PROGRESS_INTERVAL_S: Final = 0.1
"""The interval at which the agent hears of progress."""
NIXL_SERVE_POLL_MS: Final = 5
"""The polling interval of NIXL's progress thread. UCX wakes the thread when data arrives, but wakeups are sometimes
missed."""


READ_BYTES: Final = 1 << 16


class Nixl(NixlCalls):
    """Implements `NixlCalls` with a NIXL agent and the backend of one plug-in."""

    def __init__(self, own_thread: bool, plugin: str) -> None:
        installation = installed()
        if installation is None:
            raise ModuleNotFoundError("no package with NIXL's bindings is installed")
        module, self.package = installation
        self._bindings = import_module(f"{module}._bindings")
        self.name = secrets.token_hex(16)
        """The NIXL agent's name. It is unique to this process, so a peer that restarts is another agent."""

        config = self._bindings.nixlAgentConfig()
        config.useProgThread = own_thread
        config.pthrDelay = NIXL_SERVE_POLL_MS * 1000
        self._agent = self._bindings.nixlAgent(self.name, config)
        self._backend = self._agent.createBackend(plugin.upper(), {})

    def register(self, address: int, size_bytes: int) -> None:
        """Register a range of host memory with NIXL, for reading and writing."""
        memory = self._bindings.nixlRegDList(self._bindings.DRAM_SEG, [(address, size_bytes, 0, "")])
        self._agent.registerMem(memory, [self._backend])

    def metadata(self) -> bytes:
        """The metadata that a peer needs to read the registered memory."""
        data: bytes = self._agent.getLocalMD()
        return data

    def connect(self, agent: str, metadata: bytes) -> None:
        self._agent.loadRemoteMD(metadata)

    def read(self, agent: str, remote: Sequence[tuple[int, int]], local: Sequence[int]) -> int:
        remote_rows = np.array([(address, length, 0) for address, length in remote], np.uint64)
        local_rows = np.array(
            [(address, length, 0) for address, (_, length) in zip(local, remote, strict=True)], np.uint64
        )

        bindings = self._bindings
        lists = [bindings.nixlXferDList(bindings.DRAM_SEG, rows) for rows in (local_rows, remote_rows)]
        request: int = self._agent.createXferReq(bindings.NIXL_READ, *lists, agent, b"", [self._backend])
        self._agent.postXferReq(request, b"")  # completion is detected by the next poll of `done`
        return request

    def done(self, request: int) -> bool:
        if self._agent.getXferStatus(request) == self._bindings.NIXL_IN_PROG:
            return False
        self._agent.releaseXferReq(request)
        return True

    def forget(self, agent: str) -> None:
        with contextlib.suppress(self._bindings.nixlNotFoundError):  # NIXL itself removes peers that have exited
            self._agent.invalidateRemoteMD(agent)


def read(control: socket.socket, nixl: Nixl, arena: NDArray[np.uint8], scratch: int) -> None:
    """Handle the agent's messages until the socket closes."""
    transfers = TransferScheduler(nixl, arena, scratch, lambda message: control.sendall(frame(message)))
    decoder = msgspec.msgpack.Decoder(ToChild)
    received = bytearray()
    pause_s = NIXL_POLL_MIN_S
    report_at_s = 0.0

    while True:
        timeout_s = pause_s if transfers.busy else None
        readable, _, _ = select.select([control], [], [], timeout_s)
        if readable:
            data = control.recv(READ_BYTES)
            if not data:
                return
            received += data
            while len(received) >= LENGTH.size:
                end = LENGTH.size + LENGTH.unpack_from(received)[0]
                if len(received) < end:
                    break
                transfers.handle(decoder.decode(memoryview(received)[LENGTH.size : end].tobytes()))
                del received[:end]
            pause_s = NIXL_POLL_MIN_S

        pause_s = NIXL_POLL_MIN_S if transfers.turn() else min(2 * pause_s, NIXL_POLL_MAX_S)

        now_s = time.monotonic()
        if now_s >= report_at_s:
            transfers.report_progress()
            report_at_s = now_s + NIXL_PROGRESS_INTERVAL_S


def main(role: str, control_fd: str, arena_fd: str, size: str, loopback: str, plugin: str) -> None:
    """The child's entry point: map and register the arena, report readiness, then serve or read as `role` says."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C is for the agent, which then stops this process
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # systemd signals the whole unit, and the drain needs this process
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # UCX aborts when a peer exits at the wrong moment

    # The descriptor has the number that it had in the agent. `select` takes none above 1,023, and `poll` cannot wait
    # for less than a millisecond. A duplicate gets the lowest free number.
    with socket.socket(fileno=int(control_fd)) as inherited:
        control = inherited.dup()
    size_bytes = int(size)

    # On loopback (TCP), the serving process maps the arena read-only: a peer that tries to write crashes this process
    # instead of changing the arena. RDMA NICs register memory for reading and writing, and refuse a read-only mapping.
    is_read_only = role == SERVE and loopback == "1"
    mapping = syscalls.map_arena(int(arena_fd), size_bytes, writable=not is_read_only)
    arena = np.frombuffer(mapping, np.uint8)
    base = arena.ctypes.data
    scratch = np.zeros(NIXL_PROBE_BYTES, np.uint8)

    try:
        nixl = Nixl(own_thread=role == SERVE, plugin=plugin)
        nixl.register(base, size_bytes)
        if role == READ:
            nixl.register(scratch.ctypes.data, scratch.nbytes)
    except Exception as error:  # noqa: BLE001  # NIXL's exceptions have no base class of their own
        control.sendall(frame(ChildFailed(str(error) or repr(error))))
        return

    control.sendall(frame(ChildReady(nixl.name, nixl.metadata(), base, nixl.package, tuple(opened_cards()))))
    if role == READ:
        read(control, nixl, arena, scratch.ctypes.data)
    else:
        control.recv(1)


if __name__ == "__main__":
    try:
        main(*sys.argv[1:])
    except (UncertainError, ConnectionError):
        pass  # the agent already knows
    except BaseException:  # noqa: BLE001  # print it, then exit as in every other case
        traceback.print_exc()
    finally:
        os._exit(0)  # skip destructors: UCX's peers may have exited, and the kernel frees all resources anyway
