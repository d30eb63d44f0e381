"""Offloads KV cache to disk (NVMe), from where it is fetched as from a peer."""
