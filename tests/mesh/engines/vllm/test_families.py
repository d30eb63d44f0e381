"""Model families under vLLM 0.35's real scheduler, with every KV byte verified. Run by ``make test-newest-vllm``."""

import itertools
import json
import random
import threading
from unittest import mock

import pytest

from kvmesh.engines.vllm.purging import engine_purges
from kvmesh.engines.vllm.scheduler.saving import saves
from kvmesh.engines.vllm.worker import forms
from kvmesh.protocol.handover import Handover
from tests.support.waiting import wait_until

interface = pytest.importorskip("vllm.v1.kv_cache_interface", reason="vLLM is not installed here")
if not hasattr(interface, "KVCacheLayerConfig"):
    pytest.skip("it needs vLLM 0.35: make test-newest-vllm", allow_module_level=True)

if True:  # these imports need vLLM, so they follow the skip
    from tests.mesh.engines.vllm import families
    from tests.mesh.engines.vllm.checked_model import CHUNK, WrongBytesError
    from tests.mesh.engines.vllm.family_fixtures import fake_mesh, start, text, traffic

__all__ = ["fake_mesh", "start"]

FAMILIES = families.FAMILIES
PLAIN, INDEXED, STATES = (
    FAMILIES[name] for name in ("Llama 3, Qwen3, Hy3", "DeepSeek V3.2, GLM-5", "Qwen3-Next, Qwen3.5, Nemotron 3")
)
every_family = pytest.mark.parametrize("family", FAMILIES.values(), ids=FAMILIES)
every_draft = pytest.mark.parametrize("ahead", [0, 1, 3], ids=["no draft", "EAGLE", "MTP of 3 modules"])


@every_family
@every_draft
def test_each_model_family_loads_another_engines_prefix(start, family, ahead):
    a, b = (start(family, ahead=min(ahead, family.modules_max)) for _ in range(2))
    assert a.answer(text(7 * CHUNK + 9)) == 0
    assert b.answer(text(7 * CHUNK + 9)) == 7 * CHUNK
    assert b.scheduler.reset_prefix_cache()
    assert b.answer(text(6 * CHUNK + 5) + text(20, 1)) == 6 * CHUNK


@every_family
@every_draft
@pytest.mark.parametrize("asynchronous", [False, True], ids=["sync", "async"])
def test_next_turn_loads_the_previous_response(start, family, ahead, asynchronous):
    a, b = (start(family, ahead=min(ahead, family.modules_max), asynchronous=asynchronous) for _ in range(2))
    request = a.ask(text(2 * CHUNK + 9), 3 * CHUNK)
    a.run()
    assert bool(a.rejected) == bool(ahead)
    following = [*request.all_token_ids, *text(9, 1)]
    loaded = b.answer(following)
    if ahead > 1 and loaded < 5 * CHUNK:
        # With several MTP modules, vLLM frees some states before their hash exists (``replay_boundaries`` in
        # ``kv_cache_coordinator.py``). Its own prefix cache lacks them too.
        assert loaded == a.scheduler.kv_cache_manager.get_computed_blocks(a.ask(following))[1] >= 2 * CHUNK
    else:
        assert loaded == 5 * CHUNK


@every_family
@every_draft
@pytest.mark.parametrize("asynchronous", [False, True], ids=["sync", "async"])
def test_kv_cache_is_correct_under_preemption_rejected_drafts_and_partial_loads(
    start, fake_mesh, family, ahead, asynchronous
):
    seed = ahead
    if any(layer.manager_cls.__name__ == "MambaManager" for layer in family.layers):
        # vLLM 0.36 stalls if a prefill must stop at a state's block boundary and several MTP
        # modules forbid that so close to its end (``_mamba_block_aligned_split``, ``_clip_prefill_chunk_end``).
        ahead = min(ahead, 1)
    engines = traffic(start, fake_mesh, family, seed, ahead=ahead, asynchronous=asynchronous)
    assert sum(engine.loaded_tokens for engine in engines) > 10 * CHUNK
    assert sum(engine.short_loads for engine in engines)
    assert any(engine.rejected for engine in engines) == bool(ahead)


@pytest.mark.parametrize("short", [0, 1], ids=["indexer", "MLA"])
def test_partial_load_keeps_the_prefix_loaded_for_all_layer_formats(start, fake_mesh, short):
    a, b = start(INDEXED), start(INDEXED)
    a.answer(text(6 * CHUNK + 1))
    fake_mesh.faults = [""] * short + ["short"]
    request = b.ask(text(6 * CHUNK + 1))
    while not b.sequences[request.request_id].computed:
        b.step()
    assert b.sequences[request.request_id].computed == 3 * CHUNK + 64
    b.run()


