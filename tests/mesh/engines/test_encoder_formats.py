"""The two formats of multimodal encoder outputs. They are on users' disks, so their keys and bytes never change."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import nullcontext
from hashlib import sha256
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from kvmesh import Lookup, Namespace, PutResult
from kvmesh.engines.transformers import media
from kvmesh.engines.vllm.encoder import outputs


class Recorder:
    """A link to an empty mesh. For each chunk it records the first digits of its namespace, key and content hash."""

    def __init__(self) -> None:
        self.chunks: list[str] = []

    def use(self) -> Any:
        return nullcontext(self)

    def lookup(self, *_: Any, **__: Any) -> Lookup:
        return Lookup(0, 0)

    def put(self, space: Namespace, chunks: Mapping[bytes, Any], label: str = "") -> PutResult:
        for key, source in chunks.items():
            tensor = source
            if callable(source):
                [spec] = space.tensors.values()
                source(tensor := torch.empty(spec.shape, dtype=getattr(torch, spec.dtype)))

            assert tensor.nbytes == space.chunk_bytes
            content = sha256(tensor.view(torch.uint8).numpy().tobytes()).hexdigest()
            self.chunks.append(f"{space.id[:16]} {key.hex()[:16]} {content[:16]}")
        return PutResult(len(chunks), 0, 0, len(chunks) * space.chunk_bytes)


def ramp(*shape: int) -> torch.Tensor:
    return (torch.arange(torch.Size(shape).numel()) % 251).reshape(shape).float()


VLLM_CHUNKS = {
    64: [
        "0b9836e882af9b01 442b7e87fb850810 b367d3d5d4785e71",
        "487b8246ac9140af 1e93b2498b0f83bb dc765660b06ee03d",
    ],
    65: [
        "0b9836e882af9b01 8018ce09b2ff9be3 b367d3d5d4785e71",
        "0b9836e882af9b01 f5b83b95e7a11ddd c260e0e8d91aa8f7",
        "487b8246ac9140af 1e93b2498b0f83bb dc765660b06ee03d",
    ],
    1025: [
        "846de056c1be179a 99536a00895b81ec 45082162f92de2ff",
        "846de056c1be179a 3a1be2ef0f7e5689 6cdbb403c912a632",
        "846de056c1be179a e1067b393003ef01 7de5c3b11336d153",
        "846de056c1be179a 53e0218273585efe 5af6d3afb4fbc271",
        "846de056c1be179a 156b963660957ebc 0919266345a9a8a9",
        "487b8246ac9140af 1e93b2498b0f83bb dc765660b06ee03d",
    ],
}


@pytest.mark.parametrize("rows", VLLM_CHUNKS)
def test_vllm_encoder_output_format_is_stable(rows: int) -> None:
    link: Any = Recorder()
    name = outputs.Medium("image", rows, rows, {"pixel_values": SimpleNamespace(data=ramp(3, 4))}).digest()
    shared = outputs.EncoderOutputs(link, model="m", tenant="t", dtype=torch.bfloat16, deadline_s=1)
    assert shared.save("r", name, ramp(rows, 8).bfloat16(), "salt")
    assert link.chunks == VLLM_CHUNKS[rows]


TRANSFORMERS_CHUNKS = [
    "2a2bfe9bd1f2e545 c7bf09de68f52e23 29883720502647bf",
    "2a2bfe9bd1f2e545 ae035380fafe513e b479212fd0570238",
]


def test_transformers_encoder_output_format_is_stable() -> None:
    def encoder(pixel_values: torch.Tensor, return_dict: bool) -> media.EncoderOutput:
        return media.EncoderOutput(pooler_output=ramp(300, 256), deepstack_features=[ramp(2, 3), ramp(4)])

    link: Any = Recorder()
    model = SimpleNamespace(base_model=SimpleNamespace(get_image_features=encoder), input_modalities=("image",))
    space = Namespace(model="m", revision="r", dtype="float32", layers=2, kv_heads=2, head_dim=8, tenant="t")
    shared = media.EncoderOutputs(model, link, space)
    shared.encode({"pixel_values": ramp(3, 4)})
    shared.publish()
    assert link.chunks == TRANSFORMERS_CHUNKS
