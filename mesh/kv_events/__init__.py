"""Subscribes to the KV events of engines, so that the cluster index shows which chunks are in their GPU caches."""
