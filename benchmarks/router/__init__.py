"""Benchmarks of the router's overhead and of its routing rule."""
