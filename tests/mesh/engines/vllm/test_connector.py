"""The KV connector's hooks, called one by one, with a real agent.

vLLM's connector interface is stubbed. ``make test-vllm`` runs the connector in real servers.
"""

from __future__ import annotations

import pickle
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace as Fields
from typing import Any

import pytest
import torch

import kvmesh.engines.vllm
from kvmesh.base.errors import KVMeshError
from kvmesh.engines.vllm import identity
from kvmesh.engines.vllm.messages import StepPlan
from kvmesh.engines.vllm.scheduler.lookup.arrivals import ARRIVALS_MAX
from kvmesh.protocol.prompt_tags import PromptTag, with_tag
from kvmesh.protocol.queries.prompts import PromptKeysQuery
from tests.mesh.engines.stalled_agents import no_answers
from tests.mesh.engines.vllm.configs import attention, cache_config_of, config_of, state
from tests.mesh.engines.vllm.engine_core import EngineCore
from tests.mesh.engines.vllm.interface import CONNECTOR, BlockPool, connector, kv_cache_manager
from tests.mesh.engines.vllm.worker_hooks import after_forward, before_forward
from tests.support.agents import LocalAgents
from tests.support.next_protocol import refused_engines
from tests.support.waiting import wait_until

__all__ = ["connector"]

BLOCK, BLOCKS = 16, 24


class ConnectorPair:
    """A connector of each role, without a scheduler: the test decides what is scheduled, and in which blocks."""

    def __init__(self, module: Any, folder: Path, socket: Path, **settings: Any) -> None:
        config = config_of(folder)
        extra = {"socket": str(socket), "revision": "r", "chunk_tokens": 32, **settings}
        config.kv_transfer_config = Fields(
            kv_connector="MeshConnector",
            kv_connector_extra_config=extra,
            is_kv_consumer=True,
            is_kv_producer=True,
            kv_load_failure_policy="fail",
        )
        backend = type("Backend", (), {"get_name": lambda: "CPU_ATTN", "__module__": "vllm.v1.attention"})
        layer = Fields(get_attn_backend=lambda: backend, isa="vec")
        config.compilation_config = Fields(static_forward_context={"0": layer, "1": layer})
        cache_config = cache_config_of(attention(), num_blocks=BLOCKS, prefix_cache_retention_interval=0)
        role = sys.modules["vllm.distributed.kv_transfer.kv_connector.v1.base"].KVConnectorRole

        self.config = config
        self.pool = BlockPool(BLOCKS)
        self.blocks: dict[str, list[int]] = {}
        self.cache = {name: torch.rand(BLOCKS, 4, BLOCK, 16) for name in "01"}
        self.scheduler = module.MeshConnector(config, role.SCHEDULER, cache_config)
        self.scheduler._kv_cache_manager = kv_cache_manager(self.pool, lambda name: (self.blocks[name],))
        self.worker = module.MeshConnector(config, role.WORKER, cache_config)
        self.worker.register_kv_caches(self.cache)

    def step(self, scheduled: dict[str, int]) -> set[str]:
        """Pass a plan to the worker and its output back, both pickled. Returns the requests whose loads have ended."""
        plan = self.scheduler.build_connector_meta(Fields(num_scheduled_tokens=scheduled))
        before_forward(self.worker, pickle.loads(pickle.dumps(plan)))

        output = pickle.loads(pickle.dumps(after_forward(self.worker, set())))
        assert not output["invalid_block_ids"]
        return self.output(output["kv_connector_worker_meta"], output["finished_recving"])

    def output(self, meta=None, loaded=None) -> set[str]:
        self.scheduler.update_connector_output(output := Fields(kv_connector_worker_meta=meta, finished_recving=loaded))
        return output.finished_recving or set()

    def offered(self, request: Any) -> int:
        """Wait for the request's lookup, and return the number of tokens that the connector offers to load."""
        answers: list[Any] = []

        def answered() -> bool:
            answers.append(self.scheduler.get_num_new_matched_tokens(request, 0))
            return answers[-1][0] is not None

        wait_until(answered, 10, "the scheduler's side has an answer")
        tokens, in_background = answers[-1]
        assert in_background == (tokens > 0)
        return int(tokens)

    def close(self) -> None:
        self.scheduler.shutdown()
        self.worker.shutdown()


