"""Shared benchmark code: the timing harness, agent processes, CPU and GIL probes, and a throttling proxy."""
