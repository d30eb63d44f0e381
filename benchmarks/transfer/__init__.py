"""Benchmarks of transfers between agents."""
