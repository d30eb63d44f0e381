"""The process in which NIXL runs: ``python -m kvmesh.transport.nixl.child ROLE SOCKET ARENA BYTES LOOPBACK PLUGIN``.

    serve   registers the arena. NIXL's own thread answers peers' reads. Waits for the end of the socket.
    read    copies runs from peers' arenas into ours, as the agent asks (process_supervisor.py has the messages).

transfers.py decides what is copied when. Here are the calls of NIXL, and the main loop. The process has one thread, and
NIXL's own if it serves. It ends with the socket, so a killed agent leaves no child.

This module uses NIXL's bindings without NIXL's Python API. That API sets the delay of NIXL's thread to zero, which
keeps a core busy for nothing (measured: 50 to 100 % of one, against 0.3 %), and (de)serialises descriptors with pickle.
Here the descriptors are built from numbers, and of a peer only its agent's own metadata goes to NIXL.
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
import traceback
from collections.abc import Sequence
from importlib import import_module
from typing import Final

import msgspec
import numpy as np

from kvmesh.transport import syscalls
from kvmesh.transport.limits import NIXL_PROBE_BYTES
from kvmesh.transport.nixl.process_supervisor import (
    LENGTH,
    READ,
    SERVE,
    ChildReady,
    ToChild,
    frame,
    installed,
)
from kvmesh.transport.nixl.transfers import NixlCalls, TransferScheduler, UncertainError

NIXL_POLL_MIN_S: Final = 50e-6
"""The wait between two checks of the transfers under way, after a check that found something. It doubles up to
`NIXL_POLL_MAX_S`."""
NIXL_POLL_MAX_S: Final = 1e-3
NIXL_SERVE_POLL_MS: Final = 5
"""UCX wakes NIXL's thread when data comes. It sometimes misses that, so the thread also checks this often."""


READ_BYTES: Final = 1 << 16


class Nixl(NixlCalls):
    """NIXL's agent with the backend of one plug-in. As `NixlCalls`."""

    def __init__(self, own_thread: bool, plugin: str) -> None:
        found = installed()
        if found is None:
            raise ModuleNotFoundError("no package with NIXL's bindings is installed")
        module, self.package = found
        self._bindings = import_module(f"{module}._bindings")
        self.name = secrets.token_hex(16)
        """Unique to this start of the process: a peer that restarts is another agent."""
        config = self._bindings.nixlAgentConfig()
        config.useProgThread = own_thread
        config.pthrDelay = NIXL_SERVE_POLL_MS * 1000
        self._agent = self._bindings.nixlAgent(self.name, config)
        self._backend = self._agent.createBackend(plugin.upper(), {})

    def register(self, address: int, size_bytes: int) -> None:
        """Let NIXL read and write this memory of the host."""
        memory = self._bindings.nixlRegDList(self._bindings.DRAM_SEG, [(address, size_bytes, 0, "")])
        self._agent.registerMem(memory, [self._backend])

    def metadata(self) -> bytes:
        """What a peer needs to read the registered memory."""
        data: bytes = self._agent.getLocalMD()
        return data

    def connect(self, agent: str, metadata: bytes) -> None:
        self._agent.loadRemoteMD(metadata)

    def read(self, agent: str, remote: Sequence[tuple[int, int]], local: Sequence[int]) -> int:
        there = np.array([(address, length, 0) for address, length in remote], np.uint64)
        here = np.array([(address, length, 0) for address, (_, length) in zip(local, remote, strict=True)], np.uint64)
        bindings = self._bindings
        lists = [bindings.nixlXferDList(bindings.DRAM_SEG, rows) for rows in (here, there)]
        request: int = self._agent.createXferReq(bindings.NIXL_READ, *lists, agent, b"", [self._backend])
        self._agent.postXferReq(request, b"")  # the next check shows whether it is done
        return request

    def done(self, request: int) -> bool:
        if self._agent.getXferStatus(request) == self._bindings.NIXL_IN_PROG:
            return False
        self._agent.releaseXferReq(request)
        return True

    def forget(self, agent: str) -> None:
        with contextlib.suppress(self._bindings.nixlNotFoundError):  # NIXL itself forgets a peer that has ended
            self._agent.invalidateRemoteMD(agent)


def read(control: socket.socket, nixl: Nixl, arena: int, scratch: int) -> None:
    """Handle the agent's messages until the socket ends."""
    transfers = TransferScheduler(nixl, arena, scratch, lambda message: control.sendall(frame(message)))
    decoder, received = msgspec.msgpack.Decoder(ToChild), bytearray()
    pause_s = NIXL_POLL_MIN_S
    while True:
        if select.select([control], [], [], pause_s if transfers.busy else None)[0]:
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


def main(role: str, control_fd: str, arena_fd: str, size: str, loopback: str, plugin: str) -> None:
    """Run this process."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # it is for the agent, which ends us
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # UCX aborts when a peer ends at the wrong moment
    control, size_bytes = socket.socket(fileno=int(control_fd)), int(size)
    # Over TCP, others only read from a serving process. A peer that writes nevertheless ends it. Network cards register
    # memory for both, and refuse a read-only mapping.
    only_read = role == SERVE and loopback == "1"
    arena = syscalls.map_arena(int(arena_fd), size_bytes, writable=not only_read)
    base = np.frombuffer(arena, np.uint8).ctypes.data
    scratch = np.zeros(NIXL_PROBE_BYTES, np.uint8)
    nixl = Nixl(own_thread=role == SERVE, plugin=plugin)
    nixl.register(base, size_bytes)
    if role == READ:
        nixl.register(scratch.ctypes.data, scratch.nbytes)
    control.sendall(frame(ChildReady(nixl.name, nixl.metadata(), base, nixl.package)))
    if role == READ:
        read(control, nixl, base, scratch.ctypes.data)
    else:
        control.recv(1)


if __name__ == "__main__":
    try:
        main(*sys.argv[1:])
    except (UncertainError, ConnectionError):
        pass  # the agent knows
    except BaseException:  # noqa: BLE001  # told, and then the same
        traceback.print_exc()
    finally:
        os._exit(0)  # without destructors: UCX may have peers that have ended, and the kernel closes everything
