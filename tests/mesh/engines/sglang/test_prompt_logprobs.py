"""SGLang reads no cache for the prompt tokens whose log probabilities a request wants."""

from types import SimpleNamespace

import pytest

from kvmesh.engines.sglang.reports import EngineLoad
from tests.mesh.engines.sglang.fixtures import attach, model
from tests.mesh.engines.sglang.scheduler import Request, Scheduler
from tests.mesh.engines.sglang.support import PAGE, host_pool

__all__ = ["attach", "model"]

pytestmark = pytest.mark.slow  # an agent and a backend
TOKENS = 4 * PAGE + 1


@pytest.fixture
def engine(agents, attach):
    agents.start("a")
    return Scheduler(attach("a", host_pool("page_first")))


def request_from(logprob_start_len, return_logprob=True):
    request = Request(range(TOKENS))
    request.return_logprob = return_logprob
    request.logprob_start_len = logprob_start_len
    return request


@pytest.mark.parametrize(
    ("start", "return_logprob", "is_matched", "expected"),
    [
        (0, True, False, TOKENS),
        (PAGE, True, False, TOKENS - PAGE),
        (TOKENS, True, False, 0),  # only the output's log probabilities
        (-1, True, False, 0),
        (0, False, False, 0),
        (0, True, True, 0),  # SGLang's own count is exact
    ],
)
def test_queue_has_the_tokens_that_no_cache_supplies(engine, monkeypatch, start, return_logprob, is_matched, expected):
    """The inquirer is that of ``scheduler_components/load_inquirer.py``, after requests that were all hits."""
    engine.load_inquirer = SimpleNamespace(
        get_num_waiting_uncached_tokens=lambda: 0,
        get_recent_cache_hit_rate=lambda: 1.0,
        waiting_queue_prefix_matched=lambda: is_matched,
    )
    reports = []
    monkeypatch.setattr(engine.storage._reporter, "send", reports.append)

    engine.waiting_queue.append(request_from(start, return_logprob))
    engine.step()
    assert [report.report.queue_tokens for report in reports if isinstance(report, EngineLoad)] == [expected]


@pytest.mark.parametrize(("start", "missed_pages"), [(0, 0), (2 * PAGE + 1, 2), (TOKENS, 4)])
def test_only_pages_that_a_cache_could_supply_are_misses(agents, engine, start, missed_pages):
    engine.start(request_from(start))
    engine.wait_for_reports()

    [row] = [row for row in agents.mesh("a").last_gets(9)["gets"] if row["kind"] == "request"]
    assert sum(miss["chunks"] for miss in row["misses"]) == missed_pages
    assert row["prompt_tokens"]["computed"] == TOKENS


def test_request_is_found_by_its_id(agents, engine):
    request = request_from(TOKENS)
    engine.start(request)
    engine.wait_for_reports()

    [row] = agents.mesh("a").recent_requests(request_id=request.rid)["requests"]
    assert 0 <= row["wait_s"] < 10
