"""kvmesh's storage backend, driven by SGLang's real cache controller.

SGLang's factory builds the backend from user settings, and SGLang's threads call it in their usual order. There is no
GPU, so the tests write pages directly into the host pools.
"""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch.testing._internal.distributed.fake_pg import FakeStore

from kvmesh.keys.prompts import page_names, salted_chain
from tests.mesh.engines.sglang.support import (
    LAYERS,
    PAGE,
    contents,
    equal,
    host_pool,
    memory_to_spare,
    places,
    save_model,
    server_args,
    weights_read,
)
from tests.sglang import host_pools
from tests.support.agents import LocalAgents
from tests.support.chunks import pair
from tests.support.cluster import Cluster
from tests.support.waiting import wait_until

if True:  # after the support module, which makes SGLang importable
    from sglang.srt import runtime_context
    from sglang.srt.mem_cache.base_prefix_cache import CacheRequestHandle
    from sglang.srt.mem_cache.hicache_storage import (
        HiCacheStorageFailureInjector,
        PoolHitPolicy,
        PoolName,
        PoolTransfer,
    )
    from sglang.srt.mem_cache.hybrid_cache.hybrid_cache_controller import HybridCacheController
    from sglang.srt.mem_cache.pool_host import HostPoolGroup, PoolEntry
    from sglang.srt.mem_cache.radix_cache import RadixKey

    from kvmesh.engines.sglang import MeshStorage

FLAG = (
    '{"backend_name": "kvmesh", "module_path": "kvmesh.engines.sglang", "class_name": "MeshStorage", '
    '"interface_v1": 1, "hicache_storage_pass_prefix_keys": true}'
)
"""The value of ``--hicache-storage-backend-extra-config``, as docs/sglang.md gives it."""
TIMEOUT_S = 20


class ControllerWithPools:
    """An engine's cache controller, with a host pool for full attention and one for sliding-window layers."""

    def __init__(self, extra: dict[str, Any], pools: Any = None) -> None:
        self.pools = pools or {PoolName.KV: host_pool("page_first", 1), PoolName.SWA: host_pool("page_first", 2)}
        device = SimpleNamespace(device="cpu", layer_num=LAYERS, register_layer_transfer_counter=lambda _: None)
        device.layer_router = SimpleNamespace(wrapped_view=lambda: None, sub_pools=list)  # for SGLang 1.0
        device.dtype = torch.bfloat16
        entries = [
            PoolEntry(name, pool, device, lambda layer: layer, is_primary_index_anchor=name == PoolName.KV)
            for name, pool in self.pools.items()
        ]
        self.controller = HybridCacheController(
            SimpleNamespace(get_kvcache=lambda: device),
            HostPoolGroup(entries),
            PAGE,
            dist.group.WORLD,
            threading.Event(),
            storage_backend="dynamic",
            storage_backend_extra_config=HybridCacheController.parse_storage_backend_extra_config(FLAG)[0] | extra,
            prefetch_threshold=PAGE,
            model_name="served",
        )

    def save(self, tokens: Sequence[int], pages: Sequence[int], windows: Sequence[int] = ()) -> int:
        """Write pages as after a prefill. Returns the number of tokens that SGLang counts as stored."""
        from sglang.srt.mem_cache.utils import get_storage_hash_str

        names = get_storage_hash_str(RadixKey(list(tokens)), page_size=PAGE)
        extra = [self._window(names[-len(windows) :], windows)] if windows else None
        self.controller.write_storage(places(*pages), list(tokens), names, extra_pools=self._with_sidecar(extra))
        operation = self.controller.ack_backup_queue.get(timeout=TIMEOUT_S)
        return int(operation.completed_tokens)

    def load(self, tokens: Sequence[int], pages: Sequence[int], windows: Sequence[int] = ()) -> int:
        """Load a prompt's stored prefix, as before a prefill. Returns the number of loaded tokens."""
        extra = [self._window([""] * len(windows), windows)] if windows else None
        self.controller.prefetch(
            CacheRequestHandle("request", 0), RadixKey(list(tokens)), extra_pools=self._with_sidecar(extra)
        )
        operation = self.controller.prefetch_hit_queue.get(timeout=TIMEOUT_S)
        operation.host_indices = places(*pages)[: operation.storage_hit_count]
        self.controller.prefetch_buffer.put(operation)
        completed = 0
        while True:
            ack = self.controller.ack_prefetch_queue.get(timeout=TIMEOUT_S)
            completed = ack.completed_tokens or completed
            if ack.pool_hits is not None and windows:
                assert ack.pool_hits.get(PoolName.SWA, 0) == (len(windows) if completed else 0)
            if ack.completed_req:
                return completed

    def _with_sidecar(self, transfers: list[Any] | None) -> list[Any] | None:
        """Add a transfer for DeepSeek V4's compressed pool, if there is one. It uses the indices of the KV pool."""
        if PoolName.DEEPSEEK_V4_C4 not in self.pools:
            return transfers
        return [*(transfers or ()), PoolTransfer(PoolName.DEEPSEEK_V4_C4, indices_from_pool=PoolName.KV)]

    def _window(self, names: list[str], pages: Sequence[int]) -> Any:
        return PoolTransfer(
            PoolName.SWA, host_indices=places(*pages), keys=names, hit_policy=PoolHitPolicy.TRAILING_PAGES
        )


