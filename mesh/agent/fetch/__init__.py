"""Fetches chunks from peers: finds holders, plans the reads, and measures bandwidth."""
