"""The connector under vLLM's real scheduler and KV cache manager, without a model.

vLLM's connector factory builds the connector from a user's configuration. The tests use none of vLLM's compiled code,
so they run against any release, even one without a CPU build: ``make test-newest``."""

from __future__ import annotations

import dataclasses
import hashlib
import json
import pickle
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
import torch

from kvmesh.engines.releases import warn_if_untested
from kvmesh.keys.descriptions import namespace_from_json
from kvmesh.kv_events.gpu_cache import EngineCache
from tests.mesh.conftest import agents
from tests.support.agents import LocalAgents
from tests.support.waiting import wait_until

vllm = pytest.importorskip("vllm", reason="vLLM is not installed here: make test-vllm")

if True:  # after the check
    import vllm.platforms
    from vllm.platforms.cpu import CpuPlatform

    vllm.platforms._current_platform = CpuPlatform()  # what vLLM would find out from how it was built

    from vllm.config import KVTransferConfig
    from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
    from vllm.distributed.kv_transfer.kv_connector.v1 import base
    from vllm.engine.arg_utils import EngineArgs
    from vllm.sampling_params import SamplingParams
    from vllm.v1 import kv_cache_interface as interface
    from vllm.v1.core.kv_cache_utils import get_request_block_hasher, init_none_hash
    from vllm.v1.core.sched.scheduler import Scheduler
    from vllm.v1.outputs import KVConnectorOutput, ModelRunnerOutput
    from vllm.v1.request import Request
    from vllm.v1.structured_output import StructuredOutputManager

    from kvmesh.engines.vllm import identity
    from kvmesh.engines.vllm.metadata import MeshConnectorMetadata

__all__ = ["agents"]

BLOCK, BLOCKS, LAYERS = 16, 40, ("model.layers.0", "model.layers.1")
WINDOW_LAYERS = ("model.layers.2", "model.layers.3")
WINDOW = 20
"""Tokens: an answer's first token needs two blocks of the prompt's window."""
CONFIG = {
    "architectures": ["LlamaForCausalLM"], "model_type": "llama", "hidden_size": 32, "intermediate_size": 64,
    "num_hidden_layers": 2, "num_attention_heads": 4, "num_key_value_heads": 2, "head_dim": 8, "vocab_size": 1000,
    "max_position_embeddings": 2048, "rms_norm_eps": 1e-5, "torch_dtype": "float32", "hidden_act": "silu",
}  # fmt: skip


class _Greeting(base.KVConnectorHandshakeMetadata):  # type: ignore[misc]
    """Of another connector."""


class OtherConnector(base.KVConnectorBase_V1, base.SupportsHMA):  # type: ignore[misc]
    """Stands beside ours, as NIXL's does: it has a handshake, and nothing to load."""

    greeted: Any = None

    def get_handshake_metadata(self) -> _Greeting:
        return _Greeting()

    def set_xfer_handshake_metadata_pp_aware(self, metadata: Any) -> None:
        type(self).greeted = metadata

    def get_num_new_matched_tokens(self, request: Any, num_computed_tokens: int) -> tuple[int, bool]:
        return 0, False

    def build_connector_meta(self, scheduler_output: Any) -> Any:
        return base.KVConnectorMetadata()

    def request_finished_all_groups(self, request: Any, block_ids: Any) -> tuple[bool, None]:
        return False, None

    def _nothing(self, *_: Any, **__: Any) -> None:
        """Of the hooks that a connector must have."""

    update_state_after_alloc = start_load_kv = wait_for_layer_load = save_kv_layer = wait_for_save = _nothing


class _Layer:
    __module__ = "vllm"
    isa = "vec"

    def get_attn_backend(self) -> Any:
        return _Layer

    @staticmethod
    def get_name() -> str:
        return "CPU_ATTN"