Start = Callable[..., ControllerWithPools]


@pytest.fixture
def start(agents: LocalAgents, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Start]:
    model = save_model(tmp_path / "model")
    monkeypatch.setattr(runtime_context, "get_server_args", functools.partial(server_args, model))
    dist.init_process_group("fake", store=FakeStore(), rank=0, world_size=1)  # a single rank needs no network
    engines: list[ControllerWithPools] = []

    def begin(agent: str | None = None, pools: Any = None, **extra: Any) -> ControllerWithPools:
        if agent is not None:
            extra |= {"socket": str(agents.directory / f"{agent}.sock"), "deadline_s": 10}
        engines.append(ControllerWithPools(extra, pools))
        weights_read()
        return engines[-1]

    alone = {"tp_rank": 0, "tp_size": 1, "pp_rank": 0, "pp_size": 1, "attn_dcp_rank": 0, "attn_dcp_size": 1}
    if hasattr(HybridCacheController, "_build_unified_plan"):  # SGLang 1.0 reads the server's flags
        memory = SimpleNamespace(hicache_storage_key_scheme="rank-suffix", hicache_storage_backend="dynamic")
        monkeypatch.setattr("sglang.srt.managers.cache_controller.get_memory", lambda: memory)
    with runtime_context.get_parallel().override(**alone):
        yield begin
        for engine in engines:
            engine.controller.detach_storage_backend()
    dist.destroy_process_group()


@pytest.mark.slow  # nodes advertise their chunks only a few times a second
@pytest.mark.parametrize("zero_copy", [1, 0])
def test_a_prompt_saved_by_one_engine_is_loaded_by_another(agents: LocalAgents, start: Start, zero_copy: int) -> None:
    pair(agents)
    a, b = start("a", interface_v1=zero_copy), start("b", interface_v1=zero_copy)
    assert isinstance(a.controller.storage_backend, MeshStorage)
    tokens = list(range(100, 100 + 5 * PAGE))
    assert a.save(tokens[: 4 * PAGE], [3, 1, 0, 2]) == 4 * PAGE
    wait_until(lambda: b.load(tokens, [5, 6, 7, 8, 9]) == 4 * PAGE, TIMEOUT_S, "b knows what a has")
    assert equal(contents(b.pools[PoolName.KV], 5, 6, 7, 8), contents(a.pools[PoolName.KV], 3, 1, 0, 2))
    assert b.load([7, *tokens[1:]], [5, 6, 7, 8, 9]) == 0, "another first token, another prompt"


