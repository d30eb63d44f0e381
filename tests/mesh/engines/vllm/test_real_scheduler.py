"""The connector under vLLM's real scheduler and KV cache manager, without a model.

vLLM's connector factory builds the connector from a user's configuration. The tests use none of vLLM's compiled code,
so they run against any release, even one without a CPU build: ``make test-newest``."""

from __future__ import annotations

import pickle
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
import torch

from kvmesh.agent.kv_events.gpu_cache import EngineCache
from kvmesh.keys.descriptions import namespace_from_json
from tests.mesh.conftest import agents
from tests.support.agents import LocalAgents
from tests.support.waiting import wait_until

vllm = pytest.importorskip("vllm", reason="vLLM is not installed here: make test-vllm")

if True:  # these imports need vLLM, so they follow the skip
    from tests.mesh.engines.vllm.random_cache import BLOCK, LAYERS, RandomCacheVllm  # this selects vLLM's CPU platform
    from tests.mesh.engines.vllm.real_scheduler import mesh_connector

    # isort: split
    from vllm.distributed.kv_transfer.kv_connector.v1 import base
    from vllm.sampling_params import SamplingParams
    from vllm.v1.request import Request

    from kvmesh.engines.vllm import identity
    from kvmesh.engines.vllm.metadata import MeshConnectorMetadata

__all__ = ["agents"]


class _Handshake(base.KVConnectorHandshakeMetadata):  # type: ignore[misc]
    """The handshake metadata of `OtherConnector`."""


class OtherConnector(base.KVConnectorBase_V1, base.SupportsHMA):  # type: ignore[misc]
    """A second connector under MultiConnector. Like NIXL's, it has a handshake. It loads nothing."""

    greeted: Any = None

    def get_handshake_metadata(self) -> _Handshake:
        return _Handshake()

    def set_xfer_handshake_metadata_pp_aware(self, metadata: Any) -> None:
        type(self).greeted = metadata

    def get_num_new_matched_tokens(self, request: Any, num_computed_tokens: int) -> tuple[int, bool]:
        return 0, False

    def build_connector_meta(self, scheduler_output: Any) -> Any:
        return base.KVConnectorMetadata()

    def request_finished_all_groups(self, request: Any, block_ids: Any) -> tuple[bool, None]:
        return False, None

    def _nothing(self, *_: Any, **__: Any) -> None:
        """A no-op for the abstract hooks."""

    update_state_after_alloc = start_load_kv = wait_for_layer_load = save_kv_layer = wait_for_save = _nothing


Start = Callable[..., RandomCacheVllm]


@pytest.fixture(params=["alone", "beside another"])
def start(request: pytest.FixtureRequest, tmp_path: Path, agents: LocalAgents) -> Iterator[Start]:
    """A factory of engines that share one agent."""
    agents.start("a")
    engines: list[RandomCacheVllm] = []

    def begin(**arguments: Any) -> RandomCacheVllm:
        ours = mesh_connector(socket=str(agents.directory / "a.sock"), revision="r", chunk_tokens=32, deadline_s=10)
        if request.param != "alone":
            other = {"kv_connector": "OtherConnector", "kv_connector_module_path": __name__, "kv_role": "kv_both"}
            connectors = {"connectors": [other, ours]}
            ours = {"kv_connector": "MultiConnector", "kv_role": "kv_both", "kv_connector_extra_config": connectors}
        engines.append(RandomCacheVllm(tmp_path, ours, **arguments))
        return engines[-1]

    yield begin
    for engine in engines:
        engine.close()


TOKENS = list(range(100, 201))


def test_one_engine_stores_and_another_loads(start: Start) -> None:
    a, b = start(), start()
    a.ask("first", TOKENS)
    a.run()
    second = b.ask("second", TOKENS)
    b.run()
    assert second.is_finished()
    assert b.held["second"]
    for name, layer in a.cache.items():
        assert torch.equal(b.cache[name][b.held["second"][:6]], layer[a.held["first"][:6]])
        assert not torch.equal(b.cache[name][b.held["second"][6]], layer[a.held["first"][6]])


