"""Benchmarks, grouped by subject. `benchmarks.support.figures` describes how they measure."""

import os

# By default, OpenMP threads busy-wait after a torch operation, which takes a core from the process that is measured
# next. This environment variable must be set before torch is imported.
os.environ.setdefault("OMP_WAIT_POLICY", "passive")

# With the user's configuration file, a benchmark's nodes would join their cluster, and open its disks.
os.environ["KVMESH_CONFIG"] = os.devnull
