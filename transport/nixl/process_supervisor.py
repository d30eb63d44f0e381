"""Starts the processes in which NIXL runs, talks to them, and restarts them.

NIXL runs in separate processes for three reasons. UCX aborts its process (``ucs_fatal``) if a reader exits at the wrong
moment of a reply that is sent in software, so a peer's crash would crash the agent. UCX over TCP checks no key: anyone
who reaches its port can read and write what the process has mapped. And NIXL cannot cancel a transfer: if one is
released in flight, UCX keeps writing (measured: 3 of 256 MiB had arrived at the release, and all of it later). The same
holds if the peer is forgotten.

A process that has exited writes nothing, whatever it was doing: its sockets and queue pairs are closed before its
parent can reap it. So each process is expendable and maps nothing of value but the arena, and killing it ends every
transfer whose state is uncertain.

    ProcessSupervisor (loop of the agent)  ── socket pair, messages below ──  child.py (a process; one thread)

The messages are length-prefixed msgpack. Both ends come from the same installation, so the protocol is unversioned. The
child's messages are still validated, because its memory cannot be trusted. The supervisor knows nothing of peers and
transfers.

UCX looks for ports only when it starts. So no child starts while all RDMA ports are down, and a child is replaced when
a port comes up that was down at its start.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
import socket
import struct
import subprocess
import sys
from collections.abc import Callable
from importlib import metadata, util
from typing import Final

import msgspec

from kvmesh.base import syscalls
from kvmesh.base.supervisor import supervised_task
from kvmesh.base.throttle import ThrottledLog
from kvmesh.base.units import GIB, MIB
from kvmesh.transport import numa
from kvmesh.transport.access import is_loopback
from kvmesh.transport.interface import Region
from kvmesh.transport.limits import NIXL_START_S
from kvmesh.transport.nixl.settings import NIXL_DEFAULTS, PORT_DOWN, NixlSettings, active_ports, has_rdma
from kvmesh.transport.nixl.status import STARTING, RdmaStatus, explain_failure

NIXL_MESSAGE_BYTES_MAX: Final = 1 * MIB
"""The maximum size of a message between an agent and its NIXL process."""
NIXL_REGISTER_S_PER_GIB: Final = 2.0
"""The time that a process may take to register the arena, per GiB. Each of up to 8 NICs pins every page, which takes
0.1 to 0.2 s per GB."""
NIXL_STEADY_S: Final = 10.0
"""If a child ran for this long before it exited, the restart backoff is reset to its minimum."""
NIXL_RESTART_INTERVAL_MIN_S: Final = 0.05
"""The initial backoff before a child is restarted. It doubles each time a child exits within `NIXL_STEADY_S`."""
NIXL_RESTART_INTERVAL_MAX_S: Final = 30.0
NIXL_PORT_POLL_S: Final = 2.0
"""The interval at which the states of the RDMA ports are read."""
NIXL_ALLOCATION_POLL_S: Final = 0.5
NIXL_ALLOCATION_STALL_S: Final = 20.0
"""A child that waits for the arena's preallocation starts anyway if that makes no progress for this long."""


log = logging.getLogger(__name__)

LENGTH: Final = struct.Struct("<I")
PACKAGES: Final = {"nixl_cu12": "nixl-cu12", "nixl_cu13": "nixl-cu13"}
"""The modules with NIXL's bindings, and their packages. The package ``nixl`` only chooses one of them, and imports
torch."""
SERVE: Final = "serve"
READ: Final = "read"


class ConnectPeer(msgspec.Struct, frozen=True, tag=1, array_like=True):
    """To the child: connect to this peer's agent, and read a few of its bytes to see whether it can be reached."""

    peer: int
    agent: str
    metadata: bytes
    base: int
    size_bytes: int


class QueueRuns(msgspec.Struct, frozen=True, tag=2, array_like=True):
    """To the child: copy these runs of a transfer. Each is (offset in the peer's arena, offset in ours, bytes)."""

    transfer: int
    peer: int
    runs: list[tuple[int, int, int]]
    last: bool
    """Whether these are the last runs of the transfer."""


class StopTransfer(msgspec.Struct, frozen=True, tag=3, array_like=True):
    """To the child: start no more runs of this transfer, and send `TransferEnded` once none is in flight."""

    transfer: int


class ForgetPeer(msgspec.Struct, frozen=True, tag=4, array_like=True):
    """To the child: forget this peer. Its transfers have ended."""

    peer: int


class ChildReady(msgspec.Struct, frozen=True, tag=5, array_like=True):
    """From the child: its agent has registered the arena."""

    agent: str
    metadata: bytes
    base: int
    """The address of the arena in the child. Peers add chunk offsets to it to get remote addresses."""
    package: str
    """The version of NIXL in the child."""
    nics: tuple[str, ...] = ()
    """The RDMA NICs that the child has open."""