@pytest.mark.cluster
@pytest.mark.slow  # real agent processes take a second to start
def test_documented_flag_enables_sharing(start: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    tokens = list(range(3 * PAGE))
    with Cluster(tmp_path) as cluster:
        a = cluster.agent("a")
        b = cluster.agent("b", join=[a.gossip_address])
        monkeypatch.setenv("KVMESH_SOCKET", str(a.socket))  # as if each engine used its own host's default socket
        at_a = start()
        assert at_a.save(tokens, [0, 1, 2]) == 3 * PAGE
        monkeypatch.setenv("KVMESH_SOCKET", str(b.socket))
        at_b = start()
        wait_until(lambda: at_b.load(tokens, [3, 4, 5]) == 3 * PAGE, TIMEOUT_S, "b knows what a has")
    assert equal(contents(at_b.pools[PoolName.KV], 3, 4, 5), contents(at_a.pools[PoolName.KV], 0, 1, 2))


def test_hybrid_model_loads_sliding_windows_with_kv_cache(agents: LocalAgents, start: Start) -> None:
    agents.start("a")
    writer, reader = start("a"), start("a")
    tokens = list(range(6 * PAGE))
    assert writer.save(tokens[: 4 * PAGE], [0, 1, 2, 3], [0, 1]) == 4 * PAGE
    assert writer.save(tokens, [0, 1, 2, 3, 4, 5]) == 6 * PAGE, "without the window at its end"
    assert reader.load(tokens, range(6), [4, 5]) == 4 * PAGE
    assert equal(contents(reader.pools[PoolName.KV], 0, 1, 2, 3), contents(writer.pools[PoolName.KV], 0, 1, 2, 3))
    assert equal(contents(reader.pools[PoolName.SWA], 4, 5), contents(writer.pools[PoolName.SWA], 0, 1))


def test_deepseek_v4_is_saved_by_one_rank_and_loaded_by_all(agents: LocalAgents, start: Start, monkeypatch) -> None:
    make_config = HybridCacheController._generate_storage_config

    def rank(number: int) -> ControllerWithPools:
        """Start one rank. SGLang detects replication by the device pool's class, which needs compiled kernels."""

        def config(*args: Any, **kwargs: Any) -> Any:
            made = make_config(*args, **kwargs)
            made.tp_rank, made.tp_size, made.is_mla_model, made.rank_replicated = number, 2, True, True
            return made

        with memory_to_spare():
            pools = {PoolName.KV: host_pools.v4_anchor("page_first"), PoolName.SWA: host_pools.v4_states("page_first")}
            pools[PoolName.DEEPSEEK_V4_C4] = host_pools.v4_paged("page_first")
        for pool in list(pools.values())[1:]:
            pool.kv_buffer.random_(256)
        monkeypatch.setattr(HybridCacheController, "_generate_storage_config", config)
        return start("a", pools)

    agents.start("a")
    first, second = rank(0), rank(1)
    tokens = list(range(4 * PAGE))
    assert second.load(tokens, range(4), [4, 5]) == 0
    assert first.save(tokens, [3, 2, 1, 0], [0, 1]) == 4 * PAGE

    assert second.load(tokens, [5, 6, 7, 8], [4, 5]) == 4 * PAGE
    compressed, windows = (
        [engine.pools[name] for engine in (second, first)] for name in (PoolName.DEEPSEEK_V4_C4, PoolName.SWA)
    )
    assert equal(contents(compressed[0], 5, 6, 7, 8), contents(compressed[1], 3, 2, 1, 0))
    assert equal(contents(windows[0], 4, 5), contents(windows[1], 0, 1))


def test_router_computes_the_same_keys_as_sglang_for_mamba_states(agents: LocalAgents, start: Start) -> None:
    agents.start("a")
    with memory_to_spare():
        engine = start("a", {PoolName.KV: host_pool("page_first"), PoolName.MAMBA: host_pools.states("page_first")})
    space = engine.controller.storage_backend._pool("mamba").space()
    tokens = list(range(5000 * PAGE))

    assert salted_chain(space, tokens, "")[-1] == space.key_of(page_names(b"", tokens, PAGE)[-1].encode())


@pytest.mark.slow  # the backend waits a second before it reconnects to a lost agent
def test_request_continues_without_agent(agents: LocalAgents, start: Start) -> None:
    agents.start("a")
    engine = start("a")
    tokens = list(range(2 * PAGE))
    assert engine.save(tokens, [0, 1]) == 2 * PAGE
    agents.stop("a")
    assert engine.load(tokens, [2, 3]) == 0
    assert engine.save(tokens, [0, 1]) == 2 * PAGE, "SGLang would log each failure"
    agents.start("a")
    wait_until(lambda: engine.save(tokens, [0, 1]) == engine.load(tokens, [2, 3]), TIMEOUT_S, "the new agent is used")


def test_sharing_survives_injected_failures(agents: LocalAgents, start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SGLANG_TEST_HICACHE_BACKEND_RANDOM_FAILURE", "0.5")
    agents.start("a")
    engine = start("a")
    assert isinstance(engine.controller.storage_backend, HiCacheStorageFailureInjector)
    tokens = list(range(2 * PAGE))
    wait_until(lambda: engine.save(tokens, [0, 1]) == 2 * PAGE, TIMEOUT_S, "one attempt succeeds")
    wait_until(lambda: engine.load(tokens, [2, 3]) == 2 * PAGE, TIMEOUT_S, "and one to load")
    assert equal(contents(engine.pools[PoolName.KV], 2, 3), contents(engine.pools[PoolName.KV], 0, 1))


def test_sglang_has_the_arguments_used_for_model_identity() -> None:
    from sglang.srt.server_args import ServerArgs

    assert vars(server_args(Path("model"))).keys() <= set(ServerArgs.__struct_fields__)


def test_invalid_setting_fails_startup_with_an_error_that_names_it(start: Start) -> None:
    with pytest.raises(ValueError, match="'model' cannot be 7"):
        start("a", model=7)


def test_unsupported_memory_layout_is_reported_with_a_fix(
    agents: LocalAgents, start: Start, caplog: pytest.LogCaptureFixture
) -> None:
    from sglang.srt.mem_cache.pool_host.mha import MHATokenToKVPoolHost

    pool = host_pool("page_first")
    assert isinstance(pool, MHATokenToKVPoolHost)
    pool.layout = "page_unified"
    engine = start("a")
    engine.controller.storage_backend.register_mem_pool_host(pool)
    assert "--hicache-mem-layout page_first" in caplog.text
    assert engine.controller.storage_backend.batch_get_v1(["ab"], torch.arange(PAGE)) == [False]
