"""Modules that run inside the benchmarked servers, with this folder on ``sys.path``. They never import `benchmarks`."""
