"""Runs ``kvmesh`` in a paced run, whose bytes and links are shrunk: ``python shrunk.py SHARE ARGUMENT…``.

The bandwidths that kvmesh assumes until it has measured them are multiplied by SHARE. Nothing else is changed.
"""

from __future__ import annotations

import runpy
import sys

from kvmesh.fetch import shares
from kvmesh.routing.parameters import DEFAULT


def shrink_bandwidths(share: float) -> None:
    """Convert the three assumed bandwidths."""
    setattr(shares, "PLAN_RATE_ASSUMED_BYTES_PER_S", shares.PLAN_RATE_ASSUMED_BYTES_PER_S * share)  # noqa: B010 - Final

    for name in ("link_bytes_per_s", "bus_bytes_per_s"):
        object.__setattr__(DEFAULT, name, getattr(DEFAULT, name) * share)  # it is frozen, and all callers share it


if __name__ == "__main__":
    shrink_bandwidths(float(sys.argv.pop(1)))
    runpy.run_module("kvmesh.cli", run_name="__main__")
