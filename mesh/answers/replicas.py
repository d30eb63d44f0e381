"""Finds the engines of a cluster, and connects to their agents. It sends no query that a released agent lacks."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

import msgspec

from kvmesh.client.cluster import ClusterClient
from kvmesh.client.controller_client import WrongKeyError
from kvmesh.keys.descriptions import namespace_from_json
from kvmesh.keys.namespace import Namespace
from kvmesh.keys.namespace_set import NamespaceSet
from kvmesh.node.host import TIMES, host_facts
from kvmesh.protocol import queries
from kvmesh.protocol.engine_report import REFUSAL, LoadTerms
from kvmesh.routing.node_load import EngineStatus, NodeLoad
from kvmesh.settings import is_loopback
from kvmesh.transport.errors import KVMeshError

if TYPE_CHECKING:
    from kvmesh.protocol.responses.nodes import MemberRow


@dataclass(frozen=True)
class Replica:
    """An engine, or one of its data-parallel ranks."""

    node: str
    url: str
    model: str
    space: Namespace
    spaces: NamespaceSet
    terms: LoadTerms
    gpu: str = ""
    """The type of its host's GPUs; empty if it has none, or if its agent does not see them."""
    rank: int | None = None
    """Its data-parallel rank, if its URL has several."""

    @property
    def shards(self) -> int:
        """Its tensor-parallel size, unless ranks hold the same heads."""
        return max(space.shard[1] for space in self.spaces.kinds())

    def __str__(self) -> str:
        rank = "" if self.rank is None else f" rank {self.rank}"
        return f"{self.url}{rank} on {self.node}"


class Agents:
    """The live agents of a cluster. `connect` opens a client of the node at a mesh address."""

    def __init__(self, entry: ClusterClient, connect: Callable[[str], ClusterClient]) -> None:
        self._entry = entry
        self._connect = connect
        self._boot_id = host_facts().boot_id

        view = entry.nodes()
        self._entry_name = view["nodes"][0]["name"]
        self._members = {
            node["name"]: node for node in view["nodes"] if node["role"] == "agent" and node["state"] == "alive"
        }

    def client(self, node: str) -> contextlib.AbstractContextManager[ClusterClient]:
        """A client of this agent, for a `with` block."""
        if node == self._entry_name:
            return contextlib.nullcontext(self._entry)
        return self._connect(self._members[node]["address"])

    def replicas(self) -> tuple[list[Replica], list[str]]:
        """The running engines, and a sentence for each one that cannot be tried. Raises `WrongKeyError`."""
        replicas: list[Replica] = []
        obstacles: list[str] = []
        for name, member in self._members.items():
            try:
                with self.client(name) as client:
                    load = msgspec.json.decode(msgspec.json.encode(ask(client, queries.LoadQuery())), type=NodeLoad)
                for status in dict.fromkeys(load.statuses):
                    if obstacle := self._obstacle(member, load, status):
                        obstacles.append(f"{status.url or status.model} on {name} {obstacle}")
                    elif status.state == "up":
                        replicas += _ranks(member, load, status)
            except WrongKeyError:
                raise
            except (KVMeshError, msgspec.ValidationError) as error:
                obstacles.append(f"the engines of {name} are unknown: {error}")
        return replicas, obstacles

    def _obstacle(self, member: MemberRow, load: NodeLoad, status: EngineStatus) -> str:
        """Why an engine that should be running cannot be tried; empty if it can, or if another one stands for it."""
        if status.state in ("down", "leaving") or load.of(status.url).newest_report.is_headless:
            return ""
        if status.state == "starting":
            return "is starting: wait until kvmesh nodes lists it as up"
        if status.state != "up":
            return f"is {status.state}: run kvmesh doctor there"
        if not status.url:
            return "has no known URL: pass it to that agent's --engine"
        if is_loopback(urlsplit(status.url).hostname or "") and member["meta"].get("boot") != self._boot_id:
            return "is a loopback URL of another host: give that agent's --engine an address that this host can reach"
        if load.of(status.url).report.has_notice(REFUSAL):
            return "shares nothing: kvmesh doctor says why"
        if status.model not in load.of(status.url).serves:
            return "shares nothing yet: wait until it has read its weights, and see its log"
        return ""


def ask(client: ClusterClient, query: queries.ClusterQuery) -> dict[str, Any]:
    """Send a query for which clients have no method."""
    return client._ask(query)  # noqa: SLF001 - no public API


def _ranks(member: MemberRow, load: NodeLoad, status: EngineStatus) -> Iterator[Replica]:
    gpu = re.sub(rf"\d+{TIMES}", "", member["meta"].get("gpus", ""))
    ranks = load.ranks_at(status.url)
    for rank in ranks:
        engine = load.of(status.url, rank)
        report = engine.newest_report
        if report.is_headless:
            continue

        space = namespace_from_json(engine.serves[status.model].encode())
        yield Replica(
            node=member["name"],
            url=status.url,
            model=status.model,
            space=space,
            spaces=NamespaceSet.among(load.sets, space),
            terms=report.load_terms or LoadTerms(),
            gpu=gpu,
            rank=rank if ranks != [0] or report.server_id else None,
        )
