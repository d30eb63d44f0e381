"""Words the cluster's problems, for ``doctor``, ``nodes`` and ``top``."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from kvmesh.base.wording import listed
from kvmesh.cli.output.printing import wrapped

if TYPE_CHECKING:
    from kvmesh.protocol.responses.problems import Problem


def problem_lines(problems: Iterable[Problem]) -> list[str]:
    """Each problem with its remedy, wrapped for the terminal."""
    lines = []
    for problem in problems:
        lines += wrapped(f"{problem['severity']}: {listed(problem['nodes'])}: {problem['evidence']}")
        lines += wrapped(f"  to do: {problem['remedy']}")
    return lines
