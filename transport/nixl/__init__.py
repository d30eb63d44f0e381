"""Transfers chunks with NIXL, for example over RDMA."""
