"""Converts kvmesh's constants to the units of a scaled run (`testbed.Scale`). As a script, it runs ``kvmesh`` so."""

from __future__ import annotations

import importlib
import json
import os
import runpy
import sys
from types import SimpleNamespace

from kvmesh.routing.parameters import DEFAULT

SECONDS = (
    "ENGINE_LOAD_INTERVAL_S",
    "TAIL_ALONE_S",
    "LOAD_FRESH_S",
    "MAP_DELAY_S",
    "DECODE_S_ASSUMED",
    "SLOW_MOVE_S",
)
TOKENS = (
    "WELL_MEASURED_TOKENS",
    "_RATE_SAMPLE_TOKENS_MIN",
    "_MEASURED_TOKENS_MIN",
)
BANDWIDTHS = ("link_bytes_per_s", "bus_bytes_per_s")
"""Of `RoutingParameters`."""


def scale_constants(pace: SimpleNamespace) -> None:
    """Change the constants in all modules of kvmesh that are imported."""
    factors = dict.fromkeys(SECONDS, 1 / pace.seconds) | dict.fromkeys(TOKENS, 1 / pace.tokens)
    for names in [vars(module) for name, module in sys.modules.items() if name.startswith("kvmesh.")]:
        names.update({name: names[name] * factors[name] for name in factors.keys() & names.keys()})

    factors = {"decode_tokens": 1 / pace.tokens} | dict.fromkeys(BANDWIDTHS, pace.bandwidth_share)
    for name, factor in factors.items():
        object.__setattr__(DEFAULT, name, getattr(DEFAULT, name) * factor)  # it is frozen, and all callers share it


if __name__ == "__main__":
    importlib.import_module("kvmesh.router.process")
    scale_constants(SimpleNamespace(**json.loads(os.environ["PACE"])))
    runpy.run_module("kvmesh.cli", run_name="__main__")
