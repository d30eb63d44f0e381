"""Selects the node with the lowest expected TTFT for a prompt.

`kvmesh.router`, ``kvmesh route`` and ``replay`` all use this cost model.
"""
