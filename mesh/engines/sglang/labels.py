"""Tells the labels of the pages that SGLang saves, which it passes without their request.

With ``write_back`` or ``write_through_selective``, SGLang saves a page any time after its request, and the agent may
have restarted meanwhile. So the labels stay here for as long as the page can be in SGLang's own cache, and go with each
save. Unlike a salt, a label does not follow from a prompt's first page, so there is an entry for each page.

The table has two generations, each as large as SGLang's cache, which evicts by recency too. It also lists the pages
without a label. So a page that it lacks, after labels were forgotten, is of unknown owner, and ordinary traffic has no
such page. It stays empty until a request has a label.

`add` and `note_unseen_requests` are for the scheduler's thread, and never wait. The other threads name the pages, under
a lock.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from kvmesh.keys.prompts import page_names
from kvmesh.store.label_table import UNREADABLE_LABEL, LabelSet, label_set
from kvmesh.transport.errors import NamespaceError
from kvmesh.transport.limits import CHAIN_CHUNKS_MAX

GENERATION_PAGES_MIN: Final = 32_768


class _Labels(NamedTuple):
    """A page's labels. Agents store only their Bloom filter, so one that adds no bit to it is left out."""

    names: tuple[str, ...] = ()
    bits: LabelSet = 0

    def with_label(self, label: str) -> _Labels:
        bits = self.bits | label_set(label) if label else self.bits
        return self if bits == self.bits else _Labels((*self.names, label), bits)


_NO_LABELS: Final = _Labels()
_UNKNOWN: Final = _NO_LABELS.with_label(UNREADABLE_LABEL)


@dataclass(slots=True)
class RunningRequest:
    """A request whose prefill has started. `last_hash` is at first the one that precedes its first page."""

    label: str
    prompt_ids: Sequence[int]
    output_ids: Sequence[int]
    """SGLang's own sequence, to which it appends."""
    last_hash: bytes
    page_tokens: int
    is_bigram: bool
    cached_pages: int
    """The leading pages that SGLang has found in its own cache."""
    is_finished: bool = False
    pages: list[int] = field(default_factory=list)
    """The ids of the pages that are named so far."""

    def name_new_pages(self) -> list[int]:
        """Add the pages that have become whole since the last call, and return them."""
        first = len(self.pages)
        tokens = len(self.prompt_ids) + len(self.output_ids)

        while (start := len(self.pages) * self.page_tokens) + self.page_tokens + self.is_bigram <= tokens:
            end = start + CHAIN_CHUNKS_MAX * self.page_tokens + self.is_bigram
            names = page_names(self.last_hash, self._tokens(start, end), self.page_tokens, is_bigram=self.is_bigram)
            if not names:  # SGLang has trimmed the output meanwhile
                break
            self.last_hash = bytes.fromhex(names[-1])
            self.pages += map(_id_of, names)
        return self.pages[first:]

    def _tokens(self, start: int, end: int) -> Any:
        prompt_tokens = len(self.prompt_ids)
        tokens: Any = self.prompt_ids[start:end]
        tokens.extend(self.output_ids[max(start - prompt_tokens, 0) : max(end - prompt_tokens, 0)])
        return tokens


class PageLabels:
    """The labels of the pages in one engine's cache. `host_pages`: returns the size of its host pool."""

    def __init__(self, host_pages: Callable[[], int] = lambda: 0) -> None:
        self._host_pages = host_pages
        self._gpu_pages = 0
        self._started: deque[RunningRequest] = deque()
        self._lock = threading.Lock()
        self._running: list[RunningRequest] = []
        self._recent: dict[int, _Labels] = {}
        self._older: dict[int, _Labels] = {}
        self._has_labels = False
        self._has_forgotten = False

    def add(self, request: RunningRequest, gpu_pages: int) -> None:
        """Follow a request until its `is_finished` is set. `gpu_pages`: the size of the engine's GPU cache."""
        self._gpu_pages = gpu_pages
        self._started.append(request)

    def note_unseen_requests(self) -> None:
        """Some requests are not followed, so every page that the table lacks is of unknown owner."""
        self._has_forgotten = self._has_labels = True

    def indexes_by_label(self, names: Sequence[str]) -> dict[str, list[int]]:
        """For each label of any of these pages, the indexes of those that have it."""
        indexes: dict[str, list[int]] = {}
        with self._lock:
            self._catch_up()
            if not self._has_labels:
                return indexes

            for index, name in enumerate(names):
                for label in self._labels_of(_id_of(name)).names:
                    indexes.setdefault(label, []).append(index)
        return indexes

    def catch_up(self) -> None:
        """Enter the new pages of all requests, and release those that have finished."""
        with self._lock:
            self._catch_up()

    def _catch_up(self) -> None:
        while self._started:
            self._running.append(self._started.popleft())
            if self._running[-1].label:
                self._has_labels = True

        # The flags are read first, so that a request that finishes meanwhile loses no page.
        unfinished = [request for request in self._running if not request.is_finished]
        if self._has_labels:
            for request in self._running:
                self._enter_new_pages(request)
        self._running = unfinished

    def _enter_new_pages(self, request: RunningRequest) -> None:
        first = len(request.pages)
        try:
            pages = request.name_new_pages()
        except NamespaceError:  # a token id is out of range, which must not fail other requests' saves
            if request.label:
                self._has_forgotten = True
            return

        cached_count = max(request.cached_pages - first, 0)
        self._add_label(pages[:cached_count], request.label)

        # SGLang's cache lacked the other pages, as after a flush. So the labels of earlier requests have ended there,
        # and a purged label does not come back with a prefix that others share.
        has_ended_labels = False
        for page in pages[cached_count:]:
            has_ended_labels |= bool((self._recent.get(page) or self._older.get(page, _NO_LABELS)).bits)
            self._put(page, _NO_LABELS)
        self._add_label(pages[cached_count:], request.label)

        if has_ended_labels:
            self._restore_running_labels(request, first + cached_count)

    def _restore_running_labels(self, request: RunningRequest, start: int) -> None:
        """Label the pages from `start` on again for the other requests that are computing them too.

        A page's name covers its prefix, so a request that differs at `start` shares no later page.
        """
        for other in self._running:
            if other is not request and other.pages[start : start + 1] == [request.pages[start]]:
                self._add_label(other.pages[start:], other.label)

    def _add_label(self, pages: Sequence[int], label: str) -> None:
        before = None
        after = _NO_LABELS
        for page in pages:
            labels = self._labels_of(page)
            if labels is not before:  # a run of pages shares one object
                before = labels
                after = labels.with_label(label)
            self._put(page, after)

    def _labels_of(self, page: int) -> _Labels:
        labels = self._recent.get(page) or self._older.get(page)
        if labels is None:
            return _UNKNOWN if self._has_forgotten else _NO_LABELS
        return labels

    def _put(self, page: int, labels: _Labels) -> None:
        self._older.pop(page, None)
        self._recent[page] = labels
        if len(self._recent) >= GENERATION_PAGES_MIN and len(self._recent) >= self._gpu_pages + self._host_pages():
            self._begin_generation()

    def _begin_generation(self) -> None:
        """Forget the older generation, but for the pages of running requests, which SGLang cannot evict."""
        forgotten = self._older
        self._older = self._recent
        self._recent = {}

        for request in self._running:
            self._older.update((page, forgotten.pop(page)) for page in request.pages if page in forgotten)
        if any(labels.bits for labels in forgotten.values()):
            self._has_forgotten = True


def _id_of(name: str) -> int:
    """64 bits of a page's name, which take less memory than its text."""
    return hash(name)
