"""The public API of `kvmesh.discovery`. Changing this list of names affects every user of the package."""

from __future__ import annotations

import kvmesh.discovery


def test_discovery_exports_match_the_expected_list_and_have_docstrings() -> None:
    assert kvmesh.discovery.__all__ == [
        "CALL_PREFIX", "HEAD_BYTES", "TIERS", "ClusterMap", "Conflict", "Discovery", "DiscoveryStats",
        "FollowerCounters", "Gossip", "GossipMembership", "GossipStats", "Head", "Identity", "Journal", "MapSummary",
        "Member", "MemberState", "Membership",
        "NamespaceSummary", "NodeSummary", "PingCounters", "Record", "Run", "StaticMembership", "Totals", "node_id",
    ]  # fmt: skip
    for name in kvmesh.discovery.__all__:
        assert getattr(kvmesh.discovery, name).__doc__ or name.isupper()
