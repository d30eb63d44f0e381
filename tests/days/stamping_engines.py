"""Engines that write into each page for which requests they save it, so that the truth travels with every copy.

A *customer* is a selection of a purge, such as ``("label", "x")``, or None. A request takes several steps, between
which anything may happen.
"""

import math
import os
from collections import OrderedDict
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import NamedTuple

import torch

from tests.days.engines import BLOCK, Sglang, Vllm
from tests.mesh.engines.sglang.scheduler import Request
from tests.mesh.engines.sglang.support import PAGE, PAGES, host_pool, places

HITS_BEFORE_SAVE = {"write_through": 1, "write_through_selective": 2, "write_back": None}
"""``write_through_threshold`` and ``_inc_hit_count`` in ``sglang/srt/mem_cache/hiradix_cache.py``. With ``write_back``,
``evict`` saves a page."""
SHARED = "#"
"""The prefix that all customers share consists of this character."""


class Purge(NamedTuple):
    number: int
    customer: tuple[str, str]


class Owner(NamedTuple):
    """A request."""

    customer: tuple[str, str] | None
    next_purge: int
    """The number of the first purge that begins after it."""
    followed: frozenset[Purge]
    """The purges that its engine had had time to follow when it began."""

    def is_covered(self, purges):
        return any(purge.customer == self.customer and purge.number >= self.next_purge for purge in purges)


class Page(NamedTuple):
    """A page of the mesh, whoever has computed it."""

    digest: int
    """Of the prompt up to the page's end."""
    customer: tuple[str, str] | None
    is_shared: bool
    """All labels use it, so it has no customer."""
    is_tail: bool
    """vLLM saves these with a TTL, and only if they are long enough."""

    @classmethod
    def of(cls, text, customer, page_tokens):
        is_shared = not text.strip(SHARED) and (customer is None or customer[0] == "label")
        return cls(hash(text), None if is_shared else customer, is_shared, len(text) % page_tokens > 0)

    def may_match(self, purges):
        return any(
            each.customer == self.customer or (self.is_shared and each.customer[0] == "label") for each in purges
        )


@dataclass
class Stamp:
    """One computation of a page."""

    page: Page
    owners: set[Owner]

    def is_covered(self, purges):
        return any(owner.is_covered(purges) for owner in self.owners)


class Stamps(list):
    """The test's own record of who saved what. A stamp's index fills its page as 16-bit integers."""

    def __init__(self):
        super().__init__([None])

    def write(self, tensors, page, owners):
        self.append(Stamp(page, set(owners)))
        for tensor in tensors:
            tensor.view(torch.int16).fill_(len(self) - 1)
        return self[-1]

    def read(self, tensor):
        return self[int(tensor.contiguous().view(torch.int16).flatten()[0])]


def _fields(customer):
    if customer is None:
        return {}
    kind, name = customer
    return {"hint": {"label": name}} if kind == "label" else {"cache_salt": name}


def _adopt(stamp, owner):
    """An engine has the page for this request, and may save it again as a copy of that customer's own."""
    stamp.owners = {other for other in stamp.owners if other.customer == owner.customer}


