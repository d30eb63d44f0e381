"""Finds, loads and saves the pages of one host pool in the mesh, by the names that SGLang gives them.

SGLang calls from its own threads, and each call blocks: when a load returns, SGLang uses the memory again. So a load
ends at its deadline, and reports how many leading pages are intact. SGLang prefills the rest. This holds for every
failure: an agent that is absent or exits, a peer that dies, a checksum mismatch, an internal error. No method raises.

A page is verified while it is copied into the pool, so the slot of a page that is not loaded may hold any bytes. SGLang
does not use such a slot (``_page_get_zero_copy`` in ``sglang/srt/managers/cache_controller.py``).

Without an agent or a namespace, a save is still reported to SGLang as a success. Otherwise SGLang would log each
failure, and not pass the pages that follow. They are saved when a request next uses them (`PoolStorage.save_again`).
A page that a purge covers is never saved, and counts as a success too.
"""

from __future__ import annotations

import functools
import logging
import math
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import torch

from kvmesh.base.errors import AgentUnavailableError, KVMeshError
from kvmesh.client.hashed_copy import Hashes
from kvmesh.client.tensors import BatchWriter, Fill
from kvmesh.cost.load_choice import PAGES_PER_CALL, call_deadline_s, count_pages
from kvmesh.engines.link import AgentLink, LoadedChunks, OpenLoad
from kvmesh.engines.outage import NO_ROOM, Outage
from kvmesh.engines.resaves import ResaveLimit
from kvmesh.engines.sglang.labels import PageLabels
from kvmesh.engines.sglang.memory import HostPages, PageBuffers, copy_pages, hash_pages
from kvmesh.engines.sglang.page_index import PageIndex, PageOverwrittenError
from kvmesh.engines.sglang.salts import PageSalts
from kvmesh.keys.namespace import Namespace, with_parents
from kvmesh.keys.namespace_set import AttentionWindow
from kvmesh.transport.limits import CHAIN_CHUNKS_MAX

if TYPE_CHECKING:
    from kvmesh.client.mesh import Mesh
    from kvmesh.client.results import PutResult

log = logging.getLogger("sglang.kvmesh")

_TRANSFERS_KEPT = 1024

type Writers = Callable[[Sequence[bytes]], Mapping[bytes, Fill | BatchWriter]]
"""Returns the values for `Mesh.put`, given the keys of a save's pages."""
type TransferSample = tuple[int, float, int]
"""(pages, seconds, bytes)"""


class _PurgedError(Exception):
    """A purge has covered a page of a save that has begun."""


class TransferStats:
    """The transfers since `take` was last called, at most `_TRANSFERS_KEPT` of each kind."""

    def __init__(self) -> None:
        self.loads: deque[TransferSample] = deque(maxlen=_TRANSFERS_KEPT)
        self.saves: deque[TransferSample] = deque(maxlen=_TRANSFERS_KEPT)

    def take(self) -> tuple[list[TransferSample], list[TransferSample]]:
        """Remove and return the recorded (loads, saves). Safe while another thread appends samples."""
        return _drain(self.loads), _drain(self.saves)


@dataclass(slots=True)
class Backend:
    """The agent connection, settings and statistics that all `PoolStorage` objects of one process share."""

    link: AgentLink
    deadline_s: float | None = None
    """The deadline of one load; by default it ends when SGLang stops waiting."""
    weights: Callable[[], str] = lambda: ""
    """Identifies the current weights: see `spaces.PoolSpaces.weights`."""
    is_reported: Callable[[], bool] = lambda: False
    """Whether requests are reported, so that the agent does not count lookups and loads too."""
    stats: TransferStats = field(default_factory=TransferStats)
    salts: PageSalts = field(default_factory=PageSalts)
    labels: PageLabels = field(default_factory=PageLabels)
    read_purges: Callable[[Mesh], None] = lambda _: None
    """Applies the agent's new purges to `labels`."""
    last_error: str = ""


