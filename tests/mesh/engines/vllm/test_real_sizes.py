"""The connector's memory overhead and cache hits with the KV cache sizes of real models.

Run: ``make test-newest-vllm ARGS="-k real_sizes -s"``."""

import re
from pathlib import Path
from unittest import mock

import pytest

from kvmesh.engines.vllm import identity
from kvmesh.engines.vllm.worker import forms
from kvmesh.engines.vllm.worker.paged_cache import PagedCache
from tests.support import late_gpu
from tests.support.waiting import wait_until

interface = pytest.importorskip("vllm.v1.kv_cache_interface", reason="vLLM is not installed here")
if not hasattr(interface, "KVCacheLayerConfig"):
    pytest.skip("it needs vLLM 0.35: make test-newest-vllm", allow_module_level=True)

if True:  # these imports need vLLM, so they follow the skip
    from tests.mesh.engines.vllm.real_sizes import MODELS, RealSizeVllm, SizeOnlyMesh, text

PROMPT_TOKENS = 16_400
SMALL_CACHES = {
    "DeepSeek V4 Pro": 3000, "Gemma 3 27B": 2000, "gpt-oss 120B": 1750, "Qwen3.5 27B": 160, "Kimi Linear 48B": 80,
}  # fmt: skip
"""For each model, the number of blocks of a GPU cache that holds only a few prompts."""
LONG_CACHES = SMALL_CACHES | {"Gemma 3 27B": 2250, "gpt-oss 120B": 2000, "Qwen3.5 27B": 200}
"""For each model, enough blocks for 110,000 tokens."""
every_hybrid = pytest.mark.parametrize("model", SMALL_CACHES)


@pytest.fixture
def fake_mesh():
    return SizeOnlyMesh()


@pytest.fixture
def start(tmp_path, fake_mesh, caplog):
    engines = []

    def begin(model, blocks, **settings):
        engines.append(RealSizeVllm(tmp_path, fake_mesh, model, blocks, **settings))
        return engines[-1]

    yield begin
    for engine in engines:
        engine.close()
    assert not [record.message for record in caplog.get_records("call") if "internal error" in record.message]


def fill(engine):
    """Run distinct prompts until vLLM evicts one. Returns how many it still has, and how many have run."""
    prompts, kept = [], 0
    while kept == len(prompts) < 40:
        prompts.append(text(PROMPT_TOKENS, len(prompts)))
        engine.chat(prompts[-1])
        kept = sum(engine.own_hit([*prompt, 1]) > 0.9 * PROMPT_TOKENS for prompt in prompts)
    return kept, len(prompts)


@every_hybrid
def test_connector_preserves_most_vllm_cache_capacity_and_bounds_storage_overhead(start, fake_mesh, model):
    with mock.patch.object(identity, "unsupported_reason", return_value="off"):
        alone, _ = fill(start(model, SMALL_CACHES[model]))
    engine = start(model, SMALL_CACHES[model])
    kept, prompts = fill(engine)

    stored = fake_mesh.stored_bytes / prompts / engine.hit_bytes(PROMPT_TOKENS)
    print(f"{model}: vLLM keeps {kept} prompts, and {alone} without kvmesh; stored / loaded bytes: {stored:.2f}")
    assert 3 <= alone < 40
    assert kept >= 0.75 * alone
    assert stored <= 1.5


@every_hybrid
def test_reported_blocks_tell_routers_the_room_that_running_prompts_take(start, model):
    engine = start(model, 3 * LONG_CACHES[model])
    requests = [engine.ask(text(PROMPT_TOKENS, seed), 100) for seed in range(3)]
    while requests[-1].num_output_tokens < 5:
        engine.step()

    report = engine.scheduler.connector._connector_scheduler._reporter._limits_and_blocks()
    used_tokens = (report.blocks - report.free_blocks) * report.block_tokens
    assert used_tokens == pytest.approx(3 * PROMPT_TOKENS, rel=0.2)
    engine.run()


def assert_whole_hit(engine, prompt, shared_tokens):
    """`engine` loads all whole chunks of the first `shared_tokens` tokens, as if every chunk had a checkpoint."""
    size = engine.scheduler.connector._chunk_tokens()
    assert engine.scheduler.reset_prefix_cache()

    loaded, conversation = engine.chat(prompt, 2 * size + 50 if size < 1000 else size)
    assert loaded == shared_tokens // size * size
    return conversation


