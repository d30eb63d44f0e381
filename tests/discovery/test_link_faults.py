"""A peer counts as unreached only while its calls keep failing."""

from types import SimpleNamespace

from kvmesh.discovery.link_faults import LinkFaults
from kvmesh.discovery.membership import MemberState

PEERS = [SimpleNamespace(name="b", address="b:7950", state=MemberState.ALIVE)]


def test_one_lost_call_is_no_fault_and_one_response_ends_it():
    faults = LinkFaults()
    faults.failed("b:7950", 0.0)
    assert faults.unreached(PEERS, 10.0) == []

    faults.failed("b:7950", 10.0)
    assert faults.unreached(PEERS, 10.0) == ["b"]
    assert faults.unreached(PEERS, 100.0) == [], "nothing has called it since"

    faults.answered("b:7950")
    assert faults.unreached(PEERS, 11.0) == []
