"""Benchmarks of the router's overhead, and of the policy by which it chooses an engine."""
