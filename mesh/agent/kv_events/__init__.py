"""Follows engines' KV events, which add their GPU caches to the cluster index."""