@every_hybrid
def test_later_turns_of_a_long_conversation_hit_on_another_engine(start, model):
    a, b = (start(model, LONG_CACHES[model]) for _ in range(2))
    size = a.scheduler.connector._chunk_tokens()
    opening = text(100_000 // size * size + 2, 0)  # its last four tokens, "<think>" among them, span two chunks
    first = assert_whole_hit(a, opening, 0)

    second = assert_whole_hit(b, first + text(700, 1), len(first) - 1)
    assert_whole_hit(a, second + text(700, 2), len(second) - 1)

    without_thinking = opening[:-4] + text(900, 3)
    assert_whole_hit(b, without_thinking, len(opening) - 4)


@every_hybrid
def test_third_request_with_a_shared_prefix_gets_a_full_prefix_hit(start, model):
    a, b = (start(model, SMALL_CACHES[model]) for _ in range(2))
    prefix = text(21_000, 0)
    a.chat(prefix + text(6000, 1))

    loaded, _ = b.chat(prefix + text(6000, 2))
    assert loaded >= len(prefix) / 2  # up to the last periodic checkpoint

    assert_whole_hit(a, prefix + text(6000, 3), len(prefix))


@every_hybrid
def test_decode_stores_only_the_last_checkpoint_of_the_response(start, fake_mesh, model):
    engine = start(model, SMALL_CACHES[model], checkpoint_tokens=1 << 20)
    size = engine.scheduler.connector._chunk_tokens()
    reach = max(cache.reach or 0 for cache in engine.workers[0]._worker_side._cache_specs)
    checkpoint_bytes = 2 * engine.hit_bytes(8 * size) - engine.hit_bytes(16 * size)

    _, conversation = engine.chat(text(5 * size + 100, 0), 2 * size + reach)

    assert fake_mesh.stored_bytes == engine.hit_bytes(len(conversation)) + checkpoint_bytes


@every_hybrid
def test_conversation_of_40_turns_keeps_recent_little_more_than_its_hit(start, fake_mesh, model):
    engine = start(model, LONG_CACHES[model])
    conversation, ratios = text(20_000, 0), []
    for turn in range(1, 41):
        fake_mesh.used.clear()
        _, conversation = engine.chat(conversation + text(900, turn), 100)
        wait_until(lambda turn=turn: len(fake_mesh.requests) == turn, 10, "the request is reported")

        if len(conversation) >= 50_000:
            ratios.append(
                sum(fake_mesh.chunks.get(key, 0) for key in fake_mesh.used) / engine.hit_bytes(len(conversation))
            )

    print(f"{model}: recent / loaded bytes: at most {max(ratios):.2f}")
    assert 1 <= min(ratios) <= max(ratios) <= 1.5


@pytest.mark.parametrize("model", MODELS)
def test_docs_state_the_kv_bytes_per_token(start, fake_mesh, model):
    engine = start(model, LONG_CACHES.get(model, 7000))
    engine.chat(text(100_000, 0))

    figures = [
        f"{size_bytes / 100_000 / 1000:.1f}" for size_bytes in (fake_mesh.stored_bytes, engine.hit_bytes(100_000))
    ]
    interval = engine.scheduler.connector._connector_scheduler._checkpoints.interval
    print(model, figures, interval * engine.scheduler.connector._chunk_tokens())
    manual = (Path(__file__).parents[4] / "docs/vllm-models.md").read_text()
    assert re.findall(rf"^\| {model} .*\| (\S+) \| (\S+) \|$", manual, re.MULTILINE) == [tuple(figures)]


@pytest.mark.parametrize(("model", "chunk_tokens"), [*((model, 256) for model in MODELS), ("DeepSeek V4 Pro", 4096)])
def test_a_worker_has_192_mib_of_staging_buffers_at_most(start, monkeypatch, model, chunk_tokens):
    with mock.patch.object(forms, "PagedCache", wraps=PagedCache) as made:
        start(model, 100, chunk_tokens=chunk_tokens)

    late_gpu.install(monkeypatch)
    staging = forms.StagingBuffers()
    for call in made.call_args_list:
        layers = [late_gpu.GpuTensor(layer, 0) for layer in call.kwargs["layers"]]
        PagedCache(**call.kwargs | {"layers": layers, "staging": staging})

    assert 0 < staging.size_bytes <= 192 << 20
