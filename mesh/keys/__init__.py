"""Chunk keys: hashes of a namespace and a prompt's prefix."""

from typing import Any


def __getattr__(name: str) -> Any:
    """`Namespace`, for programs written for 0.1.0, where it was in this module."""
    if name != "Namespace":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from kvmesh.keys.namespace import Namespace

    return Namespace
