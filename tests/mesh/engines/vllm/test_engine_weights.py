"""How an engine names its weights, through sleep, updates and rebalanced experts. Its worker has a real torch model."""

import logging
import sys
from types import SimpleNamespace as Fields

import pytest
import torch

from kvmesh.engines.notices import Notices
from kvmesh.engines.vllm.engine_weights import EngineWeights
from kvmesh.protocol.engine_report import EngineReport
from tests.mesh.engines.vllm.engine_core import EngineCore
from tests.mesh.engines.vllm.interface import install_stubs

FILES = ""
"""The name of the weights that an engine has started with."""


class Engine(EngineCore):
    def start(self, run="", ranks=1):
        config = Fields(parallel_config=Fields(data_parallel_size=ranks))
        self.is_cache_empty = True
        self.notices = Notices(logging.getLogger("engine"))
        self.weights = EngineWeights(
            self, config, run=run, is_cache_empty=lambda: self.is_cache_empty, on_new_name=lambda: None,
            on_new_adapters=print, on_error=pytest.fail, notices=self.notices,
        )  # fmt: skip
        return self

    def name_in_next_step(self):
        self.weights.settle()
        self.is_cache_empty = False
        return self.weights.updates.name

    def reset_prefix_cache(self):
        self.is_cache_empty = True

    def sleep(self, level):
        self.reset_prefix_cache()
        self.model_executor.sleeping_tags = {"weights", "kv_cache"}
        if level == 2:
            self.write_weights(float("nan"))

    def wake_up(self, *tags):
        self.model_executor.sleeping_tags -= {*tags}
        if not self.model_executor.sleeping_tags:
            self.resume_scheduler()

    def remedies(self):
        return [notice.remedy for notice in self.notices.add_to(EngineReport()).notices]


@pytest.fixture(autouse=True)
def _stubs(monkeypatch):
    install_stubs(monkeypatch)


@pytest.mark.parametrize(
    ("level", "reloaded", "is_equal"), [(1, None, True), (2, 0, True), (2, 1, False), (2, None, False)]
)
def test_engine_shares_after_sleep_if_it_has_the_same_weights(level, reloaded, is_equal):
    engine = Engine().start()

    engine.sleep(level)
    engine.wake_up("weights")
    engine.collective_rpc("reload_weights", reloaded)
    engine.wake_up("kv_cache")

    assert (engine.name_in_next_step() == FILES) == is_equal == (not engine.remedies())


def test_version_that_is_set_in_sleep_names_the_weights_after_the_wake_up():
    a, b = (Engine().start("run") for _ in range(2))
    a.sleep(1)
    a.write_weights(1)
    a.set_weight_version("1")
    a.wake_up("weights", "kv_cache")
    b.collective_rpc("update_weights", 1)
    b.set_weight_version("1")

    assert a.name_in_next_step() == b.name_in_next_step() != FILES


@pytest.mark.parametrize("call", ["reset_prefix_cache", "reset_encoder_cache", "reset_mm_cache", "resume_scheduler"])
def test_unseen_update_is_noticed_at_the_next_call_and_logged_once(call, caplog):
    engine = Engine().start()
    names = {FILES}
    for weights in (1, 2):
        engine.write_weights(weights)
        getattr(engine, call)()
        names.add(engine.name_in_next_step())

    assert len(names) == 3
    assert caplog.text.count("the weights were updated") == 1


def test_chunks_from_between_an_update_and_its_reset_are_not_loaded_afterwards():
    engine = Engine().start()
    engine.name_in_next_step()
    engine.collective_rpc("update_weights", 1)
    with_old_blocks = engine.name_in_next_step()

    engine.reset_prefix_cache()

    assert engine.name_in_next_step() not in (with_old_blocks, FILES)


def test_media_of_an_updated_engine_have_a_new_private_name_after_each_reset():
    engine = Engine().start("run")
    engine.reset_encoder_cache()
    assert (engine.name_in_next_step(), engine.weights.updates.media_name) == (FILES, FILES)

    engine.reset_prefix_cache()
    engine.collective_rpc("update_weights", 1)
    engine.set_weight_version("1")
    names = {engine.name_in_next_step(), engine.weights.updates.media_name}
    engine.reset_encoder_cache()
    names |= {engine.name_in_next_step(), engine.weights.updates.media_name}

    assert len(names) == 3


