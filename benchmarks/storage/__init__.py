"""Benchmarks of an agent's RAM cache and disk tier, and of hashing prompts into chunk keys."""
