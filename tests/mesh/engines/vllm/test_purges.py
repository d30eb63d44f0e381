"""What the connector sends to its agent after a purge. `test_purged_caches` covers vLLM's own caches."""

import threading
from types import SimpleNamespace as Fields

import pytest

from kvmesh.base.errors import CallerError
from kvmesh.engines.link import AgentLink
from kvmesh.engines.vllm.purging import engine_purges
from kvmesh.engines.vllm.purging.engine_purges import EnginePurges
from kvmesh.engines.vllm.purging.usage import Scope, Selection, Usage, named_space
from kvmesh.engines.vllm.scheduler.health import EngineHealth
from kvmesh.engines.vllm.scheduler.reports import Serving
from kvmesh.engines.vllm.scheduler.unshared import UnsharedReporter
from kvmesh.keys.descriptions import tag_of
from kvmesh.protocol.engine_report import EngineReport, PurgeProgress
from kvmesh.protocol.queries.purge_log import Tombstone, TombstonesQuery, new_id
from tests.mesh.engines.vllm.fixtures import fake_mesh, text
from tests.mesh.engines.vllm.interface import BlockPool, kv_cache_manager
from tests.mesh.engines.vllm.pool import MODELS
from tests.mesh.engines.vllm.simulated_vllm import CHUNK, SimulatedVllm
from tests.support.waiting import wait_until

__all__ = ["fake_mesh"]

SCOPE = Scope(["llama"], lambda adapter: named_space("m", f"r lora {adapter}" if adapter else "r", "team"))


class Engine(SimulatedVllm):
    def _make_planner(self, settings):
        self.purges = EnginePurges(self.link, SCOPE)
        return super()._make_planner(settings, serving=Serving(purges=self.purges))

    def _announce(self, request, spaces):
        vars(request).update(cache_salt=None, lora_request=None)
        super()._announce(request, spaces)

    def ask_as(self, label, tokens, answer_tokens=4):
        return self.ask(tokens, answer_tokens, kv_transfer_params={"kvmesh": {"label": label, "keep_s": 60}})

    def step_until(self, condition):
        wait_until(lambda: self.step() or condition(), 10, "the engine has got there", every_s=0.001)


@pytest.fixture(autouse=True)
def _fast_polls(monkeypatch):
    monkeypatch.setattr(engine_purges, "POLL_S", 0.002)
    monkeypatch.setattr(engine_purges, "FENCE_CHECK_S", 0.002)


@pytest.fixture
def start(fake_mesh):
    engines = []

    def new(**how):
        engines.append(Engine(fake_mesh, tails=True, **how))
        return engines[-1]

    yield new
    for engine in engines:
        engine.close()


def wait_progress(fake_mesh, fenced, dropped):
    wait_until(lambda: fake_mesh.progress == PurgeProgress(1, fenced, dropped), 2, "the engine reports its progress")


def request_of(salt=None, label="", adapter=None):
    return Fields(
        request_id="r", cache_salt=salt, kv_transfer_params={"kvmesh": {"label": label}}, mm_features=None,
        lora_request=adapter and Fields(lora_name=adapter),
    )  # fmt: skip


@pytest.mark.parametrize("model", MODELS)
@pytest.mark.parametrize("state", ["waiting", "running", "preempted"])
def test_open_request_saves_and_reports_nothing_more_and_a_new_one_saves(start, fake_mesh, model, state):
    engine = start(kinds=MODELS[model], shares=False)
    request = engine.ask_as("acme", text(2 * CHUNK + 5), 3 * CHUNK)
    if state != "waiting":
        engine.step_until(lambda: fake_mesh.chunks and fake_mesh.requests and not engine.planner.has_active_saves)
    if state == "preempted":
        engine._preempt(request, {})

    fake_mesh.record_purge("label", "acme")
    wait_progress(fake_mesh, 1, 1)  # without a step
    fake_mesh.requests.clear()
    engine.run()

    assert request.num_output_tokens == 3 * CHUNK
    assert not fake_mesh.chunks

    engine.ask_as("new", text(2 * CHUNK + 5))
    engine.run()
    wait_until(lambda: fake_mesh.kept, 2, "the new request's hint is sent")
    assert fake_mesh.chunks
    assert {label for *_, label in fake_mesh.kept} == {report["label"] for report in fake_mesh.requests} == {"new"}


def test_other_customers_request_saves_on(start, fake_mesh):
    engine = start()
    engine.ask_as("beta", text(CHUNK + 1), 2 * CHUNK)
    fake_mesh.record_purge("label", "acme")
    wait_progress(fake_mesh, 1, 1)

    engine.run()
    assert len(fake_mesh.chunks) == 3


def test_engine_is_fenced_only_when_the_workers_have_ended_a_finished_requests_save(start, fake_mesh):
    engine = start(tp=2)
    fake_mesh.put_gate.clear()
    engine.ask_as("acme", text(2 * CHUNK + 1), 1)
    engine.step_until(lambda: not engine.requests)
    engine.step()

    fake_mesh.record_purge("label", "acme")
    wait_progress(fake_mesh, 0, 1)

    fake_mesh.put_gate.set()
    engine.run()
    wait_progress(fake_mesh, 1, 1)


def test_save_that_is_planned_while_the_purge_arrives_is_not_sent(start, fake_mesh, monkeypatch):
    engine = start()
    engine.ask_as("acme", text(2 * CHUNK + 1), 1)
    engine.step_until(lambda: not engine.requests)
    assert engine.planner.has_active_saves

    def purge_within_the_step():
        fake_mesh.record_purge("all")
        wait_progress(fake_mesh, 1, 1)

    with monkeypatch.context() as patch:
        patch.setattr(engine.planner._reporter, "step_planned", purge_within_the_step)
        engine.step()
    engine.run()
    assert not fake_mesh.chunks


