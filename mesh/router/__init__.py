"""Runs `kvmesh router`, the KV-aware proxy and endpoint picker.

The router tracks the health of engines. `kvmesh.node.scoring` has its cost model.
"""
