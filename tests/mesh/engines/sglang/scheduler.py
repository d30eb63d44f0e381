"""A stand-in for SGLang's scheduler, which calls a real storage backend and its hooks as a request would.

The attributes are those of ``sglang/srt/managers/scheduler.py``. tests/sglang runs the real one.
"""

import itertools
import threading
from array import array
from types import SimpleNamespace
from unittest import mock

import torch

from kvmesh.engines.sglang import flush, steps
from kvmesh.engines.sglang.reports import Prompt
from tests.mesh.engines.sglang.support import PAGE, PAGES

_numbers = itertools.count()


class Request:
    def __init__(self, tokens, salt="", hint=None):
        self.rid = f"request-{next(_numbers)}"
        self.origin_input_ids = array("q", tokens)
        self.output_ids = array("q")
        self.cache_salt = salt or None
        self.extra_key = self.routing_key = None
        self.sampling_params = SimpleNamespace(custom_params=hint and {"kvmesh": hint})
        self.cached_tokens_device = self.cached_tokens_host = self.cached_tokens_storage = 0
        self.return_logprob = False
        self.logprob_start_len = -1
        self.is_finished = False

    def finished(self):
        return self.is_finished

    def page_names(self):
        return Prompt(self.origin_input_ids + self.output_ids[:-1], "", self.cache_salt or "").names(PAGE)


class Scheduler:
    page_size = PAGE
    max_running_requests = 256
    max_total_num_tokens = PAGES * PAGE
    total_prefill_uncached_tokens = total_prefill_busy_us = 0
    load_inquirer = SimpleNamespace(get_num_waiting_uncached_tokens=lambda: 0)
    tree_cache = SimpleNamespace(is_eagle=False, evictable_size=lambda: 0, supports_prefix_sharing=lambda: True)
    token_to_kv_pool_allocator = SimpleNamespace(available_size=lambda: PAGES * PAGE)

    def __init__(self, storage, *, passes_prefix=True):
        self.storage = storage
        self.passes_prefix = passes_prefix
        self.waiting_queue = []
        self.running_batch = SimpleNamespace(reqs=[])
        self.pause_state = SimpleNamespace(paused=False)
        self.flush_wrapper = SimpleNamespace()
        self.prefilled = []
        """The requests that keep it busy until they finish."""
        self.flushes = 0
        self.on_flush = lambda: None
        """Empties the caller's model of the prefix cache. The backend's thread may call it."""
        self.hooks = storage._steps
        self.hooks.is_active = True
        self._lock = threading.RLock()

        # The real loop turns while no request comes. This one borrows the backend's thread.
        next_report = storage._reporter._next

        def turn_and_wait():
            self.ingest()
            return next_report()

        if storage._reporter._serving is not None:
            storage._reporter._next = turn_and_wait

    def is_fully_idle(self):
        return not self.waiting_queue and all(request.is_finished for request in self.prefilled)

    def ingest(self):
        """As ``ingest_requests`` on the first rank, which flushes at once if the backend asks for that."""
        if self.storage._backend.labels.needs_flush:
            with self._lock, mock.patch.object(flush, "own_request"):
                if self.hooks.flush_request(self) is not None:
                    self.flush_cache()

    def flush_cache(self):
        with self._lock:
            self.flushes += 1
            self.on_flush()
            self.hooks.flushed()
            self.storage._reporter.send(self.storage._reporter._load._replace(prefilled_tokens=0, prefilled_s=0.0))

    def send_control_output(self, output, recv_req):
        raise NotImplementedError

    def step(self, request=None):
        """Prefill `request`, or be idle."""
        with self._lock:
            self.prefilled = [other for other in (*self.prefilled, request) if other and not other.is_finished]
        mode = SimpleNamespace(is_extend_without_speculative=lambda: True)
        batch = request and SimpleNamespace(forward_mode=mode, reqs=[request], extend_num_tokens=1)
        with mock.patch.object(steps, "_data_parallel_rank", return_value=0):
            self.hooks.step(self, batch)
        assert self.hooks.is_active

    def start(self, request):
        """Queue a request, load what the mesh has of it, and prefill the rest."""
        self.hooks.queue(self, request)
        names = request.page_names()
        found = names[: self.storage.batch_exists(names)]
        if found:
            request.cached_tokens_storage = PAGE * sum(self.storage.batch_get_v1(found, _slots(found)))
        self.step(request)

    def finish(self, request, output=(1,)):
        request.output_ids.extend(output)
        request.is_finished = True
        self.step()

    def save(self, request):
        """Save the pages that a request has computed: the first one, then the others."""
        names = request.page_names()
        first = request.cached_tokens_storage // PAGE
        for start, end in ((first, first + 1), (first + 1, len(names))):
            extra = SimpleNamespace(prefix_keys=names[:start] if self.passes_prefix else None)
            if batch := names[start:end]:
                self.storage.batch_set_v1(batch, _slots(batch), extra)

    def serve(self, tokens, salt="", hint=None, output=(1,)):
        request = Request(tokens, salt, hint)
        self.start(request)
        self.finish(request, output)
        self.save(request)
        self.wait_for_reports()
        return request

    def wait_for_reports(self):
        """Wait until the backend's thread has sent all that it has got."""
        reporter = self.storage._reporter
        is_reached = threading.Event()

        def is_paused(_):
            is_reached.set()
            return self.pause_state.paused

        self.hooks._report_at = 0
        with mock.patch.object(steps, "_is_paused", is_paused):
            self.step()

        # Thousands of reports take long on busy cores, so the timeout applies to a lack of progress.
        queued = reporter._queue.qsize()
        while reporter._serving is not None and not is_reached.wait(20):
            before, queued = queued, reporter._queue.qsize()
            assert queued < before, "the backend's thread has stalled"


def _slots(names):
    return torch.arange(len(names) * PAGE) % (PAGES * PAGE)
