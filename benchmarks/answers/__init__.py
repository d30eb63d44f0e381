"""The calibration of ``kvmesh doctor --answers``: ``python -m benchmarks.answers``."""
