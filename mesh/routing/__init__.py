"""Selects the node with the lowest expected TTFT for a prompt."""
