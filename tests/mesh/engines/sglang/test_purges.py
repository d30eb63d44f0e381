"""How a real backend follows purges. The test writes the agent's log, so nothing is deleted unless it does that."""

import itertools
import threading
from types import SimpleNamespace

import msgspec
import pytest
from torch.distributed import HashStore

from kvmesh.base.errors import KVMeshError
from kvmesh.client.connector_calls import ConnectorCalls
from kvmesh.client.mesh import Mesh
from kvmesh.engines.sglang import labels, pool_storage, purges, ranks, reports
from kvmesh.keys.descriptions import tag_of
from kvmesh.keys.salt_marks import salt_mark
from kvmesh.protocol.prompt_tags import PromptTag, with_tag
from kvmesh.protocol.queries.purge_log import Tombstone, TombstonesAnswer, TombstonesQuery, new_id
from kvmesh.protocol.queries.views import LoadQuery
from tests.mesh.agent.tiers.support import Node
from tests.mesh.engines.sglang.fixtures import attach, model
from tests.mesh.engines.sglang.scheduler import Request, Scheduler
from tests.mesh.engines.sglang.support import PAGE, PAGES, host_pool, places, server_args
from tests.support.waiting import wait_until

__all__ = ["attach", "model"]

pytestmark = pytest.mark.slow  # an agent and a backend
SYSTEM = list(range(PAGE))
CUSTOMER = {"salt": "acme", "hint": {"label": "acme"}}
MATCHING = [("salt", "acme"), ("label", "acme"), ("tenant", "ours"), ("model", "served"), ("all", "")]


class Host(Node):
    def __init__(self, agents, attach, model, monkeypatch):
        super().__init__(agents, disks=(), memory=64)
        self.log = []
        self.has_log = True
        self._attach = attach
        self._model = model
        self._texts = (list(range(first, first + 2 * PAGE + 1)) for first in itertools.count(1000, 100))
        ask = Mesh._ask

        def ask_or_read_log(mesh, query):
            if not isinstance(query, TombstonesQuery):
                return ask(mesh, query)
            if not self.has_log:
                raise KVMeshError("unknown query")
            listed = list(enumerate(self.log, 1))
            return msgspec.to_builtins(TombstonesAnswer(1, len(listed), listed[query.version :], is_last=True))

        monkeypatch.setattr(Mesh, "_ask", ask_or_read_log)
        for module in (purges, reports):
            monkeypatch.setattr(module, "POLL_INTERVAL_S", 0.01)
        monkeypatch.setattr(reports, "TELL_INTERVAL_S", 0.02)

    def engine(self, args=(), **config):
        """An engine that is busy until `waiting_queue` is cleared."""
        arguments = server_args(self._model, served_model_name="served", **dict(args))
        storage = self._attach("a", host_pool("page_first"), args=arguments, extra={"tenant": "ours"}, **config)
        engine = Scheduler(storage)
        engine.waiting_queue.append(Request([1]))
        return engine

    def text(self):
        return next(self._texts)

    def progress(self):
        """How many purges the engine reports as (fenced, dropped)."""
        reported = [relayed["report"].get("purges") for relayed in self.mesh._ask(LoadQuery()).get("reports", ())]
        return tuple(reported[0][1:]) if reported and reported[0] else None

    def record(self, by, value=""):
        mark = salt_mark(value) if by == "salt" else 0
        self.log.append(Tombstone(new_id(), by, value if by == "model" else tag_of(value), mark=mark))

    def purge(self, by, value=""):
        """Record a purge, and wait until it is fenced. Returns whether it is dropped too."""
        self.record(by, value)
        wait_until(lambda: (self.progress() or [0])[0] == len(self.log), 10, "it is fenced")
        return self.progress()[1] == len(self.log)

    def wait_until_dropped(self):
        wait_until(lambda: self.progress() == (len(self.log),) * 2, 10, "it is dropped")

    def stored(self, engine, request):
        return [self.count([key]) for key in keys_of(engine, request)]


def keys_of(engine, request):
    return [engine.storage._pools["kv"].space().key_of(name.encode()) for name in request.page_names()]


def start(engine, tokens, cached_pages=0, **fields):
    request = Request(tokens, **fields)
    request.cached_tokens_device = cached_pages * PAGE
    engine.hooks.queue(engine, request)
    engine.step(request)
    return request


def compute(engine, *arguments, **fields):
    """Serve a request as with ``write_back``: its pages stay in the GPU."""
    request = start(engine, *arguments, **fields)
    engine.finish(request)
    engine.wait_for_reports()
    return request


@pytest.fixture
def host(agents, attach, model, monkeypatch):
    return Host(agents, attach, model, monkeypatch)


