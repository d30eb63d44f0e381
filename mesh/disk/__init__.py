"""Offloads KV cache to disk (NVMe), from where it is fetched as from a peer."""

OWN_DISK = "disk:"
"""The pseudo node name and address under which fetches refer to the local disks. No real node can have this name."""
