"""What the benchmarks share: the measuring harness, agent processes and probes."""
