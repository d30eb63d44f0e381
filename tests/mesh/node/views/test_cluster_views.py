"""The query handler: responses to cluster status and cluster key queries, and how those queries are dispatched."""

from __future__ import annotations

import asyncio
import json
import time
from pathlib import Path
from typing import Any

import pytest

from kvmesh.base.errors import CallerError, ProtocolError
from kvmesh.discovery.gossip.keys import KeysResult, NodeKeys
from kvmesh.discovery.head import Head, node_id
from kvmesh.discovery.membership import Conflict, Member, MemberState
from kvmesh.discovery.messages import Identity
from kvmesh.node.views.cluster_views import ClusterViews
from kvmesh.node.views.node_commands import NodeCommands
from kvmesh.protocol.queries import calls
from kvmesh.protocol.queries.table import Access, QueryTable
from kvmesh.protocol.queries.views import KeysQuery
from tests.support.agents import LocalAgents
from tests.support.virtual_time import VirtualClock

KEY = b"n" * 32
EPOCH = 1_795_516_800_123
RESULT = KeysResult("install", "f1", (NodeKeys("a", "ok", "", ("f0", "f1")), NodeKeys("b", "silent", "no answer")))
DOCUMENT = {
    "operation": "install",
    "fingerprint": "f1",
    "done": False,
    "error": None,
    "keys": [
        {"fingerprint": "f0", "nodes": 1, "primary_nodes": 1},
        {"fingerprint": "f1", "nodes": 1, "primary_nodes": 0},
    ],
    "nodes": [
        {"name": "a", "status": "ok", "error": None, "fingerprints": ["f0", "f1"]},
        {"name": "b", "status": "silent", "error": "no answer", "fingerprints": []},
    ],
}


def head(name: str) -> Head:
    return Head(node_id(name), EPOCH, 7, 3, 1)


class FakeDiscovery:
    """The part of discovery that the views and commands use."""

    identity = Identity("a", "agent", EPOCH, "127.0.0.1:1")
    join_refusal = ""
    view_gap = None
    is_joining = False

    def __init__(self, *members: Member) -> None:
        self._members = members
        self.asked: list[Any] = []

    @property
    def map(self) -> Any:
        return self

    def summary(self, _) -> Any:
        self.nodes: list[Any] = []
        return self

    def conflicts(self) -> list[Conflict]:
        return [Conflict("b", "127.0.0.1:2", "127.0.0.1:3")]

    def members(self) -> Any:
        return self._members

    async def keys(self, operation: str, key: bytes) -> KeysResult:
        self.asked.append((operation, key))
        return RESULT


async def no_call(address: str, request: bytes, *, timeout_s: float) -> bytes:
    raise AssertionError("these queries need no other node")


def views(discovery: FakeDiscovery) -> ClusterViews:
    return ClusterViews(discovery, no_call, None)


def answer_of(discovery: FakeDiscovery, body: bytes):
    table = QueryTable("controller")
    NodeCommands(table, discovery, no_call).add_queries(table)
    return table.answer(body, Access.MEMBER)


def member(name: str, **fields: Any) -> Member:
    known: dict[str, Any] = {
        "role": "agent", "state": MemberState.ALIVE, "address": "127.0.0.1:1", "epoch": EPOCH, "protocol_version": 1,
        "last_seen": time.monotonic() - 5, "rtt_s": 0.001, "head": head(name), "meta": {}, **fields,
    }  # fmt: skip
    return Member(name, **known)


def nodes(*members: Member) -> dict[str, dict[str, Any]]:
    found = views(FakeDiscovery(*members)).nodes()["nodes"]
    return {node["name"]: node for node in found}


def test_nodes_lists_gossip_details_of_a_member():
    gossip = {"gossip_address": "127.0.0.1:7951", "incarnation": 3, "public_key": bytes(range(32))}
    with VirtualClock() as clock, clock.stopped():
        node = nodes(member("b", head_at=time.monotonic() - 2, **gossip))["b"]
    assert node["head_age_s"] == pytest.approx(2)
    assert (node["gossip_address"], node["incarnation"]) == ("127.0.0.1:7951", 3)
    assert node["public_key"] == "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8"
    assert (node["epoch"], node["seq"]) == (EPOCH, 7)


def test_journal_head_age_of_a_static_member_is_the_time_since_its_last_ping():
    with VirtualClock() as clock, clock.stopped():
        node = nodes(member("b"))["b"]
    assert node["head_age_s"] == pytest.approx(5)
    assert (node["gossip_address"], node["incarnation"], node["public_key"]) == (None, 0, None)


def test_journal_head_age_is_zero_for_the_local_node_and_none_for_a_controller():
    found = nodes(member("a"), member("c", role="controller", head=None, head_at=1.0))
    assert (found["a"]["head_age_s"], found["a"]["rtt_s"]) == (0.0, None)
    assert (found["c"]["head_age_s"], found["c"]["seq"]) == (None, 0)


def test_nodes_reports_name_conflicts():
    conflicts = views(FakeDiscovery()).nodes()["conflicts"]
    assert conflicts == [{"name": "b", "address": "127.0.0.1:2", "other_address": "127.0.0.1:3"}]


def test_serf_agent_is_listed_without_kvmesh_fields():
    serf = member("s", role="serf", epoch=0, head=None, rtt_s=None, meta={"dc": "x"}, address="10.0.0.1:7946")
    node = nodes(serf)["s"]
    assert (node["role"], node["address"], node["epoch"], node["up_s"]) == ("serf", "10.0.0.1:7946", 0, None)
    assert (node["head_age_s"], node["chunks"], node["meta"]) == (None, 0, {"dc": "x"})


def test_cluster_key_query_is_answered_asynchronously():
    discovery = FakeDiscovery()
    answer = answer_of(discovery, calls.encode(KeysQuery("install", KEY)))
    assert callable(answer)
    assert discovery.asked == []
    assert json.loads(asyncio.run(answer())) == DOCUMENT
    assert discovery.asked == [("install", KEY)]


@pytest.mark.parametrize("question", [["keys", "burn", KEY], ["keys", "use", b"k" * 33], ["keys"], ["keys", "use", 1]])
def test_malformed_cluster_key_query_is_rejected(question: list[Any]):
    import msgspec

    with pytest.raises(ProtocolError):
        answer_of(FakeDiscovery(), msgspec.msgpack.encode(question))


def test_cluster_key_query_does_not_block_other_requests(tmp_path: Path):
    with LocalAgents(tmp_path) as agents:
        agent = agents.start("a")
        mesh = agents.mesh("a")
        seen: list[Any] = []

        async def keys(operation: str, key: bytes) -> KeysResult:
            if operation == "remove":
                raise CallerError("not this one")
            seen.append((operation, key, await asyncio.to_thread(lambda: len(mesh.nodes()["nodes"]))))
            return RESULT

        agent.node.discovery.keys = keys  # type: ignore[method-assign]
        assert mesh.keys("install", KEY) == DOCUMENT
        assert seen == [("install", KEY, 1)]
        with pytest.raises(CallerError, match="not this one"):
            mesh.keys("remove", KEY)
