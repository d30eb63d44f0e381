"""A purge by label among SGLang's pages, which may be saved long after their request: a real backend on an agent."""

import itertools
import json
import time
from array import array

import pytest

from kvmesh.agent.store.awaited import AWAITED_S
from kvmesh.keys.prompts import prompt_chain
from kvmesh.prompts.body import MESSAGES, RESPONSES
from kvmesh.protocol.prompt_tags import SGLANG_HEADER
from kvmesh.router.requests.tagging import TaggedRequest, hinted
from tests.mesh.agent.tiers.support import Node
from tests.mesh.engines.sglang.fixtures import attach, model
from tests.mesh.engines.sglang.scheduler import Request, Scheduler
from tests.mesh.engines.sglang.support import PAGE, PAGES, host_pool, places
from tests.support.waiting import wait_until

__all__ = ["attach", "model"]

pytestmark = pytest.mark.slow  # an agent and a backend
SYSTEM = list(range(2 * PAGE))
GENERATION = "kvmesh.engines.sglang.labels.GENERATION_PAGES_MIN"


class Host(Node):
    def __init__(self, agents, attach, **scheduler_settings):
        super().__init__(agents, disks=(), memory=64)
        self.engine = Scheduler(attach("a", host_pool("page_first")), **scheduler_settings)
        self._texts = (list(range(first, first + PAGE + 1)) for first in itertools.count(1000, 100))

    def start_request(self, label="", prefix=(), cached_pages=0):
        """A request with one page of its own after `prefix`."""
        request = Request([*prefix, *next(self._texts)], hint={"label": label} if label else None)
        request.cached_tokens_device = cached_pages * PAGE
        self.engine.hooks.queue(self.engine, request)
        self.engine.step(request)
        return request

    def keep_busy(self):
        """An idle scheduler would count all requests as finished."""
        self.engine.waiting_queue.append(Request([1]))

    def compute(self, *arguments, output=(1,), **settings):
        """Serve a request as with ``write_back``: its pages stay in the GPU."""
        request = self.start_request(*arguments, **settings)
        self.engine.finish(request, output)
        self.engine.wait_for_reports()
        return request

    def pause(self):
        """Let the agent's wait for labelled pages end."""
        self.agents.do(lambda: self.agent.held.sweep(time.monotonic() + 2 * AWAITED_S))

    def restart_agent(self):
        self.restart()
        wait_until(lambda: self.mesh.nodes()["nodes"][0]["engines"], 20, "the engine is back")

    def pages(self, request):
        space = self.engine.storage._pools["kv"].space()
        return self.count(prompt_chain(space, request.origin_input_ids + request.output_ids[:-1], "")[1])

    def purge(self, label):
        """SGLang drops the open requests first, since it follows a purge only when it is idle."""
        self.engine.waiting_queue.clear()
        self.engine.prefilled.clear()
        result = self.mesh.purge(label=label)
        return result["complete"], result["chunks"]


@pytest.fixture
def host(agents, attach):
    return Host(agents, attach)


@pytest.mark.parametrize("passes_prefix", [True, False])
@pytest.mark.parametrize("event", [Host.pause, Host.restart_agent], ids=["a long pause", "the agent restarts"])
def test_purge_deletes_pages_that_were_saved_long_after_their_request(agents, attach, event, passes_prefix):
    host = Host(agents, attach, passes_prefix=passes_prefix)
    labelled = host.compute("customer", SYSTEM, output=range(2 * PAGE))
    others = [host.compute("other"), host.compute()]

    event(host)
    for request in (labelled, *others):
        host.engine.save(request)

    assert host.purge("customer") == (True, 5)
    assert [host.pages(request) for request in (labelled, *others)] == [0, 1, 1]


def test_label_outlasts_an_agent_that_was_away_during_the_request(host):
    host.stop()
    request = host.compute("customer")
    host.start()
    wait_until(lambda: host.mesh.nodes()["nodes"][0]["engines"], 20, "the engine is back")

    host.engine.save(request)

    assert host.purge("customer") == (True, 1)


def test_pages_of_a_long_request_have_its_label_before_it_ends(host):
    """SGLang saves a chunked prefill or a retracted request while it runs, and the engine may crash afterwards."""
    host.keep_busy()
    request = host.start_request("customer")
    host.engine.wait_for_reports()
    host.pause()

    request.output_ids.extend(range(2 * PAGE))
    host.engine.save(request)

    assert host.purge("customer") == (True, 3)


def test_output_that_is_generated_anew_after_a_retraction_has_the_label(host):
    """``Req.reset_for_retract`` discards the output of a request with ``input_embeds``."""
    host.keep_busy()
    request = host.start_request("customer")
    request.output_ids.extend([7] * 2 * PAGE)
    host.engine.wait_for_reports()

    request.output_ids = array("q")
    host.engine.step(request)
    request.output_ids.extend([8] * 2 * PAGE)
    host.engine.wait_for_reports()
    host.pause()
    host.engine.save(request)

    assert host.purge("customer") == (True, 3)


@pytest.mark.long  # a thousand requests
@pytest.mark.parametrize("label", ["first", "customer 1", "customer 999"])
def test_shared_prefix_has_the_labels_of_all_its_requests(host, label):
    first = host.compute("first", SYSTEM)
    for number in range(1000):
        host.engine.finish(host.start_request(f"customer {number}", SYSTEM, cached_pages=2))
    host.engine.wait_for_reports()
    host.pause()

    host.engine.save(first)

    assert host.purge(label) == (True, 3 if label == "first" else 2)


