"""One-sided reads: a node copies leased chunks directly from a peer's memory."""