def test_hit_ends_at_first_chunk_missing_for_any_layer_format(start, fake_mesh):
    a, b = start(INDEXED), start(INDEXED)
    a.answer(text(6 * CHUNK + 1))
    smallest = min(fake_mesh.spaces.values(), key=lambda space: space.chunk_bytes)
    del fake_mesh.chunks[smallest.chain(text(6 * CHUNK))[4]]
    assert b.answer(text(6 * CHUNK + 1)) == 4 * CHUNK


def test_request_completes_when_vllm_lacks_blocks_to_retry_a_failed_load(start, fake_mesh):
    """After a failed load, vLLM keeps the request's blocks reserved, and needs as many again for a retry."""
    family, prompt = FAMILIES["Gemma 4"], text(20 * CHUNK + 1)
    start(family).answer(prompt)
    fake_mesh.faults = ["short"]
    b = start(family, blocks=44)
    assert b.answer(prompt) == 20 * CHUNK
    assert b.short_loads == 1


def test_unsupported_kv_cache_manager_disables_sharing(start, caplog):
    sinks = families.managers.SinkFullAttentionManager.layer_config(families.gqa(2, 8), sink_len=16)
    a, b = (start(families.Family([sinks])) for _ in range(2))
    assert a.answer(text(100)) == b.answer(text(100)) == 0
    assert "kvmesh does not support the KV cache type SinkFullAttentionManager" in caplog.text


# --- injected bugs that the byte check must detect -------------------------------------------------------------------
def test_byte_check_detects_a_missing_indexer_page(start, monkeypatch):
    caches = forms.worker_caches
    monkeypatch.setattr(forms, "worker_caches", lambda *args, **more: caches(*args, **more)[1:])
    a, b = start(INDEXED), start(INDEXED)
    a.answer(text(100))
    with pytest.raises(WrongBytesError, match=r"layers\.0"):
        b.answer(text(100))