def test_concurrent_requests_that_compute_one_prefix_both_label_it(host):
    requests = [host.start_request("customer", SYSTEM), host.start_request("other", SYSTEM)]
    for request in requests:
        host.engine.finish(request)
    host.engine.wait_for_reports()
    host.pause()

    host.engine.save(requests[0])

    assert host.purge("customer") == (True, 3)


def test_purged_label_does_not_come_back_with_a_prefix_that_others_compute_after_a_flush(host):
    host.engine.save(host.compute("customer", SYSTEM))
    assert host.purge("customer") == (True, 3)

    host.engine.save(host.compute("", SYSTEM))

    assert host.purge("customer") == (True, 0)


def test_pages_that_are_saved_again_keep_their_label(host):
    request = host.compute("customer", SYSTEM)
    host.engine.save(request)
    host.restart_agent()

    host.engine.storage._pools["kv"].save_again(request.page_names()[1:], on_this_node=True)

    assert host.purge("customer") == (True, 2)


def test_page_whose_labels_are_forgotten_fails_the_purge(host, monkeypatch):
    """With an eviction policy other than LRU, SGLang may keep a page for any time."""
    monkeypatch.setattr(GENERATION, 0)
    request = host.compute("customer")
    for _ in range(4 * PAGES):
        host.compute()
    host.pause()

    host.engine.save(request)

    assert host.purge("customer") == (False, 0)
    assert host.mesh.purge(label="customer", unattributed=True)["complete"]
    assert host.pages(request) == 0


def test_page_from_before_the_backend_was_attached_fails_the_purge_and_later_ones_do_not(host):
    earlier = Request(range(PAGE + 1), hint={"label": "customer"})
    host.engine.total_prefill_uncached_tokens = PAGE + 1
    later = host.compute()

    host.engine.save(later)
    host.engine.save(earlier)

    result = host.mesh.purge(label="customer")
    assert (result["complete"], result["nodes"][0]["unattributed"]) == (False, 1)
    assert host.pages(later) == 1


def test_purge_waits_for_an_engine_that_serves_and_still_counts_as_starting(host):
    host.engine.hooks.activate()
    host.engine.save(host.compute("customer"))
    wait_until(lambda: host.mesh.nodes()["nodes"][0]["engines"][0]["state"] == "starting", 10, "it has reported")

    assert (host.purge("customer"), host.engine.flushes) == ((True, 1), 1)


def test_page_that_no_request_explains_fails_the_purge(host):
    host.engine.save(host.compute())
    host.engine.save(Request(range(PAGE + 1), hint={"label": "customer"}))

    assert host.purge("customer") == (False, 0)


def test_response_on_a_decode_server_has_the_label(host):
    """It runs no prefill batch, and saves each page by itself (``DecodeKVCacheOffloadManager``)."""
    requests = [Request([first] * (PAGE + 1), hint=hint) for first, hint in enumerate([{"label": "customer"}, None])]
    for request in requests:
        host.engine.hooks.queue(host.engine, request)
        host.engine.finish(request, range(4 * PAGE))
    host.engine.wait_for_reports()
    host.pause()

    for name in (name for request in requests for name in request.page_names()[1:]):
        host.engine.storage.batch_set_v1([name], places(0))

    assert host.purge("customer") == (True, 4)
    assert host.mesh.stats()["store"]["chunks"] == 4


@pytest.mark.parametrize("path", [RESPONSES, MESSAGES])
def test_label_that_a_router_has_appended_reaches_the_pages_and_the_clients_values_are_restored(host, path):
    header = {SGLANG_HEADER: "route"}
    sent = hinted(SGLANG_HEADER, b'{"label": "customer"}', path, header, TaggedRequest({}, b'{"extra_key": null}'))
    request = Request(range(PAGE + 1))
    request.extra_key = json.loads(sent.body)["extra_key"]
    request.routing_key = (header | sent.headers)[SGLANG_HEADER]

    host.engine.hooks.receive(host.engine, [object(), request])
    host.engine.start(request)
    host.engine.save(request)

    assert (request.extra_key, request.routing_key) == (None, "route")
    assert host.purge("customer") == (True, 1)


def test_page_of_a_scheduler_that_cannot_be_followed_fails_the_purge(host):
    request = Request(range(PAGE + 1), hint={"label": "customer"})
    del request.routing_key  # as another release may

    host.engine.hooks.queue(host.engine, request)
    host.engine.save(request)

    assert host.purge("customer") == (False, 0)


def test_request_whose_pages_cannot_be_named_does_not_stop_other_saves(host):
    host.keep_busy()
    host.start_request("other").output_ids.extend([-1] * PAGE)

    host.engine.save(host.compute("customer"))

    assert host.purge("customer") == (True, 1)


@pytest.mark.long  # 240 requests
def test_ordinary_traffic_fails_no_purge_and_the_table_stays_bounded(host, monkeypatch):
    monkeypatch.setattr(GENERATION, 0)
    host.keep_busy()
    long_running = host.start_request()
    in_gpu = [host.compute("first", SYSTEM)]

    for number in range(20 * PAGES):
        label = f"customer {number}" * (number % 10 == 0)
        in_gpu.append(host.compute(label, SYSTEM, cached_pages=2, output=range(PAGE)))
        if len(SYSTEM) // PAGE + 2 * (len(in_gpu) + 1) >= PAGES:  # the GPU has no room for the next request
            host.engine.save(in_gpu.pop(0))

    long_running.output_ids.extend(range(2 * PAGE))
    host.engine.save(long_running)

    assert host.purge("nobody") == (True, 0)
    table = host.engine.storage._backend.labels
    assert len(table._recent) + len(table._older) <= 3 * PAGES
