"""A private loopback network with real sockets and a real packet filter. The machine's own network is not affected.

    with Network() as network:
        a = subprocess.Popen([*network.prefix(2), ...])    # listens on network.address(2), 127.0.0.2
        network.cut([2, 3], [4, 5])                        # neither UDP nor TCP passes, either way
        network.cut_one_way([2], [3])                      # drops packets from host 2 to host 3 only
        network.heal()

Host N has the address 127.0.0.N. Packets are dropped on input, so the sender gets no error, as on a real network. An
outgoing TCP connection would come from 127.0.0.1 whatever address its process listens on. So each host's processes run
under their own group id, which source NAT maps to the host's address. Replies are matched by connection tracking.

Needs root, iproute2 and nftables, and a kernel that permits it: `why_not()` says what is missing.
"""

from __future__ import annotations

import functools
import itertools
import json
import os
import shutil
import subprocess
from collections.abc import Iterable
from pathlib import Path
from types import TracebackType

HOSTS_MAX = 30
_GROUP_FIRST = 72_000
"""The processes of virtual host N run under this group id plus N, by which nftables identifies their packets. The value
is well above the machine's own group ids."""
_PREFIX = "kvmesh"
_NAMESPACES = Path("/run/netns")
_FILES = Path("/etc/netns")
_numbers = itertools.count()


class Network:
    """A network namespace whose only interface is loopback. Meant for one thread. Use it as a context manager."""

    def __init__(self) -> None:
        _remove_orphans()
        self.name = f"{_PREFIX}-{os.getpid()}-{next(_numbers)}"

    def __enter__(self) -> Network:
        try:
            run_tool("ip", "netns", "add", self.name)
            self._inside("ip", "link", "set", "lo", "up")
            self._filter(_table())
        except BaseException:
            _remove(self.name)
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        _remove(self.name)

    @staticmethod
    def address(host: int) -> str:
        """The IP address of `host`."""
        assert 2 <= host < 2 + HOSTS_MAX
        return f"127.0.0.{host}"

    def prefix(self, host: int) -> list[str]:
        """The command prefix that runs a command on `host`. It execs the command, so the pid stays the same."""
        return [*self._enter(), "setpriv", f"--regid={_GROUP_FIRST + host}", "--clear-groups", "--"]

    def name_hosts(self, names: Iterable[tuple[str, int]]) -> None:
        """Write this network namespace's /etc/hosts from (name, host number) pairs. It applies to processes that start
        later. A name may map to several hosts."""
        folder = _FILES / self.name
        folder.mkdir(parents=True, exist_ok=True)
        lines = ["127.0.0.1 localhost", *(f"{self.address(host)} {name}" for name, host in names)]
        (folder / "hosts").write_text("\n".join(lines) + "\n")

    def cut(self, some: Iterable[int], others: Iterable[int]) -> None:
        """Drop all packets between two groups of hosts."""
        some, others = list(some), list(others)
        self.cut_one_way(some, others)
        self.cut_one_way(others, some)

    def cut_one_way(self, senders: Iterable[int], receivers: Iterable[int]) -> None:
        """Drop all packets from `senders` to `receivers`, including replies."""
        sources = "{ " + ", ".join(map(self.address, senders)) + " }"
        targets = "{ " + ", ".join(map(self.address, receivers)) + " }"
        self._filter(
            f"add rule ip kvmesh filtered ip saddr {sources} ip daddr {targets} counter drop\n"
            f"add rule ip kvmesh filtered ct direction reply ct reply ip saddr {sources} "
            f"ct reply ip daddr {targets} counter drop\n"
        )

    def heal(self) -> None:
        """End all network partitions by removing the rules that drop packets."""
        self._filter("flush chain ip kvmesh filtered\n")

    def count_packets_to(self, host: int) -> None:
        """Start counting the packets sent to `host`, whether or not a process listens there."""
        self._filter(
            f"add counter ip kvmesh to_{host}\n"
            f"add rule ip kvmesh counted ip daddr {self.address(host)} counter name to_{host}\n"
        )

    def packets_to(self, host: int) -> int:
        """The number of packets sent to `host` since `count_packets_to`."""
        command = [*self._enter(), "nft", "--json", "list", "counter", "ip", "kvmesh", f"to_{host}"]
        listed = json.loads(run_tool(*command))["nftables"]
        return int(next(entry["counter"]["packets"] for entry in listed if "counter" in entry))

    def _enter(self) -> list[str]:
        return ["ip", "netns", "exec", self.name]

    def _inside(self, *command: str) -> None:
        run_tool(*self._enter(), *command)

    def _filter(self, commands: str) -> None:
        run_tool(*self._enter(), "nft", "-f", "-", text=commands)


def _table() -> str:
    """The initial nftables ruleset. It drops nothing, and uses source NAT to give each virtual host's outgoing TCP
    connections that host's address."""
    sources = ", ".join(f"{_GROUP_FIRST + host} : {Network.address(host)}" for host in range(2, 2 + HOSTS_MAX))
    return f"""
        table ip kvmesh {{
            chain filtered {{
                type filter hook input priority filter; policy accept;
            }}
            chain counted {{
                type filter hook input priority filter - 1; policy accept;
            }}
            chain sources {{
                type nat hook postrouting priority srcnat; policy accept;
                ip protocol tcp ip saddr 127.0.0.1 snat to meta skgid map {{ {sources} }}
            }}
        }}
    """


@functools.cache
def why_not() -> str:
    """The reason why this machine cannot create a network namespace with nftables rules. Empty if it can."""
    if os.geteuid():
        return "needs root"
    missing = [command for command in ("ip", "nft", "setpriv") if shutil.which(command) is None]
    if missing:
        return f"needs {' and '.join(missing)}"
    try:
        with Network() as network:
            network.cut([2], [3])
    except subprocess.CalledProcessError as error:
        return f"not permitted here: {error.cmd} said {error.stderr.strip()!r}"
    return ""


def run_tool(*command: str, text: str | None = None) -> str:
    """Run a command with `text` as its stdin, and return its stdout. Raises `CalledProcessError` if it fails."""
    return subprocess.run(command, input=text, check=True, capture_output=True, text=True, timeout=20).stdout


def _remove(name: str) -> None:
    path = _NAMESPACES / name
    try:
        if path.exists():
            run_tool("ip", "netns", "delete", name)
    except subprocess.CalledProcessError:
        if path.exists():  # ignore the error if another pytest worker deleted the namespace first
            raise
    shutil.rmtree(_FILES / name, ignore_errors=True)


def _remove_orphans() -> None:
    """Remove the namespaces and hosts files that killed test runs left behind."""
    for folder in (_NAMESPACES, _FILES):
        for path in folder.glob(f"{_PREFIX}-*-*"):
            if not Path("/proc", path.name.split("-")[1]).exists():
                _remove(path.name)
