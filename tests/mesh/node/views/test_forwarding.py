"""A node that has taken over the address of a failed member does not forward that member's queries to itself."""

from dataclasses import replace

from kvmesh.agent.fetch import directory
from kvmesh.protocol.blobs import pack_keys
from kvmesh.protocol.queries.views import LocateQuery
from kvmesh.transport.memory import MemoryTransport
from tests.mesh.agent.tiers.support import chain


def test_node_never_forwards_a_query_to_its_own_address(agents, monkeypatch):
    discovery = agents.start("a").node.discovery
    [own] = agents.do(discovery.members)
    former, served, answer = replace(own, name="former", role="controller", state="suspect"), [], MemoryTransport.answer
    monkeypatch.setattr(discovery, "members", lambda: [own, former])
    monkeypatch.setattr(discovery, "member", lambda _: former)
    monkeypatch.setattr(discovery, "reach", lambda _: (former.address, None))
    monkeypatch.setattr(directory.Directory, "is_short", True)
    monkeypatch.setattr(MemoryTransport, "answer", lambda *call: served.append(call) or answer(*call))
    document = agents.mesh("a")._ask(LocateQuery(pack_keys(chain(0))))
    assert len(served) == 0
    assert document["holders"] == []
