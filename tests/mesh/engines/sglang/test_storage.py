"""The SGLang storage backend, tested with real agents. Uses SGLang's classes if it is installed, otherwise stubs."""

from __future__ import annotations

import logging
import random
import time
from collections.abc import Sequence
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
import torch

import kvmesh
from kvmesh.cli.explain import predict
from kvmesh.cli.flags.prompts import TokenizedPrompt
from kvmesh.engines.notices import Notices
from kvmesh.keys import prompts
from kvmesh.protocol.engine_report import EngineReport
from tests.mesh.engines.sglang import support as engine
from tests.mesh.engines.sglang.fixtures import Attach, attach, model, rank
from tests.mesh.engines.sglang.support import PAGES, contents, equal, host_pool, page_names, places
from tests.mesh.engines.sglang.weights import Rank
from tests.support.agents import LocalAgents
from tests.support.chunks import pair
from tests.support.next_protocol import refused_engines
from tests.support.waiting import wait_until

if True:  # after the support module, which makes SGLang importable
    from kvmesh.engines.sglang import MeshStorage, identity
    from kvmesh.engines.sglang.reports import EngineLoad
    from kvmesh.engines.sglang.steps import _free_tokens, _is_paused

__all__ = ["attach", "model", "rank"]


@pytest.mark.parametrize("layout", engine.LAYOUTS)
def test_saved_pages_load_on_a_peer_at_other_pool_indices(agents: LocalAgents, attach: Attach, layout: str) -> None:
    pair(agents)
    here, there = host_pool(layout, seed=1), host_pool(layout, seed=2)
    untouched = contents(there, 0, 1, 3, 5)
    at_a, at_b = attach("a", here), attach("b", there)
    names = page_names(4)
    assert at_b.batch_get_v1(names, places(0, 1, 2, 3)) == [False] * 4
    assert at_a.batch_set_v1(names[:3], places(5, 0, 2)) == [True] * 3
    wait_until(lambda: at_b.batch_exists(names) == 3, 10, "b knows what a has")
    assert at_b.batch_get_v1(names, places(7, 2, 4, 6)) == [True, True, True, False]
    assert equal(contents(there, 7, 2, 4), contents(here, 5, 0, 2))
    assert equal(contents(there, 0, 1, 3, 5), untouched)


@pytest.mark.parametrize("layout", engine.LAYOUTS)
def test_v1_and_generic_storage_interfaces_read_each_others_pages(
    agents: LocalAgents, attach: Attach, layout: str
) -> None:
    agents.start("a")
    pool, names = host_pool(layout), page_names(3)
    storage = attach("a", pool)
    assert storage.batch_set_v1(names[:2], places(0, 1)) == [True, True]
    assert storage.set(names[2], pool.get_data_page(2 * engine.PAGE))
    targets = [torch.zeros_like(page) for page in contents(pool, 0, 1, 2)]
    found = storage.batch_get(names, targets)
    assert [page is target for page, target in zip(found, targets, strict=True)] == [True] * 3
    assert equal(targets, contents(pool, 0, 1, 2))
    assert storage.batch_get_v1([names[2]], places(6)) == [True]
    assert equal(contents(pool, 6), contents(pool, 2))


def test_single_page_set_get_and_exists(agents: LocalAgents, attach: Attach, caplog: pytest.LogCaptureFixture) -> None:
    agents.start("a")
    pool = host_pool("page_first")
    storage = attach("a", pool)
    [page] = contents(pool, 0)
    assert not storage.exists("ab")
    assert storage.get("ab", torch.zeros_like(page)) is None
    assert storage.set("ab", page)
    assert storage.set("ab", page), "again is no error"
    assert storage.exists("ab")
    assert torch.equal(storage.get("ab"), page), "without a target it makes one"
    with caplog.at_level(logging.CRITICAL, logger="sglang.kvmesh"):  # a log record would keep the arena mapped
        assert not storage.set("cd", page[1:]), "a page of another size"
    assert not storage.set("cd")
    assert not storage.exists("cd")