class PoolStorage:
    """Looks up, loads and saves the pages of one SGLang host pool.

    `pages`: the pool's memory; None for a pool that is not shared.
    `space`: returns the pool's namespace, or None while it has none.
    """

    def __init__(self, backend: Backend, pages: HostPages, space: Callable[[], Namespace | None]) -> None:
        self.pages = pages
        self.space = space
        self.load_s_per_token = 0.0
        """The seconds per token of the last load."""
        self.window = AttentionWindow()
        """How much of a prefix a hit needs from this pool (all of it, or a trailing window), as of the last lookup."""
        self._dropping = Outage(log, "kvmesh drops this worker's saves", "kvmesh saves this worker's KV cache again")
        self._backend = backend
        self._link = backend.link
        self._index = PageIndex(pages)
        self._resaves = ResaveLimit(backend.link, log)

    def count_available(self, names: Sequence[str]) -> int:
        """How many leading pages a load would probably return."""
        available = 0
        decides = not self._backend.is_reported()
        with self._no_errors("a lookup"):
            space = self.space()
            if space is None:
                return 0

            def lookup(pages: slice, deadline_s: float) -> int:
                with self._link.use() as mesh:
                    return mesh.lookup(space, _keys(space, names[pages]), deadline_s=deadline_s, decides=decides).chunks

            available = count_pages(lookup, len(names), self.pages.page_tokens, self._backend.deadline_s)
        return available  # noqa: RET504 - it stays 0 after an error

    def fetch_times(self, names: Sequence[str]) -> list[float]:
        """For each of these pages, the seconds that all ranks take to fetch it; infinite if no node has it."""
        times = [math.inf] * len(names)
        with self._no_errors("a lookup"):
            space = self.space()
            if space is None:
                return times

            with self._link.use() as mesh:
                for first in range(0, len(names), CHAIN_CHUNKS_MAX):
                    chain = _keys(space, names[first : first + CHAIN_CHUNKS_MAX])
                    rank_times = mesh.lookup(space, chain, each=True).fetch_s
                    times[first : first + len(rank_times)] = [space.shard[1] * fetch_s for fetch_s in rank_times]
        return times

    def load(self, names: Sequence[str], host_indices: torch.Tensor) -> list[bool]:
        """Copy pages into the pool. `host_indices`: the indexes of their tokens in the pool, page by page.

        Returns for each page whether it was loaded.
        """
        buffers = self._page_buffers(names, host_indices)
        weights = self._backend.weights()
        hashes: list[Hashes] = []

        def copy(first: int, chunks: list[int]) -> list[int]:
            pages = buffers()[first : first + len(chunks)]
            if self.pages.marker is None:
                hashes.extend(copy_pages(pages, chunks, to_pool=True))
            else:  # all pages share the marker, so a corrupt chunk must not overwrite it
                hashes.extend(hash_pages([[(chunk, self.pages.page_bytes)] for chunk in chunks]))
            return [page.checksum for page in hashes[first:]]

        count = self._load(names, lambda load: load.copy_and_verify(copy))
        if count:
            with self._no_errors("a load"):
                self._index.note(names[:count], host_indices, hashes, weights)
        return [index < count for index in range(len(names))]

    def save(self, names: Sequence[str], host_indices: torch.Tensor, prefix: Sequence[str] = ()) -> list[bool]:
        """Copy pages out of the pool. Returns for each page whether this node's agent has it, or may get it later.

        `prefix`: the pages before these, if they are known. They tell the salt, and let a full agent recognize a
        prompt's prefix, which it evicts last.
        """
        buffers = self._page_buffers(names, host_indices)
        weights = self._backend.weights()
        hashes: dict[int, Hashes] = {}
        saved = self._save(names, functools.partial(_page_writers, buffers, hashes), prefix)

        with self._no_errors("a save"):
            if self.pages is not None:
                skipped = [index for index in range(len(names)) if index not in hashes]
                hashes.update(zip(skipped, hash_pages([buffers()[index] for index in skipped]), strict=True))
                self._index.note(names, host_indices, [hashes[index] for index in range(len(names))], weights)
        return saved

    def save_again(self, names: Sequence[str], *, computed_pages: int = 0, on_this_node: bool = False) -> None:
        """Save the pages of a prefix that no node has, if they are still in the pool.

        `computed_pages`: what the request prefills, for the `ResaveLimit`.
        `on_this_node`: instead save all pages that this node lacks, even if a peer has them.
        """
        with self._no_errors("a save"):
            space = self.space()
            if space is None:
                return

            weights = self._backend.weights()  # read after `space`, so old pages never get a new namespace
            chain = list[bytes](with_parents(_keys(space, names)))
            with self._link.use() as mesh:
                missing = _missing(mesh, space, chain, on_this_node=on_this_node) if chain else []
                missing = [index for index in missing if names[index] in self._index]

                self._link.check_disks(mesh)
                page_bytes = space.chunk_bytes * space.shard[1]
                if not (on_this_node or self._resaves.allows(len(missing) * page_bytes, computed_pages * page_bytes)):
                    return

                for first in range(0, len(missing), PAGES_PER_CALL):
                    batch = missing[first : first + PAGES_PER_CALL]
                    places = {chain[index]: self._index.find(names[index], weights) for index in batch}
                    found = {key: place for key, place in places.items() if place}
                    with suppress(PageOverwrittenError):
                        if found and weights == self._backend.weights() and space == self.space():
                            found_names = [names[index] for index in batch if chain[index] in found]
                            pages = dict.fromkeys(found, self._index.writer(found))
                            self._put(mesh, space, pages, found_names, names[0])

    def mark(self, names: Sequence[str]) -> None:
        """Mark all pages of a prompt with its salt: those that nodes have, and those that are about to be saved."""
        space = self.space() if names else None
        if space is not None:
            with self._link.use() as mesh:
                self._mark(mesh, _keys(space, names), names[0])

    def load_flat(self, names: Sequence[str], targets: Sequence[torch.Tensor | None]) -> list[torch.Tensor | None]:
        """Like `load`, but into page-sized tensors. For a target of None, allocates a tensor of the pool's dtype.

        Returns these tensors, and None for each page that is not there.
        """
        filled: list[torch.Tensor | None] = [None] * len(names)

        def copy(index: int, chunk: torch.Tensor) -> None:
            target = targets[index]
            if self.pages.marker is not None:
                filled[index] = torch.empty(0, dtype=torch.uint8) if target is None else target
                return

            if target is None:
                target = torch.empty(chunk.nbytes, dtype=torch.uint8).view(self.pages.pool.dtype)
            target.view(torch.uint8).view(-1).copy_(chunk)
            filled[index] = target

        count = self._load(names, lambda load: load.copy(copy))
        return [page if index < count else None for index, page in enumerate(filled)]

    def save_flat(self, names: Sequence[str], values: Sequence[torch.Tensor]) -> list[bool]:
        """As `save`, from tensors of a page's size."""

        def copy(index: int, chunk: torch.Tensor) -> None:
            page = values[index] if self.pages.marker is None else self.pages.marker
            chunk.copy_(page.contiguous().view(torch.uint8).view(chunk.shape))

        return self._save(names, lambda chain: {key: functools.partial(copy, index) for index, key in enumerate(chain)})

    # --- internals -------------------------------------------------------------------------------------------------
    def _mark(self, mesh: Mesh, keys: Sequence[bytes], first_page: str) -> None:
        mesh.connector.mark_pages(keys, self._backend.salts.mark_of(first_page))

    def _put(
        self,
        mesh: Mesh,
        space: Namespace,
        pages: Mapping[bytes, Fill | BatchWriter],
        names: Sequence[str],
        first_page: str,
    ) -> PutResult | None:
        """Mark, label and store the pages that no purge covers. Returns None if there are none."""
        items = list(pages.items())
        with suppress(_PurgedError), self._backend.labels.saving(names) as indexes:
            if not indexes:
                return None

            allowed = dict(items[index] for index in indexes)
            allowed_names = [names[index] for index in indexes]
            self._mark(mesh, list(allowed), first_page)
            return self._put_with_labels(mesh, space, self._checked(mesh, allowed, allowed_names), allowed_names)

        return self._put(mesh, space, pages, names, first_page)  # without the pages of that purge

    def _checked(
        self, mesh: Mesh, pages: Mapping[bytes, Fill | BatchWriter], names: Sequence[str]
    ) -> Mapping[bytes, Fill | BatchWriter]:
        """The values of a put that raises `_PurgedError` if a purge precedes its reservation."""

        @functools.cache
        def check() -> None:
            self._backend.read_purges(mesh)
            with self._backend.labels.saving(names) as indexes:
                if len(indexes) < len(names):
                    raise _PurgedError

        @functools.cache  # the pages of a put share one `BatchWriter`
        def with_check(value: Fill | BatchWriter) -> Fill | BatchWriter:
            def write(target: Any) -> None:
                check()
                (value.write if isinstance(value, BatchWriter) else value)(target)

            return value._replace(write=write) if isinstance(value, BatchWriter) else write

        return {key: with_check(value) for key, value in pages.items()}

    def _put_with_labels(
        self, mesh: Mesh, space: Namespace, pages: Mapping[bytes, Fill | BatchWriter], names: Sequence[str]
    ) -> PutResult:
        """Store pages with the labels of their requests. A put takes one label for all, so any others precede it."""
        keys = _keys(space, names)
        indexes_by_label = self._backend.labels.indexes_by_label(names)
        label_of_all = next((label for label, indexes in indexes_by_label.items() if len(indexes) == len(names)), "")
        indexes_by_label.pop(label_of_all, None)

        def send_other_labels() -> None:
            for label, indexes in indexes_by_label.items():
                mesh.keep([keys[index] for index in indexes], None, label=label)

        send_other_labels()
        result = mesh.put(space, pages, label=label_of_all, is_whole=False)
        send_other_labels()  # a restart of the agent, or a purge, may have dropped them before the pages arrived
        return result

    def _deadline(self, pages: int) -> float:
        return call_deadline_s(pages * self.pages.page_tokens, self._backend.deadline_s)

    def _page_buffers(self, names: Sequence[str], host_indices: torch.Tensor) -> Callable[[], list[PageBuffers]]:
        """Return a memoized function that looks up the address ranges of these pages.

        The lookup may raise, so it is deferred until the copy, where errors are caught.
        """

        @functools.cache
        def find() -> list[PageBuffers]:
            buffers = self.pages.page_buffers(host_indices)
            if len(buffers) != len(names):
                raise ValueError(f"SGLang passed {len(names)} page keys, but host indices for {len(buffers)}")
            if any(sum(size for _, size in page) != self.pages.page_bytes for page in buffers):
                raise ValueError(f"SGLang passed a page that does not have {self.pages.page_bytes} bytes")
            return buffers

        return find

    @contextmanager
    def _no_errors(self, what: str) -> Iterator[None]:
        """Log errors instead of raising them."""
        try:
            yield
        except KVMeshError as error:
            self._log(error)
        except Exception:
            log.exception("internal error in kvmesh: %s failed", what)

    def _log(self, error: KVMeshError) -> None:
        """Log an error once, not for each request. The link logs that the agent is unavailable."""
        if not isinstance(error, AgentUnavailableError) and str(error) != self._backend.last_error:
            self._backend.last_error = str(error)
            log.warning("kvmesh could not look up, load or save all pages: %s", error)

    def _load(self, names: Sequence[str], copy: Callable[[OpenLoad], LoadedChunks]) -> int:
        start = time.monotonic()
        count = 0  # stays 0 after an error
        with self._no_errors("a load"):
            space = self.space() if names else None
            if space is None:
                return 0

            assert space.chunk_bytes == self.pages.page_bytes
            terms = {"deadline_s": self._deadline(len(names)), "is_reported": self._backend.is_reported()}
            loaded = copy(self._link.open_load(space, _keys(space, names), **terms))
            if loaded.error is not None:
                self._log(loaded.error)

            if loaded.count and space == self.space():  # the weights may have changed during the load
                seconds = time.monotonic() - start
                self.load_s_per_token = seconds / (loaded.count * self.pages.page_tokens)
                self._backend.stats.loads.append((loaded.count, seconds, loaded.count * self.pages.page_bytes))
                count = loaded.count
        return count

    def _save(self, names: Sequence[str], writers: Writers, prefix: Sequence[str] = ()) -> list[bool]:
        start = time.monotonic()
        stored = 0
        with self._no_errors("a save"):
            space = self.space() if names else None
            if space is None:
                return [True] * len(names)

            assert space.chunk_bytes == self.pages.page_bytes
            chain = with_parents(_keys(space, names))
            if prefix:
                chain[0].parent = space.key_of(prefix[-1].encode())

            try:
                with self._link.use() as mesh:
                    result = self._put(mesh, space, writers(chain), names, (prefix or names)[0])
                    if result is None:
                        return [True] * len(names)
                    stored = mesh.lookup(space, chain).local if result.refused else len(chain)
            except AgentUnavailableError:
                return [True] * len(names)

            if result.refused:
                self._dropping.failed(NO_ROOM)
            else:
                self._dropping.succeeded()
            if self._backend.last_error:
                self._backend.last_error = ""
                log.info("kvmesh saves pages again")

            if result.stored:
                self._backend.stats.saves.append((result.stored, time.monotonic() - start, result.bytes_stored))
        return [index < stored for index in range(len(names))]


