"""Static cluster membership, from a fixed list of peer addresses."""
