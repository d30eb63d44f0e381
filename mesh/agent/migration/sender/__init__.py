"""Offers chunks to peers.

Start at `drain`, `spill` or `idle_copy`.
"""
