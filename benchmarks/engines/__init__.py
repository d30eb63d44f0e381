"""Benchmarks of the engine connectors: TTFT, and the CPU time of loads and saves."""
