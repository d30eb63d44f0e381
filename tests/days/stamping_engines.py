"""Engines that write into each page for whom they save it, so that the truth travels with every copy.

A *customer* is a selection of a purge, such as ``("label", "x")``, or None. A request takes several steps, between
which anything may happen.
"""

from collections import OrderedDict
from dataclasses import dataclass, field
from types import SimpleNamespace

import torch

from tests.days.engines import Sglang, Vllm
from tests.mesh.engines.sglang.scheduler import Request
from tests.mesh.engines.sglang.support import PAGE, PAGES, host_pool, places

HITS_BEFORE_SAVE = {"write_through": 1, "write_through_selective": 2, "write_back": None}
"""``write_through_threshold`` and ``_inc_hit_count`` in ``sglang/srt/mem_cache/hiradix_cache.py``. With ``write_back``,
``evict`` saves a page."""


class Stamps:
    """The test's own record of who saved what. A stamp fills a page as 16-bit integers."""

    def __init__(self):
        self.customers = [set()]

    def new(self, customers):
        self.customers.append(set(customers))
        return len(self.customers) - 1

    def on_loaded(self, stamp, customer):
        """An engine has the page for this customer, and may save it again as a copy of that customer's own."""
        self.customers[stamp] &= {customer}


def stamp_of(page):
    return int(page.contiguous().view(torch.int16).flatten()[0])


def _fields(customer):
    if customer is None:
        return {}
    kind, name = customer
    return {"hint": {"label": name}} if kind == "label" else {"cache_salt": name}


class StampingVllm(Vllm):
    page_tokens = 256

    def connect(self, *, stamps):
        super().connect()
        self._stamps = stamps

    def steps(self, prompt, customer):
        request = self.open_request({"model": self.model, "prompt": prompt, **_fields(customer)})
        yield

        self.load(request)
        stamp = self._stamps.new([customer])
        for kv_cache in self.kv_caches:
            kv_cache.view(torch.int16).fill_(stamp)
        self.prefill(request)
        yield

        self.end_request(request)

    def flush(self):
        """It has no prefix cache."""


@dataclass
class _Page:
    prefix: list[str]
    customers: set = field(default_factory=set)
    """Of the requests that have used it since it entered the GPU."""
    hits: int = 0
    slot: int | None = None
    """Where it has entered the host pool. SGLang saves it then, and only then."""


class StampingSglang(Sglang):
    """It has a prefix cache of `PAGES` pages, which evicts the least recently used leaf."""

    page_tokens = PAGE

    def connect(self, *, stamps, policy):
        self._pool = host_pool("page_first")
        self._pool.size = PAGES * PAGE  # as ``HostKVCache``; the stub does not tell it
        super().connect(pool=self._pool)

        self._stamps = stamps
        self._hits_before_save = HITS_BEFORE_SAVE[policy]
        self._cache = OrderedDict()
        self._next_slot = 0

    def steps(self, prompt, customer):
        fields = _fields(customer)
        request = Request(list(prompt.encode()), fields.get("cache_salt", ""), fields.get("hint"))
        self.scheduler.waiting_queue.append(Request([1]))  # an idle scheduler has no running request
        self.scheduler.hooks.queue(self.scheduler, request)
        yield

        names = request.page_names()
        cached = next((index for index, name in enumerate(names) if name not in self._cache), len(names))
        self._insert(names, customer)
        request.cached_tokens_device = cached * PAGE
        request.cached_tokens_storage = self._load(names[cached:], customer) * PAGE
        self.scheduler.step(request)
        yield

        self._count_hits(names)
        request.output_ids.extend(b"-" * (PAGE + 1))
        yield

        self._insert(request.page_names(), customer)
        self.scheduler.waiting_queue.clear()
        self.scheduler.finish(request, output=())
        yield

        self._count_hits(request.page_names()[len(names) :])

    def flush(self):
        self._cache.clear()
        self._pool.kv_buffer.zero_()

    def _insert(self, names, customer):
        for index, name in reversed(list(enumerate(names))):
            self._cache.setdefault(name, _Page(names[:index])).customers.add(customer)
            self._cache.move_to_end(name)

        while len(self._cache) > PAGES:
            name, page = self._cache.popitem(last=False)
            if self._hits_before_save is None:
                self._save(name, page)
            if page.slot is not None:
                self._bytes_of(page).zero_()

    def _load(self, names, customer):
        found = names[: self.storage.batch_exists(names)] if names else []
        for count, name in enumerate(found):
            page = self._cache[name]
            self._allocate(page)
            if self.storage.batch_get_v1([name], places(page.slot)) != [True]:
                page.slot = None
                return count
            self._stamps.on_loaded(stamp_of(self._bytes_of(page)), customer)
        return len(found)

    def _count_hits(self, names):
        for name in names:
            page = self._cache[name]
            page.hits += 1
            if page.hits == self._hits_before_save:
                self._save(name, page)

    def _save(self, name, page):
        if page.slot is None:
            self._allocate(page)
            self._bytes_of(page).view(torch.int16).fill_(self._stamps.new(page.customers))
            self.storage.batch_set_v1([name], places(page.slot), SimpleNamespace(prefix_keys=page.prefix))

    def _allocate(self, page):
        page.slot = self._next_slot
        self._next_slot = (page.slot + 1) % PAGES

    def _bytes_of(self, page):
        return self._pool.kv_buffer.narrow(1, page.slot * PAGE, PAGE)  # the layout is page_first
