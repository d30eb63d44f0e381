"""Long prompts with as many KV chunks as in real deployments, but only 4 KiB per chunk."""

from __future__ import annotations

import random

import kvmesh

CHUNK_TOKENS = 256
PAGE = 4096
TP = 8


def shard(rank: int, ranks: int = TP) -> kvmesh.Namespace:
    return kvmesh.Namespace(
        model="m",
        revision="1",
        dtype="uint8",
        layers=1,
        kv_heads=ranks,
        head_dim=1,
        layout="pages",
        chunk_tokens=CHUNK_TOKENS,
        shard=(rank, ranks),
        tensors={"pages": kvmesh.TensorSpec("uint8", (PAGE,))},
    )


def chains(tokens: int, seed: int = 0, ranks: int = TP) -> list[list[bytes]]:
    """The chunk keys of one prompt, as one list per tensor-parallel rank. Random keys save the time of
    hashing tokens."""
    rng = random.Random(seed)
    return [[rng.randbytes(32) for _ in range(tokens // CHUNK_TOKENS)] for _ in range(ranks)]


def save(mesh: kvmesh.Mesh, prompt: list[list[bytes]]) -> None:
    for rank, chain in enumerate(prompt):
        assert not mesh.put(shard(rank, len(prompt)), dict.fromkeys(chain, lambda _view: None)).refused


def report(mesh: kvmesh.Mesh, prompt: list[list[bytes]]) -> None:
    """Send the agent the report of a request's chunk keys and prompt length, as an engine does for each request."""
    mesh.report_request(shard(0, len(prompt)), prompt, prompt_tokens=len(prompt[0]) * CHUNK_TOKENS + 1)
