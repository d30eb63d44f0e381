"""Runs `kvmesh router`: a KV-aware proxy that sends each request to the engine with the lowest expected TTFT."""