class PeerConnected(msgspec.Struct, frozen=True, tag=6, array_like=True):
    """From the child: the peer can be read."""

    peer: int


class PeerUnreachable(msgspec.Struct, frozen=True, tag=7, array_like=True):
    """From the child: the peer cannot be read. If a transfer was under way, the child exits after this."""

    peer: int
    reason: str


class TransferEnded(msgspec.Struct, frozen=True, tag=8, array_like=True):
    """From the child: this transfer has finished or stopped, and none of its requests is still in flight."""

    transfer: int
    complete: bool


class PeerProgressed(msgspec.Struct, frozen=True, tag=9, array_like=True):
    """From the child: bytes have arrived from the peer since the last such message."""

    peer: int


class ChildFailed(msgspec.Struct, frozen=True, tag=10, array_like=True):
    """From the child, instead of `ChildReady`: NIXL did not start, or did not register the arena. The child exits."""

    error: str


ToChild = ConnectPeer | QueueRuns | StopTransfer | ForgetPeer
FromChild = ChildReady | ChildFailed | PeerConnected | PeerProgressed | PeerUnreachable | TransferEnded


def installed() -> tuple[str, str] | None:
    """The module with NIXL's bindings, and the version of its package; None if there is none. Imports nothing."""
    for module, package in PACKAGES.items():
        if util.find_spec(module) is not None:
            return module, metadata.version(package)
    return None


def frame(message: ToChild | FromChild) -> bytes:
    """Encode `message` with its length prefix."""
    body = msgspec.msgpack.encode(message)
    return LENGTH.pack(len(body)) + body


def environment(host: str, settings: NixlSettings = NIXL_DEFAULTS) -> dict[str, str]:
    """The child's environment. Variables of UCX and NIXL that the operator has set take precedence over ours,
    and `settings` over both.

    UCX reads its variables when it is loaded. So they can only be set per process, not per call.
    """
    defaults = {
        "UCX_ERROR_SIGNALS": "",  # no signal handler of UCX's: a child that crashes must end at once,
        "UCX_HANDLE_ERRORS": "none",  # without UCX's debugger or its endless wait
        "UCX_LOG_LEVEL": "warn",  # only UCX and NIXL warnings say why a NIC is not used, or memory is not registered
        "NIXL_LOG_LEVEL": "WARN",
        "UCX_LOG_FILE": "stderr",  # the agent's log, to which NIXL writes anyway
        "UCX_WARN_UNUSED_ENV_VARS": "n",
        "UCX_TCP_CONN_NB": "y",  # otherwise a host that does not answer blocks all peers
        "UCX_TCP_TX_SEG_SIZE": "64k",  # UCX sends 8 KiB at once by default; 64 KiB reach 2.2 times the throughput
    }

    if is_loopback(host):
        defaults |= {"UCX_TLS": "tcp", "UCX_NET_DEVICES": "lo"}  # otherwise UCX listens on every device
    elif has_rdma():
        defaults["UCX_TLS"] = "^tcp"  # if the RDMA NICs cannot reach a peer, zmq is faster than UCX's TCP

    devices = "" if is_loopback(host) else settings.devices
    chosen = {"UCX_NET_DEVICES": devices, "UCX_MAX_RMA_RAILS": settings.rails}
    return {**defaults, **os.environ, **{name: str(value) for name, value in chosen.items() if value}}


def _allows_tcp(transports: str) -> bool:
    """Whether this value of ``UCX_TLS`` includes TCP. A leading ``^`` negates the list."""
    names = transports.removeprefix("^").split(",")
    is_listed = "tcp" in names or "all" in names
    return is_listed != transports.startswith("^")


