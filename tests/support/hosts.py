"""Runs each kvmesh agent process on its own virtual host, with the same ports but a different IP address. The hosts
come from `Network` (tests/support/namespaces.py) or `Cables` (tests/hosts/cables.py).

with Network() as network, HostCluster(tmp_path, network) as cluster:
    a = cluster.start("a", 2)
    b = cluster.start("b", 3, join=[cluster.seed(2)])
    network.cut([2], [3])
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Protocol

from tests.support.cluster import Cluster, Process, kvmesh

GOSSIP_PORT = 7951
MESH_PORT = 7950


class Hosts(Protocol):
    """A network of numbered hosts on which processes can run."""

    def address(self, host: int) -> str: ...
    def prefix(self, host: int) -> list[str]: ...


class HostCluster[NetworkT: Hosts](Cluster):
    """A `Cluster` whose agents run on separate hosts. An agent keeps its state folder if restarted on another host."""

    def __init__(self, folder: Path, network: NetworkT) -> None:
        super().__init__(folder)
        self.network = network

    def seed(self, host: int) -> str:
        """The gossip address of `host`, whether or not an agent runs there."""
        return f"{self.network.address(host)}:{GOSSIP_PORT}"

    def socket(self, name: str) -> Path:
        """The unix socket of the agent `name`, whether or not it has started."""
        return self._sockets / f"{name}.sock"

    def start(
        self,
        name: str,
        host: int,
        *,
        join: Iterable[str] = (),
        flags: Sequence[str] = (),
        environment: Mapping[str, str] | None = None,
    ) -> Process:
        """Start an agent and wait until it listens. It may not have joined the cluster yet."""
        options = {
            "--name": name,
            "--bind": self.network.address(host),
            "--gossip-port": str(GOSSIP_PORT),
            "--mesh-port": str(MESH_PORT),
            "--memory": "16MiB",
            "--socket": str(self.socket(name)),
            "--state-dir": str(self.folder / f"{name}.state"),
        }
        pairs = [part for pair in options.items() for part in pair]
        joins = [part for address in join for part in ("--join", address)]

        command = [*self.network.prefix(host), *kvmesh("agent", "--json", *pairs, *joins, *flags)]
        process = Process(name, command, self.folder, environment or {})
        self.processes.append(process)
        process.wait_ready()
        return process
