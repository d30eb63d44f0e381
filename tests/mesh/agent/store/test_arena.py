"""The arena is shared memory: all its mappings see the same bytes, and it is sealed against resizing."""

import os

import pytest

from kvmesh.base.errors import SettingsError
from kvmesh.protocol.arena import Arena

MIB = 1 << 20


def test_two_mappings_see_the_same_bytes() -> None:
    arena = Arena.create(MIB)
    reader = Arena(arena.fileno(), MIB, writable=False)
    view = arena.view(4096, 5)
    view[:] = b"hello"
    seen = reader.view(4096, 5)
    assert bytes(seen) == b"hello"
    with pytest.raises(TypeError, match="read-only"):
        seen[0] = 1
    del view, seen
    reader.close()
    arena.close()


def test_arena_is_sealed_against_resizing() -> None:
    arena = Arena.create(MIB)
    for size in (0, 2 * MIB):
        with pytest.raises(PermissionError):
            os.ftruncate(arena.fileno(), size)
    arena.close()


def test_existing_views_stay_readable_after_the_arena_is_closed() -> None:
    arena = Arena.create(MIB)
    view = arena.view(0, 3)
    view[:] = b"abc"
    arena.close()
    assert bytes(view) == b"abc"


def test_arena_too_large_for_the_kernel_raises_a_clear_error() -> None:
    with pytest.raises(SettingsError, match="smaller --memory"):
        Arena.create(1 << 60)
