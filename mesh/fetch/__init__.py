"""Fetches chunks from peers: finds holders, compares fetch and prefill time, plans the reads."""
