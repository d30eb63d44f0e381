"""Runs `kvmesh router`, the KV-aware proxy and endpoint picker.

It follows the health of engines. `kvmesh.routing` has its cost model.
"""
