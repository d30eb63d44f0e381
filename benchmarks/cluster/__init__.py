"""Cluster-wide benchmarks: the index of chunk locations, and the cost of monitoring."""