@pytest.mark.parametrize(("by", "value", "chunks"), [("label", "acme", 0), ("all", "", 0), ("label", "beta", 2)])
def test_worker_follows_an_agent_that_has_no_report_of_the_engine(start, fake_mesh, monkeypatch, by, value, chunks):
    """That of another host, or a restarted one."""
    fake_mesh.record_purge("label", "acme")
    engine = start(shares=False)
    monkeypatch.setattr(engine.purges, "poll", lambda: None)
    fake_mesh.connector.agent_epoch = 2

    engine.ask_as("acme", text(CHUNK + 1), 2 * CHUNK)
    engine.step_until(lambda: fake_mesh.chunks and not engine.planner.has_active_saves)
    fake_mesh.record_purge(by, value)
    engine.run()

    assert len(fake_mesh.chunks) == chunks


def test_queued_hint_of_a_purged_request_is_not_sent(start, fake_mesh, monkeypatch):
    resume = threading.Event()
    monkeypatch.setattr(fake_mesh, "report_request", lambda *_, **__: resume.wait(10))
    engine = start()
    engine.ask_as("acme", text(2 * CHUNK + 1))
    engine.wait_lookups()
    request = engine.ask_as("acme", text(2 * CHUNK + 1, 2))
    state = engine.purges.state_of(request)
    engine.run()

    fake_mesh.record_purge("label", "acme")
    wait_until(lambda: engine.purges.poll() or state.is_closed, 2, "the purge is known")
    resume.set()
    engine.ask_as("new", text(CHUNK + 1, 3))
    engine.run()
    wait_until(lambda: fake_mesh.kept, 2, "the new request's hint is sent")
    assert {label for *_, label in fake_mesh.kept} == {"new"}


def test_agent_that_refuses_the_query_still_gets_reports(start, fake_mesh, monkeypatch):
    def refuse(query):
        if isinstance(query, TombstonesQuery):
            raise CallerError("unknown query")
        return {}

    monkeypatch.setattr(fake_mesh, "_ask", refuse)
    start().answer(text(CHUNK + 1))
    wait_until(lambda: fake_mesh.progress == PurgeProgress(0, 0, 0), 2, "a report arrives")


@pytest.mark.parametrize("is_known_release", [True, False])
def test_connector_that_shares_nothing_follows_if_it_can(fake_mesh, is_known_release):
    link = AgentLink(lambda: fake_mesh)
    purges = EnginePurges(link, SCOPE)
    manager = kv_cache_manager(pool := BlockPool(2), dict)
    if not is_known_release:
        pool.cache_partial_block = lambda block, request: None

    purges.add_request(request := request_of(salt="acme"), manager)
    pool.cache_full_blocks(request, pool.blocks, 1, 2)
    fake_mesh.record_purge("salt", "acme")
    wait_until(lambda: purges.poll() or purges.count, 2, "the purge is known")

    reporter = UnsharedReporter(link, "", EngineReport(), EngineHealth(), purges)
    wait_until(lambda: fake_mesh.loads, 2, "a report arrives")
    reporter.close()
    manager.get_computed_blocks(request)

    is_dropped = pool.blocks[1].block_hash is None
    assert (fake_mesh.progress, is_dropped) == ((PurgeProgress(1, 1, 1), True) if is_known_release else (None, False))


@pytest.mark.parametrize("had_requests", [False, True])
def test_purges_before_the_first_poll_count_only_if_the_engine_had_requests_by_then(fake_mesh, had_requests):
    def refuse(_):
        raise CallerError("unknown query")

    fake_mesh.record_purge("all")
    fake_mesh._ask = refuse
    purges = EnginePurges(AgentLink(lambda: fake_mesh), SCOPE)
    if had_requests:
        purges.add_request(request_of())

    del fake_mesh._ask
    wait_until(lambda: purges.poll() or purges.progress().epoch, 2, "the log is read")
    assert purges.count == had_requests


@pytest.mark.parametrize(
    ("by", "value", "more", "covered"),
    [
        ("all", "", {}, "plain salted labelled unreadable adapted"),
        ("tenant", tag_of("team"), {}, "plain salted labelled unreadable adapted"),
        ("tenant", tag_of("acme"), {}, ""),
        ("model", "llama", {}, "plain salted labelled unreadable adapted"),
        ("model", "alias", {"served": (("alias", "m", "r"),)}, "plain salted labelled unreadable adapted"),
        ("model", "qwen", {"served": (("qwen", "m", "other"),)}, ""),
        ("model", "sql", {}, "adapted"),
        ("model", "alias", {"served": (("alias", "m", "r lora sql"),)}, "adapted"),
        ("salt", tag_of("acme"), {}, "salted"),
        ("label", tag_of("acme"), {}, "labelled"),
        ("label", tag_of("acme"), {"unattributed": True}, "labelled unreadable"),
    ],
)
def test_which_requests_a_purge_covers(by, value, more, covered):
    requests = {
        "plain": request_of(),
        "salted": request_of(salt="acme"),
        "labelled": request_of(label="acme"),
        "unreadable": request_of(salt="\ud83d", label=7),
        "adapted": request_of(adapter="sql"),
    }
    selection = Selection([Tombstone(new_id(), by, value, **more)], [SCOPE])
    assert [name for name, request in requests.items() if Usage.of(request) in selection] == covered.split()
