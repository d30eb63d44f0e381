"""The serving benchmark's child processes, their ports, and the network namespace around them."""

from __future__ import annotations

import contextlib
import fcntl
import itertools
import os
import shutil
import signal
import socket
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import psutil  # type: ignore[import-untyped]

HOST = "127.0.0.1"
START_TIMEOUT_S = 400.0
STOP_TIMEOUT_S = 5.0
POLL_INTERVAL_S = 0.1
ISOLATED = "SERVING_BENCHMARK_ISOLATED"
SIOCSIFFLAGS = 0x8914
IFF_UP = 1
ENVIRONMENT = {
    "VLLM_NO_USAGE_STATS": "1", "DO_NOT_TRACK": "1", "LMCACHE_TRACK_USAGE": "false", "HF_HUB_OFFLINE": "1",
    "VLLM_HOST_IP": HOST, "GLOO_SOCKET_IFNAME": "lo", "MC_TCP_BIND_ADDRESS": HOST, "no_proxy": "*",
    "OMP_NUM_THREADS": "1",
    "PYTHONHASHSEED": "0",  # competing caches' keys, and the tokens generated for a trace, depend on hash()
}  # fmt: skip

_ports = itertools.count(21100)


class RunError(Exception):
    """A benchmark run has failed, for example because a server exited or did not become ready in time."""


def isolate() -> None:
    """Start this command again in a network namespace that has only loopback, if the system allows one."""
    if os.environ.get(ISOLATED):
        with socket.socket() as handle:
            fcntl.ioctl(handle, SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", IFF_UP))
        return

    for unshare in (["unshare", "--net"], ["unshare", "--net", "--map-root-user"]):
        if shutil.which("unshare") and not subprocess.run([*unshare, "true"], capture_output=True).returncode:
            os.execvpe("unshare", [*unshare, sys.executable, *sys.orig_argv[1:]], os.environ | {ISOLATED: "1"})
    print("serving: no network namespace here; the rivals may listen on other interfaces, too", file=sys.stderr)


def free_port() -> int:
    """An unused port below the ephemeral range, so that no connection takes it while its server starts."""
    while True:
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind((HOST, port := next(_ports)))
            return port


def child_environment() -> dict[str, str]:
    """This process's environment, without variables that would configure a server or reach another cluster."""
    foreign = ("KVMESH_", "VLLM_", "LMCACHE_", "MOONCAKE_", "OPENAI_", "PYTHONPATH")
    return {name: value for name, value in os.environ.items() if not name.startswith(foreign)} | ENVIRONMENT


class Processes:
    """Named child processes, each in its own process group and with a log file in the folder `logs`."""

    def __init__(self, logs: Path) -> None:
        logs.mkdir(parents=True, exist_ok=True)
        self.logs = logs
        self.running: dict[str, subprocess.Popen[bytes]] = {}
        self._killed_cpu_s: dict[str, float] = {}
        self.ending: set[str] = set()
        """The processes that are being terminated. They are not polled, since reaping one discards its CPU time."""

    def start(self, name: str, command: Sequence[object], **environment: str) -> None:
        """Start a process, and do not wait for it."""
        words = [str(word) for word in command]
        with (self.logs / f"{name}.log").open("a") as log:
            print("$", *words, file=log, flush=True)
            self.running[name] = subprocess.Popen(
                words, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=child_environment() | environment,
                cwd=self.logs, start_new_session=True,
            )  # fmt: skip

    def wait_until(self, condition: Callable[[], object], what: str, timeout_s: float = START_TIMEOUT_S) -> None:
        """Poll `condition`, treating `OSError` as false. Raises `RunError` on a timeout, or if a process exits."""
        deadline = time.monotonic() + timeout_s
        while time.monotonic() < deadline:
            for name, process in [*self.running.items()]:
                if name not in self.ending and process.poll() is not None:
                    raise RunError(f"{name} has exited: see {self.logs / name}.log")
            with contextlib.suppress(OSError):
                if condition():
                    return
            time.sleep(POLL_INTERVAL_S)
        raise RunError(f"waited {timeout_s:g} s until {what}: see {self.logs}")

    def cpu_s(self) -> dict[str, float]:
        """The CPU time of each process so far, with its children."""
        found = dict(self._killed_cpu_s)
        for name, process in self.running.items():
            with contextlib.suppress(psutil.NoSuchProcess):
                parent = psutil.Process(process.pid)
                found[name] = sum(sum(member.cpu_times()[:4]) for member in (parent, *parent.children(recursive=True)))
        return found

    def kill(self, name: str) -> None:
        """Kill a process with SIGKILL. Its CPU time is remembered until the next `stop`."""
        self._killed_cpu_s[name] = self.cpu_s()[name]
        _kill(self.running.pop(name))

    def terminate(self, name: str) -> None:
        """Send SIGTERM without waiting. `wait_until` tolerates the process's exit, and `stop` reaps it."""
        self.running[name].terminate()
        self.ending.add(name)

    def terminate_after(self, name: str, first: str) -> None:
        """Terminate the process `name` once the process `first` has exited."""
        process = self.running[name]
        first_pid = self.running[first].pid
        self.ending.add(name)

        def wait_and_terminate() -> None:
            with contextlib.suppress(ChildProcessError):  # `stop` has already reaped the process
                os.waitid(os.P_PID, first_pid, os.WEXITED | os.WNOWAIT)
            process.terminate()

        threading.Thread(target=wait_and_terminate, daemon=True).start()

    def stop(self, *names: str) -> None:
        """Send SIGTERM to the named processes, wait up to `STOP_TIMEOUT_S`, and kill their process groups."""
        self._killed_cpu_s.clear()
        self.ending.difference_update(names)
        stopping = [self.running.pop(name) for name in names if name in self.running]
        for process in stopping:
            process.terminate()

        deadline = time.monotonic() + STOP_TIMEOUT_S
        for process in stopping:
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(max(0.0, deadline - time.monotonic()))
            _kill(process)


def _kill(process: subprocess.Popen[bytes]) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()
