"""Data for the purge tests: namespaces of several models and tenants, and chunks that two nodes hold."""

from __future__ import annotations

from dataclasses import replace

import kvmesh
from kvmesh.keys.namespace import salted
from tests.mesh.agent.tiers.support import SPACE, Node


def share(a: Node, b: Node, keys: list[bytes], space: kvmesh.Namespace = SPACE, **terms: object) -> list[bytes]:
    """Store chunks on `a`, and fetch them to `b`."""
    a.put(keys, space, **terms)
    a.agents.wait_for(lambda: all(map(b.agent.node.discovery.map.holders, keys)))
    assert b.get(keys, space) == len(keys)
    b.settle()
    return keys


def vllm(model: str, revision: str, **fields: str) -> kvmesh.Namespace:
    return replace(SPACE, model=model, revision=revision, layout="vllm 0.32", **fields)


SPACES = {
    "chat": vllm("llama", "w1"),
    "adapter": vllm("llama", "w1 lora x"),
    "encoder": vllm("llama encoder", "w1 vllm 0.32"),
    "other weights": vllm("llama", "w12"),
    "acme": vllm("llama", "w12", tenant="acme"),
    "acme's user": vllm("llama", "w12", tenant=salted("acme", "u1")),
    "another's user": vllm("llama", "w12", tenant=salted("other", "u1")),
    "own code": replace(SPACE, model="mine"),
}
