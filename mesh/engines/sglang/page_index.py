"""Tracks where pages are in a host pool, so that they can be saved again: SGLang passes each to a backend only once.

SGLang does not say when it reuses a slot, and may do so at any moment. So each page is recorded with its hashes, and a
copy counts only if it has those hashes. A page is also recorded with the weights that computed it: its name is the
same for all weights. There is at most one entry for each page of the pool. Thread-safe.

The 64-bit checksum of a chunk guards against rare faults. Here other content in a slot is the usual case, and the hash
alone keeps it from being saved under this page's name. So a page is identified by 128 bits, which cost no extra pass.
"""

from __future__ import annotations

import threading
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import torch

from kvmesh.client.hashed_copy import Hashes
from kvmesh.client.tensors import BatchWriter
from kvmesh.engines.sglang.memory import HostPages, PageBuffers, copy_page, hash_pages


class PageOverwrittenError(Exception):
    """SGLang has reused the slot of a page while it was copied."""


class Place(NamedTuple):
    """Where a page was last seen."""

    first_token: int
    hashes: Hashes
    weights: str


class PageIndex:
    """The locations of the pages in one pool that were loaded or saved."""

    def __init__(self, pages: HostPages) -> None:
        self._pages = pages
        self._lock = threading.Lock()
        self._places: dict[str, Place] = {}
        self._names: dict[int, str] = {}
        """Page names by `Place.first_token`."""

    def note(self, names: Sequence[str], host_indices: torch.Tensor, hashes: Sequence[Hashes], weights: str) -> None:
        """Record that these pages are in the pool."""
        firsts = host_indices[:: self._pages.page_tokens].tolist()
        places = [Place(firsts[index], hashes[index], weights) for index in range(len(names))]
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
        if hash_pages([self._buffers(place)]) != [place.hashes]:
            return None
        return place

    def writer(self, places: Mapping[bytes, Place]) -> BatchWriter:
        """Copies pages into the chunks of a put, by key. The put raises `PageOverwrittenError` if one has changed."""

        def write(chunks: Mapping[bytes, torch.Tensor]) -> None:
            [(key, chunk)] = chunks.items()
            if copy_page(self._buffers(places[key]), chunk, to_pool=False) != places[key].hashes:
                raise PageOverwrittenError

        return BatchWriter(1, write, lambda key: places[key].hashes.checksum)

    def _buffers(self, place: Place) -> PageBuffers:
        return self._pages.page_buffers(torch.arange(place.first_token, place.first_token + self._pages.page_tokens))[0]

    def _forget(self, name: str) -> None:
        place = self._places.pop(name, None)
        if place is not None:
            del self._names[place.first_token]
