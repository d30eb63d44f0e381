"""Non-prefix and cross-model KV reuse (experimental)."""