class StampingVllm(Vllm):
    """Each request gets the same blocks, so its prefix cache has the last prompt.

    `on_served` and `on_saved` take a `Stamp`: of a page that a request has got, or that the connector may save.
    """

    page_tokens = 256
    ranks = 2

    def connect(self, *, stamps, on_served, on_saved):
        super().connect(tp=self.ranks)
        self._stamps = stamps
        self._on_served = on_served
        self._on_saved = on_saved
        self._manager = self.connector._kv_cache_manager
        self._manager.get_computed_blocks = self._find_cached
        self._blocks = self._manager.block_pool.blocks[1:]
        self._last = SimpleNamespace(all_token_ids=[], cache_salt=None)

    def steps(self, prompt, owner):
        request = self.open_request({"model": self.model, "prompt": prompt, **_fields(owner.customer)})
        yield

        cached_tokens = self._allocate(request)
        found_tokens = self._load(request, cached_tokens, owner)

        computed = []
        for index in range(found_tokens // self.page_tokens, math.ceil(len(prompt) / self.page_tokens)):
            page = Page.of(prompt[: (index + 1) * self.page_tokens], owner.customer, self.page_tokens)
            computed.append(self._stamps.write(self._bytes_of(index), page, [owner]))
        self._manager.block_pool.cache_full_blocks(request, self._blocks, cached_tokens // BLOCK, len(prompt) // BLOCK)
        self.prefill(request)
        yield

        self.end_request(request)
        for stamp in computed:
            self._on_saved(stamp)

    def flush(self):
        """Only a development server has an endpoint for that."""

    def owners(self):
        """It drops blocks only before a lookup, so `on_served` checks them."""
        return set()

    def _allocate(self, request):
        """Keep the blocks that it hits, and clear the others. Returns the hit's tokens."""
        _, cached_tokens = self._manager.get_computed_blocks(request)
        for block in self._blocks[cached_tokens // BLOCK :]:
            block.block_hash = None
        for kv_cache in self.kv_caches:
            kv_cache[1 + cached_tokens // BLOCK :] = 0

        self._last = request
        return cached_tokens

    def _load(self, request, cached_tokens, owner):
        """Returns the tokens that all ranks have. As in vLLM, the rest of a failed load is computed."""
        offered_tokens = cached_tokens + self.load(request, cached_tokens)
        for index in range(math.ceil(offered_tokens / self.page_tokens)):
            stamps = list(map(self._stamps.read, self._bytes_of(index)))
            for stamp in filter(None, stamps):
                self._on_served(stamp)
                _adopt(stamp, owner)

            if None in stamps:
                request.num_computed_tokens = index * self.page_tokens
                break
        return request.num_computed_tokens

    def _find_cached(self, request):
        common = os.path.commonprefix([self._last.all_token_ids, request.all_token_ids[:-1]])  # noqa: RUF071
        with_hash = next(index for index, block in enumerate(self._blocks) if block.block_hash is None)
        tokens = min(len(common), with_hash * BLOCK) if request.cache_salt == self._last.cache_salt else 0
        tokens -= tokens % self.page_tokens
        return SimpleNamespace(blocks=[self._blocks[: tokens // BLOCK]]), tokens

    def _bytes_of(self, index):
        blocks = self.page_tokens // BLOCK
        return [kv_cache.narrow(0, 1 + index * blocks, blocks) for kv_cache in self.kv_caches]


@dataclass
class _Node:
    page: Page
    prefix: list[str]
    owners: set[Owner] = field(default_factory=set)
    """The requests that have used it since it entered the GPU."""
    hits: int = 0
    slot: int | None = None
    """Where it has entered the host pool. SGLang saves it then, and only then."""


class StampingSglang(Sglang):
    """It has a prefix cache of `PAGES` pages, which evicts the least recently used leaf. See `StampingVllm`."""

    page_tokens = PAGE
    ranks = 1

    def connect(self, *, stamps, on_served, on_saved, policy):
        self._pool = host_pool("page_first")
        self._pool.size = PAGES * PAGE  # as ``HostKVCache``; the stub does not tell it
        super().connect(pool=self._pool)

        self._stamps = stamps
        self._on_served = on_served
        self._on_saved = on_saved
        self._hits_before_save = HITS_BEFORE_SAVE[policy]
        self._cache = OrderedDict()
        self._next_slot = 0
        self.scheduler.on_flush = self._empty

    def steps(self, prompt, owner):
        fields = _fields(owner.customer)
        request = Request(list(prompt.encode()), fields.get("cache_salt", ""), fields.get("hint"))
        self.scheduler.waiting_queue.append(Request([1]))  # it is not idle until the request's saves have ended
        self.scheduler.hooks.queue(self.scheduler, request)
        yield

        names = request.page_names()
        cached = next((index for index, name in enumerate(names) if name not in self._cache), len(names))
        self._insert(request, owner)
        request.cached_tokens_device = cached * PAGE
        request.cached_tokens_storage = self._load(names[cached:], owner) * PAGE
        self.scheduler.step(request)
        yield

        self._count_hits(names)
        request.output_ids.extend(b"-" * (PAGE + 1))
        yield

        self._insert(request, owner)
        self.scheduler.finish(request, output=())
        yield

        self._count_hits(request.page_names()[len(names) :])
        self.scheduler.waiting_queue.clear()
        self.scheduler.step()

    def flush(self):
        """As an operator's ``/flush_cache``."""
        self.scheduler.flush_cache()

    def owners(self):
        """The requests of which its cache has pages."""
        return {owner for node in self._cache.values() for owner in node.owners}

    def _empty(self):
        self._cache.clear()
        self._pool.kv_buffer.zero_()

    def _insert(self, request, owner):
        names = request.page_names()
        text = "".join(map(chr, request.origin_input_ids + request.output_ids))
        for index, name in reversed(list(enumerate(names))):
            page = Page.of(text[: (index + 1) * PAGE], owner.customer, PAGE)
            self._cache.setdefault(name, _Node(page, names[:index])).owners.add(owner)
            self._cache.move_to_end(name)

        while len(self._cache) > PAGES:
            name, node = self._cache.popitem(last=False)
            if self._hits_before_save is None:
                self._save(name, node)
            if node.slot is not None:
                self._bytes_of(node).zero_()

    def _load(self, names, owner):
        found = names[: self.storage.batch_exists(names)] if names else []
        for count, name in enumerate(found):
            node = self._cache[name]
            self._allocate(node)
            if self.storage.batch_get_v1([name], places(node.slot)) != [True]:
                node.slot = None
                return count

            stamp = self._stamps.read(self._bytes_of(node))
            self._on_served(stamp)
            _adopt(stamp, owner)
        return len(found)

    def _count_hits(self, names):
        for name in names:
            node = self._cache[name]
            node.hits += 1
            if node.hits == self._hits_before_save:
                self._save(name, node)

    def _save(self, name, node):
        if node.slot is None:
            self._allocate(node)
            stamp = self._stamps.write([self._bytes_of(node)], node.page, node.owners)
            self.storage.batch_set_v1([name], places(node.slot), SimpleNamespace(prefix_keys=node.prefix))
            self._on_saved(stamp)

    def _allocate(self, node):
        node.slot = self._next_slot
        self._next_slot = (node.slot + 1) % PAGES

    def _bytes_of(self, node):
        return self._pool.kv_buffer.narrow(1, node.slot * PAGE, PAGE)  # the layout is page_first
