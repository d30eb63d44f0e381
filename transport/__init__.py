"""The data plane: transfers chunks between nodes over TCP, shared memory or RDMA."""