def test_byte_check_detects_recurrent_state_saved_with_draft_tokens(start, monkeypatch):
    """The injected bug: when a step reaches a chunk's end, save its running state, which includes draft tokens."""
    add = saves.SavePlanner.add_pending_saves

    def by_position(self, tracker, tokens, block_ids_of, _states):
        first = tracker.request.num_computed_tokens
        end = (first + tokens) // CHUNK * CHUNK
        states = [(group, row[(first + tokens - 1) // CHUNK], end) for group, row in enumerate(block_ids_of())]
        add(self, tracker, tokens, block_ids_of, states if end > first else ())

    monkeypatch.setattr(saves.SavePlanner, "add_pending_saves", by_position)
    monkeypatch.setattr("kvmesh.engines.vllm.internals.BlockPoolAdapter.is_cached", lambda *_: True)
    a, b = start(STATES, ahead=1), start(STATES, ahead=1)
    request = a.ask(text(CHUNK + 9), 4 * CHUNK)
    a.run()

    def continue_after_each_chunk():
        for chunks in range(2, 6):
            b.answer(request.all_token_ids[: chunks * CHUNK + 2], 1)

    with pytest.raises(WrongBytesError):
        continue_after_each_chunk()


def test_byte_check_detects_keys_without_lookahead_tokens(start, monkeypatch):
    monkeypatch.setattr(
        "kvmesh.engines.vllm.scheduler.spaces.space_of", lambda *args: forms.space_of(*args[:-1])
    )  # fmt: skip
    a, b = (start(FAMILIES["Gemma 4"], ahead=1) for _ in range(2))
    a.answer(text(3 * CHUNK + 5))
    with pytest.raises(WrongBytesError):
        b.answer(text(3 * CHUNK) + text(5, 1))


# --- weight updates ---------------------------------------------------------------------------------------------------
PROMPT = text(3 * CHUNK + 1)


def update(engine, weights, *steps):
    for step in steps:
        if step == "weights":
            engine.collective_rpc("reload_weights", weights)
        elif step == "unseen weights":
            engine.write_weights(weights)
        elif step in ("reset", "own reset"):
            assert engine.reset_prefix_cache(reset_connector=step == "reset")
        elif step == "request":
            engine.answer(text(CHUNK + 1, random.random()))
        else:
            engine.set_weight_version(step)


@pytest.mark.parametrize(
    ("steps", "shares"),
    [
        (("reset", "weights", "v2"), True),
        (("unseen weights", "v2", "reset"), True),
        (("reset", "unseen weights", "v2", "reset"), True),
        (("weights", "v2", "own reset"), True),
        (("reset", "weights"), False),
        (("reset", "unseen weights"), False),
        (("reset", "weights", "default"), False),
        (("reset", "weights", "v1"), False),
        (("reset", "v2", "weights"), False),
        (("unseen weights", "own reset"), False),
        (("reset", "unseen weights", "v2", "v2"), True),
        (("weights", "v2", "request", "reset"), True),
        (("reset", "weights", "v2", "request", "reset"), True),
    ],
    ids=lambda value: ", ".join(value) if isinstance(value, tuple) else "",
)
def test_replicas_share_cache_after_weight_update_only_with_new_version(start, steps, shares):
    a, b = (start(PLAIN, training_run="run") for _ in range(2))
    for weights, how, loaded in ((0, (), True), (1, ("reset", "weights", "v1"), True), (2, steps, shares)):
        for engine in (a, b):
            update(engine, weights, *how)
        assert (a.answer(PROMPT), b.answer(PROMPT)) == (0, 3 * CHUNK * loaded)
    update(a, 2, "own reset")
    a.answer(PROMPT)
    update(a, 2, "own reset")
    assert a.answer(PROMPT) == 3 * CHUNK, "it always shares with itself"


@pytest.mark.parametrize(("run", "version"), [("other", "v1"), ("run", "v2"), ("", "v1")])
def test_different_training_runs_or_weight_versions_do_not_share_cache(start, run, version):
    a, b = start(PLAIN, training_run="run" if run else ""), start(PLAIN, training_run=run)
    update(a, 1, "reset", "weights", "v1")
    update(b, 2, "reset", "weights", version)
    assert a.answer(PROMPT) == b.answer(PROMPT) == 0


def test_request_that_spans_a_weight_update_is_never_saved(start, fake_mesh):
    a = start(PLAIN, training_run="run", budget=16)
    request = a.ask(PROMPT, 2 * CHUNK)
    while not request.num_computed_tokens:
        a.step()
    assert a.scheduler.reset_prefix_cache(reset_running_requests=True, reset_connector=True)
    update(a, 1, "weights", "v1")
    a.run()
    assert request.is_finished()
    assert not fake_mesh.puts


def test_failed_cache_reset_prevents_sharing_under_the_new_weight_version(start, caplog):
    """vLLM resets its connectors even if running requests have kept its own cache from being emptied."""
    a, b = (start(PLAIN, training_run="run") for _ in range(2))
    request = a.ask(text(50, 1))
    while not request.num_computed_tokens:
        a.step()
    assert not a.scheduler.reset_prefix_cache(reset_connector=True)
    update(a, 1, "weights", "v1")
    a.scheduler.finish_requests(request.request_id, type(request.status).FINISHED_ABORTED)
    update(b, 1, "weights", "v1")
    assert a.answer(PROMPT) == b.answer(PROMPT) == 0
    assert "prefix cache has blocks of older weights" in caplog.text


@every_family
@pytest.mark.parametrize("asynchronous", [False, True], ids=["sync", "async"])
def test_prefill_engine_holds_blocks_and_decode_engine_waits_until_saves_finish(start, fake_mesh, family, asynchronous):
    p, d = (start(family, asynchronous=asynchronous, budget=7 * CHUNK + 9) for _ in range(2))
    pool, may_save, put = p.scheduler.kv_cache_manager.block_pool, threading.Event(), fake_mesh.put
    free, prompt = pool.get_num_free_blocks(), text(7 * CHUNK + 9)
    fake_mesh.put = lambda *given, **more: may_save.wait(20) and put(*given, **more)
    request = p.ask(prompt, 1, {"do_remote_decode": True})
    while request.request_id not in p.responses:
        p.step()
    d.ask(prompt, 4, json.loads(json.dumps(p.responses[request.request_id])))
    for _ in range(20):
        p.step()
        d.step()
    assert pool.get_num_free_blocks() < free
    may_save.set()
    d.run()
    p.run()
    assert (d.loaded_tokens, pool.get_num_free_blocks()) == (7 * CHUNK, free)


# --- tails ------------------------------------------------------------------------------------------------------------
TAILS = {"tails": True, "chunk_tokens": 3 * CHUNK}


def block_of(engine):
    """The granularity of an engine's tails, in tokens."""
    return engine.scheduler.connector._connector_scheduler._request_lookups._tail_tokens or TAILS["chunk_tokens"]


@every_family
@pytest.mark.parametrize(("ahead", "asynchronous"), [(0, False), (1, True), (3, False)])
def test_loads_that_include_partial_tail_chunks_return_correct_bytes(start, fake_mesh, family, ahead, asynchronous):
    engines = traffic(
        start, fake_mesh, family, ahead, ahead=ahead, asynchronous=asynchronous, tails=True, chunk_tokens=64
    )
    if family is not FAMILIES["DeepSeek V4"]:  # V4's windows are shorter than a block, and freed before a request ends
        has_tails = bool(engines[0].scheduler.connector._connector_scheduler._request_lookups._tail_tokens)
        assert any(fake_mesh.ttls.get(keys[0]) for keys in fake_mesh.gets if keys) == has_tails


def test_byte_check_detects_a_tail_with_an_unfinished_block(start, monkeypatch):
    save = saves.SavePlanner._save_tail
    monkeypatch.setattr(
        saves.SavePlanner, "_save_tail", lambda self, tracker, end, ids: save(self, tracker, end + 1, ids)
    )
    a, b = start(PLAIN, **TAILS), start(PLAIN, **TAILS)
    request = a.ask(text(5 * CHUNK - 1), 1)
    a.run()
    with pytest.raises(WrongBytesError):
        b.answer([*request.all_token_ids, 1])


@every_family
@pytest.mark.parametrize("ahead", [0, 1], ids=["no draft", "EAGLE"])
@pytest.mark.parametrize("budget", [3 * CHUNK, 16 * CHUNK], ids=["a chunk a step", "one step"])
def test_decode_engine_prefills_at_most_one_block_after_handover(start, family, ahead, budget):
    p, d = (start(family, ahead=ahead, chunk_tokens=3 * CHUNK, budget=budget) for _ in range(2))
    for length, at_once in itertools.product((CHUNK + 5, 6 * CHUNK, 6 * CHUNK + 1, 8 * CHUNK + 9), (False, True)):
        prompt, before = text(length, random.random()), d.loaded_tokens
        if at_once:
            d.ask(prompt, 4, Handover(1, node="fake_mesh", wait_s=20).params())
            d.step()
        request = p.ask(prompt, 1, {"do_remote_decode": True})
        p.run()
        if not at_once:
            d.ask(prompt, 4, json.loads(json.dumps(p.responses[request.request_id])))
        d.run()
        assert d.loaded_tokens - before == (length - 1) // block_of(d) * block_of(d), (length, at_once)


def test_prefill_engine_saves_recurrent_state_at_shared_prefix_and_for_handover(start):
    p, d = (start(STATES, chunk_tokens=3 * CHUNK, budget=16 * CHUNK) for _ in range(2))
    for seed in (1, 2):
        request = p.ask(prompt := text(3 * CHUNK + 1) + text(8 * CHUNK, seed), 1, {"do_remote_decode": True})
        p.run()
    d.ask(prompt, 4, json.loads(json.dumps(p.responses[request.request_id])))
    d.run()
    assert d.loaded_tokens == 9 * CHUNK
    assert start(STATES, chunk_tokens=3 * CHUNK).answer(text(3 * CHUNK + 1) + text(9, 3)) == 3 * CHUNK


def test_decode_engine_prefills_locally_after_handover_timeout(start, monkeypatch, caplog):
    monkeypatch.setattr("kvmesh.engines.vllm.scheduler.handover.wait.HANDOVER_WAIT_S", 0.0)
    d = start(PLAIN)
    request = d.ask(text(100), 4, Handover(1, node="fake_mesh", wait_s=0.05).params())
    d.run()
    assert (request.is_finished(), d.loaded_tokens) == (True, 0)


def test_aborting_a_request_ends_its_handover_wait(start):
    d = start(PLAIN)
    request = d.ask(text(100), 4, Handover(1, node="fake_mesh", wait_s=60).params())
    lookup = d.scheduler.connector._connector_scheduler._requests[request.request_id].lookup
    d.step()
    d.scheduler.finish_requests(request.request_id, type(request.status).FINISHED_ABORTED)
    assert lookup.done.wait(10)


@every_family
@pytest.mark.parametrize(("ahead", "asynchronous"), [(0, False), (1, True)], ids=["sync", "async with EAGLE"])
def test_purges_amid_requests_change_no_byte_and_leave_no_block(start, fake_mesh, family, ahead, asynchronous):
    def purge(*selection):
        fake_mesh.record_purge(*selection)
        count = len(fake_mesh.tombstones)
        wait_until(lambda: fake_mesh.progress and fake_mesh.progress.dropped == count, 5, "the engine has followed")

    rng = random.Random(1)
    with mock.patch.object(engine_purges, "POLL_S", 0.002):
        engine = start(family, ahead=min(ahead, family.modules_max), asynchronous=asynchronous)
        for step in range(200):
            if step % 8 == 0:
                prompt = text(rng.randrange(20, 150)) + text(rng.randrange(30), step)
                engine.ask(prompt, rng.randrange(1, 50), {"kvmesh": {"label": rng.choice("ab")}})
            if rng.random() < 0.05:
                purge("label", "a")
            engine.step()

        engine.ask(text(150), 40, {"kvmesh": {"label": "b"}})
        engine.step()
        purge("label", "a")
        purge("label", "b")
        engine.run()

    assert all(request.status.name == "FINISHED_LENGTH_CAPPED" for request in engine.requests.values())
    assert not len(engine.scheduler.kv_cache_manager.block_pool.cached_block_hash_to_block)
