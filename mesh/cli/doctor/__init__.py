"""The checks of `kvmesh doctor`: ports, memory, GPUs, peer connectivity and cluster keys."""