@pytest.fixture
def start(connector: Any, tmp_path: Path, agents: LocalAgents) -> Iterator[Callable[[], ConnectorPair]]:
    """A factory of connector pairs that share one agent."""
    agents.start("a")
    engines: list[ConnectorPair] = []

    def new(**settings: Any) -> ConnectorPair:
        engines.append(ConnectorPair(connector, tmp_path, agents.directory / "a.sock", **settings))
        return engines[-1]

    yield new
    for engine in engines:
        engine.close()


def request_of(name: str) -> Any:
    tokens = list(range(100))
    return Fields(
        request_id=name, all_token_ids=tokens, num_tokens=100, num_computed_tokens=0, num_in_flight_tokens=0,
        num_preemptions=0, resumable=False, prompt_embeds=None, cache_salt=None, lora_request=None, mm_features=None,
        sampling_params=None, num_prompt_tokens=100, session_id=None,
    )  # fmt: skip


def test_a_request_is_stored_by_one_engine_and_loaded_by_another(start: Callable[[], ConnectorPair]) -> None:
    a, b = start(), start()
    assert a.config.kv_transfer_config.kv_load_failure_policy == "recompute"
    first = request_of("first")
    a.scheduler.on_new_request(first)
    assert a.scheduler.get_num_new_matched_tokens(first, 0) == (None, False), "the workers have said nothing yet"
    assert a.scheduler.has_pending_push_work(), "so the engine takes a step"
    a.step({})
    b.step({})
    assert not a.scheduler.has_pending_push_work()
    assert a.offered(first) == 0
    a.blocks["first"] = [3, 1, 4, 5, 9, 2, 6]
    a.step({"first": 100})
    first.num_computed_tokens = 100
    assert a.scheduler.request_finished_all_groups(first, ([3, 1, 4, 5, 9, 2, 6],)) == (False, None)
    assert a.scheduler.has_pending_push_work()
    wait_until(lambda: a.step({}) or not a.scheduler.has_pending_push_work(), 10, "it is saved")
    assert not any(block.ref_cnt for block in a.pool.blocks)

    second = request_of("second")
    b.scheduler.on_new_request(second)
    assert b.offered(second) == 96
    b.blocks["second"] = [8, 7, 6, 5, 4, 3]
    b.scheduler.update_state_after_alloc(second, Fields(get_block_ids=lambda: (b.blocks["second"],)), 96)
    sources = b.scheduler.get_external_cache_hit_sources(second, 96)
    assert {source.name: tokens for source, tokens in sources.items()} == {"HOST": 96}
    assert b.scheduler.may_load_async(second)
    b.worker.bind_connector_metadata(b.scheduler.build_connector_meta(Fields(num_scheduled_tokens={})))
    wait_until(lambda: b.output() == {"second"}, 10, "an output has the load, though the worker was not polled")
    assert not b.step({})
    for name, layer in a.cache.items():
        assert torch.equal(b.cache[name][[8, 7, 6, 5, 4, 3]], layer[[3, 1, 4, 5, 9, 2]])
    counts = b.scheduler.get_kv_connector_stats().data
    assert (counts["loads"], counts["loaded_blocks"]) == (1, 6)
    assert b.worker.get_kv_connector_stats() is None
    b.scheduler.request_finished_all_groups(second, ([],))


def test_first_request_of_an_adapter_counts_for_the_adapter(start, agents, tmp_path, monkeypatch):
    monkeypatch.setattr("kvmesh.engines.vllm.scheduler.reports.ENGINE_LOAD_INTERVAL_S", 600.0)
    monkeypatch.setattr("kvmesh.engines.vllm.scheduler.reports.ENGINE_TELL_S", 600.0)
    engine = start()
    mesh = agents.mesh("a")
    engine.step({})
    engine.step({})
    wait_until(mesh.models, 10, "the engine has reported its base model")

    (tmp_path / "adapter_config.json").write_text("{}")
    (tmp_path / "adapter_model.safetensors").write_text("weights")
    request = request_of("first")
    request.lora_request = Fields(lora_int_id=1, lora_name="sql", lora_path=str(tmp_path))
    engine.scheduler.on_new_request(request)
    assert engine.offered(request) == 0
    engine.blocks["first"] = [*range(1, 8)]
    engine.step({"first": 100})

    [counted] = wait_until(lambda: mesh.recent_requests()["requests"], 10, "the request is reported")
    assert counted["served_as"] == "sql"


