"""Replays request traces on a simulated cluster, with kvmesh and without."""
