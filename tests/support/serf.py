"""Real HashiCorp Serf agents, for testing interoperability with memberlist's protocol.

    with SerfAgent("s", tmp_path) as serf:
        serf.join("127.0.0.1:7951")
        wait_until(lambda: serf.states() == {"s": "alive", "ours": "alive"}, 10, "serf sees both")
        assert serf.complaints() == []

Each agent gets free ports and a log file. `complaints` returns the logged warnings and errors, and a test must list any
that it causes on purpose. `Profile` holds Serf's timing parameters, from which tests compute their timeouts.
"""

from __future__ import annotations

import json
import math
import re
import shutil
import signal
import subprocess
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Any

from tests.support.ports import free_port
from tests.support.waiting import wait_until

READY_TIMEOUT_S = 15.0
COMMAND_TIMEOUT_S = 15.0
LOG_CHARACTERS_SHOWN = 4000
SHUTDOWN_SEEN = r"agent: Serf shutdown detected, quitting"
"""A harmless message that Serf sometimes logs last when it leaves the cluster gracefully."""
UNKNOWN_USER_MESSAGE = r"serf: Received message of unknown type: 75$"
"""A Serf log message that every test allows: kvmesh gossips digests of its cache contents as memberlist user messages
whose type byte, "K" (75), Serf does not know."""
STOPPED = r"\[ERR\] memberlist: Failed fallback ping: read tcp \S+: i/o timeout$"
"""Logged when Serf probes a stopped process, whose kernel accepts the connection although the process never
responds."""
LATE = r"\[WARN\] memberlist: Was able to connect to \S+ .*probes failed, network may be misconfigured$"
"""Serf logs this when a paused peer resumes too late for the UDP probe, but in time for the TCP fallback ping."""
SUSPECTED = r"\[WARN\] memberlist: Refuting a suspect message \(from: [ns]\d+\)$"
"""Serf logs this when it refutes a suspicion, raised by a kvmesh node (n0, ...) that handled Serf's ack late. The
source can also be a Serf agent (s1, ...), which names itself if it learned of the suspicion in a push/pull sync."""
_COMPLAINT = re.compile(r"\[(WARN|ERR|ERROR)\]")
_RECORD_BOUNDARY = re.compile(r"\n|(?=\d{4}/\d\d/\d\d \d\d:\d\d:\d\d \[)")


@dataclass(frozen=True, slots=True)
class Profile:
    """The failure detection and push/pull timing of a Serf ``-profile``. The values come from config.go in
    hashicorp/memberlist, or else from Serf's defaults."""

    name: str
    probe_interval_s: float
    suspicion_mult: int
    suspicion_max_timeout_mult: int
    push_pull_interval_s: float

    def failed_within_s(self, nodes: int) -> float:
        """The longest time from a crash until a healthy agent reports the node as *failed*.

        The agent probes each node within two rounds of its member list, and the probe fails after one interval. The
        suspicion timeout follows, which is extended only if there are enough other nodes to confirm it.
        """
        found_s = (2 * (nodes - 1) + 1) * self.probe_interval_s
        suspected_s = self.suspicion_mult * max(1.0, math.log10(nodes)) * self.probe_interval_s
        if nodes - 2 >= self.suspicion_mult - 2:
            suspected_s *= self.suspicion_max_timeout_mult
        return found_s + suspected_s


LAN = Profile("lan", 1.0, 4, 6, 30.0)
LOCAL = Profile("local", 1.0, 3, 6, 15.0)


def installed() -> bool:
    """Whether the `serf` executable is on the PATH."""
    return shutil.which("serf") is not None


def records_in(log: str) -> list[str]:
    """Split a Serf log into records. Records that Serf writes at the same time can share a line."""
    return [record.strip() for record in _RECORD_BOUNDARY.split(log) if record.strip()]