def test_batch_exists_counts_leading_pages(agents: LocalAgents, attach: Attach) -> None:
    agents.start("a")
    pool, names = host_pool("page_first"), page_names(300)
    storage = attach("a", pool)
    assert storage.batch_set(names[:200], contents(pool, *[0] * 200)), "more than SGLang moves at a time"
    assert storage.batch_set(names[201:], contents(pool, *[0] * 99))
    assert storage.batch_exists(names) == 200
    assert storage.batch_exists(names[201:]) == 99
    assert storage.batch_exists([]) == 0
    assert [page is not None for page in storage.batch_get(names[198:203])] == [True, True, False, False, False]


def test_save_to_full_arena_reports_which_pages_were_stored(agents: LocalAgents, attach: Attach) -> None:
    agent = agents.start("a", memory=1 << 16)
    pool, names = host_pool("page_first"), page_names(120)
    storage = attach("a", pool)
    took = storage.batch_set_v1(names, places(*[0] * 120))
    held = agents.do(agent.store.stats).chunks
    assert 0 < held < 120
    assert took == [True] * held + [False] * (120 - held)


OTHERS: dict[str, dict[str, Any]] = {
    "another rank": {"tp_rank": 1, "tp_size": 2},
    "another stage": {"pp_rank": 1, "pp_size": 2},
    "another part of the context": {"attn_cp_rank": 1, "attn_cp_size": 2},
    "another tenant": {"extra": {"tenant": "acme"}},
    "another revision": {"extra": {"revision": "2"}},
    "another name": {"extra": {"model": "mine"}},
}


@pytest.mark.parametrize("other", OTHERS)
def test_pages_of_other_namespaces_are_not_found(agents: LocalAgents, attach: Attach, other: str) -> None:
    agents.start("a")
    names = page_names(2)
    assert all(attach("a", host_pool("page_first")).batch_set_v1(names, places(0, 1)))
    assert attach("a", host_pool("page_first")).batch_exists(names) == 2
    assert attach("a", host_pool("page_first"), **OTHERS[other]).batch_exists(names) == 0
    assert attach("a", host_pool("layer_first")).batch_exists(names) == 0


def test_only_one_rank_saves_replicated_pages(agents: LocalAgents, attach: Attach) -> None:
    agent = agents.start("a")
    second = attach("a", host_pool("page_first"), is_mla_model=True, tp_rank=1, tp_size=2)
    assert second.batch_set_v1(page_names(2), places(0, 1)) == [True, True]
    assert second.batch_set(page_names(2), contents(host_pool("page_first"), 0, 1))
    assert agents.do(agent.store.stats).chunks == 0


@pytest.mark.slow  # a backend waits a second before it reconnects
def test_unavailable_agent_causes_only_misses(
    agents: LocalAgents, attach: Attach, caplog: pytest.LogCaptureFixture
) -> None:
    agents.start("a")
    pool, names = host_pool("page_first"), page_names(2)
    storage = attach("a", pool)
    assert all(storage.batch_set_v1(names, places(0, 1)))
    agents.stop("a")
    before = contents(pool, *range(engine.PAGES))
    assert storage.batch_exists(names) == 0
    assert storage.batch_get_v1(names, places(2, 3)) == [False, False]
    assert storage.batch_set_v1(names, places(0, 1)) == [True, True], "SGLang would log each failure"
    assert storage.batch_get(names) == [None, None]
    assert storage.set(names[0], before[0])
    assert equal(contents(pool, *range(engine.PAGES)), before)
    assert caplog.text.count("until its agent responds") == 1
    agents.start("a")
    wait_until(lambda: storage.batch_set_v1(names, places(0, 1)) and storage.batch_exists(names) == 2, 20, "it is back")