class Engine:
    """vLLM's scheduler, a connector of either role, and a cache of random numbers that a "model" does not touch."""

    def __init__(self, folder: Path, transfer: dict[str, Any], *, windows: bool = False, **arguments: Any) -> None:
        """`windows`: half of the layers are sliding windows; they have the same memory as the others."""
        config = EngineArgs(
            model=str(folder), skip_tokenizer_init=True, dtype="float32", block_size=BLOCK, enforce_eager=True,
            kv_transfer_config=KVTransferConfig(**transfer), **{"max_model_len": 512} | arguments,
        ).create_engine_config()  # fmt: skip
        self.config = config
        config.cache_config.num_gpu_blocks = BLOCKS
        config.compilation_config.static_forward_context = {name: _Layer() for name in LAYERS + WINDOW_LAYERS}
        groups = _cache_config(windows=windows)
        init_none_hash(hash)
        self._hasher = get_request_block_hasher(BLOCK, lambda value: hashlib.sha256(repr(value).encode()).digest())
        role = base.KVConnectorRole
        self.cache = {name: torch.rand(BLOCKS, 2, BLOCK, 16) for name in LAYERS}
        if windows:
            self.cache |= dict(zip(WINDOW_LAYERS, self.cache.values(), strict=True))
        self.worker: Any = KVConnectorFactory.create_connector(config, role.WORKER, groups)
        self.worker.register_kv_caches(self.cache)
        self.scheduler = Scheduler(config, groups, StructuredOutputManager(config), BLOCK)
        told = self.worker.get_handshake_metadata()
        if told is not None:
            self.scheduler.connector.set_xfer_handshake_metadata_pp_aware({(0, 0): told})
        self.requests: dict[str, Any] = {}
        self.responses: dict[str, Any] = {}
        self.held: dict[str, list[int]] = {}
        self.window: dict[str, dict[int, int]] = {}
        """By request: which block its window has had at a place."""
        self.given_up: dict[str, int] = {}
        """By request: how many blocks its window had no more while it ran."""

    def ask(self, name: str, tokens: list[int], params: Any = None) -> Any:
        """A new request for one token."""
        parameters = SamplingParams(max_tokens=2, ignore_eos=True, extra_args={"kv_transfer_params": params})
        return self.add(name, tokens, parameters)

    def add(self, name: str, tokens: list[int], parameters: Any) -> Any:
        """A new request."""
        self.requests[name] = Request(name, tokens, parameters, None, block_hasher=self._hasher)
        self.scheduler.add_request(self.requests[name])
        return self.requests[name]

    def step(self) -> None:
        """One step, as the engine and its worker take it."""
        plan = self.scheduler.schedule()
        self.worker.handle_preemptions(plan.kv_connector_metadata)
        self.worker.bind_connector_metadata(plan.kv_connector_metadata)
        self.worker.start_load_kv(None)
        self.worker.wait_for_save()
        for name in self.requests:
            full, *others = self.scheduler.kv_cache_manager.get_block_ids(name)
            self.held[name] = full or self.held.get(name, [])
            for row in others:
                self.window.setdefault(name, {}).update({place: block for place, block in enumerate(row) if block})
                self.given_up[name] = max(row.count(0), self.given_up.get(name, 0))
        moved = self.worker.get_transfer_results(plan.finished_req_ids)
        output = KVConnectorOutput(
            finished_sending=moved.finished_sending or None,
            finished_recving=moved.finished_recving or None,
            failed_recving=moved.failed_recving,
            invalid_block_ids=self.worker.get_block_ids_with_load_errors(),
            kv_connector_worker_meta=self.worker.build_connector_worker_meta(),
            kv_connector_stats=self.worker.get_kv_connector_stats(),
        )
        self.worker.clear_connector_metadata()
        names = list(plan.num_scheduled_tokens)
        done = {name: self.requests[name] for name in names}
        fields = {
            "req_ids": names,
            "req_id_to_index": {name: place for place, name in enumerate(names)},
            "sampled_token_ids": [[7] if one.num_computed_tokens >= one.num_tokens else [] for one in done.values()],
            "kv_connector_output": output,
        }
        known = {field.name for field in dataclasses.fields(ModelRunnerOutput)}
        runner = ModelRunnerOutput(**{name: value for name, value in fields.items() if name in known})
        for outputs in self.scheduler.update_from_output(plan, runner).values():
            self.responses |= {one.request_id: one.kv_transfer_params for one in outputs.outputs if one.finished}

    def run(self) -> None:
        """Until nothing is left to do."""

        def idle() -> bool:
            if self.scheduler.has_requests():
                self.step()
            return not self.scheduler.has_requests()

        wait_until(idle, 20, "the engine is idle")

    def close(self) -> None:
        self.scheduler.connector.shutdown()
        self.worker.shutdown()


