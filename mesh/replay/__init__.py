"""Replays request traces on a simulated cluster, for capacity planning."""
