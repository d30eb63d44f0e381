"""The warning that the queried node is cut off from its cluster, so that its answers cover only itself."""

from __future__ import annotations

from typing import TYPE_CHECKING

from kvmesh.cli.output import print_note, printable
from kvmesh.protocol.responses.nodes import NodesResponse

if TYPE_CHECKING:
    from kvmesh.client.cluster import ClusterClient

ISOLATION_CAUSES = ("join_refused", "not_joined", "partial_view")
"""The problems that make an answer incomplete. Every command reports them on stderr."""


def isolation(view: NodesResponse) -> str:
    """Why the node is cut off; empty if it is not. `view`: its response to the *nodes* query."""
    if "view_gap" in view:
        return view["view_gap"]

    # Nodes of release 0.3 and earlier do not report "view_gap", so derive it from the rest of their response.
    if refusal := view.get("join_refusal"):
        return refusal
    if view.get("joining"):
        return "this node has not reached a peer at --join: its log says why"
    if {node["state"] for node in view["nodes"][1:]} - {"left"} == {"failed"}:
        return "this node has lost all of its peers: check them, and its network"
    return ""


def warn_if_isolated(client: ClusterClient) -> bool:
    """Whether the node is cut off. If so, say why on stderr."""
    reason = isolation(client.nodes())
    if reason:
        print_note(printable(reason))
    return bool(reason)
