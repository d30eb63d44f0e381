"""Separate namespaces for derived KV cache (not an exact prefill of its tokens), so exact lookups never return it."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from kvmesh.keys.namespace import Namespace

_DERIVED: Final = " derived: "


def derived(space: Namespace, recipe: str) -> Namespace:
    """The namespace of chunks that the method `recipe` derives from those of `space`."""
    return replace(space, revision=f"{space.revision}{_DERIVED}{recipe}")


def recipe_of(revision: str) -> str | None:
    """The derivation method that `derived` has appended to a namespace's revision; None for exact KV cache."""
    return revision.partition(_DERIVED)[2] or None