def test_weights_are_read_once_for_an_update_of_many_calls_and_never_for_a_readiness_probe():
    engine = Engine().start()
    for _ in range(10):
        engine.collective_rpc("has_incomplete_weight_update")
        engine.name_in_next_step()
    assert engine.model_executor.calls == 1

    for weights in range(1, 100):
        engine.collective_rpc("update_weights", weights)
        engine.name_in_next_step()
    assert engine.model_executor.calls == 2


def test_engine_that_cannot_read_its_weights_shares_until_they_may_have_changed():
    engine = Engine()
    del engine.model_executor.worker.get_draft_model
    assert engine.start().name_in_next_step() == FILES

    engine.reset_prefix_cache()

    assert engine.name_in_next_step() != FILES
    assert "cannot tell whether the weights have changed (AttributeError" in str(engine.notices.add_to(EngineReport()))


def test_training_run_has_a_notice_only_while_it_does_not_share():
    engine = Engine().start("run")
    seen = []
    for weights, version in enumerate("112", 1):
        engine.reset_prefix_cache()
        engine.collective_rpc("update_weights", weights)
        engine.set_weight_version(version)
        engine.name_in_next_step()
        seen.append(engine.remedies())

    assert seen == [[], ["set a new weight_version"], []]


def test_training_run_shares_no_version_that_it_cannot_remember(monkeypatch):
    monkeypatch.setattr("kvmesh.engines.vllm.weight_updates.VERSIONS_MAX", 4)
    engine = Engine().start("run")
    is_shared = []
    for version in (1, 2, 3):
        engine.reset_prefix_cache()
        engine.collective_rpc("update_weights", version)
        engine.set_weight_version(version)
        is_shared.append(engine.name_in_next_step().startswith("run"))

    assert (is_shared, engine.remedies()) == ([True, True, False], ["restart the engine"])


def test_data_parallel_rank_takes_an_update_for_a_change_of_other_ranks_experts():
    engine = Engine().start(ranks=2)
    engine.collective_rpc("a harmless call")
    assert engine.name_in_next_step() == FILES

    engine.collective_rpc("update_weights")
    assert engine.name_in_next_step() != FILES


def test_matrix_that_a_cpu_has_packed_again_counts_as_changed():
    engine = Engine()
    engine.model_executor.model.cpu_linear = lambda *_: None
    engine.start().reset_prefix_cache()
    assert engine.name_in_next_step() == FILES

    engine.model_executor.model.cpu_linear = lambda *_: None
    engine.reset_prefix_cache()
    assert engine.name_in_next_step() != FILES


def test_offloaded_weights_count_and_the_buffer_that_they_pass_through_does_not(monkeypatch):
    """``vllm/model_executor/offloader/prefetch.py``"""
    engine = Engine()
    offloaded = Fields(_param=engine.model_executor.model.weight, _cpu_storage=torch.zeros(1, 1))
    offloader = Fields(module_offloaders=[Fields(_param_offloaders={"weight": offloaded})])
    monkeypatch.setattr(sys.modules["vllm.model_executor.offloader"], "get_offloader", lambda: offloader)

    engine.start().collective_rpc("the next layer's turn", 1)
    assert engine.name_in_next_step() == FILES

    offloaded._cpu_storage += 1
    engine.reset_prefix_cache()
    assert engine.name_in_next_step() != FILES


def test_rebalanced_experts_end_no_sharing_and_an_updated_one_does(rng):
    """Rank 1 of 2 has slots 4 to 7. Rebalancing copies experts in place (``vllm/distributed/eplb/eplb_state.py``)."""
    engine = Engine()
    experts = torch.rand(6, 16)
    slots = engine.model_executor.model.experts = torch.nn.Parameter(torch.zeros(4, 4, 4), requires_grad=False)
    state = Fields(model=Fields(num_local_physical_experts=4, expert_weights=[[slots.view(4, -1)]]))
    engine.model_executor.worker.model_runner.eplb_state = Fields(model_states={"model": state})

    def rebalance():
        placement = rng.sample([*range(6), 0, 1], 8)
        state.physical_to_logical_map = torch.tensor([placement])
        slots.view(4, -1).copy_(experts[placement[4:]])

    rebalance()
    engine.start()
    for _ in range(10):
        rebalance()
        engine.reset_prefix_cache()
        assert engine.name_in_next_step() == FILES

    slots[2, 0, 0] += 1
    engine.reset_prefix_cache()
    assert engine.name_in_next_step() != FILES
