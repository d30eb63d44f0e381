"""The result of one check of ``kvmesh doctor``. Its status is one of:

ok        as it should be
note      good to know; nothing to do now
warning   kvmesh is slower than it could be, or does not work yet
problem   kvmesh cannot work
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Literal

Status = Literal["ok", "note", "warning", "problem"]


@dataclass(frozen=True, slots=True)
class Finding:
    """The outcome of one check."""

    name: str
    status: Status
    what: str
    advice: str = ""
    """What to do. Empty: nothing."""
    figures: dict[str, Any] = field(default_factory=dict)
    """What was measured, for programs."""