def _page_writers(
    buffers: Callable[[], list[PageBuffers]], hashes: dict[int, Hashes], chain: Sequence[bytes]
) -> dict[bytes, BatchWriter]:
    """The values of a put that copies pages out of the pool. It adds each copied page to `hashes`, by its index."""
    index_of = {key: index for index, key in enumerate(chain)}

    def write(chunks: Mapping[bytes, torch.Tensor]) -> None:
        indexes = [index_of[key] for key in chunks]
        pages = [buffers()[index] for index in indexes]
        addresses = [chunk.data_ptr() for chunk in chunks.values()]
        hashes.update(zip(indexes, copy_pages(pages, addresses, to_pool=False), strict=True))

    return dict.fromkeys(chain, BatchWriter(PAGES_PER_CALL, write, lambda key: hashes[index_of[key]].checksum))


def _missing(mesh: Mesh, space: Namespace, chain: list[bytes], *, on_this_node: bool) -> list[int]:
    """The indexes of the chunks in `chain` to save again.

    These are the chunks that no node has; with `on_this_node`, all chunks after the locally cached prefix.
    """
    if on_this_node:
        return list(range(mesh.lookup(space, chain).local, len(chain)))

    is_cached = mesh.lookup(space, chain, each=True).there
    return [index for index, cached in enumerate(is_cached) if not cached]


def _drain(transfers: deque[TransferSample]) -> list[TransferSample]:
    return [transfers.popleft() for _ in range(len(transfers))]


def _keys(space: Namespace, names: Sequence[str]) -> list[bytes]:
    return [space.key_of(name.encode()) for name in names]
