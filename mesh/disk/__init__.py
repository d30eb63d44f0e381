"""Offloads KV cache to disk (NVMe), from where it is fetched as from a peer."""

OWN_DISK = "disk:"
"""The name of a node's own disks as a holder of chunks, and their address. No node has such a name."""
