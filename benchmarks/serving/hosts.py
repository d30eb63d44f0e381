"""Where each engine and its cache run: on loopback, or in a network namespace with a link of limited bandwidth.

The namespaces hang on a bridge in the benchmark's own namespace (`processes.isolate`), so no packet leaves the machine.
Each ends with the process that holds it.
"""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

from benchmarks.serving.processes import HOST, ISOLATED, Processes, RunError

BRIDGE, SUBNET = "serving", "10.79.50"
MTU_BYTES = 65_000
"""Large packets: a real NIC segments them itself, and here that would take the engines' CPU."""
BURST_BYTES = 2 * 65_536
QUEUE_MS = 20


class Hosts:
    """All on loopback."""

    hub = HOST
    """The address of the client, of routers and of a rival's central service."""

    def address(self, node: int) -> str:
        """The address of a host."""
        return HOST

    def enter(self, node: int) -> list[object]:
        """The start of a command that runs on a host."""
        return []

    def scale_links(self, times: float) -> None:
        """Give all links so many times their first bandwidth."""

    def close(self) -> None:
        """Remove the hosts."""


class LinkedHosts(Hosts):
    """`count` hosts, whose links carry `bits_per_s` in each direction. Raises `RunError`."""

    hub = f"{SUBNET}.1"

    def __init__(self, count: int, bits_per_s: float, logs: Path) -> None:
        if not os.environ.get(ISOLATED):
            raise RunError("--pace needs network namespaces for its links: run it as root, or allow user namespaces")
        self._holders, self._bits_per_s = Processes(logs), bits_per_s
        try:
            _run(f"ip link add name {BRIDGE} mtu {MTU_BYTES} up type bridge")
            _run(f"ip address add {self.hub}/24 dev {BRIDGE}")
            for node in range(count):
                self._add(node)
            self.scale_links(1)
        except BaseException:
            self.close()
            raise

    def address(self, node: int) -> str:
        return f"{SUBNET}.{10 + node}"

    def enter(self, node: int) -> list[object]:
        return ["nsenter", f"--net={self._namespace(node)}"]

    def scale_links(self, times: float) -> None:
        limit = f"root tbf rate {times * self._bits_per_s:.0f}bit burst {BURST_BYTES} latency {QUEUE_MS}ms"
        for node, name in enumerate(self._holders.running):
            _run(f"tc qdisc replace dev {name} {limit}")
            _run(f"nsenter --net={self._namespace(node)} tc qdisc replace dev eth0 {limit}")

    def close(self) -> None:
        self._holders.stop(*self._holders.running)

    def _namespace(self, node: int) -> str:
        return f"/proc/{self._holders.running[f'host{node}'].pid}/ns/net"

    def _add(self, node: int) -> None:
        name, ours = f"host{node}", os.readlink("/proc/self/ns/net")
        self._holders.start(name, ["unshare", "--net", "sleep", "infinity"])
        self._holders.wait_until(lambda: os.readlink(self._namespace(node)) != ours, "a host has its namespace")
        peer = f"peer name eth0 mtu {MTU_BYTES} netns {self._holders.running[name].pid}"
        _run(f"ip link add name {name} mtu {MTU_BYTES} master {BRIDGE} up type veth {peer}")
        for command in (
            "ip link set dev lo up",
            f"ip address add {self.address(node)}/24 dev eth0",
            "ip link set dev eth0 up",
        ):
            _run(f"nsenter --net={self._namespace(node)} {command}")


def _run(command: str) -> None:
    try:
        subprocess.run(command.split(), check=True, capture_output=True, text=True)
    except (FileNotFoundError, subprocess.CalledProcessError) as error:
        why = getattr(error, "stderr", None) or error
        raise RunError(f"--pace needs iproute2, and a kernel with veth and tbf: `{command}` failed: {why}") from None
