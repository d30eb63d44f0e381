"""Fetches chunks from peers: finds source nodes, compares fetch and prefill time, and plans the reads."""