def test_multi_connector_leaves_handovers_to_the_other_connector(start: Start) -> None:
    a, b = start(), start()
    is_alone = a.config.kv_transfer_config.kv_connector == "MeshConnector"
    a.ask("first", TOKENS, {"do_remote_decode": True})
    a.run()
    assert bool(a.responses["first"]) == is_alone
    if not is_alone:  # if kvmesh handled this handover, the request would wait for a minute
        b.ask("second", TOKENS[::-1], {"kvmesh_handover": {"tp": 1, "node": "a", "wait_s": 60}})
        b.run()


def test_last_sliding_window_of_a_prompt_is_stored_and_loaded(start: Start) -> None:
    """vLLM frees the window's older blocks during a chunked prefill."""
    a, b = (start(windows=True, max_num_batched_tokens=32, enable_chunked_prefill=True) for _ in range(2))
    a.ask("first", TOKENS)
    a.run()
    assert a.given_up["first"] >= 4
    b.ask("second", TOKENS)
    b.run()
    assert min(b.window["second"]) == 4, "all of it was computed"
    for name in LAYERS:
        assert torch.equal(b.cache[name][b.held["second"][:6]], a.cache[name][a.held["first"][:6]])
        for place in (4, 5):
            window = b.cache[name][b.window["second"][place]]
            assert torch.equal(window, a.cache[name][a.window["first"][place]])


@pytest.mark.parametrize("windows", [False, True])
def test_reset_prefix_cache_succeeds_on_the_first_attempt(start: Start, *, windows: bool) -> None:
    engine = start(windows=windows)
    engine.ask("first", TOKENS)
    while not engine.requests["first"].is_finished():
        engine.step()
    assert engine.scheduler.reset_prefix_cache(reset_connector=True)
    engine.ask("second", TOKENS)
    engine.step()
    assert engine.scheduler.reset_prefix_cache(reset_running_requests=True, reset_connector=True)
    engine.run()
    assert engine.requests["second"].is_finished()


