"""Serves an agent's clients on its unix socket: puts, gets and leases."""
