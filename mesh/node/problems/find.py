"""Applies all rules to a cluster's state. No I/O, no clock."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from typing import Final

from kvmesh.node.problems import engines, membership, resources, sharing
from kvmesh.node.problems.state import ClusterState
from kvmesh.protocol.responses.problems import CAUSES, Problem, Severity

RULES: Final = (*membership.RULES, *engines.RULES, *sharing.RULES, *resources.RULES)
DETAILED_MAX: Final = 3
"""How many problems of one cause on other nodes keep their own evidence. The rest become one entry."""
EVIDENCE_CHARS_MAX: Final = 600
"""Evidence quotes peers, whose text may have any length."""


def find_problems(state: ClusterState) -> list[Problem]:
    """The cluster's problems, the most severe first. Empty for a healthy cluster."""
    groups: defaultdict[tuple[Severity, str], list[Problem]] = defaultdict(list)
    for problem in _merged(problem for rule in RULES for problem in rule(state)):
        groups[problem["severity"], problem["cause"]].append(problem)

    order = sorted(groups, key=lambda key: (key[0] != "problem", CAUSES.index(key[1])))
    return [problem for key in order for problem in _shortened(groups[key], state.own["name"])]


def _merged(problems: Iterable[Problem]) -> list[Problem]:
    """One entry for all nodes with the same evidence."""
    merged: dict[tuple[str, ...], Problem] = {}
    for problem in problems:
        problem["evidence"] = problem["evidence"][:EVIDENCE_CHARS_MAX]
        problem["remedy"] = problem["remedy"][:EVIDENCE_CHARS_MAX]
        key = problem["cause"], problem["severity"], problem["evidence"], problem["remedy"]
        first = merged.setdefault(key, problem)
        first["alerts"] |= problem["alerts"]
        first["nodes"] = sorted({*first["nodes"], *problem["nodes"]})
    return sorted(merged.values(), key=lambda problem: (problem["nodes"], problem["evidence"]))


def _shortened(problems: list[Problem], own_name: str) -> list[Problem]:
    """The problems of one cause, so that a mistake on every host of a fleet still fits on a screen."""
    rest = [problem for problem in problems if own_name not in problem["nodes"]][DETAILED_MAX:]
    if len(rest) < 2:
        return problems

    summary = rest[0].copy()
    summary["nodes"] = sorted({node for problem in rest for node in problem["nodes"]})
    summary["alerts"] = any(problem["alerts"] for problem in rest)
    summary["evidence"] = f"{len(rest):,} more of this kind, which kvmesh doctor lists on those nodes"

    summarized = set(map(id, rest))
    return [*(problem for problem in problems if id(problem) not in summarized), summary]