def _cache_config(*, windows: bool) -> Any:
    """One group of plain layers, and perhaps one of sliding windows, in the words of this release."""
    form = {"block_size": BLOCK, "num_kv_heads": 2, "head_size": 8, "dtype": torch.float32}
    if hasattr(interface, "KVCacheLayerConfig"):  # from 0.35 on
        from vllm.v1.core.single_type_kv_cache_manager import FullAttentionManager, SlidingWindowManager

        layer = FullAttentionManager.layer_config(interface.AttentionSpec(**form))
        window = SlidingWindowManager.layer_config(interface.AttentionSpec(**form), sliding_window=WINDOW)
        groups = [
            interface.KVCacheGroup.from_layers(dict.fromkeys(names, one))
            for names, one in ((LAYERS, layer), (WINDOW_LAYERS, window))
        ]
    else:
        groups = [
            interface.KVCacheGroupSpec(list(LAYERS), interface.FullAttentionSpec(**form)),
            interface.KVCacheGroupSpec(list(WINDOW_LAYERS), interface.SlidingWindowSpec(**form, sliding_window=WINDOW)),
        ]
    return interface.KVCacheConfig(
        num_blocks=BLOCKS,
        kv_cache_tensors=[],
        kv_cache_groups=groups if windows else groups[:1],
        prefix_cache_retention_interval=0,  # vLLM's default
    )


Start = Callable[..., Engine]


@pytest.fixture(params=["alone", "beside another"])
def start(
    request: pytest.FixtureRequest, tmp_path: Path, agents: LocalAgents, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Start]:
    """Starts engines at one agent."""
    monkeypatch.setattr(CpuPlatform, "check_and_update_config", lambda *_: None)  # it looks for what was compiled
    (tmp_path / "config.json").write_text(json.dumps(CONFIG))
    agents.start("a")
    engines: list[Engine] = []

    def begin(**arguments: Any) -> Engine:
        ours = {
            "kv_connector": "MeshConnector", "kv_connector_module_path": "kvmesh.engines.vllm", "kv_role": "kv_both",
            "kv_connector_extra_config": {
                "socket": str(agents.directory / "a.sock"), "revision": "r", "chunk_tokens": 32, "deadline_s": 10
            },
        }  # fmt: skip
        if request.param != "alone":
            other = {"kv_connector": "OtherConnector", "kv_connector_module_path": __name__, "kv_role": "kv_both"}
            connectors = {"connectors": [other, ours]}
            ours = {"kv_connector": "MultiConnector", "kv_role": "kv_both", "kv_connector_extra_config": connectors}
        engines.append(Engine(tmp_path, ours, **arguments))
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
    if not is_alone:  # it would wait for a minute
        b.ask("second", TOKENS[::-1], {"kvmesh_handover": {"tp": 1, "node": "a", "wait_s": 60}})
        b.run()


def test_last_sliding_window_of_a_prompt_is_stored_and_loaded(start: Start) -> None:
    """Its blocks go back to vLLM while the prompt is computed in pieces."""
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
        # In a process of its own a worker gets a copy.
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
    told: list[Any] = []
    engine.scheduler.kv_event_publisher.publish = lambda batch: told.extend(batch.events)

    def of(kind: str, medium: str) -> list[Any]:
        return [event for event in told if type(event).__name__ == kind and event.medium == medium]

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
    told.clear()
    engine.ask("second", [1, 2, 3])
    engine.run()
    assert type(told[0]).__name__ == "AllBlocksCleared"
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
    told = agents.entered["a"].engines
    agents.wait_for(lambda: told.served(time.monotonic()) != [])
    ((space,),) = [served.values() for served in told.served(time.monotonic())]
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
    warn_if_untested.cache_clear()
    start(), start()
    assert [words[1:3] for words in warnings] == [("vLLM", "9.1.0")]
