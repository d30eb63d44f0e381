"""Finds the engines of a cluster, and connects to their agents."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple
from urllib.parse import urlsplit

import msgspec

from kvmesh.base.errors import KVMeshError
from kvmesh.client.cluster import ClusterClient
from kvmesh.client.controller_client import WrongKeyError
from kvmesh.config.settings import is_loopback
from kvmesh.keys.descriptions import namespace_from_json
from kvmesh.keys.namespace import Namespace
from kvmesh.keys.namespace_set import NamespaceSet
from kvmesh.node.host import TIMES, host_facts
from kvmesh.node.scoring.node_load import EngineStatus, NodeLoad
from kvmesh.protocol.engine_report import REFUSAL, LoadTerms
from kvmesh.protocol.queries.base import Query
from kvmesh.protocol.queries.views import LoadQuery

if TYPE_CHECKING:
    from kvmesh.protocol.responses.nodes import MemberRow


@dataclass(frozen=True, eq=False)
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
    has_neighbours: bool = False
    """Its node has engines at other URLs, too."""

    @property
    def shards(self) -> int:
        """Its tensor-parallel size, unless ranks hold the same heads."""
        return self.spaces.shards

    def __str__(self) -> str:
        rank = "" if self.rank is None else f" rank {self.rank}"
        return f"{self.url}{rank} on {self.node}"


class Census(NamedTuple):
    """The engines of a cluster."""

    replicas: list[Replica]
    """Those that can be tried."""
    untried: list[str]
    """A sentence for each one that should be running, and cannot be tried."""
    left_out: list[str]
    """A sentence for each one that is down, or takes no requests by design."""


class Agents:
    """The live agents of a cluster. Thread-safe.

    `open_entry` opens a client of the node that the user has named, and `connect` one of the node at a mesh address.
    """

    def __init__(self, open_entry: Callable[[], ClusterClient], connect: Callable[[str], ClusterClient]) -> None:
        self._open_entry = open_entry
        self._connect = connect
        self._boot_id = host_facts().boot_id

        with open_entry() as entry:
            view = entry.nodes()
        self._entry_name = view["nodes"][0]["name"]

        agents = [node for node in view["nodes"] if node["role"] == "agent"]
        # A suspected agent is usually only busy. If it does not respond, the census says so.
        self._members = {agent["name"]: agent for agent in agents if agent["state"] in ("alive", "suspect")}
        self._failed = sorted(agent["name"] for agent in agents if agent["state"] == "failed")

    def client(self, node: str) -> ClusterClient:
        """A new client of this agent, for a `with` block in one thread."""
        if node == self._entry_name:
            return self._open_entry()
        return self._connect(self._members[node]["address"])

    def meta(self, node: str) -> Mapping[str, str]:
        """What this agent advertises."""
        return self._members[node]["meta"]

    def census(self) -> Census:
        """Ask all agents for their engines. Raises `WrongKeyError`."""
        census = Census([], [], [f"the agent of {name} has failed" for name in self._failed])
        for name, member in sorted(self._members.items()):
            try:
                with self.client(name) as client:
                    load = msgspec.json.decode(msgspec.json.encode(ask(client, LoadQuery())), type=NodeLoad)
                for status in dict.fromkeys(load.statuses):
                    self._count(census, member, load, status)
            except WrongKeyError:
                raise
            except (KVMeshError, msgspec.ValidationError) as error:
                census.untried.append(f"the engines of {name} are unknown: {error}")
        return census

    def _count(self, census: Census, member: MemberRow, load: NodeLoad, status: EngineStatus) -> None:
        engine = f"{status.url or status.model} on {member['name']}"
        report = load.of(status.url).newest_report
        if status.state in ("down", "leaving"):
            census.left_out.append(f"{engine} is {status.state}")
        elif report.is_headless:
            census.left_out.append(f"{engine} is a headless data-parallel rank")
        elif any(notice.is_expected for notice in report.notices):
            census.left_out.append(f"{engine} has no KV cache to share")
        elif obstacle := self._obstacle(member, load, status):
            census.untried.append(f"{engine} {obstacle}")
        else:
            census.replicas.extend(_ranks(member, load, status))

    def _obstacle(self, member: MemberRow, load: NodeLoad, status: EngineStatus) -> str:
        """Why an engine that should be running cannot be tried; empty if it can."""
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


def ask(client: ClusterClient, query: Query) -> dict[str, Any]:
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
            has_neighbours=any(other.url != status.url for other in load.statuses),
        )