@pytest.mark.parametrize(("by", "value"), MATCHING)
def test_busy_engine_saves_no_covered_page_and_flushes_when_it_is_idle(host, by, value):
    engine = host.engine()
    cached = compute(engine, host.text(), **CUSTOMER)
    running = start(engine, host.text(), **CUSTOMER)
    waiting = Request(host.text(), **CUSTOMER)
    engine.hooks.queue(engine, waiting)
    other = compute(engine, host.text(), salt="other", hint={"label": "other"})

    assert not host.purge(by, value)
    engine.step(waiting)
    for request in (running, waiting):
        engine.finish(request, range(2 * PAGE))
    for request in (cached, running, waiting, other):
        engine.save(request)

    assert not any(sum(host.stored(engine, request)) for request in (cached, running, waiting))
    assert host.stored(engine, other) == [by in ("salt", "label")] * 2
    assert (engine.flushes, host.progress()) == (0, (1, 0))

    engine.waiting_queue.clear()
    host.wait_until_dropped()
    engine.save(cached)  # as a decode server may, whose saves a flush does not wait for
    assert host.stored(engine, cached) == [0, 0]

    again = engine.serve(cached.origin_input_ids, **CUSTOMER)
    assert (host.stored(engine, again), engine.flushes) == ([1, 1], 1)


@pytest.mark.parametrize("by", ["salt", "label", "tenant", "model"])
def test_purge_of_others_is_dropped_at_once_and_costs_nothing(host, by):
    engine = host.engine()
    request = compute(engine, host.text(), **CUSTOMER)

    assert host.purge(by, "other")
    engine.waiting_queue.clear()
    engine.ingest()
    engine.save(request)

    assert (host.stored(engine, request), engine.flushes) == ([1, 1], 0)


def test_prefix_with_hundreds_of_labels_causes_no_flush_for_another_one(host):
    engine = host.engine()
    for number in range(600):
        engine.finish(start(engine, [*SYSTEM, 1], min(number, 1), hint={"label": str(number)}))

    assert host.purge("label", "other")


def test_purge_of_pages_that_a_flush_has_removed_is_dropped_at_once(host):
    engine = host.engine()
    compute(engine, host.text(), **CUSTOMER)
    engine.flush_cache()

    assert host.purge("salt", "acme")


def test_hit_of_a_purged_prefix_saves_only_what_is_computed_anew(host):
    engine = host.engine()
    first = engine.serve(host.text(), **CUSTOMER)
    host.purge("salt", "acme")
    host.mesh.delete(keys_of(engine, first))

    later = compute(engine, [*first.origin_input_ids, *host.text()], 2, salt="acme", hint={"keep_s": 60})
    engine.save(later)
    assert host.stored(engine, later) == [0, 0, 1, 1]

    engine.save(compute(engine, first.origin_input_ids, **CUSTOMER))  # SGLang has evicted the prefix meanwhile
    assert host.stored(engine, later) == [1, 1, 1, 1]


def test_purged_request_sends_no_label_mark_or_tag(host, monkeypatch):
    engine = host.engine()
    request = start(engine, host.text(), **CUSTOMER)
    engine.wait_for_reports()
    host.purge("label", "acme")
    calls = []
    for name in ("keep", "mark_pages", "report_prompt", "report_request"):
        owner = Mesh if hasattr(Mesh, name) else ConnectorCalls
        monkeypatch.setattr(owner, name, lambda *_, name=name, **__: calls.append(name))

    prompt = engine.hooks._known[request].prompt
    engine.storage._reporter.send(reports.TaggedRequest(prompt, PromptTag(b"t" * 12)))  # it was still queued
    engine.finish(request, range(PAGE))
    engine.save(request)
    engine.wait_for_reports()
    assert calls == []

    new = Request(host.text(), **CUSTOMER)
    new.routing_key = with_tag("", PromptTag(b"t" * 12))
    engine.start(new)
    engine.wait_for_reports()
    assert set(calls) == {"keep", "mark_pages", "report_prompt", "report_request"}


@pytest.mark.parametrize("saving_rank", [0, 1])
def test_fence_waits_for_the_saves_in_flight_of_every_rank(host, monkeypatch, saving_rank):
    store = HashStore()
    monkeypatch.setattr(ranks, "store_of_backend", lambda _config: store)
    engines = [host.engine(tp_rank=rank, tp_size=2) for rank in range(2)]
    tokens = host.text()
    requests = [start(engine, tokens, **CUSTOMER) for engine in engines]
    is_copying = threading.Event()
    may_end = threading.Event()
    copy_pages = pool_storage.copy_pages

    def slow_copy(*arguments, **options):
        is_copying.set()
        assert may_end.wait(20)
        return copy_pages(*arguments, **options)

    monkeypatch.setattr(pool_storage, "copy_pages", slow_copy)
    saver = threading.Thread(target=engines[saving_rank].save, args=[requests[saving_rank]])
    saver.start()
    assert is_copying.wait(20)

    host.record("salt", "acme")
    wait_until(lambda: all(engine.storage._backend.labels.needs_flush for engine in engines), 10, "all have heard")
    for _ in range(3):
        engines[0].wait_for_reports()
    progress_during_save = host.progress()
    may_end.set()
    saver.join()

    wait_until(lambda: host.progress() == (1, 0), 10, "it is fenced")
    engines[1 - saving_rank].save(requests[1 - saving_rank])
    assert progress_during_save == (0, 0)
    assert host.stored(engines[saving_rank], requests[saving_rank]) == [1, 0]
    assert host.stored(engines[1 - saving_rank], requests[1 - saving_rank]) == [0, 0]
    assert not host.purge("label", "other"), "it is fenced, after one that is not dropped"


