"""Tracks where pages are in a host pool, so that they can be saved again: SGLang passes each to a backend only once.

SGLang does not say when it reuses a slot, and may do so at any moment. So each page is recorded with a checksum, and a
copy counts only if it has that checksum. A page is also recorded with the weights that computed it: its name is the
same for all weights. There is at most one entry for each page of the pool. Thread-safe.
"""

from __future__ import annotations

import ctypes
import threading
from collections.abc import Sequence
from typing import NamedTuple

import torch
import xxhash

from kvmesh.engines.sglang.memory import HostPages, PageBuffers, copy_page


class PageOverwrittenError(Exception):
    """SGLang has reused the slot of a page while it was copied."""


class Place(NamedTuple):
    """Where a page was last seen."""

    first_token: int
    checksum: int
    weights: str


class PageIndex:
    """The locations of the pages in one pool that were loaded or saved."""

    def __init__(self, pages: HostPages) -> None:
        self._pages = pages
        self._lock = threading.Lock()
        self._places: dict[str, Place] = {}
        self._names: dict[int, str] = {}
        """Page names by `Place.first_token`."""

    def note(
        self, names: Sequence[str], host_indices: torch.Tensor, buffers: Sequence[PageBuffers], weights: str
    ) -> None:
        """Record that these pages are in the pool. SGLang does not change them during this call."""
        firsts = host_indices[:: self._pages.page_tokens].tolist()
        places = [Place(firsts[index], _checksum(buffers[index]), weights) for index in range(len(names))]
        with self._lock:
            for name, place in zip(names, places, strict=True):
                self._forget(name)
                self._forget(self._names.get(place.first_token, ""))
                self._places[name] = place
                self._names[place.first_token] = name

    def __contains__(self, name: str) -> bool:
        """Whether page `name` may be in the pool. Unlike `find`, this does not read it."""
        return name in self._places

    def find(self, name: str, weights: str) -> Place | None:
        """The pool location of page `name`; None if it is unknown, overwritten, or not computed with `weights`."""
        place = self._places.get(name)
        if place is None or place.weights != weights:
            return None
        if _checksum(self._buffers(place)) != place.checksum:
            return None
        return place

    def copy(self, place: Place, chunk: torch.Tensor) -> None:
        """Copy a page into its chunk. Raises `PageOverwrittenError`."""
        copy_page(self._buffers(place), chunk, to_pool=False)
        if _checksum([(chunk.data_ptr(), chunk.nbytes)]) != place.checksum:
            raise PageOverwrittenError

    def _buffers(self, place: Place) -> PageBuffers:
        return self._pages.page_buffers(torch.arange(place.first_token, place.first_token + self._pages.page_tokens))[0]

    def _forget(self, name: str) -> None:
        place = self._places.pop(name, None)
        if place is not None:
            del self._names[place.first_token]


def _checksum(buffers: PageBuffers) -> int:
    state = xxhash.xxh3_128()
    for address, size in buffers:
        state.update(memoryview((ctypes.c_char * size).from_address(address)))
    return state.intdigest()