@pytest.mark.parametrize("is_recurrent", [False, True])
def test_connector_marks_block_size_as_user_specified_for_recurrent_models(connector, tmp_path, is_recurrent):
    config = config_of(tmp_path, cache_config__user_specified_block_size=False)
    config.kv_transfer_config = Fields(kv_connector="", kv_connector_extra_config={"socket": str(tmp_path / "none")})
    specs = [attention(), *[state(block_size=16)] * is_recurrent]
    cache_config = cache_config_of(*specs, prefix_cache_retention_interval=0)
    connector.MeshConnector(config, connector.base.KVConnectorRole.SCHEDULER, cache_config).shutdown()
    assert config.cache_config.user_specified_block_size == is_recurrent
    assert cache_config.prefix_cache_retention_interval == 0


class Core(EngineCore):
    """A stub of vLLM's engine core, with the method that its input thread calls."""

    def __init__(self, start):
        super().__init__()
        self.engine = start()
        self.engine.step({})
        self.scheduler = self.engine.scheduler._connector_scheduler

    def preprocess_add_request(self, request):
        return request, 0

    def record_lookups(self):
        """Return a list that collects all later lookups."""
        lookups, submit = [], self.scheduler._lookups.submit
        self.scheduler._lookups.submit = lambda lookup: (lookups.append(lookup), submit(lookup))
        return lookups


def test_a_request_that_arrives_during_a_prefill_is_prefetched(start) -> None:
    core = Core(start)
    core.engine.scheduler.on_new_request(request_of("long"))
    core.engine.blocks["long"] = [*range(1, 8)]
    core.engine.step({"long": 100})

    lookups = core.record_lookups()
    assert [core.preprocess_add_request(request_of(name))[0].request_id for name in range(20)] == [*range(20)]
    assert [lookup.prefetches for lookup in lookups] == [True] * 8 + [False] * 12


def test_lookup_starts_on_request_arrival_and_is_reused_by_scheduler(start, agents) -> None:
    core, request, tag = Core(start), request_of("first"), PromptTag(b"t" * 12)
    request.session_id = with_tag("", tag)
    lookups = core.record_lookups()

    core.preprocess_add_request(request)
    assert lookups[0].done.wait(10)
    core.engine.scheduler.on_new_request(request)

    assert lookups == [core.scheduler._requests["first"].lookup]
    agents.wait_for(lambda: agents.entered["a"].prompts.tags() == [tag.prompt])


@pytest.mark.parametrize("between", ["weights change", "id is reused", "many more arrive", "it is for a decoder"])
def test_scheduler_starts_new_lookup_if_the_one_from_arrival_is_unusable(start, between) -> None:
    core, request = Core(start), request_of("first")
    if between == "it is for a decoder":
        request.kv_transfer_params = {"do_remote_decode": True}

    core.preprocess_add_request(request)
    if between == "weights change":
        core.collective_rpc("update_weights", 1)
    if between == "id is reused":
        request = request_of("first")
    if between == "many more arrive":
        for name in range(ARRIVALS_MAX):
            core.preprocess_add_request(request_of(name))

    lookups = core.record_lookups()
    core.engine.scheduler.on_new_request(request)
    assert lookups == [core.scheduler._requests["first"].lookup]


def test_hooks_do_not_raise_internal_errors_into_vllm(
    start: Callable[[], ConnectorPair], caplog: pytest.LogCaptureFixture
) -> None:
    engine = start()
    engine.step({})
    planner, worker = engine.scheduler._connector_scheduler, engine.worker._worker_side.worker
    # Every method call on an empty namespace raises AttributeError.
    engine.scheduler._connector_scheduler = engine.worker._worker_side.worker = Fields()
    try:
        _call_hooks(engine, caplog)
    finally:
        engine.scheduler._connector_scheduler, engine.worker._worker_side.worker = planner, worker


def _call_hooks(engine: ConnectorPair, caplog: pytest.LogCaptureFixture) -> None:
    request = request_of("r")
    hooks = {
        "on_new_request": ((request,), None),
        "get_num_new_matched_tokens": ((request, 0), (0, False)),
        "update_state_after_alloc": ((request, Fields(get_block_ids=lambda: ([],)), 5), None),
        "update_connector_output": ((Fields(kv_connector_worker_meta=None, finished_recving=None),), None),
        "request_finished_all_groups": ((request, ([],)), (False, None)),
        "has_pending_push_work": ((), False),
    }
    for name, (arguments, answer) in hooks.items():
        assert getattr(engine.scheduler, name)(*arguments) == answer, name
    assert engine.scheduler.build_connector_meta(Fields(num_scheduled_tokens={})).plan == StepPlan()
    engine.worker.bind_connector_metadata(engine.scheduler.build_connector_meta(Fields(num_scheduled_tokens={})))
    assert engine.worker.get_finished(set()) == (None, None)
    assert engine.worker.get_block_ids_with_load_errors() == set()
    assert engine.worker.build_connector_worker_meta() is None
    assert caplog.text.count(" failed; vLLM continues without it") == len(hooks) + 6


