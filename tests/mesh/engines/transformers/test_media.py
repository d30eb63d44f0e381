"""Vision-language models: encoder outputs are shared, and never reused for a different image."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
import torch

from kvmesh.engines.transformers import MeshModel
from tests.mesh.engines.transformers.vision_models import IMAGE, KINDS, model_of
from tests.support.agents import LocalAgents

pytestmark = pytest.mark.model


def question(kind: str, seed: int, asked: int = 5) -> dict[str, torch.Tensor]:
    """A prompt with a random image."""
    generator = torch.Generator().manual_seed(seed)
    pixels = torch.rand((16, 3 * 8 * 8) if kind == "qwen3_vl" else (1, 1, 3, 32, 32), generator=generator)
    more = {"image_grid_thw": torch.tensor([[1, 4, 4]])} if kind == "qwen3_vl" else {}
    tokens = [4, 61, IMAGE, IMAGE, IMAGE, IMAGE, 6, asked]
    if kind == "qwen3_vl":
        more["mm_token_type_ids"] = torch.tensor([[int(token == IMAGE) for token in tokens]])
    return {"input_ids": torch.tensor([tokens]), "pixel_values": pixels, **more}


@pytest.fixture(params=KINDS)
def kind(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def engine(kind: str, agents: LocalAgents) -> Iterator[MeshModel]:
    agents.start("a")
    with MeshModel(model_of(kind), agents.mesh("a")) as engine:
        yield engine


def ask(engine: MeshModel, inputs: dict[str, Any], **more: Any) -> tuple[int, list[int]]:
    """Generate. Returns the number of encoder outputs that came from the mesh, and the output tokens."""
    found = engine.generate(**inputs, max_new_tokens=6, do_sample=False, eos_token_id=None, **more)
    return found.encoder_outputs_reused, found.answers[0].tolist()


@pytest.mark.long
def test_an_image_is_encoded_once(kind: str, engine: MeshModel) -> None:
    plain = [ask(engine, question(kind, seed), use_mesh=False)[1] for seed in (1, 2)]
    assert [ask(engine, question(kind, seed)) for seed in (1, 2, 1)] == [(0, plain[0]), (0, plain[1]), (1, plain[0])]
    assert ask(engine, question(kind, 1, asked=9))[0] == 1
    beams = [ask(engine, question(kind, 1), num_beams=2, use_mesh=used) for used in (False, True)]
    assert beams == [(0, beams[0][1]), (1, beams[0][1])]


@pytest.mark.parametrize("more", [{"num_beams": 2}, {"num_return_sequences": 2, "do_sample": True}], ids=str)
def test_multi_sequence_generation_leaves_correct_cache(kind: str, engine: MeshModel, more: dict[str, Any]) -> None:
    plain = ask(engine, question(kind, 1), use_mesh=False)[1]
    engine.generate(**question(kind, 1), max_new_tokens=2, eos_token_id=None, **more)
    assert ask(engine, question(kind, 1)) == (1, plain)


def test_text_request_does_not_inherit_position_offset_of_earlier_image_request(kind: str, engine: MeshModel) -> None:
    """Some models remember the position offset (the RoPE delta) of the last request's images."""
    text: dict[str, Any] = {"input_ids": torch.arange(300).view(1, -1) % 40 + 3, "max_new_tokens": 1}
    wanted: dict[str, Any] = {"return_dict_in_generate": True, "output_logits": True}
    plain = engine.generate(**text, **wanted, use_mesh=False)
    engine.generate(**text)
    ask(engine, question(kind, 1))
    found = engine.generate(**text, **wanted)
    assert found.tokens_reused == 256
    torch.testing.assert_close(found.output.logits, plain.output.logits, rtol=0, atol=1e-4)


def test_encoder_outputs_are_not_shared_across_weights(kind: str, engine: MeshModel) -> None:
    assert [ask(engine, question(kind, 3))[0] for _ in range(2)] == [0, 1]
    weight = next(iter(engine.model.parameters()))
    with torch.no_grad():
        weight.view(-1)[0] += 1
        assert ask(engine, question(kind, 3))[0] == 0
        weight.view(-1)[0] -= 1


def test_image_is_encoded_locally_when_agent_is_unavailable(kind: str, agents: LocalAgents) -> None:
    with MeshModel(model_of(kind), "/nobody.sock") as engine:
        assert ask(engine, question(kind, 1)) == ask(engine, question(kind, 1), use_mesh=False)
