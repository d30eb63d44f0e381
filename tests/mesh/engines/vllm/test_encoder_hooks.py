"""The encoder cache connector with vLLM's own classes and a real agent. Hooks are called in engine step order.

Media identifiers are those of a server that has not imported kvmesh, as happens with ``--disable-log-stats`` or with
the ``LLM`` class."""

from __future__ import annotations

import pickle
from collections import Counter
from types import SimpleNamespace
from unittest import mock

import pytest
import torch

from tests.mesh.conftest import agents
from tests.mesh.engines.vllm.engine_core import EngineCore
from tests.support import late_gpu
from tests.support.waiting import wait_until

pytest.importorskip("vllm", reason="vLLM is not installed here: make test-vllm")

if True:  # these imports need vLLM, so they follow the skip
    from vllm.config import ECTransferConfig, MultiModalConfig
    from vllm.distributed.ec_transfer.ec_connector.base import ECConnectorRole
    from vllm.multimodal import inputs
    from vllm.v1.outputs import ECConnectorOutput

    from kvmesh.engines.vllm import MeshEncoderConnector, identity
    from kvmesh.engines.vllm.encoder.connector import OutputSave
    from kvmesh.engines.vllm.purging.usage import Usage

__all__ = ["agents"]

ROWS, WIDTH = 100, 8


def request(identifier, color, salt=None):
    """A request with one image. Its encoder output has `color` everywhere."""
    pixels = inputs.MultiModalFieldElem(torch.full((3, 4, 4), float(color)), inputs.MultiModalBatchedField())
    data = inputs.MultiModalKwargsItem({"pixel_values": pixels})
    feature = inputs.MultiModalFeatureSpec(data, "image", identifier, inputs.PlaceholderRange(5, ROWS))
    return SimpleNamespace(mm_features=[feature], cache_salt=salt, lora_request=None, color=color)


class EncoderConnectors(EngineCore):
    """A connector for the scheduler, and one for the worker."""

    def __init__(self, socket, role="ec_both", *, prefix_caching=True, **media):
        super().__init__()
        extra = {"socket": str(socket), "model": "m", "revision": "r", "deadline_s": 10}
        transfer = ECTransferConfig(ec_connector="MeshEncoderConnector", ec_role=role, ec_connector_extra_config=extra)
        if transfer.is_ec_producer:  # vLLM measures the encoder's output only for producers
            transfer.mm_encoder_output_widths = {"image": WIDTH}
        config = SimpleNamespace(
            ec_transfer_config=transfer,
            model_config=SimpleNamespace(
                dtype=torch.float32,
                multimodal_config=MultiModalConfig(**media),
                hf_config=SimpleNamespace(vision_config=SimpleNamespace(deepstack_visual_indexes=[3])),
                get_inputs_embeds_size=lambda: WIDTH // 2,
            ),
            cache_config=SimpleNamespace(enable_prefix_caching=prefix_caching),
            device_config=SimpleNamespace(device="cpu"),
            parallel_config=SimpleNamespace(rank=0, tensor_parallel_size=1, data_parallel_size=1),
        )
        self.scheduler = MeshEncoderConnector(config, ECConnectorRole.SCHEDULER)
        self.worker = MeshEncoderConnector(config, ECConnectorRole.WORKER)
        wait_until(lambda: self.scheduler._lookups is None or self.scheduler._revision.value, 10, "it has a revision")

    def wait_for_media(self, asked):
        wait_until(lambda: self.scheduler.ensure_cache_available(asked, 0), 20, "the request may go on")

    def run(self, image_request, after_promise=lambda: None):
        """Run a request, check that its encoder output matches its image, and return the output's source."""
        identifier, right = (
            image_request.mm_features[0].identifier,
            torch.full((ROWS, WIDTH), float(image_request.color)),
        )
        self.wait_for_media(image_request)
        is_promised = self.scheduler.has_cache_item(identifier)
        after_promise()
        self.scheduler.update_state_after_alloc(image_request, 0)
        plan = self.scheduler.build_connector_meta(SimpleNamespace(free_encoder_mm_hashes=[identifier]))
        self.worker.bind_connector_metadata(pickle.loads(pickle.dumps(plan)))
        cache = {}
        self.worker.start_load_caches(cache)
        if is_promised:
            assert torch.equal(cache[identifier], right)
            return "loaded"
        self.worker.save_caches({identifier: right}, identifier)
        wait_until(lambda: all(save.done() for save in self.worker._saves), 10, "the output is saved")
        return "encoded"


@pytest.fixture
def start(agents, monkeypatch):
    agents.start("a")
    monkeypatch.setattr(identity, "model_revision", lambda *_: "weights")
    started = []

    def start(*role, **settings):
        started.append(EncoderConnectors(agents.directory / "a.sock", *role, **settings))
        return started[-1]

    yield start
    for engine in started:
        engine.scheduler.shutdown()
        engine.worker.shutdown()


@pytest.mark.parametrize("first", ["ec_both", "ec_producer", "ec_consumer"])
@pytest.mark.parametrize("second", ["ec_both", "ec_producer", "ec_consumer"])
def test_encoder_output_is_shared_only_from_producer_role_to_consumer_role(start, first, second):
    assert start(first).run(request("hash", 1)) == "encoded"
    is_shared = first != "ec_consumer" and second != "ec_producer"
    assert start(second).run(request("hash", 1)) == ("loaded" if is_shared else "encoded")


