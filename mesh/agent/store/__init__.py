"""The host memory cache: chunks in shared memory, with leases and LRU eviction."""
