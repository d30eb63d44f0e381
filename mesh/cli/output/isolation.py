"""The warning that the queried node is cut off from its cluster, so that its answers cover only itself."""

from __future__ import annotations

from typing import TYPE_CHECKING

from kvmesh.cli.output.printing import print_note, printable

if TYPE_CHECKING:
    from kvmesh.client.cluster import ClusterClient

ISOLATION_CAUSES = ("join_refused", "not_joined", "partial_view")
"""The problems that make an answer incomplete. Every command reports them on stderr."""


def warn_if_isolated(client: ClusterClient) -> bool:
    """Whether the node is cut off. If so, say why on stderr."""
    reason = client.nodes()["view_gap"]
    if reason:
        print_note(printable(reason))
    return bool(reason)
