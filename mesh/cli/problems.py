"""Reads and words the cluster's problems, for ``doctor``, ``nodes`` and ``top``."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from kvmesh.cli.isolation import isolation
from kvmesh.cli.output import wrapped
from kvmesh.wording import listed

if TYPE_CHECKING:
    from kvmesh.client.cluster import ClusterClient
    from kvmesh.protocol.responses.nodes import NodesResponse
    from kvmesh.protocol.responses.problems import Problem


def lists_problems(view: NodesResponse) -> bool:
    """Whether the node with this view is of a release that checks the whole cluster."""
    from kvmesh.client.census import has_feature
    from kvmesh.protocol.queries import PROBLEMS_FEATURE

    return any(has_feature(node, PROBLEMS_FEATURE) for node in view["nodes"][:1])


def read_problems(client: ClusterClient, view: NodesResponse) -> list[Problem]:
    """The cluster's problems. For a node of an older release, those that its `view` and its own statistics show."""
    if lists_problems(view):
        return client.problems()
    if not view["nodes"]:
        return []

    import msgspec

    from kvmesh.problems.find import find_problems
    from kvmesh.problems.state import ClusterState, NodeStats

    stats = {view["nodes"][0]["name"]: msgspec.convert(client.stats(), NodeStats)}
    return find_problems(ClusterState({**view, "view_gap": isolation(view)}, stats))


def problem_lines(problems: Iterable[Problem]) -> list[str]:
    """Each problem with its remedy, wrapped for the terminal."""
    lines = []
    for problem in problems:
        lines += wrapped(f"{problem['severity']}: {listed(problem['nodes'])}: {problem['evidence']}")
        lines += wrapped(f"  to do: {problem['remedy']}")
    return lines
