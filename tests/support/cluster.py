"""Starts, stops, kills and pauses real kvmesh processes (agents, controllers and routers) for tests.

    with Cluster(tmp_path) as cluster:
        controller = cluster.controller("c")
        a = cluster.agent("a", join=[controller.gossip_address])
        b = cluster.agent("b", join=[controller.gossip_address, a.gossip_address])
        a.kill()

Each process gets its own ports, socket and state folder. Its output goes to files, so that no full pipe can block it. A
process that does not start or exit in time fails the test with the tail of its log. Leaving the block kills the
remaining processes. Not thread-safe.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any

from tests.support.waiting import wait_until

READY_TIMEOUT_S = 30.0
STOP_TIMEOUT_S = 15.0
COMMAND_TIMEOUT_S = 60.0
LOG_CHARACTERS_SHOWN = 4000


def kvmesh(*arguments: str) -> list[str]:
    """The command line of the CLI, run by the interpreter that runs the tests."""
    return [sys.executable, "-m", "kvmesh.cli", *arguments]


class Process:
    """A long-running ``kvmesh`` command. `ready` is the JSON document that it prints once it has started."""

    def __init__(self, name: str, command: Sequence[str], folder: Path, environment: Mapping[str, str]) -> None:
        self.name = name
        self.ready: dict[str, Any] = {}
        self._out = folder / f"{name}.out"
        self._log = folder / f"{name}.log"
        with self._out.open("wb") as out, self._log.open("ab") as log:
            self._process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=out, stderr=log, env={**os.environ, **environment}
            )

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def address(self) -> str:
        """The ``HOST:PORT`` on which the process serves its peers' RPCs and chunk reads."""
        return str(self.ready["mesh_address"])

    @property
    def gossip_address(self) -> str:
        """The ``HOST:PORT`` on which the process gossips. Not available with static membership."""
        return str(self.ready["gossip_address"])

    @property
    def socket(self) -> Path:
        """An agent's unix socket."""
        return Path(self.ready["socket"])

    @property
    def alive(self) -> bool:
        return self._process.poll() is None

    @property
    def log(self) -> str:
        """The process's stderr so far."""
        return self._log.read_text(errors="replace")

    def wait_ready(self, timeout_s: float = READY_TIMEOUT_S) -> None:
        """Wait until the process prints the JSON document that announces its startup, and store it in `ready`."""
        self.ready = self._wait(self._ready_now, timeout_s, "is ready")

    def wait_ended(self, timeout_s: float = STOP_TIMEOUT_S) -> int:
        """Wait for the process to exit, and return its exit code (``-N`` for signal N)."""
        self._wait(lambda: not self.alive, timeout_s, "has ended")
        return self._process.wait()

    def stop(self, timeout_s: float = STOP_TIMEOUT_S) -> None:
        """Send SIGTERM, and check that the process exits with code 0."""
        self._process.send_signal(signal.SIGTERM)
        code = self.wait_ended(timeout_s)
        assert code == 0, f"{self.name} ended with {code} after SIGTERM; its log:\n{self._log_end()}"

    def kill(self) -> None:
        """Send SIGKILL and reap the process. Safe if it is paused or has already exited."""
        self._process.kill()
        self._process.wait()

    def pause(self) -> None:
        """Freeze the process with SIGSTOP. Its sockets stay open."""
        self._process.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        """Continue a paused process with SIGCONT."""
        self._process.send_signal(signal.SIGCONT)

    def _ready_now(self) -> dict[str, Any]:
        if not self.alive:
            raise AssertionError(f"{self.name} ended with {self._process.returncode}; its log:\n{self._log_end()}")
        with contextlib.suppress(json.JSONDecodeError):  # the startup JSON is not fully written yet
            document = dict(json.loads(self._out.read_text()))
            return {} if "error" in document else document
        return {}

    def _wait(self, condition: Any, timeout_s: float, what: str) -> Any:
        try:
            return wait_until(condition, timeout_s, f"{self.name} {what}")
        except AssertionError as error:
            raise AssertionError(f"{error}\nits log:\n{self._log_end()}") from None

    def _log_end(self) -> str:
        return self.log[-LOG_CHARACTERS_SHOWN:] or "(empty)"


class Cluster:
    """Starts the kvmesh processes of one test, and kills them when the ``with`` block ends. A node name can be reused
    once its process has exited.

    With `membership` "static", ``join=`` takes mesh addresses (`Process.address`) instead of gossip addresses.
    """

    def __init__(
        self,
        folder: Path,
        environment: Mapping[str, str] | None = None,
        *,
        membership: str = "gossip",
        program: Sequence[str] = (),
    ) -> None:
        """`program`: the command that starts the nodes, in place of ``kvmesh``."""
        self._program = program or kvmesh()
        self.folder = folder
        self._membership = membership
        self.processes: list[Process] = []
        self._environment = dict(environment or {})
        # Unix socket paths are limited to 107 bytes, which a path in pytest's temporary folder could exceed.
        self._sockets = Path(tempfile.mkdtemp(prefix="kvmesh-"))

    def __enter__(self) -> Cluster:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for process in self.processes:
            process.kill()
        shutil.rmtree(self._sockets)

    def agent(
        self,
        name: str,
        *,
        memory: str = "64MiB",
        join: Iterable[str] = (),
        flags: Sequence[str] = (),
        wait: bool = True,
    ) -> Process:
        """Start an agent that joins the addresses `join`, and wait until it is ready (unless `wait` is false)."""
        own = ("--memory", memory, "--socket", str(self._sockets / f"{name}.sock"))
        return self._start("agent", name, join, [*own, *flags], wait)

    def controller(
        self, name: str, *, join: Iterable[str] = (), flags: Sequence[str] = (), wait: bool = True
    ) -> Process:
        """Start a controller, and wait until it is ready (unless `wait` is false)."""
        return self._start("controller", name, join, flags, wait)

    def router(self, name: str, *, join: Iterable[str] = (), flags: Sequence[str] = ()) -> Process:
        """Start a router, and wait until it is ready."""
        return self._start("router", name, join, flags, wait=True)

    def command(self, *arguments: str, timeout_s: float = COMMAND_TIMEOUT_S) -> subprocess.CompletedProcess[str]:
        """Run a ``kvmesh`` command to completion, without checking its exit code."""
        return subprocess.run(
            kvmesh(*arguments),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=timeout_s,
            check=False,
            env={**os.environ, **self._environment},
        )

    def _start(self, role: str, name: str, join: Iterable[str], flags: Sequence[str], wait: bool) -> Process:
        joins = [part for address in join for part in ("--join", address)]
        ports = ("--mesh-port", "0", "--gossip-port", "0", "--http-port", "off")
        membership_flags = ("--membership", self._membership, "--state-dir", str(self.folder / f"{name}.state"))
        command = [*self._program, role, "--json", "--name", name, *ports, *membership_flags, *joins, *flags]
        process = Process(name, command, self.folder, self._environment)
        self.processes.append(process)
        if wait:
            process.wait_ready()
        return process