class SerfAgent:
    """A ``serf agent`` child process on loopback. Use it as a context manager. Not thread-safe."""

    def __init__(
        self,
        name: str,
        folder: Path,
        *,
        key: str = "",
        join: Iterable[str] = (),
        profile: Profile = LAN,
        tags: dict[str, str] | None = None,
    ) -> None:
        self.name = name
        self.profile = profile
        self.address = f"127.0.0.1:{free_port()}"
        self._rpc = f"127.0.0.1:{free_port()}"
        self._log = folder / f"serf-{name}.log"

        command = ["serf", "agent", f"-node={name}", f"-bind={self.address}", f"-rpc-addr={self._rpc}"]
        command += [f"-profile={profile.name}", "-log-level=debug"]
        command += [f"-encrypt={key}"] if key else []
        command += [f"-join={address}" for address in join]
        command += [f"-tag={tag}={value}" for tag, value in (tags or {}).items()]

        with self._log.open("wb") as log:
            self._process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def __enter__(self) -> SerfAgent:
        self.wait_ready()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.kill()

    @property
    def log(self) -> str:
        """The agent's output so far."""
        return self._log.read_text(errors="replace")

    @property
    def alive(self) -> bool:
        return self._process.poll() is None

    def wait_ready(self) -> None:
        """Wait until the agent listens and has joined its seeds."""
        wait_until(self._ready_now, READY_TIMEOUT_S, f"serf {self.name} is ready")

    def members(self) -> dict[str, dict[str, Any]]:
        """The agent's member list by name, with "addr", "status" (alive, leaving, left, failed), "tags" and more."""
        document = json.loads(self._command("members", "-format=json"))
        return {member["name"]: member for member in document["members"]}

    def states(self) -> dict[str, str]:
        """Each member's status, by name."""
        return {name: member["status"] for name, member in self.members().items()}

    def join(self, address: str) -> None:
        """Make this Serf agent join the cluster of the member at `address`."""
        self._command("join", address)

    def command(self, *arguments: str) -> str:
        """Run a Serf subcommand (`keys`, `event`, ...) against this agent, and return its output."""
        return self._command(*arguments)

    def leave(self) -> None:
        """Make the agent leave gracefully, and wait for it to exit."""
        self._process.send_signal(signal.SIGINT)
        code = self._process.wait(READY_TIMEOUT_S)
        assert code == 0, f"serf {self.name} ended with {code}; its log:\n{self._log_end()}"

    def kill(self) -> None:
        """Send SIGKILL and reap the process."""
        self._process.kill()
        self._process.wait()

    def pause(self) -> None:
        """Freeze the process with SIGSTOP."""
        self._process.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        """Continue a paused process with SIGCONT."""
        self._process.send_signal(signal.SIGCONT)

    def complaints(self, *provoked: str) -> list[str]:
        """The logged warnings and errors, except those that are always expected or match a regex in `provoked`."""
        allowed = re.compile("|".join([UNKNOWN_USER_MESSAGE, SHUTDOWN_SEEN, *provoked]))
        return [record for record in records_in(self.log) if _COMPLAINT.search(record) and not allowed.search(record)]

    def says(self, pattern: str) -> int:
        """The number of log records that match `pattern`."""
        return sum(bool(re.search(pattern, record)) for record in records_in(self.log))

    def _ready_now(self) -> bool:
        if not self.alive:
            raise AssertionError(f"serf {self.name} ended with {self._process.returncode}; its log:\n{self._log_end()}")
        return "Log data will now stream in" in self.log

    def _command(self, subcommand: str, *arguments: str) -> str:
        result = subprocess.run(
            ["serf", subcommand, f"-rpc-addr={self._rpc}", *arguments],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=COMMAND_TIMEOUT_S,
            check=False,
        )
        assert result.returncode == 0, f"serf {subcommand} said {result.stderr.strip() or result.stdout.strip()!r}"
        return result.stdout

    def _log_end(self) -> str:
        return self.log[-LOG_CHARACTERS_SHOWN:]
