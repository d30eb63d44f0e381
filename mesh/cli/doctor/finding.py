"""The result of one check of ``kvmesh doctor``."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Literal

type Status = Literal["ok", "note", "warning", "problem"]
"""
    ok        as it should be
    note      good to know; nothing to do now
    warning   kvmesh is slower than it could be, or does not work yet
    problem   kvmesh cannot work
"""


@dataclass(frozen=True, slots=True)
class Finding:
    """The outcome of one check."""

    name: str
    status: Status
    what: str
    advice: str = ""
    """What the user should do; empty if nothing."""
    figures: dict[str, Any] = field(default_factory=dict)
    """Measured values, for ``--json``."""
    cause: str = ""
    """For one of the cluster's problems: its `Cause`."""
    nodes: list[str] = field(default_factory=list)
    """The nodes that have that problem."""
