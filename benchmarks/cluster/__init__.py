"""Benchmarks of many agents: pooled memory, the cluster index and its views."""