def test_unsupported_cache_disables_the_connector(
    start: Callable[[], ConnectorPair], caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvmesh.engines.vllm.identity.unsupported_reason", lambda *_: "its blocks are odd")
    _is_left_alone(start())
    assert "kvmesh does not share this engine's KV cache: its blocks are odd" in caplog.text


@pytest.mark.parametrize(
    ("is_supported", "expected"), [(False, ("connector_warning", False)), (True, ("connector_refusal", True))]
)
def test_prefix_cache_that_is_off_alerts_only_if_the_model_could_use_one(
    start, agents, monkeypatch, is_supported, expected
):
    """vLLM itself turns prefix caching off for an encoder (``vllm/engine/arg_utils.py``)."""
    unsupported_reason = identity.unsupported_reason

    def with_cache_off(config, *others):
        config.cache_config.enable_prefix_caching = False
        config.model_config.is_prefix_caching_supported = is_supported
        return unsupported_reason(config, *others)

    monkeypatch.setattr(identity, "unsupported_reason", with_cache_off)
    start()

    problems = wait_until(agents.mesh("a").problems, 10, "it reports")
    [problem] = [problem for problem in problems if "prefix caching" in problem["evidence"]]
    assert (problem["cause"], problem["alerts"]) == expected
    assert ("--no-enable-prefix-caching" in problem["remedy"]) == is_supported
    assert any(problem["alerts"] for problem in problems) == is_supported


def test_failure_to_start_worker_threads_disables_the_connector(
    start: Callable[[], ConnectorPair], caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: Any) -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr("kvmesh.engines.vllm.worker.worker._threads", fail)
    engine = start()
    engine.step({})
    assert "can't start new thread" in caplog.text
    _is_left_alone(engine)


def _is_left_alone(engine: ConnectorPair) -> None:
    request = request_of("r")
    engine.scheduler.on_new_request(request)
    assert engine.scheduler.get_num_new_matched_tokens(request, 0) == (0, False)
    assert engine.step({"r": 100}) == set()
    assert engine.scheduler.request_finished_all_groups(request, ([],)) == (False, None)
    assert engine.scheduler.reset_cache()
    assert not engine.scheduler.has_pending_push_work()


def test_incompatible_vllm_release_is_refused_with_its_version(
    start: Callable[[], ConnectorPair], caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine, other = start(), start()
    with monkeypatch.context() as changed:
        changed.delattr(BlockPool, "unpin_blocks")
        engine.step({})
    assert "kvmesh does not support vLLM 0.99.0 (AttributeError: 'BlockPool' object has no attribute" in caplog.text
    _is_left_alone(engine)

    other.step({})
    request = request_of("r")
    del request.num_in_flight_tokens
    other.scheduler.on_new_request(request)
    assert "0.99.0 (AttributeError: a request has no num_in_flight_tokens)" in caplog.text
    _is_left_alone(other)


def test_vllm_release_without_a_needed_class_is_refused_with_its_version(
    connector: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    del sys.modules[CONNECTOR]
    monkeypatch.delattr(sys.modules["vllm.v1.metrics.cache_hit_source"], "CacheHitSource")
    with pytest.raises(
        ImportError, match=r"kvmesh does not support vLLM 0\.99\.0: cannot import name 'CacheHitSource'"
    ):
        kvmesh.engines.vllm.MeshConnector  # noqa: B018


def test_scheduler_stops_waiting_for_workers_that_report_no_cache(start: Callable[[], ConnectorPair]) -> None:
    engine = start()
    request = request_of("r")
    engine.scheduler.on_new_request(request)
    while engine.scheduler.has_pending_push_work():
        engine.scheduler.build_connector_meta(Fields(num_scheduled_tokens={}))
    assert engine.scheduler.get_num_new_matched_tokens(request, 0) == (0, False)


def test_shutdown_while_connecting_leaves_nothing_open(
    start: Callable[[], ConnectorPair], agents: LocalAgents, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvmesh.engines.link.ENGINE_CONNECT_TIMEOUT_S", 10.0)
    earlier_threads = set(threading.enumerate())  # such as the process's checksum threads
    with no_answers(agents):
        engine = start()
        engine.step({})
        for side in (engine.scheduler, engine.worker):
            wait_until(side._link._lock.locked, 5, "a thread connects")
        engine.close()

    def engine_threads() -> list[threading.Thread]:
        return [thread for thread in set(threading.enumerate()) - earlier_threads if thread.name.startswith("kvmesh")]

    wait_until(lambda: not engine_threads(), 10, "its threads have ended")
    agents.wait_for(lambda: not agents.entered["a"].listener.clients)


def test_cache_reset_before_first_step_switches_to_private_revision(start: Callable[[], ConnectorPair]) -> None:
    """Other weights may have been written right after the start."""
    engines = start(), start()
    engines[0].scheduler.reset_cache()
    for engine in engines:
        engine.step({})
        engine.scheduler.on_new_request(request_of("first"))
    names = [next(iter(engine.scheduler._spaces.of(None, None)().values())).revision for engine in engines]
    assert names[0] != names[1] == "r-" + names[1][2:]


def test_kv_cache_reads_fail_in_sleep_mode_and_work_after_wake_up(start: Callable[[], ConnectorPair]) -> None:
    engine = start()
    engine.worker.unregister_kv_caches()
    with pytest.raises(KVMeshError, match="sleep mode"):
        engine.worker._worker_side.worker._caches[0].read([[0]], [torch.zeros(4, 2, 1, 1024, dtype=torch.uint8)])
    engine.worker.restore_kv_caches()
    engine.worker._worker_side.worker._caches[0].read([[0]], [torch.zeros(4, 2, 1, 1024, dtype=torch.uint8)])


@pytest.mark.parametrize("own", ["", "ses_1"])
def test_prompt_tag_is_stripped_from_session_id_and_reported_with_chunk_keys(start, agents, own):
    engine, request, tag = start(), request_of("first"), PromptTag(b"t" * 12)
    engine.step({})
    request.session_id = with_tag(own, tag)
    engine.scheduler.on_new_request(request)
    assert request.session_id == (own or None)

    table = agents.entered["a"].prompts
    agents.wait_for(lambda: table.tags() == [tag.prompt])
    lookup = engine.scheduler._connector_scheduler._requests["first"].lookup
    [space] = lookup.by_cache.values()
    [reported] = table.keys(PromptKeysQuery(tag.prompt, all_chains=True), now=0).chains
    assert reported.keys == b"".join(space.chain(request.all_token_ids))


@pytest.mark.parametrize(("is_adaptive", "slice_tokens"), [(False, 512), (True, 0)])
def test_chunked_prefill_token_limits_are_reported_to_routers(start, is_adaptive, slice_tokens):
    engine = start()
    engine.config.scheduler_config.long_prefill_token_threshold_adaptive = is_adaptive
    engine.step({})

    limits = engine.scheduler._connector_scheduler._reporter._serving.limits
    assert (limits.step_tokens, limits.prefill_slice_tokens) == (2048, slice_tokens)


@pytest.mark.parametrize("fault", ["a request lacks a field", "the workers stay silent"])
def test_connector_under_an_unknown_release_still_reports_its_model_and_why(start, agents, connector, fault):
    engine = start()
    engine.config.model_config.served_model_name = ["m"]
    del engine.config.scheduler_config.max_num_seqs
    if fault == "a request lacks a field":
        engine.scheduler.on_new_request(Fields(request_id="1"))
    for _ in range(connector.ENGINE_ASKS_MAX + 1):
        engine.scheduler.build_connector_meta(Fields(num_scheduled_tokens={}))

    refusal, untested = wait_until(agents.mesh("a").problems, 10, "it reports")
    assert (refusal["cause"], untested["cause"]) == ("connector_refusal", "connector_warning")
    assert refusal["evidence"].startswith("m: kvmesh does not share")
    assert refusal["remedy"].startswith("upgrade kvmesh" if "field" in fault else "see their log")


def test_routers_learn_the_url_of_an_engine_that_its_agent_refuses(start, agents, monkeypatch) -> None:
    monkeypatch.setattr("kvmesh.agent.sessions.session.AGENT_PROTOCOL_VERSION", 99)

    start(engine_url="http://node1:8000").step({})

    wait_until(lambda: refused_engines(agents, agents.entered["a"]) == ["http://node1:8000"], 10, "it is listed")
