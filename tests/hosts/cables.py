"""Virtual hosts: network namespaces, each connected by a veth pair (its cable) to a bridge (the switch).

    with Cables([2, 3]) as cables:
        subprocess.Popen([*cables.prefix(2), ...])    # runs at 10.77.0.2 and fd77::2, and reaches 10.77.0.3
        cables.cut(3)                                 # takes host 3's link down
        cables.mend(3)
        cables.move(3, 30)                            # host 3 now has 10.77.0.30 and fd77::30

Unlike the hosts of tests/support/namespaces.py, which share one loopback interface, these hosts have their own
interfaces, routes and changeable addresses. The addresses are private, and the bridge has no uplink.

The namespaces are anonymous and need no cleanup: each lasts as long as its processes, which die with the thread that
started them. Needs root, iproute2, tcpdump and a kernel that permits it; `why_not()` reports what is missing.
"""

from __future__ import annotations

import functools
import os
import shutil
import subprocess
from collections.abc import Iterable
from contextlib import ExitStack
from types import TracebackType

from tests.support.namespaces import run_tool

_TIED = ("setpriv", "--pdeathsig", "KILL", "--")
"""A command prefix that kills the command when its parent exits."""


class Cables:
    """Virtual hosts, numbered from 2 to 99: network namespaces that are connected to one bridge by veth pairs. Use it
    as a context manager, on the main thread."""

    def __init__(self, hosts: Iterable[int]) -> None:
        self._numbers = {host: host for host in hosts}
        """Host number → the last component of the host's current IPv4 and IPv6 addresses."""
        self._holders: dict[int, int] = {}
        """Host number → the pid of the process that keeps its network namespace alive. Host 0 has the bridge."""
        self._stack = ExitStack()

    def __enter__(self) -> Cables:
        with self._stack:
            self._hold(0)
            self._run(0, "ip link add switch type bridge mcast_snooping 0")
            self._run(0, "ip link set switch up")
            for host in self._numbers:
                self._hold(host)
                self._run(0, f"ip link add {self.port(host)} type veth peer name eth0 netns {self._holders[host]}")
                self._run(0, f"ip link set {self.port(host)} master switch up")
                self._run(host, "ip link set lo up")
                self._run(host, "ip link set eth0 up")
                self._address(host, "add")
            self._stack = self._stack.pop_all()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._stack.close()

    @property
    def holders(self) -> list[int]:
        """The pids of the processes that keep the namespaces alive."""
        return list(self._holders.values())

    @staticmethod
    def port(host: int) -> str:
        """The name of the bridge's end of the veth pair to `host`, where the host's traffic can be captured."""
        return f"port{host}"

    def address(self, host: int) -> str:
        """The host's IPv4 address."""
        return f"10.77.0.{self._numbers[host]}"

    def address_v6(self, host: int) -> str:
        """The host's IPv6 address."""
        return f"fd77::{self._numbers[host]}"

    def prefix(self, host: int) -> list[str]:
        """The command prefix that runs a command in the network namespace of `host` (0: the bridge's namespace). The
        prefix execs the command, so the pid stays the same."""
        return ["nsenter", f"--net=/proc/{self._holders[host]}/ns/net", "--", *_TIED]

    def cut(self, host: int) -> None:
        """Take the host's link down."""
        self._run(0, f"ip link set {self.port(host)} down")

    def mend(self, host: int) -> None:
        """Bring the host's link back up."""
        self._run(0, f"ip link set {self.port(host)} up")

    def move(self, host: int, number: int) -> None:
        """Change the host's IP addresses to 10.77.0.NUMBER and fd77::NUMBER."""
        self._address(host, "del")
        self._numbers[host] = number
        self._address(host, "add")

    def add_docker(self, host: int) -> None:
        """Add Docker's bridge, which has the same address on every host, and make it the default route."""
        self._run(host, "ip link add docker0 type bridge")
        self._run(host, "ip address add 172.17.0.1/16 dev docker0")
        self._run(host, "ip link set docker0 up")
        self._run(host, "ip route add default dev docker0")

    def lose_ipv4(self, host: int) -> None:
        """Remove the host's IPv4 address, leaving only IPv6."""
        self._run(host, f"ip address del {self.address(host)}/24 dev eth0")

    def _address(self, host: int, action: str) -> None:
        self._run(host, f"ip address {action} {self.address(host)}/24 dev eth0")
        self._run(host, f"ip address {action} {self.address_v6(host)}/64 dev eth0" + " nodad" * (action == "add"))

    def _run(self, host: int, command: str) -> None:
        run_tool(*self.prefix(host), *command.split())

    def _hold(self, host: int) -> None:
        """Create the network namespace of `host`, with an idle process that keeps the namespace alive."""
        command = ["unshare", "--net", *_TIED, "sh", "-c", "echo && exec sleep infinity"]
        holder = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
        # Exit callbacks run in reverse order: the process is killed, then its pipes are closed and it is reaped.
        self._stack.enter_context(holder)
        self._stack.callback(holder.kill)

        assert holder.stdout is not None
        assert holder.stderr is not None
        if not holder.stdout.readline():
            raise subprocess.CalledProcessError(holder.wait(), "unshare", stderr=holder.stderr.read().decode())
        self._holders[host] = holder.pid


@functools.cache
def why_not() -> str:
    """The reason why this machine cannot create virtual hosts (network namespaces on a bridge). Empty if it can."""
    if os.geteuid():
        return "needs root"
    missing = [command for command in ("ip", "nsenter", "setpriv", "tcpdump") if shutil.which(command) is None]
    if missing:
        return f"needs {' and '.join(missing)}"
    try:
        with Cables([2]):
            return ""
    except subprocess.CalledProcessError as error:
        return f"not permitted here: {error.cmd} said {error.stderr.strip()!r}"