def test_mismatched_host_indices_and_keys_are_a_miss(
    agents: LocalAgents, attach: Attach, caplog: pytest.LogCaptureFixture
) -> None:
    agents.start("a")
    storage = attach("a", host_pool("page_first"))
    names = page_names(2)
    with caplog.at_level(logging.CRITICAL, logger="sglang.kvmesh"):
        assert storage.batch_set_v1(names, places(0)) == [False, False]
        assert storage.batch_set_v1(names, places(0, 1)[1:]) == [False, False]
        assert all(storage.batch_set_v1(names, places(0, 1)))
        assert storage.batch_get_v1(names, places(0)) == [False, False]


def test_clear_hides_stored_pages_only_from_the_engine_that_called_it(agents: LocalAgents, attach: Attach) -> None:
    agents.start("a")
    names = page_names(2)
    storage, other = attach("a", host_pool("page_first")), attach("a", host_pool("page_first"))
    assert all(storage.batch_set_v1(names, places(0, 1)))
    storage.clear()
    assert (storage.batch_exists(names), other.batch_exists(names)) == (0, 2)
    assert all(storage.batch_set_v1(names[:1], places(0)))
    other.clear()
    assert (storage.batch_exists(names), other.batch_exists(names)) == (1, 1)


def test_weight_update_switches_to_private_namespace(agents: LocalAgents, attach: Attach, rank: Rank) -> None:
    agents.start("a")
    names = page_names(2)
    storage = attach("a", host_pool("page_first"))
    assert all(storage.batch_set_v1(names, places(0, 1)))
    rank.update()
    assert storage.batch_exists(names) == 0
    assert all(storage.batch_set_v1(names, places(2, 3)))
    assert storage.batch_exists(names) == 2
    assert attach("a", host_pool("page_first")).batch_exists(names) == 0, "its files are not what it computes with"
    named = {"extra": {"revision": "step 2"}}
    assert all(attach("a", host_pool("page_first"), **named).batch_set_v1(names, places(2, 3)))
    assert attach("a", host_pool("page_first"), **named).batch_exists(names) == 2


def test_unseen_weight_update_hides_stored_pages(agents: LocalAgents, attach: Attach, rank: Rank) -> None:
    agents.start("a")
    names = page_names(2)
    storage = attach("a", host_pool("page_first"))
    assert all(storage.batch_set_v1(names, places(0, 1)))
    rank.flush()
    assert storage.batch_exists(names) == 2, "nothing was replaced"
    rank.write()
    rank.call()
    assert storage.batch_exists(names) == 0
    assert all(storage.batch_set_v1(names, places(0, 1))), "SGLang has not emptied its cache yet: these may be old"
    rank.flush()
    assert storage.batch_exists(names) == 0


def test_nothing_is_loaded_while_the_weights_are_released(agents: LocalAgents, attach: Attach, rank: Rank) -> None:
    agents.start("a")
    names = page_names(2)
    storage = attach("a", host_pool("page_first"))
    assert all(storage.batch_set_v1(names, places(0, 1)))
    for tags, pages in (({"weights"}, 0), (set(), 2)):
        rank.weight_updater.offload_tags = tags
        rank.call()
        assert sum(storage.batch_get_v1(names, places(2, 3))) == pages


def test_engine_that_cannot_watch_its_weights_loads_nothing(agents: LocalAgents, attach: Attach, rank: Rank) -> None:
    agents.start("a")
    names = page_names(2)
    rank.watch.give_up(ImportError("another release"))
    storage = attach("a", host_pool("page_first"))
    assert all(storage.batch_set_v1(names, places(0, 1)))
    assert storage.batch_exists(names) == 0


def test_load_that_is_open_during_an_update_is_a_miss(
    agents: LocalAgents, attach: Attach, rank: Rank, monkeypatch: pytest.MonkeyPatch
) -> None:
    agents.start("a")
    names = page_names(2)
    pool = host_pool("page_first")
    storage = attach("a", pool)
    assert all(storage.batch_set_v1(names, places(0, 1)))

    find_buffers = pool.get_page_buffer_meta
    monkeypatch.setattr(pool, "get_page_buffer_meta", lambda pages: rank.update(flushes=False) or find_buffers(pages))
    assert storage.batch_get_v1(names, places(2, 3)) == [False, False]