class ProcessSupervisor:
    """Keeps one NIXL child process running, and restarts it when it exits. Runs on the event loop.

    `on_start` is called with each new child's `ChildReady`.
    `on_message` is called with each of the child's other messages.
    `on_death` is called after a child has exited and been reaped.
    """

    def __init__(
        self,
        role: str,
        region: Region,
        host: str,
        on_start: Callable[[ChildReady], None],
        on_message: Callable[[FromChild], None],
        on_death: Callable[[], None],
        settings: NixlSettings = NIXL_DEFAULTS,
    ) -> None:
        self._role = role
        self._region = region
        self._host = host
        self._settings = settings
        self._on_start = on_start
        self._on_message = on_message
        self._on_death = on_death

        self._child: subprocess.Popen[bytes] | None = None
        self._writer: asyncio.StreamWriter | None = None
        self._decoder = msgspec.msgpack.Decoder(FromChild)
        self._task: asyncio.Task[None] | None = None
        self._closing = asyncio.Event()
        self._warnings = ThrottledLog(log)

        self._watches_ports = not is_loopback(host) and has_rdma()
        self._needs_nic = self._watches_ports and not _allows_tcp(environment(host)["UCX_TLS"])
        self._ports: set[str] = set()
        """The ports that were active when the child started."""
        self._has_active_port = True
        self._port_watcher: asyncio.Task[None] | None = None

        self._status = STARTING
        """A failure stays here until a later child is ready."""
        self.killed = 0
        """The process id of the last child that was killed. It may take long to unpin a large arena and exit."""
        self.first = asyncio.Event()
        """Set when the first child is ready, or could not start."""

    @property
    def pid(self) -> int | None:
        """The child's process id, for tests and logs."""
        return self._child.pid if self._child is not None else None

    @property
    def status(self) -> RdmaStatus:
        """Whether the child can use RDMA, or why not."""
        if self._writer is not None and self.killed == self.pid:
            return STARTING  # it may take long to exit
        if self._status.state == "ready" and not self._has_active_port:
            return RdmaStatus("port_down", PORT_DOWN)  # the child keeps its NICs, and needs no restart
        return self._status

    def start(self) -> None:
        """Start the supervising task, unless it is running already."""
        if self._task is not None:
            return

        self._task = supervised_task(f"nixl-{self._role}", self._keep_running)
        if self._watches_ports:
            self._port_watcher = supervised_task(f"nixl-{self._role}-ports", self._watch_ports)

    def send(self, message: ToChild) -> None:
        """Send a message to the child. The message is dropped if no child is ready."""
        if self._writer is not None:
            self._writer.write(frame(message))

    def kill(self) -> None:
        """Kill the child. `on_death` is called, and another child starts."""
        if self._child is not None:
            self.killed = self._child.pid
            os.kill(self._child.pid, signal.SIGKILL)  # it is not reaped yet, so the process id is still its own

    async def close(self) -> None:
        """Kill the child and start no other. `on_death` has been called when this returns."""
        self._closing.set()
        self.kill()
        for task in (self._task, self._port_watcher):
            if task is not None:
                await asyncio.wait([task])

    async def _keep_running(self) -> None:
        loop = asyncio.get_running_loop()
        interval_s = NIXL_RESTART_INTERVAL_MIN_S
        if self._watches_ports and numa.read_layout().needs_stripes:
            await self._wait_for_allocation()

        while await self._wait_for_port():
            began_s = loop.time()
            try:
                await self._run_child()
            finally:
                self.first.set()

            if loop.time() - began_s > NIXL_STEADY_S:
                interval_s = NIXL_RESTART_INTERVAL_MIN_S
            await self._pause(interval_s)
            interval_s = min(2 * interval_s, NIXL_RESTART_INTERVAL_MAX_S)

    async def _pause(self, duration_s: float) -> None:
        """Sleep, but not beyond `close`."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(duration_s):
                await self._closing.wait()

    async def _wait_for_allocation(self) -> None:
        """Let the agent spread the arena over the sockets. A NIC's registration would allocate it on the child's."""
        loop = asyncio.get_running_loop()
        size_bytes = self._region.size_bytes
        ends_s = loop.time() + NIXL_ALLOCATION_STALL_S + NIXL_REGISTER_S_PER_GIB * size_bytes / GIB
        stalls_s = ends_s
        seen_bytes = -1

        while not self._closing.is_set() and loop.time() < min(ends_s, stalls_s):
            allocated_bytes = os.fstat(self._region.fd).st_blocks * 512
            if allocated_bytes >= size_bytes:
                return
            if allocated_bytes > seen_bytes:
                seen_bytes = allocated_bytes
                stalls_s = loop.time() + NIXL_ALLOCATION_STALL_S

            self.first.set()  # the preallocation begins only when the agent is open
            await self._pause(NIXL_ALLOCATION_POLL_S)

    async def _active_ports(self) -> set[str]:
        return await asyncio.to_thread(active_ports, self._settings)  # a driver may ask the NIC's firmware

    async def _wait_for_port(self) -> bool:
        """Wait until a child may start. Returns False after `close`."""
        while self._watches_ports and not self._closing.is_set():
            self._ports = await self._active_ports()
            self._has_active_port = bool(self._ports)
            if self._ports or not self._needs_nic:
                break

            self._report(RdmaStatus("port_down", PORT_DOWN))
            self.first.set()
            await self._pause(NIXL_PORT_POLL_S)

        if self._status.state == "port_down":
            self._status = STARTING
        return not self._closing.is_set()

    async def _watch_ports(self) -> None:
        while not self._closing.is_set():
            ports = await self._active_ports()
            late_ports = sorted(ports - self._ports)
            if late_ports and self.pid not in (None, self.killed):
                log.info("restarting the NIXL process (%s) to use %s", self._role, ", ".join(late_ports))
                self.kill()

            self._has_active_port = bool(ports)
            await self._pause(NIXL_PORT_POLL_S)

    def _report(self, status: RdmaStatus) -> None:
        """Set the status, and log it if it has changed."""
        if status == self._status:
            return

        self._status = status
        if status.state in ("ready", "tcp"):
            log.info("the NIXL process (%s) uses %s", self._role, ", ".join(status.nics) or "TCP")
        else:
            log.warning("the NIXL process (%s) cannot use RDMA: %s; see kvmesh doctor", self._role, status.reason)

    def _report_failure(self, error: str) -> None:
        if self._needs_nic:
            self._report(explain_failure(error, self._region.size_bytes, self._settings))
        else:
            self._report(RdmaStatus("failed", error))

    def _report_ready(self, ready: ChildReady) -> None:
        if ready.nics:
            self._report(RdmaStatus("ready", nics=list(ready.nics)))
        elif self._needs_nic:
            self._report_failure("NIXL has opened no RDMA NIC")
        else:
            self._report(RdmaStatus("tcp", "NIXL runs over TCP"))

    def _report_exit(self) -> None:
        if self.killed == self.pid:
            return  # whoever killed it has logged why

        if self._writer is None:
            self._report(RdmaStatus("failed", "NIXL crashed or was OOM-killed while it started"))
        else:
            self._warnings.warn(f"the NIXL process ({self._role}) has exited: restarting it")

    async def _run_child(self) -> None:
        """Run one child until it ends."""
        try:
            ours, theirs = socket.socketpair()
            with theirs, contextlib.ExitStack() as stack:
                stack.callback(ours.close)
                self._child = self._spawn(theirs)
                stack.pop_all()
        except OSError as error:
            self._report(RdmaStatus("failed", f"NIXL's process did not start: {error}"))
            return

        reader, writer = await asyncio.open_unix_connection(sock=ours)
        start_s = NIXL_START_S + NIXL_REGISTER_S_PER_GIB * self._region.size_bytes / GIB
        try:
            async with asyncio.timeout(start_s):
                ready = await self._message(reader)
            if isinstance(ready, ChildFailed):
                self._report_failure(ready.error)
                return

            if isinstance(ready, ChildReady):
                self._writer = writer
                self._report_ready(ready)
                self._on_start(ready)
                self.first.set()
            while True:
                self._on_message(await self._message(reader))
        except TimeoutError:
            self._report(RdmaStatus("failed", f"NIXL did not register the cache memory in {start_s:.0f} s"))
        except (asyncio.IncompleteReadError, ConnectionError, msgspec.DecodeError, UnicodeDecodeError):
            self._report_exit()
        finally:
            if self._writer is not None:
                self._status = STARTING
            self._writer = None
            writer.close()
            self.kill()
            await self._reaped()
            self._on_death()

    async def _message(self, reader: asyncio.StreamReader) -> FromChild:
        (length,) = LENGTH.unpack(await reader.readexactly(LENGTH.size))
        if length > NIXL_MESSAGE_BYTES_MAX:
            raise msgspec.DecodeError(f"a message of the NIXL reader process has the invalid length {length}")
        message: FromChild = self._decoder.decode(await reader.readexactly(length))
        return message

    def _spawn(self, theirs: socket.socket) -> subprocess.Popen[bytes]:
        on_loopback = is_loopback(self._host)
        plugin = "ucx" if on_loopback else self._settings.plugin  # no other plug-in can be confined to loopback
        arguments = [self._role, theirs.fileno(), self._region.fd, self._region.size_bytes, int(on_loopback), plugin]
        return subprocess.Popen(
            [sys.executable, "-P", "-m", "kvmesh.transport.nixl.child", *map(str, arguments)],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,  # the agent's stdout may be a JSON document
            pass_fds=(theirs.fileno(), self._region.fd),
            env=environment(self._host, self._settings),
        )

    async def _reaped(self) -> None:
        """Wait until the killed child has ended, without a thread."""
        assert self._child is not None
        loop = asyncio.get_running_loop()
        gone = asyncio.Event()

        with contextlib.ExitStack() as stack:
            stack.callback(self._forget_child)
            try:
                descriptor = syscalls.pidfd_open(self._child.pid)
            except OSError:
                return  # out of file descriptors: fall back to blocking the event loop for the few ms until it exits

            stack.callback(os.close, descriptor)
            stack.callback(loop.remove_reader, descriptor)
            loop.add_reader(descriptor, gone.set)
            await gone.wait()

    def _forget_child(self) -> None:
        assert self._child is not None
        self._child.wait()
        self._child = None
