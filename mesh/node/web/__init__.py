"""Serves the HTTP API, the Prometheus metrics and the web UI of each node."""