def test_consumer_derives_encoder_output_width_from_its_model(start, monkeypatch):
    assert start().run(request("hash", 1)) == "encoded"
    consumer = start("ec_consumer")
    monkeypatch.delattr(type(consumer.scheduler._outputs), "_width_chain")
    assert consumer.run(request("hash", 1)) == "loaded"


@pytest.mark.parametrize("asks_workers", [False, True], ids=["model runner V1", "model runner V2"])
@pytest.mark.parametrize("outcome", ["encoder_saved", "encoder_dropped"])
def test_worker_encoder_counters_are_reported_to_metrics_exactly_once(start, agents, asks_workers, outcome):
    engine = start()
    assert engine.run(request("hash", 1), lambda: outcome == "encoder_saved" or agents.stop("a")) == "encoded"
    found = [engine.worker.get_ec_connector_stats()] if asks_workers else []
    report = pickle.loads(pickle.dumps(engine.worker.build_connector_worker_meta()))
    engine.scheduler.update_connector_output(ECConnectorOutput(ec_connector_worker_meta=report))
    found.append(engine.scheduler.get_ec_connector_stats())
    assert sum((Counter(stats.data) for stats in found), Counter()) == {"encoder_encoded": 1, outcome: 1}


def test_a_save_that_raises_counts_as_dropped(start, monkeypatch):
    engine = start()
    monkeypatch.setattr(engine.worker._outputs, "save", lambda *_: 1 / 0)
    assert engine.run(request("hash", 1)) == "encoded"
    assert engine.worker.build_connector_worker_meta().counts == {"encoder_dropped": 1}


def test_another_image_with_the_same_identifier_is_encoded(start):
    assert start().run(request("logo", 1)) == "encoded"
    assert start().run(request("logo", 2)) == "encoded"


def test_encoder_output_is_not_stored_under_waiting_image_with_same_identifier(start):
    engine = start()
    engine.wait_for_media(request("logo", 1))
    assert engine.run(request("logo", 2)) == "encoded"
    assert start().run(request("logo", 1)) == "encoded"


def test_encoder_outputs_are_shared_after_a_reset_and_not_after_an_update(start):
    a, b = start(), start()
    a.reset_encoder_cache()
    assert (a.run(request("first", 1)), b.run(request("first", 1))) == ("encoded", "loaded")
    assert b.run(request("second", 2)) == "encoded"

    a.write_weights(1)
    a.reset_prefix_cache()

    assert [a.run(request("second", 2)), a.run(request("third", 3)), b.run(request("third", 3))] == ["encoded"] * 3


def test_cache_salt_isolates_encoder_outputs(start):
    assert start().run(request("hash", 1, "green")) == "encoded"
    found = [start().run(request("hash", 1, salt)) for salt in (None, "blue", "green")]
    assert found == ["encoded", "encoded", "loaded"]


@pytest.mark.parametrize(
    "settings", [{"prefix_caching": False, "mm_processor_cache_gb": 0}, {"mm_processor_cache_type": "shm"}]
)
def test_encoder_outputs_are_not_shared_if_media_ids_are_request_counters(start, settings):
    assert [start(**settings).run(request("renderer0-mm-1-image-0", 1)) for _ in range(2)] == ["encoded"] * 2


def test_encoder_output_reported_as_hit_still_loads_if_agent_then_exits(start, agents):
    assert start().run(request("hash", 1)) == "encoded"
    engine = start()
    assert engine.run(request("hash", 1), after_promise=lambda: agents.stop("a")) == "loaded"
    assert engine.run(request("hash", 1)) == "encoded"


def test_save_thread_selects_the_cuda_device_of_the_encoder_output(agents, monkeypatch):
    runtime = late_gpu.install(monkeypatch, gpus=2)
    agents.start("a")
    engine = EncoderConnectors(agents.directory / "a.sock")
    try:
        output = late_gpu.GpuTensor(torch.ones(ROWS, WIDTH), 1)
        save = OutputSave("n", "", "", Usage.of(request("hash", 1)), (0, 0))
        written = late_gpu.default.record_event()
        assert engine.worker._savers.submit(engine.worker._save, "r", save, output, written).result()
    finally:
        engine.scheduler.shutdown()
        engine.worker.shutdown()
    assert not runtime.threads_on_gpu_0


def test_worker_saves_no_output_of_a_request_that_is_purged_while_it_is_encoded(start, agents):
    def bind_after_a_purge(plan):
        agents.mesh("a").purge(salt="acme")
        bind(plan)

    engine = start()
    bind = engine.worker.bind_connector_metadata
    with mock.patch.object(engine.worker, "bind_connector_metadata", bind_after_a_purge):
        engine.run(request("first", 1, "acme"))
        engine.run(request("second", 2, "beta"))
    wait_until(lambda: engine.scheduler._purges.position[1] >= 2, 5, "the scheduler knows of both purges")
    engine.run(request("third", 3, "acme"))

    asked = [request("first", 1, "acme"), request("second", 2, "beta"), request("third", 3, "acme")]
    assert [start().run(image) for image in asked] == ["encoded", "loaded", "loaded"]


def test_output_that_was_loaded_before_a_purge_is_not_used_after_it(start, agents):
    start().run(request("hash", 1, "acme"))
    engine = start()
    engine.wait_for_media(request("hash", 1, "acme"))

    agents.mesh("a").purge(salt="acme")
    wait_until(lambda: engine.scheduler._purges.count, 5, "the scheduler knows of the purge")
    assert engine.run(request("hash", 1, "acme")) == "encoded"
