"""Runs `kvmesh router`, the KV-aware proxy and endpoint picker."""