def test_save_follows_a_restarted_agent_before_the_next_poll(host, monkeypatch):
    """That agent has no report of the engine yet, so it waits for no fence."""
    monkeypatch.setattr(purges, "POLL_INTERVAL_S", 3600)
    engine = host.engine()
    requests = [compute(engine, host.text(), **CUSTOMER), compute(engine, host.text())]

    host.record("label", "acme")
    for request in requests:
        engine.save(request)
    assert [host.stored(engine, request) for request in requests] == [[0, 0], [1, 1]]

    engine.waiting_queue.clear()
    host.wait_until_dropped()
    assert engine.flushes == 1


def test_rank_on_another_host_follows_its_own_agent_which_waits_for_no_fence(host, monkeypatch):
    """The first rank has not heard of the purge yet."""
    store = HashStore()
    monkeypatch.setattr(ranks, "store_of_backend", lambda _config: store)
    host.record("all")
    engine = host.engine(tp_rank=1, tp_size=2)
    requests = [start(engine, host.text(), **CUSTOMER), start(engine, host.text())]
    names = [name for request in requests for name in request.page_names()]

    host.record("salt", "acme")
    assert all(engine.storage.batch_set_v1(names, places(0, 1, 2, 3)))
    assert [host.stored(engine, request) for request in requests] == [[0, 0], [1, 1]]

    later = start(engine, host.text(), **CUSTOMER)
    first_rank = purges.PurgeRelay(store)
    first_rank.announce(host.log[1:])
    wait_until(first_rank.is_confirmed, 10, "it is fenced")
    engine.save(later)
    assert host.stored(engine, later) == [1, 1]


def test_engine_without_a_prefix_cache_has_nothing_to_drop(host):
    engine = host.engine()
    engine.tree_cache = SimpleNamespace(is_eagle=False, supports_prefix_sharing=lambda: False)
    request = Request(host.text(), **CUSTOMER)
    engine.hooks.queue(engine, request)

    assert host.purge("label", "acme")
    engine.finish(request, range(2 * PAGE))
    engine.save(request)

    assert host.stored(engine, request) == [0] * 4


def test_pages_from_before_the_backend_was_attached_may_be_anyones(host):
    engine = host.engine()
    engine.total_prefill_uncached_tokens = 1
    known = compute(engine, host.text())
    earlier = Request(host.text(), **CUSTOMER)

    assert not host.purge("label", "acme")
    compute(engine, earlier.origin_input_ids, 1, salt="acme")
    engine.save(earlier)
    engine.save(known)

    assert (host.stored(engine, earlier), host.stored(engine, known)) == ([0, 1], [1, 1])


@pytest.mark.parametrize(("policy", "is_dropped"), [("lru", True), ("lfu", False)])
def test_engine_that_is_never_idle_has_dropped_what_it_has_evicted(host, monkeypatch, policy, is_dropped):
    monkeypatch.setattr(labels, "GENERATION_PAGES_MIN", 0)
    engine = host.engine(args={"radix_eviction_policy": policy})
    compute(engine, host.text(), **CUSTOMER)
    assert not host.purge("salt", "acme")

    for _ in range(3 * PAGES):
        compute(engine, host.text())

    assert (host.purge("tenant", "other"), engine.flushes) == (is_dropped, 0)


def test_purges_count_only_from_the_engines_start(host):
    host.record("all")
    engine = host.engine()

    assert host.stored(engine, engine.serve(host.text(), **CUSTOMER)) == [1, 1]
    host.wait_until_dropped()


def test_engine_that_served_before_it_could_read_the_log_follows_all_of_it(host):
    host.has_log = False
    engine = host.engine()
    request = compute(engine, host.text(), **CUSTOMER)
    wait_until(lambda: host.progress() == (0, 0), 10, "it reports nonetheless")

    host.record("salt", "acme")
    host.has_log = True
    wait_until(lambda: host.progress() == (1, 0), 10, "it is fenced")
    engine.save(request)

    assert host.stored(engine, request) == [0, 0]


def test_pipeline_stages_that_do_not_vote_wait_for_an_operators_flush(host, monkeypatch):
    monkeypatch.setattr("kvmesh.engines.sglang.storage.__version__", "0.5.23")
    engine = host.engine(pp_size=2)
    compute(engine, host.text(), **CUSTOMER)
    engine.waiting_queue.clear()

    assert not host.purge("salt", "acme")
    engine.ingest()
    assert engine.flushes == 0

    engine.flush_cache()
    host.wait_until_dropped()


def test_connector_that_cannot_follow_the_scheduler_reports_no_progress(host):
    engine = host.engine()
    host.wait_until_dropped()

    engine.hooks.give_up(AttributeError())

    wait_until(lambda: host.progress() is None, 10, "it says so")
