"""Recurrent layers as vLLM 0.36 declares them on a GPU, under its scheduler.

There a prefill exports one state from inside a step (``model_executor/layers/mamba/abstract.py``), so blocks are
multiples of 64 tokens. Steps have 8,192 tokens, and scheduling is asynchronous.
"""

import contextlib
import dataclasses
import random
from importlib.metadata import version
from unittest import mock

import pytest

from kvmesh.engines.vllm import identity
from tests.mesh.engines.vllm.fake_mesh import FakeMesh

pytest.importorskip("vllm.v1.core.kv_cache_planning", reason="it needs vLLM 0.36: make test-newest-vllm")
if version("vllm").startswith("0.35."):
    pytest.skip("it needs vLLM 0.36: make test-newest-vllm", allow_module_level=True)

if True:  # these imports need vLLM, so they follow the skip
    from tests.mesh.engines.vllm import checked_model, real_sizes
    from tests.mesh.engines.vllm.families import Family, full, gqa, mla, state
    from tests.mesh.engines.vllm.family_fixtures import traffic
    from tests.mesh.engines.vllm.real_sizes import SizeOnlyMesh, recurrent, text


def exporting(layer, alignment=64):
    params = {"num_prefill_checkpoint_blocks": 1, "prefill_checkpoint_alignment": alignment}
    return dataclasses.replace(layer, manager_config=layer.manager_config.replace_params(**params))


QWEN_BLOCK, KIMI_BLOCK = gqa(4, 256, 832), mla(576, block=1920)
QWEN = Family(([exporting(recurrent(QWEN_BLOCK, (3, 10240), (48, 128, 128)))] * 3 + [full(QWEN_BLOCK)]) * 16)
KIMI = Family([exporting(recurrent(KIMI_BLOCK, (3, 12288), (32, 128, 128)))] * 20 + [full(KIMI_BLOCK)] * 7)
TINY = Family([exporting(state(gqa(2, 8, 32)), 8)] * 3 + [full(gqa(2, 8, 32))])


@pytest.fixture
def closing():
    with contextlib.ExitStack() as stack:
        yield lambda engine: stack.enter_context(contextlib.closing(engine))


@pytest.fixture
def start(tmp_path, closing):
    return lambda *what, **how: closing(real_sizes.RealSizeVllm(tmp_path, *what, budget=8192, asynchronous=True, **how))


def turns_survived(engine):
    """How many turns of one conversation run before vLLM's own cache evicts another, paused conversation."""
    rng = random.Random(1)
    _, paused = engine.chat(text(20_000, 999), 3)

    prompt, turns = text(8000, 0), 0
    while turns < 100 and engine.own_hit([*paused, 1]) > 18_000:
        turns += 1
        prompt = engine.chat(prompt, 4)[1] + text(rng.randint(500, 1500), turns)
    return turns


def test_paused_conversation_stays_in_vllms_cache_about_as_long_as_without_kvmesh(start):
    with mock.patch.object(identity, "unsupported_reason", return_value="off"):
        alone = turns_survived(start(SizeOnlyMesh(), QWEN, 150))
    with_kvmesh = turns_survived(start(SizeOnlyMesh(), QWEN, 150))

    print(f"{with_kvmesh} turns, and {alone} without kvmesh")
    assert 30 < alone < 100
    assert with_kvmesh >= 0.9 * alone


@pytest.mark.parametrize("match_unit", [None, 128])
def test_state_at_the_end_of_a_prompt_is_saved_with_any_hash_unit(start, match_unit):
    fake_mesh, size = SizeOnlyMesh(), KIMI_BLOCK.block_size
    home, other = (start(fake_mesh, KIMI, 100, match_unit=match_unit) for _ in range(2))

    prompt = text(10_000, 0)
    for turn in range(1, 7):
        _, history = home.chat(prompt, 20)
        prompt = history + text(1000, turn)

        assert other.scheduler.reset_prefix_cache()
        with mock.patch.object(fake_mesh, "chunks", dict(fake_mesh.chunks)):  # only the first engine's saves count
            assert other.chat(prompt)[0] == (len(history) - 1) // size * size


@pytest.mark.parametrize("match_unit", [None, 8])
@pytest.mark.parametrize("ahead", [0, 1], ids=["no draft", "EAGLE"])
def test_exported_states_load_the_right_bytes(tmp_path, closing, match_unit, ahead):
    fake_mesh = FakeMesh()

    def start(family, seed=0, **how):
        return closing(checked_model.CheckedModelVllm(tmp_path, fake_mesh, family, random.Random(seed), **how))

    engines = traffic(start, fake_mesh, TINY, ahead, ahead=ahead, asynchronous=True, match_unit=match_unit)

    assert sum(engine.loaded_tokens for engine in engines)
    assert match_unit is None or sum(engine.exported_states for engine in engines)


@pytest.mark.parametrize("model", [QWEN, "Gemma 3 27B"], ids=["states", "windows"])
def test_engine_that_is_paused_during_a_response_becomes_idle(start, model):
    from vllm.v1.core.sched.interface import PauseState

    engine = start(SizeOnlyMesh(), model, 2000)
    request = engine.ask(text(3300, 0), 200)
    while request.num_output_tokens < 100:
        engine.step()

    engine.scheduler.set_pause_state(PauseState.PAUSED_ALL)
    engine.run()
    assert not request.is_finished()

    engine.scheduler.set_pause_state(PauseState.UNPAUSED)
    engine.run()
    assert request.is_finished()
