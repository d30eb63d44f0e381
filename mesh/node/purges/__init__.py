"""Keeps the purge log, sends it to peers, and leads a purge through its steps."""
