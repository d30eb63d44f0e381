"""Generates the tables in benchmarks/replays.md that come from ``kvmesh replay``, the trace-driven cluster simulator.

`tables` defines the tables, `replays` runs ``kvmesh replay`` for their cells, and `page` writes them into the page.
"""