def test_workers_cancel_saves_before_a_step_begins(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    """vLLM may clear blocks before it calls the first hook."""
    copies, goes_on = threading.Event(), threading.Event()

    def read(*_: Any) -> None:
        copies.set()
        goes_on.wait(20)

    monkeypatch.setattr("kvmesh.engines.vllm.worker.paged_cache.PagedCache.read", read)
    engine = start()
    engine.ask("first", TOKENS)
    try:
        while not copies.is_set():
            engine.step()
        saves = [save for worker in MeshConnectorMetadata.workers for save in worker._cancelled_saves.values()]
        assert engine.scheduler.reset_prefix_cache()
        assert saves
        assert not any(save.is_set() for save in saves)
        plan = engine.scheduler.schedule()
        assert all(save.is_set() for save in saves)
        # A worker in another process gets a pickled copy of the metadata.
        for save in saves:
            save.clear()
        pickle.loads(pickle.dumps(plan.kv_connector_metadata))
        assert all(save.is_set() for save in saves)
    finally:
        goes_on.set()


@pytest.mark.parametrize("windows", [False, True])
def test_failed_load_falls_back_to_recomputation(
    start: Start, monkeypatch: pytest.MonkeyPatch, *, windows: bool
) -> None:
    tried: list[Any] = []
    run = "kvmesh.engines.vllm.worker.load_stream.LoadStream.run"
    monkeypatch.setattr(run, lambda *load: tried.append(load) or True)
    a, b = start(windows=windows), start(windows=windows)
    a.ask("first", TOKENS)
    a.run()
    second = b.ask("second", TOKENS)
    b.run()
    assert tried
    assert second.status.name == "FINISHED_LENGTH_CAPPED", "vLLM's default is to fail the request"


def test_kv_events_announce_the_agents_chunks(start: Start, agents: LocalAgents) -> None:
    from vllm.config import KVEventsConfig

    engine = start(kv_events_config=KVEventsConfig(enable_kv_cache_events=True, publisher="null"))
    published: list[Any] = []
    engine.scheduler.kv_event_publisher.publish = lambda batch: published.extend(batch.events)

    def of(kind: str, medium: str) -> list[Any]:
        return [event for event in published if type(event).__name__ == kind and event.medium == medium]

    engine.ask("first", TOKENS)
    engine.run()
    own, ours = of("BlockStored", "GPU"), of("BlockStored", "CPU")
    assert len(ours) == 6, "three chunks of two blocks"
    hashes = [block for event in own for block in event.block_hashes]
    assert [event.block_hashes for event in ours] == [[block] for block in hashes]
    assert [event.parent_block_hash for event in ours] == [None, *hashes[:5]]
    assert [token for event in ours for token in event.token_ids] == TOKENS[:96]
    assert {(event.block_size, event.group_idx) for event in ours} == {(BLOCK, own[0].group_idx)}

    assert engine.scheduler.reset_prefix_cache()
    published.clear()
    engine.ask("second", [1, 2, 3])
    engine.run()
    assert type(published[0]).__name__ == "AllBlocksCleared"
    assert [event.block_hashes for event in of("BlockStored", "CPU")] == [[block] for block in hashes]

    def gone() -> bool:
        engine.ask(f"again {len(engine.requests)}", [1, 2, 3])
        engine.run()
        return len(of("BlockRemoved", "CPU")) == 6

    agents.stop("a")
    wait_until(gone, 10, "the blocks are taken back")
    assert {event.block_hashes[0] for event in of("BlockRemoved", "CPU")} == set(hashes[:6])


def test_chunk_keys_derived_from_kv_events_match_the_connectors_keys(start: Start, agents: LocalAgents) -> None:
    from vllm.config import KVEventsConfig

    engine = start(kv_events_config=KVEventsConfig(enable_kv_cache_events=True, publisher="null"))
    batches: list[bytes] = []
    engine.scheduler.kv_event_publisher.publish = lambda batch: batches.append(msgspec.msgpack.encode(batch))
    engine.ask("first", TOKENS)
    engine.run()
    reports = agents.entered["a"].engines
    agents.wait_for(lambda: reports.served(time.monotonic()) != [])
    ((space,),) = [served.values() for served in reports.served(time.monotonic())]
    cache = EngineCache(lambda _adapter, _salt: namespace_from_json(space.encode()))
    changes = [change for number, batch in enumerate(batches) for change in cache.handle(number, batch)]
    keys = [change.key for change in changes if change.is_here]
    assert len(keys) == 3
    held = agents.mesh("a").changes(keys, (0, 0))["held"]
    assert held == [0, 1, 2], "they have the names that the connector gave them"
    batches.clear()
    assert engine.scheduler.reset_prefix_cache()
    engine.ask("second", [1, 2, 3])
    engine.run()
    assert {change.key for change in cache.handle(cache.next, batches[0]) if not change.is_here} == set(keys)
    assert cache.malformed == 0


def test_real_vllm_config_yields_model_identity(start: Start, tmp_path: Path) -> None:
    (tmp_path / "model.safetensors").write_bytes(b"weights")
    drafts = {"method": "ngram", "num_speculative_tokens": 2, "prompt_lookup_max": 2, "prompt_lookup_min": 2}
    config = start(speculative_config=drafts).config
    assert identity.model_name(config) == "llama 2x32"
    assert identity.model_revision(config) == identity.model_revision(start().config)
    assert identity.lookahead_tokens(config) == 0


def test_nothing_is_shared_if_prefix_caching_is_off(start: Start, caplog: pytest.LogCaptureFixture) -> None:
    engine = start(enable_prefix_caching=False)
    engine.ask("first", TOKENS)
    engine.run()
    assert caplog.text.count("vLLM's prefix caching is off") == 1
    assert not engine.scheduler.connector.has_pending_push_work()


@pytest.mark.parametrize("extra", [{"kv_transfer_params": {"mrope_position_delta": 7}}, {"diffusion_read_only": True}])
def test_extra_args_that_change_the_kv_cache_change_every_block_hash(start: Start, extra: dict[str, Any]) -> None:
    engine = start()
    parameters = SamplingParams(max_tokens=2, extra_args=extra)
    engine.scheduler.add_request(other := Request("other", [*range(70)], parameters, None, block_hasher=engine._hasher))
    plain = engine.ask("plain", [*range(70)])
    assert len({*other.block_hashes, *plain.block_hashes}) == 8


def test_untested_newer_vllm_release_logs_one_warning(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    warnings: list[Any] = []
    monkeypatch.setattr(vllm, "__version__", "9.1.0")
    monkeypatch.setattr("kvmesh.engines.vllm.connector.log.warning", lambda *words: warnings.append(words))
    start()
    assert [words[1][:19] for words in warnings] == ["vLLM 9.1.0 is newer"]
