"""Cluster-wide benchmarks: memory pooling, the index of chunk locations, and the cost of monitoring."""
