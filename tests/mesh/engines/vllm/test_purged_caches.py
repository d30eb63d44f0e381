"""Purges in vLLM's own prefix cache and encoder cache, under its real scheduler. Run by ``make test-vllm-classes``."""

import random
from types import SimpleNamespace as Fields
from unittest import mock

import pytest

from kvmesh.engines.link import AgentLink
from kvmesh.engines.vllm.purging import engine_purges
from tests.mesh.engines.vllm.fake_mesh import FakeMesh
from tests.support.waiting import wait_until

pytest.importorskip("vllm.v1", reason="vLLM is not installed here: make test-vllm")

if True:  # these imports need vLLM, so they follow the skip
    from tests.mesh.engines.vllm.random_cache import RandomCacheVllm  # this selects vLLM's CPU platform
    from tests.mesh.engines.vllm.real_scheduler import mesh_connector

    # isort: split
    from vllm.v1.core.encoder_cache_manager import EncoderCacheManager


class Engine(RandomCacheVllm):
    def __init__(self, folder, **arguments):
        def link(*_, **__):
            return AgentLink(lambda: self.mesh)

        self.mesh = FakeMesh()
        transfer = mesh_connector(revision="r", tenant="team", chunk_tokens=32, deadline_s=10)
        with mock.patch("kvmesh.engines.vllm.connector.AgentLink", side_effect=link):
            super().__init__(folder, transfer, blocks=120, served_model_name="llama", **arguments)
        self.run()

    def send(self, tokens, answer_tokens=2, label="", **fields):
        return self.add(f"r{len(self.requests)}", tokens, answer_tokens, {"kvmesh": {"label": label}}, **fields)

    def cached(self, tokens, **fields):
        """Run a request. Returns its hit in vLLM's own cache."""
        hit_tokens = self.scheduler.kv_cache_manager.get_computed_blocks(self.send(tokens, **fields))[1]
        self.run()
        return hit_tokens

    def purge(self, by, value=""):
        self.mesh.record_purge(by, value)
        count = len(self.mesh.tombstones)
        wait_until(lambda: self.mesh.progress and self.mesh.progress.dropped == count, 5, "the engine has followed")

    def step_until(self, condition):
        wait_until(lambda: self.step() or condition(), 10, "the engine has got there", every_s=0.001)


@pytest.fixture(params=[False, True], ids=["plain", "windows"])
def engine(request, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(engine_purges, "POLL_S", 0.005)
    engine = Engine(tmp_path, windows=request.param)
    yield engine
    engine.close()
    assert not [record for record in caplog.get_records("call") if record.levelname == "ERROR"]


def text(seed, tokens=100):
    return random.Random(seed).choices(range(1000), k=tokens)


@pytest.mark.parametrize(
    ("by", "value", "left"),
    [("salt", "acme", [0, 96, 96]), ("label", "acme", [96, 0, 96]), ("tenant", "team", [0, 0, 0]),
     ("model", "llama", [0, 0, 0]), ("all", "", [0, 0, 0]), ("model", "qwen", [96, 96, 96])],
)  # fmt: skip
def test_idle_engine_drops_what_a_purge_covers_and_keeps_the_rest(engine, by, value, left):
    customers = [{"cache_salt": "acme"}, {"label": "acme"}, {"cache_salt": "beta", "label": "beta"}]
    for seed, fields in enumerate(customers):
        engine.cached(text(seed), **fields)

    engine.purge(by, value)

    assert [engine.cached(text(seed), **fields) for seed, fields in enumerate(customers)] == left
    assert [engine.cached(text(seed), **fields) for seed, fields in enumerate(customers)] == [96] * 3
    assert engine.mesh.chunks


def test_label_covers_a_prefix_that_its_request_has_only_hit(engine):
    engine.cached(text(1))
    assert engine.cached(text(1), label="acme") == engine.cached(text(1), label="beta") == 96

    engine.purge("label", "acme")
    assert engine.cached(text(1)) == 0


def test_block_that_another_request_has_reused_is_not_dropped(engine):
    engine.cached(text(0), label="acme")
    for seed in range(1, 30):
        engine.cached(text(seed))

    engine.purge("label", "acme")
    assert [engine.cached(text(seed)) for seed in range(29, 23, -1)] == [96] * 6


@pytest.mark.parametrize("state", ["waiting", "loading", "running", "preempted"])
def test_open_request_finishes_and_leaves_nothing(engine, state):
    engine.cached(text(1), cache_salt="acme")
    if state == "loading":
        assert engine.scheduler.reset_prefix_cache()

    request = engine.send(text(1), 70, cache_salt="acme")
    if state == "loading":
        engine.step_until(lambda: request.status.name == "WAITING_FOR_REMOTE_KVS")
    elif state != "waiting":
        engine.step_until(lambda: request.num_output_tokens == 20)
    if state == "preempted":
        engine.scheduler._preempt_request(engine.scheduler.running.pop(), 0.0)

    engine.purge("salt", "acme")
    engine.run()

    assert request.num_output_tokens == 70
    assert not engine.mesh.chunks
    assert not len(engine.scheduler.kv_cache_manager.block_pool.cached_block_hash_to_block)


def test_unshared_request_is_dropped_by_the_salt_that_its_client_sent(engine):
    engine.add("shifted", text(1), 2, {"mrope_position_delta": 3}, cache_salt="acme")
    engine.run()
    pool = engine.scheduler.kv_cache_manager.block_pool
    assert len(pool.cached_block_hash_to_block)

    engine.purge("salt", "acme")
    engine.cached(text(2, 3))
    assert not len(pool.cached_block_hash_to_block)


def test_encoder_cache_drops_a_purged_output_once_no_request_reads_it(engine):
    def encode(image, salt):
        request = Fields(
            request_id=f"{image} {salt}", mm_features=[Fields(identifier=image)], cache_salt=salt, lora_request=None,
            get_num_encoder_embeds=lambda _: 10,
        )  # fmt: skip
        purges.add_request(request)
        if not manager.check_and_update_cache(request, 0):
            manager.allocate(request, 0)
        return request

    manager = engine.scheduler.encoder_cache_manager = EncoderCacheManager(100)
    purges = engine.scheduler.connector._purges
    for image, salt in [("own", "acme"), ("logo", "beta"), ("logo", "acme"), ("other", "beta")]:
        manager.free(encode(image, salt))
    reading = encode("read", "acme")

    engine.purge("salt", "acme")
    engine.cached(text(1))
    assert set(manager.cached) == {"other", "read"}

    manager.free(reading)
    engine.cached(text(1))
    assert set(manager.cached) == {"other"}
    assert (manager.num_free_slots, manager.num_freeable_slots) == (90, 100)
