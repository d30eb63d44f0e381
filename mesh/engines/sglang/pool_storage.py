"""Finds, loads and saves the pages of one host pool in the mesh, by the names that SGLang gives them.

SGLang calls from threads of its own, and each call waits until it is done: when a load returns, SGLang uses the memory
again. So a load ends with its deadline, and reports how many pages are good, from the front. SGLang has the model
compute the rest. This holds for every failure: an agent that is not there or goes away, a peer that dies, a checksum
that does not match, an error of our own. No method raises.
"""

from __future__ import annotations

import functools
import logging
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

import torch

from kvmesh.engines.link import AgentLink
from kvmesh.engines.sglang.memory import HostPages, PageBuffers, copy_page
from kvmesh.keys.namespace import Namespace, with_parents
from kvmesh.transport.errors import KVMeshError

log = logging.getLogger("sglang.kvmesh")

PAGES_PER_CALL = 128
"""The pages that SGLang loads with one call (``STORAGE_BATCH_SIZE``). Each call has a deadline of its own."""
_STOP_S = 1.0
"""The default of SGLang's ``prefetch_timeout_base``, after which it stops waiting."""
_STOP_S_PER_TOKEN = 0.25 / 1024
"""The default of SGLang's ``prefetch_timeout_per_ki_token``, for one token."""
_TRANSFERS_KEPT = 1024

Copy = Callable[[int, torch.Tensor], None]
"""Copies the page with an index from or to its chunk."""
TransferSample = tuple[int, float, int]
"""(pages, seconds, bytes)"""


class TransferStats:
    """The transfers since `take` was last called, at most `_TRANSFERS_KEPT` of each kind."""

    def __init__(self) -> None:
        self.loads: deque[TransferSample] = deque(maxlen=_TRANSFERS_KEPT)
        self.saves: deque[TransferSample] = deque(maxlen=_TRANSFERS_KEPT)

    def take(self) -> tuple[list[TransferSample], list[TransferSample]]:
        """The loads and the saves. Another thread may add some meanwhile."""
        return _drain(self.loads), _drain(self.saves)


class PoolStorage:
    """The pages of one pool. `space` gives their namespace, or None while there is none.

    `deadline_s`: the deadline of one load; by default it ends when SGLang stops waiting.
    """

    def __init__(
        self,
        link: AgentLink,
        pages: HostPages,
        space: Callable[[], Namespace | None],
        stats: TransferStats,
        *,
        deadline_s: float | None = None,
    ) -> None:
        self.pages = pages
        self._link = link
        self._space = space
        self._stats = stats
        self._deadline_s = deadline_s
        self._last_error = ""

    def count_available(self, names: Sequence[str]) -> int:
        """How many of these pages, from the front, a load would probably give."""
        found = 0
        with self._no_errors("a lookup"):
            if (space := self._space()) is None:
                return 0
            with self._link.use() as mesh:
                for first in range(0, len(names), PAGES_PER_CALL):
                    chain = _keys(space, names[first : first + PAGES_PER_CALL])
                    chunks = mesh.lookup(space, chain, deadline_s=self._deadline(len(chain)), decides=True).chunks
                    found += chunks
                    if chunks < len(chain):
                        break
        return found

    def load(self, names: Sequence[str], host_indices: torch.Tensor) -> list[bool]:
        """Copy pages into the pool. `host_indices`: the indexes of their tokens in the pool, page by page.

        Returns for each page whether it is there.
        """
        buffers = self._page_buffers(names, host_indices)
        count = self._load(names, lambda index, chunk: copy_page(buffers()[index], chunk, to_pool=True))
        return [index < count for index in range(len(names))]

    def save(self, names: Sequence[str], host_indices: torch.Tensor, before: str | None = None) -> list[bool]:
        """Copy pages out of the pool. Returns for each page whether this node's agent has it.

        `before`: the page before these, if it is known. By it, a full agent recognizes the beginning of a prompt, which
        it keeps longest.
        """
        buffers = self._page_buffers(names, host_indices)
        return self._save(names, lambda index, chunk: copy_page(buffers()[index], chunk, to_pool=False), before)

    def load_flat(self, names: Sequence[str], targets: Sequence[torch.Tensor | None]) -> list[torch.Tensor | None]:
        """As `load`, into tensors of a page's size. Where the target is None, a new one has the pool's dtype.

        Returns these tensors, and None for each page that is not there.
        """
        filled: list[torch.Tensor | None] = [None] * len(names)

        def copy(index: int, chunk: torch.Tensor) -> None:
            target = targets[index]
            if target is None:
                target = torch.empty(chunk.nbytes, dtype=torch.uint8).view(self.pages.pool.dtype)
            target.view(torch.uint8).view(-1).copy_(chunk)
            filled[index] = target

        count = self._load(names, copy)
        return [page if index < count else None for index, page in enumerate(filled)]

    def save_flat(self, names: Sequence[str], values: Sequence[torch.Tensor]) -> list[bool]:
        """As `save`, from tensors of a page's size."""

        def copy(index: int, chunk: torch.Tensor) -> None:
            chunk.copy_(values[index].contiguous().view(torch.uint8).view(chunk.shape))

        return self._save(names, copy)

    # --- inside ----------------------------------------------------------------------------------------------------
    def _deadline(self, pages: int) -> float:
        if self._deadline_s is not None:
            return self._deadline_s
        return _STOP_S + _STOP_S_PER_TOKEN * pages * self.pages.page_tokens

    def _page_buffers(self, names: Sequence[str], host_indices: torch.Tensor) -> Callable[[], list[PageBuffers]]:
        """A function that finds the memory of these pages. It may raise, so only a copy calls it."""

        @functools.cache
        def find() -> list[PageBuffers]:
            buffers = self.pages.page_buffers(host_indices)
            if len(buffers) != len(names):
                raise ValueError(f"SGLang passed {len(names)} page keys, but host indices for {len(buffers)}")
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
        """Log an error once, and not for each request while the agent is away."""
        if str(error) != self._last_error:
            self._last_error = str(error)
            log.warning("kvmesh could not look up, load or save all pages: %s", error)

    def _load(self, names: Sequence[str], copy: Copy) -> int:
        start = time.monotonic()
        with self._no_errors("a load"):
            if names and (space := self._space()) is not None:
                loaded = self._link.load(space, _keys(space, names), copy, deadline_s=self._deadline(len(names)))
                if loaded.error is not None:
                    self._log(loaded.error)
                if loaded.count:
                    seconds = time.monotonic() - start
                    self._stats.loads.append((loaded.count, seconds, loaded.count * self.pages.page_bytes))
                return loaded.count
        return 0

    def _save(self, names: Sequence[str], copy: Copy, before: str | None = None) -> list[bool]:
        start, stored = time.monotonic(), 0
        with self._no_errors("a save"):
            if names and (space := self._space()) is not None:
                chain = with_parents(_keys(space, names))
                if before is not None:
                    chain[0].parent = space.key_of(before.encode())
                with self._link.use() as mesh:
                    result = mesh.put(space, {key: functools.partial(copy, index) for index, key in enumerate(chain)})
                    stored = mesh.lookup(space, chain).local if result.refused else len(chain)
                self._last_error = ""
                if result.stored:
                    self._stats.saves.append((result.stored, time.monotonic() - start, result.bytes_stored))
        return [index < stored for index in range(len(names))]


def _drain(transfers: deque[TransferSample]) -> list[TransferSample]:
    return [transfers.popleft() for _ in range(len(transfers))]


def _keys(space: Namespace, names: Sequence[str]) -> list[bytes]:
    return [space.key_of(name.encode()) for name in names]
