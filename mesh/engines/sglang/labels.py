"""Tells whose pages SGLang saves, which it passes without their request, and which of them a purge covers.

With ``write_back`` or ``write_through_selective``, SGLang saves a page any time after its request, and the agent may
have restarted meanwhile. So the labels stay here for as long as the page can be in SGLang's own cache, and go with each
save. Unlike a salt, a label does not follow from a prompt's first page, so there is an entry for each page.

The table has two generations, each as large as SGLang's cache, which evicts by recency too. It also lists the pages
without a label. So a page that it lacks is of unknown owner, and ordinary traffic has no such page.

A purge flags the matching pages and open requests. A flagged page is not saved until another request computes it anew.
While SGLang's cache may have one, a flush is due, and pages of unknown owner are not saved either.

The methods of the first section are for the scheduler's thread, and never wait. The other threads name the pages, under
a lock.
"""

from __future__ import annotations

import contextlib
import functools
import threading
import weakref
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from kvmesh.base.errors import NamespaceError
from kvmesh.keys.descriptions import tag_of
from kvmesh.keys.label_sets import UNKNOWN, UNREADABLE_LABEL, LabelSet, label_set
from kvmesh.keys.prompts import page_names
from kvmesh.keys.salt_marks import UNMARKED
from kvmesh.protocol.queries.purge_log import Tombstone
from kvmesh.transport.limits import CHAIN_CHUNKS_MAX

GENERATION_PAGES_MIN: Final = 32_768


class _Owners(NamedTuple):
    """Whose a page is. Agents store only the Bloom filter of its labels, so one that adds no bit to it is left out."""

    mark: int = UNMARKED
    flushes: int = -1
    """The count of flushes when the page was entered. After the next one, only a save under way can have the page."""
    names: tuple[str, ...] = ()
    bits: LabelSet = 0
    is_purged: bool = False

    def with_label(self, label: str) -> _Owners:
        bits = self.bits | label_set(label) if label else self.bits
        return self if bits == self.bits else self._replace(names=(*self.names, label), bits=bits)


_UNKNOWN: Final = _Owners().with_label(UNREADABLE_LABEL)


@dataclass(slots=True, eq=False, weakref_slot=True)
class RunningRequest:
    """A request that has entered the scheduler's queue."""

    label: str
    mark: int
    prompt_ids: Sequence[int]
    output_ids: Sequence[int]
    """SGLang's own sequence, to which it appends."""
    seed: bytes
    """The hash that precedes its first page."""
    page_tokens: int
    is_bigram: bool
    is_finished: bool = False
    is_purged: bool = False
    pages: list[int] = field(default_factory=list)
    """The ids of the pages that are named so far."""
    _last_hash: bytes = b""

    def name_new_pages(self) -> None:
        """Add the pages that have become whole since the last call."""
        tokens = len(self.prompt_ids) + len(self.output_ids)

        while (start := len(self.pages) * self.page_tokens) + self.page_tokens + self.is_bigram <= tokens:
            end = start + CHAIN_CHUNKS_MAX * self.page_tokens + self.is_bigram
            before = self._last_hash if self.pages else self.seed
            names = page_names(before, self._tokens(start, end), self.page_tokens, is_bigram=self.is_bigram)
            if not names:  # SGLang has trimmed the output meanwhile
                break
            self._last_hash = bytes.fromhex(names[-1])
            self.pages += map(_id_of, names)

    def _tokens(self, start: int, end: int) -> Any:
        prompt_tokens = len(self.prompt_ids)
        tokens: Any = self.prompt_ids[start:end]
        tokens.extend(self.output_ids[max(start - prompt_tokens, 0) : max(end - prompt_tokens, 0)])
        return tokens


