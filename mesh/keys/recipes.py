"""Namespaces of chunks that were not computed from their tokens alone. A get for exact KV cache never finds them."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from kvmesh.keys.namespace import Namespace

_DERIVED: Final = " derived: "


def derived(space: Namespace, recipe: str) -> Namespace:
    """The namespace of chunks that the method `recipe` derives from those of `space`."""
    return replace(space, revision=f"{space.revision}{_DERIVED}{recipe}")


def recipe_of(revision: str) -> str | None:
    """The recipe in the revision of a namespace; None if its chunks are exact."""
    return revision.partition(_DERIVED)[2] or None
