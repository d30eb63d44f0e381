"""Benchmarks, grouped by subject. `benchmarks.support.figures` describes how they measure."""

import os

# By default, OpenMP's threads spin after a copy or a model's layer, which takes a core from the process that is
# measured next. The variable must be set before torch is imported.
os.environ.setdefault("OMP_WAIT_POLICY", "passive")
