"""Generates the tables of seeded replays in docs/performance.md.

`tables` defines the tables, `replays` runs ``kvmesh replay`` for their cells, and `page` writes them into the page.
"""