class PageLabels:
    """The owners of the pages in one engine's cache.

    `host_pages`: returns the size of its host pool.
    `evicts_by_recency`: returns whether a page that the table forgets has also left that cache.
    """

    def __init__(
        self, host_pages: Callable[[], int] = lambda: 0, evicts_by_recency: Callable[[], bool] = lambda: True
    ) -> None:
        self._host_pages = host_pages
        self._evicts_by_recency = evicts_by_recency
        self._gpu_pages = 0
        self._events: deque[Callable[[], None]] = deque()
        self._noted_flushes = 0

        self._lock = threading.Lock()
        self._running: list[RunningRequest] = []
        self._requests: weakref.WeakSet[RunningRequest] = weakref.WeakSet()
        """Also the finished ones whose reports are still queued."""
        self._recent: dict[int, _Owners] = {}
        self._older: dict[int, _Owners] = {}
        self._flushes = 0
        self._has_forgotten_labels = False
        self._has_unknown = False
        """SGLang's cache may have pages that the table lacks."""
        self._has_purged = False
        """SGLang's cache may have pages that a purge covers."""
        self._saves: set[object] = set()
        self._saves_before_purge: set[object] = set()

    # --- the scheduler's thread ------------------------------------------------------------------------------------
    def add(self, request: RunningRequest, gpu_pages: int) -> None:
        """Follow a request until its `is_finished` is set. `gpu_pages`: the size of the engine's GPU cache."""
        self._gpu_pages = gpu_pages
        self._events.append(functools.partial(self._add, request))

    def note_prefill(self, request: RunningRequest, output_ids: Sequence[int], cached_pages: int) -> None:
        """SGLang computes or loads a request's pages, but for the leading `cached_pages`.

        `output_ids` is another sequence than before if a retraction has discarded the output.
        """
        self._events.append(functools.partial(self._prefill, request, output_ids, cached_pages))

    def note_flush(self) -> None:
        """SGLang has emptied its cache."""
        self._noted_flushes += 1
        self._events.append(self._flush)

    def note_unseen_requests(self) -> None:
        """SGLang's cache has pages of requests that are not followed."""
        self._events.append(self._note_unknown)

    @property
    def needs_flush(self) -> bool:
        """Whether SGLang's cache may have a page that a purge covers."""
        return self._noted_flushes == self._flushes and self._has_purged

    # --- other threads ---------------------------------------------------------------------------------------------
    def catch_up(self) -> None:
        """Enter the new pages of all requests, and release those that have finished."""
        with self._lock:
            self._catch_up()

    def indexes_by_label(self, names: Sequence[str]) -> dict[str, list[int]]:
        """For each label of any of these pages, the indexes of those that have it. Call it within `saving`."""
        indexes: dict[str, list[int]] = {}
        with self._lock:
            for index, name in enumerate(names):
                for label in (self._find(_id_of(name)) or _UNKNOWN).names:
                    indexes.setdefault(label, []).append(index)
        return indexes

    @contextlib.contextmanager
    def saving(self, names: Sequence[str]) -> Iterator[list[int]]:
        """Wrap a save, and yield the indexes of the pages that no purge covers."""
        save = object()
        with self._lock:
            self._catch_up()
            found = [self._find(_id_of(name)) for name in names]
            self._has_unknown |= None in found
            purged = [self._has_purged if owners is None else owners.is_purged for owners in found]
            self._saves.add(save)

        try:
            yield [index for index, is_purged in enumerate(purged) if not is_purged]
        finally:
            with self._lock:
                self._saves.discard(save)

    def purge(self, tombstones: Sequence[Tombstone]) -> list[Tombstone]:
        """Flag what these purges cover. Returns those of which SGLang's cache may have pages, now or later.

        A purge by anything but a salt or a label covers all pages.
        """
        with self._lock:
            self._catch_up()
            owners = {*self._recent.values(), *self._older.values()}
            requests = {request: self._owners_of(request) for request in self._requests}
            labels = {tag_of(label): label for each in (*owners, *requests.values()) for label in each.names}
            tests = {tombstone: self._test_for(tombstone, labels) for tombstone in tombstones}

            for request, own in requests.items():
                request.is_purged |= any(covers(own) for covers in tests.values())
            flagged = {each: each._replace(is_purged=True) for each in owners if any(t(each) for t in tests.values())}
            if flagged:
                self._recent = {page: flagged.get(each, each) for page, each in self._recent.items()}
                self._older = {page: flagged.get(each, each) for page, each in self._older.items()}
            if flagged or self._has_unknown:
                self._saves_before_purge = set(self._saves)

            cached = [each for each in flagged if each.flushes == self._flushes]
            cached += [requests[request] for request in self._running]
            matching = [each for each, covers in tests.items() if self._has_unknown or any(map(covers, cached))]
            self._has_purged |= bool(matching)
        return matching

    @property
    def is_fenced(self) -> bool:
        """Whether all saves have ended that may have a page which a purge covers."""
        with self._lock:
            return self._saves.isdisjoint(self._saves_before_purge)

    @property
    def has_had_pages(self) -> bool:
        """Whether SGLang may have cached anything so far."""
        return bool(self._events or self._running or self._recent or self._older or self._has_unknown)

    # --- under the lock --------------------------------------------------------------------------------------------
    def _catch_up(self) -> None:
        while self._events:
            self._events.popleft()()
        self._enter_outputs()

    def _enter_outputs(self) -> None:
        # The flags are read first, so that a request that finishes meanwhile loses no page.
        unfinished = [request for request in self._running if not request.is_finished]
        for request in self._running:
            self._enter_new_pages(request)
        self._running = unfinished

    def _add(self, request: RunningRequest) -> None:
        self._running.append(request)
        self._requests.add(request)
        self._enter_new_pages(request)

    def _prefill(self, request: RunningRequest, output_ids: Sequence[int], cached_pages: int) -> None:
        self._enter_new_pages(request)
        if output_ids is not request.output_ids:
            request.output_ids = output_ids
            request.pages = []
            self._enter_new_pages(request)

        self._add_owner(request.pages[:cached_pages], request)
        self._enter_computed(request, cached_pages)

    def _flush(self) -> None:
        for request in self._running:
            self._enter_new_pages(request)
        self._has_purged = self._has_unknown = False
        self._flushes += 1  # last, since `needs_flush` takes no lock

    def _note_unknown(self) -> None:
        self._has_unknown = True

    def _enter_new_pages(self, request: RunningRequest) -> None:
        """The pages of its prompt may be in SGLang's cache. Those of its output are computed."""
        first = len(request.pages)
        try:
            request.name_new_pages()
        except NamespaceError:  # a token id is out of range, which must not fail other requests' saves
            self._has_unknown = True

        if len(request.pages) > first:
            prompt_pages = len(request.prompt_ids) // request.page_tokens
            self._add_owner(request.pages[first:prompt_pages], request)
            self._enter_computed(request, max(first, prompt_pages))

    def _enter_computed(self, request: RunningRequest, start: int) -> None:
        """SGLang's cache lacked the request's pages from `start` on, as after a flush. So the labels and purges of
        earlier requests have ended there, and a purged label does not come back with a prefix that others share."""
        pages = request.pages[start:]
        if request.is_purged:
            self._add_owner(pages, request)
            return

        own = self._owners_of(request)
        has_ended_labels = any((self._find(page) or own).bits & ~own.bits for page in pages)
        for page in pages:
            self._put(page, own)

        if has_ended_labels:
            # A page's name covers its prefix, so a request that differs at `start` shares no later page.
            for other in self._running:
                if other is not request and other.pages[start : start + 1] == pages[:1]:
                    self._add_owner(other.pages[start:], other)

    def _add_owner(self, pages: Sequence[int], request: RunningRequest) -> None:
        """A purged request adds no label, and leaves alone the pages that others have computed since the purge."""
        absent = _Owners(request.mark, self._flushes, is_purged=request.is_purged)
        if self._has_unknown or self._has_forgotten_labels:
            absent = absent.with_label(UNREADABLE_LABEL)
        if self._has_unknown and self._has_purged:
            absent = absent._replace(is_purged=True)

        label = "" if request.is_purged else request.label
        before = None
        after = absent
        for page in pages:
            owners = self._find(page)
            if owners is None or owners.flushes != self._flushes:
                owners = absent
            if owners is not before:  # a run of pages shares one object
                before = owners
                after = owners.with_label(label)
                self._has_purged |= after.is_purged
            self._put(page, after)

    def _owners_of(self, request: RunningRequest) -> _Owners:
        return _Owners(request.mark, self._flushes).with_label(request.label)

    def _test_for(self, tombstone: Tombstone, labels: dict[str, str]) -> Callable[[_Owners], bool]:
        """Tells whether a purge covers a page. `labels`: those in the table, by their tag.

        The filter of a widely shared prefix matches any label. It counts only for one that this engine has seen.
        """
        if tombstone.by == "salt":
            return lambda owners: owners.mark == tombstone.mark
        if tombstone.by != "label":
            return lambda _: True

        bits = label_set(labels[tombstone.value]) if tombstone.value in labels else -1
        unknown = UNKNOWN if tombstone.unattributed or self._has_unknown else 0
        return lambda owners: owners.bits & bits == bits or bool(owners.bits & unknown)

    def _find(self, page: int) -> _Owners | None:
        return self._recent.get(page) or self._older.get(page)

    def _put(self, page: int, owners: _Owners) -> None:
        self._older.pop(page, None)
        self._recent[page] = owners
        if len(self._recent) >= GENERATION_PAGES_MIN and len(self._recent) >= self._gpu_pages + self._host_pages():
            self._begin_generation()

    def _begin_generation(self) -> None:
        """Forget the older generation, but for the pages of running requests, which SGLang cannot evict."""
        forgotten = self._older
        self._older = self._recent
        self._recent = {}

        for request in self._running:
            self._older.update((page, forgotten.pop(page)) for page in request.pages if page in forgotten)
        cached = {owners for owners in forgotten.values() if owners.flushes == self._flushes}
        self._has_forgotten_labels |= any(owners.bits for owners in cached)
        self._has_unknown |= bool(cached) and not self._evicts_by_recency()

        # An engine that is never idle evicts the purged pages in the end.
        if self._has_purged and not self._has_unknown:
            is_cached = any(owners.is_purged and owners.flushes == self._flushes for owners in self._older.values())
            self._has_purged = is_cached or any(request.is_purged for request in self._running)


def _id_of(name: str) -> int:
    """64 bits of a page's name, which take less memory than its text."""
    return hash(name)
