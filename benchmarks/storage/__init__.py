"""Benchmarks of an agent's memory and disks, and of chunk keys."""
