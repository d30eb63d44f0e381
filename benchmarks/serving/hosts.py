"""Simulated hosts for the engines and their caches: loopback, or network namespaces with links of limited bandwidth.

The namespaces share a bridge in the benchmark's own namespace (`processes.isolate`), so no packet leaves the machine. A
sleeping process keeps each namespace alive. Link bandwidth is scaled down with the KV cache, but HTTP requests keep
their real size. So each host has a second, unlimited link to the client and the routers (`Hosts.hub`).
"""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import psutil  # type: ignore[import-untyped]

from benchmarks.serving.processes import HOST, ISOLATED, Processes, RunError

BRIDGE = "serving"
SUBNET = "10.79.50"
MTU_BYTES = 65_000
"""A large MTU imitates a NIC's segmentation offload. Small packets would take CPU time from the engines."""
SLOW_MTU_BYTES = 9000
SLOW_LINK_BITS_PER_S = 500e6
"""Links below this bandwidth use `SLOW_MTU_BYTES`, since their queues would hold only a few packets of `MTU_BYTES`."""
BURST_BYTES_MIN = 65_536
QUEUE_MS = 20


class Hosts:
    """Hosts that all use loopback, without a bandwidth limit."""

    hub = HOST
    """The IP address of the benchmark client, the routers, and central services such as Mooncake's master."""

    def address(self, node: int) -> str:
        """The IP address of host number `node`."""
        return HOST

    def enter(self, node: int) -> list[object]:
        """The command prefix that runs a program on a host."""
        return []

    def limit_links(self, bits_per_s: float) -> None:
        """Set the bandwidth of the links between hosts, in each direction."""

    def received_bytes(self, node: int) -> int:
        """The bytes that a host has received from the other hosts; 0 on loopback."""
        return 0

    def close(self) -> None:
        """Delete the hosts' network namespaces, if there are any."""


class LinkedHosts(Hosts):
    """`count` hosts in network namespaces, with links of limited bandwidth. Raises `RunError` if the setup fails."""

    hub = f"{SUBNET}.1"

    def __init__(self, count: int, logs: Path) -> None:
        if not os.environ.get(ISOLATED):
            raise RunError("--pace needs network namespaces for its links: run it as root, or allow user namespaces")

        self._holders = Processes(logs)
        try:
            _run(f"ip link add name {BRIDGE} mtu {MTU_BYTES} up type bridge")
            _run(f"ip address add {self.hub}/24 dev {BRIDGE}")
            for node in range(count):
                self._add(node)
            self.limit_links(SLOW_LINK_BITS_PER_S)  # fail early if the kernel lacks tc's token bucket filter
        except BaseException:
            self.close()
            raise

    def address(self, node: int) -> str:
        return f"{SUBNET}.{10 + node}"

    def enter(self, node: int) -> list[object]:
        return ["nsenter", f"--net={self._namespace(node)}"]

    def limit_links(self, bits_per_s: float) -> None:
        mtu_bytes = SLOW_MTU_BYTES if bits_per_s < SLOW_LINK_BITS_PER_S else MTU_BYTES
        burst_bytes = max(2 * mtu_bytes + 1024, BURST_BYTES_MIN)
        limit = f"root tbf rate {bits_per_s:.0f}bit burst {burst_bytes} latency {QUEUE_MS}ms"

        for node, name in enumerate(self._holders.running):
            _run(f"tc qdisc replace dev {name} {limit}")
            self._run_on(node, f"ip link set dev eth0 mtu {mtu_bytes}", f"tc qdisc replace dev eth0 {limit}")

    def received_bytes(self, node: int) -> int:
        return int(psutil.net_io_counters(pernic=True)[f"host{node}"].bytes_sent)  # the bridge's end of its link

    def close(self) -> None:
        self._holders.stop(*self._holders.running)

    def _namespace(self, node: int) -> str:
        return f"/proc/{self._holders.running[f'host{node}'].pid}/ns/net"

    def _add(self, node: int) -> None:
        name = f"host{node}"
        ours = os.readlink("/proc/self/ns/net")
        self._holders.start(name, ["unshare", "--net", "sleep", "infinity"])
        self._holders.wait_until(lambda: os.readlink(self._namespace(node)) != ours, "a host has its namespace")
        pid = self._holders.running[name].pid
        address = self.address(node)

        peer = f"peer name eth0 mtu {MTU_BYTES} netns {pid}"
        _run(f"ip link add name {name} mtu {MTU_BYTES} master {BRIDGE} up type veth {peer}")
        self._run_on(node, "ip link set dev lo up", f"ip address add {address}/24 dev eth0", "ip link set dev eth0 up")

        _run(f"ip link add name hub{node} mtu {MTU_BYTES} up type veth peer name eth1 mtu {MTU_BYTES} netns {pid}")
        _run(f"ip route add {address}/32 dev hub{node} src {self.hub}")
        self._run_on(node, "ip link set dev eth1 up", f"ip route add {self.hub}/32 dev eth1 src {address}")

    def _run_on(self, node: int, *commands: str) -> None:
        for command in commands:
            _run(f"nsenter --net={self._namespace(node)} {command}")


def _run(command: str) -> None:
    try:
        subprocess.run(command.split(), check=True, capture_output=True, text=True)
    except (FileNotFoundError, subprocess.CalledProcessError) as error:
        why = getattr(error, "stderr", None) or error
        raise RunError(f"--pace needs iproute2, and a kernel with veth and tbf: `{command}` failed: {why}") from None
