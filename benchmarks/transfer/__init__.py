"""Benchmarks of KV cache transfers between agents."""
