"""Copies chunks between the arena and GPUs, and registers the arena for that."""