def test_get_stats_returns_transfers_since_last_call(agents: LocalAgents, attach: Attach) -> None:
    agents.start("a")
    names = page_names(3)
    storage = attach("a", host_pool("page_first"), enable_storage_metrics=True)
    storage.batch_set_v1(names[:2], places(0, 1))
    storage.batch_set_v1(names[:2], places(0, 1))  # these pages are already stored
    storage.batch_get_v1(names, places(2, 3, 4))
    stats = storage.get_stats()
    assert (stats.backup_pgs, stats.prefetch_pgs) == ([2], [2])
    assert stats.backup_bandwidth[0] > 0
    assert stats.prefetch_bandwidth[0] > 0
    assert storage.get_stats().backup_pgs == []
    assert attach("a", host_pool("page_first")).get_stats() is None, "SGLang collects none"


def test_after_close_everything_is_a_miss(agents: LocalAgents, attach: Attach) -> None:
    agents.start("a")
    names = page_names(1)
    storage = attach("a", host_pool("page_first"))
    assert all(storage.batch_set_v1(names, places(0)))
    storage.close()
    storage.close()
    assert storage.batch_exists(names) == 0
    assert storage.batch_get_v1(names, places(1)) == [False]


@pytest.mark.parametrize(
    ("extra", "message"),
    [
        ({"deadline_s": "soon"}, "'deadline_s' cannot be 'soon'"),
        ({"deadline_s": True}, "'deadline_s' cannot be True"),
        ({"deadline_s": -1}, "'deadline_s' must be 0 or more seconds"),
        ({"tenant": 7}, "'tenant' cannot be 7"),
    ],
)
def test_invalid_setting_is_rejected(extra: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        MeshStorage(engine.storage_config({"backend_name": "kvmesh", "prefetch_threshold": 1, **extra}), {})


def test_unknown_setting_is_ignored_with_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    extra = {"backend_name": "kvmesh", "file_storage_path": "/srv", "socket": "a.sock", "new": 1}
    assert identity.settings(extra, Notices(logging.getLogger("sglang.kvmesh"))) == {"socket": "a.sock"}
    assert "ignores new in the storage backend's extra config: use only socket, model" in caplog.text


def test_small_pages_are_shared_with_a_warning(
    agents: LocalAgents, attach: Attach, caplog: pytest.LogCaptureFixture
) -> None:
    agents.start("a")
    assert all(attach("a", host_pool("page_first")).batch_set_v1(page_names(1), places(0)))
    assert caplog.text.count("page size is 4, and each page is an entry in the cluster index") == 1


class Unheard(SimpleNamespace):
    """A host pool of a class that kvmesh does not know."""


def test_unsupported_pool_type_disables_hits_for_all_pools(
    agents: LocalAgents, attach: Attach, caplog: pytest.LogCaptureFixture
) -> None:
    agents.start("a")
    storage = attach("a", host_pool("page_first"))
    names = page_names(1)
    assert all(storage.batch_set_v1(names, places(0)))
    storage.register_mem_host_pool_v2(Unheard(), "swa")
    assert "pool type Unheard is not supported" in caplog.text
    assert storage.batch_exists(names) == 0, "without one of its pools the others are of no use"


def transfer(name: str, keys: list[str], indices: torch.Tensor | None = None, policy: str = "ALL_PAGES") -> Any:
    from sglang.srt.mem_cache.hicache_storage import PoolHitPolicy

    return SimpleNamespace(name=name, keys=keys, host_indices=indices, hit_policy=PoolHitPolicy[policy])


def test_multi_pool_hit_is_limited_to_prefix_that_all_pools_have(agents: LocalAgents, attach: Attach) -> None:
    agents.start("a")
    keys_values, window, indexer = host_pool("page_first", 1), host_pool("page_first", 2), host_pool("page_first", 3)
    storage = attach("a", keys_values)
    storage.register_mem_host_pool_v2(window, "swa")
    storage.register_mem_host_pool_v2(indexer, "indexer")
    names = page_names(8)
    assert all(storage.batch_set_v1(names, places(*range(8))))
    # The sliding window is saved at only two positions: after 4 pages and after 7.
    ends = [*names[2:4], *names[5:7]]
    saved = storage.batch_set_v2(
        [transfer("swa", ends, places(0, 1, 2, 3)), transfer("indexer", names[:6], places(*range(6)))]
    )
    assert saved == {"swa": [True] * 4, "indexer": [True] * 6}

    def usable(*transfers: Any) -> tuple[int, list[int]]:
        result = storage.batch_exists_v2(names, list(transfers))
        return result.kv_hit_pages, result.restorable_prefix_pages

    last_two = transfer("swa", names[6:], policy="TRAILING_PAGES")
    assert usable() == (8, [1, 2, 3, 4, 5, 6, 7, 8])
    assert usable(last_two) == (7, [4, 7]), "another rank may have the shorter one only"
    assert usable(transfer("indexer", names)) == (6, [1, 2, 3, 4, 5, 6])
    assert usable(last_two, transfer("indexer", names)) == (4, [4])
    assert usable(transfer("indexer", names), last_two) == (4, [4])
    assert usable(transfer("swa", names, policy="BLOCK_GROUPS")) == (0, []), "not a policy that is known here"
    assert usable(transfer("mamba", names)) == (0, []), "a pool that was not registered"
    loaded = storage.batch_get_v2([transfer("swa", ends[:2], places(8, 9)), transfer("mamba", names[:1], places(0))])
    assert loaded == {"swa": [True, True], "mamba": [False]}
    assert equal(contents(window, 8, 9), contents(window, 0, 1))
    assert storage.batch_get_v1(names[2:4], places(10, 11)) == [True, True]
    assert equal(contents(keys_values, 10, 11), contents(keys_values, 2, 3)), "each pool has its own pages"


def transfer_of(name: str, keys: Sequence[str], policy: str = "TRAILING_PAGES") -> Any:
    from sglang.srt.mem_cache.hicache_storage import PoolHitPolicy

    return SimpleNamespace(
        name=name, keys=keys, host_indices=places(*[0] * len(keys)), hit_policy=PoolHitPolicy[policy]
    )


@pytest.mark.parametrize("window", [1, 3])
def test_sliding_window_pool_needs_one_lookup_for_a_long_prompt(agents, attach, rng: random.Random, window) -> None:
    agents.start("a", memory=16 << 20)
    storage, names = attach("a", host_pool("page_first")), page_names(400)
    storage.register_mem_host_pool_v2(host_pool("page_first"), "swa")
    there = [name for name in names[:100] if rng.random() < 0.8]
    storage.batch_set_v1(names, places(*[0] * 400))
    storage.batch_set_v2([transfer_of("swa", there)])

    with mock.patch.object(kvmesh.Mesh, "lookup", autospec=True, side_effect=kvmesh.Mesh.lookup) as lookups:
        found = storage.batch_exists_v2(names, [transfer_of("swa", [""] * window)])

    usable = [end for end in range(1, 401) if set(there).issuperset(names[max(0, end - window) : end])]
    assert found.restorable_prefix_pages == usable
    assert lookups.call_count == 4 + 1  # keys and values are looked up as they are loaded, 128 pages at a time


@pytest.mark.parametrize(("tokens_per_s", "pages"), [(10.0, 6), (1e9, 2)], ids=["slow prefill", "fast prefill"])
def test_remote_pages_count_as_misses_if_fetch_is_slower_than_prefill(agents, attach, tokens_per_s, pages) -> None:
    pair(agents)
    at_a, names = attach("a", host_pool("page_first")), page_names(6)
    at_b = attach("b", host_pool("page_first"))
    at_a.batch_set_v1(names, places(*range(6)))
    wait_until(lambda: at_b.batch_exists(names) == 6, 10, "b knows what a has")
    assert at_b.batch_get_v1(names[:2], places(0, 1)) == [True] * 2

    at_b._backend.deadline_s = at_b._reporter.rate.fixed_deadline_s = None
    at_b._reporter.rate.assume(tokens_per_s)
    with mock.patch.object(agents.entered["b"].fetcher._surveyor, "rates", lambda keys, *_: [1e6] * len(keys)):
        assert at_b.batch_exists(names) == at_b.batch_exists_v2(names).kv_hit_pages == pages


@pytest.mark.long
@pytest.mark.parametrize(("tokens_per_s", "deadline_s", "pages"), [(10.0, None, 300), (1e9, None, 2), (1e9, 60.0, 300)])
def test_explain_predicts_the_hit_that_sglang_is_told(agents, attach, tokens_per_s, deadline_s, pages) -> None:
    pair(agents)
    at_a = attach("a", host_pool("page_first"))
    at_b = attach("b", host_pool("page_first"))
    mesh = agents.mesh("b")
    (space,) = wait_until(mesh.models, 10, "the engine has reported").values()
    tokens = list(range(300 * space.chunk_tokens))
    names = prompts.page_names(b"", tokens, space.chunk_tokens)
    at_a.batch_set_v1(names, places(*[0] * 300))
    wait_until(lambda: at_b.batch_exists(names) == 300, 10, "b knows what a has")
    at_b.batch_get_v1(names[:2], places(0, 1))

    def explained():
        return predict(mesh, TokenizedPrompt(space, tokens, "the prompt", ""))

    at_b._backend.deadline_s = at_b._reporter.rate.fixed_deadline_s = deadline_s
    at_b._reporter.rate.assume(tokens_per_s)
    wait_until(lambda: explained()["prefill_tokens_per_s"], 10, "the engine has reported its terms")
    with mock.patch.object(agents.entered["b"].fetcher._surveyor, "rates", lambda keys, *_: [1e6] * len(keys)):
        assert explained()["found"] == at_b.batch_exists(names) == pages


def test_a_prefill_server_with_an_engine_url_gets_a_warning(agents, attach, model, caplog) -> None:
    agents.start("a")
    for mode in ("null", "prefill"):
        args = engine.server_args(model, disaggregation_mode=mode)
        attach("a", host_pool("page_first"), args=args, extra={"engine_url": "http://127.0.0.1:1"})

    assert caplog.text.count("put SGLang's gateway in front") == 1


def test_routers_learn_the_url_of_an_engine_that_its_agent_refuses(agents, attach, monkeypatch) -> None:
    agent = agents.start("a")
    monkeypatch.setattr("kvmesh.agent.sessions.session.AGENT_PROTOCOL_VERSION", 99)

    attach("a", host_pool("page_first"), extra={"engine_url": "http://node1:8000"})

    wait_until(lambda: refused_engines(agents, agent) == ["http://node1:8000"], 10, "it is listed")


def test_full_agent_keeps_prefix_of_prompt_saved_in_batches(agents: LocalAgents, attach: Attach) -> None:
    agent = agents.start("a", memory=1 << 16)
    storage = attach("a", host_pool("page_first"))
    names = page_names(300)
    for first in range(0, 300, 10):
        before = SimpleNamespace(prefix_keys=names[:first])
        storage.batch_set_v1(names[first : first + 10], places(*[0] * 10), before)
    held = agents.do(agent.store.stats).chunks
    assert 0 < held < 300
    assert storage.batch_exists(names) == held


@pytest.mark.parametrize(
    ("flags", "warning"),
    [
        ({"hicache_write_policy": "write_through"}, ""),
        ({"hicache_write_policy": "write_back"}, "when the GPU evicts it"),
        ({"hicache_write_policy": "write_back", "hicache_host_memory_mode": "buffer_only"}, "not saved again"),
        ({"hicache_write_policy": "write_through_selective"}, "at its second hit"),
        ({"disaggregation_decode_enable_offload_kvcache": True}, "EAGLE or MTP"),
    ],
)
def test_settings_under_which_peers_miss_get_one_warning(agents, attach, model, caplog, flags, warning) -> None:
    agents.start("a")
    for number in (0, 1):
        attach("a", host_pool("page_first"), args=engine.server_args(model, **flags), tp_rank=number, tp_size=2)

    assert caplog.text.count(" miss ") == bool(warning)
    assert warning in caplog.text


def report_after(agents, storage, load):
    """The report that the agent "a" has once the scheduler has sent `load`."""

    def arrived():
        storage._reporter.send(load)
        report = agents.do(lambda: agents.entered["a"].engines.load(time.monotonic(), {})).newest_report
        return report.open_requests == load.report.open_requests and report

    return wait_until(arrived, 10, "the agent has the report")


@pytest.mark.parametrize(
    ("node_rank", "rust", "expected"), [(0, "0", ("n1:5", False)), (1, "0", ("n1:5", True)), (1, "1", ("", False))]
)
def test_rank_reports_its_api_server(agents, attach, model, monkeypatch, node_rank, rust, expected) -> None:
    monkeypatch.setenv("SGLANG_RUST_SERVER", rust)
    agents.start("a")
    args = engine.server_args(model, port=30001, dist_init_addr="n1:5", node_rank=node_rank)
    storage = attach("a", host_pool("page_first"), args=args)

    report = report_after(agents, storage, EngineLoad(EngineReport(open_requests=1)))
    assert (report.server_id, report.is_headless, report.port) == (*expected, 30001)


@pytest.mark.parametrize(
    ("gpu_pages", "mode", "is_named"),
    [(2 * PAGES, "cache", True), (PAGES, "cache", False), (0, "cache", False), (2 * PAGES, "buffer_only", False)],
)
def test_host_pool_smaller_than_the_gpus_cache_is_reported(agents, attach, model, gpu_pages, mode, is_named) -> None:
    agents.start("a")
    storage = attach("a", host_pool("page_first"), args=engine.server_args(model, hicache_host_memory_mode=mode))

    report = report_after(agents, storage, EngineLoad(EngineReport(open_requests=1, blocks=gpu_pages)))

    assert any("--hicache-ratio to 1 or more" in notice.remedy for notice in report.notices) == is_named


@pytest.mark.parametrize(("hybrid", "free_tokens"), [({}, 15), ({"full_available_size": lambda: 100}, 105)])
def test_free_tokens_are_those_of_full_attention(hybrid, free_tokens) -> None:
    allocator = SimpleNamespace(available_size=lambda: 10, **hybrid)
    tree = SimpleNamespace(evictable_size=lambda: 5)
    assert _free_tokens(SimpleNamespace(token_to_kv_pool_allocator=allocator, tree_cache=tree)) == free_tokens


def test_pause_is_reported_and_does_not_count_as_a_stall(agents, attach) -> None:
    agents.start("a")
    storage = attach("a", host_pool("page_first"))
    stepped_at = time.monotonic() - 40
    # The attributes are those of ``managers/scheduler.py`` in SGLang 0.5.23 and 1.0.1.
    states = [
        (SimpleNamespace(), None, True),
        (SimpleNamespace(_engine_paused=False), False, True),
        (SimpleNamespace(_engine_paused=True), True, False),
        (SimpleNamespace(pause_state=SimpleNamespace(paused=True)), True, False),
        (SimpleNamespace(pause_state=SimpleNamespace(paused=False)), False, False),
    ]

    for number, (scheduler, is_paused, is_stalled) in enumerate(states, 1):
        load = EngineLoad(EngineReport(open_requests=number), stepped_at, is_paused=partial(_is_paused, scheduler))
        report = report_after(agents, storage, load)
        assert (report.is_paused, report.since_step_s >= 40) == (is_paused, is_stalled)
