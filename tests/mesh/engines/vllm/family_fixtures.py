"""Fixtures and a random workload for `CheckedModelVllm`. Needs vLLM 0.35 or later."""

import random

import pytest

from tests.mesh.engines.vllm.checked_model import CheckedModelVllm
from tests.mesh.engines.vllm.fake_mesh import FakeMesh


@pytest.fixture
def fake_mesh():
    return FakeMesh(random.Random(1))


@pytest.fixture
def start(tmp_path, fake_mesh, caplog):
    engines = []

    def begin(family, seed=0, **how):
        engines.append(CheckedModelVllm(tmp_path, fake_mesh, family, random.Random(seed), **how))
        return engines[-1]

    yield begin
    for engine in engines:
        engine.close()
    assert not [record.message for record in caplog.get_records("call") if "internal error" in record.message]


def text(tokens, seed=0):
    return random.Random(seed).choices(range(1000), k=tokens)


def traffic(start, fake_mesh, family, seed, **how):
    """Run random multi-turn chats on two engines with small KV caches, with preemptions and failing KV loads. Each turn
    goes to a random engine. Returns the engines."""
    rng = random.Random(seed)
    probe = start(family, **how)
    blocks = sum(-(-400 // group.block_size) for group in probe.scheduler.kv_cache_config.kv_cache_groups[:2]) + 24
    engines = [start(family, seed, blocks=blocks, budget=rng.choice((40, 64, 200)), **how) for _ in range(2)]
    fake_mesh.fault_rate = 0.2
    chats, requests = [text(rng.randrange(20, 120), seed + number) for number in range(3)], []
    for _ in range(1000):
        engine = rng.choice(engines)
        if rng.random() < 0.06 and engine.scheduler.get_num_unfinished_requests() < 5:
            chat = rng.choice([*chats, *(list(request.all_token_ids) for request in requests[-6:])])[:260]
            requests.append(engine.ask(chat + text(rng.randrange(30), rng.random()), rng.randrange(1, 70)))
        elif rng.random() < 0.01 and engine.scheduler.running:
            engine.scheduler._preempt_request(engine.scheduler.running.pop(), 0.0)
        elif rng.random() < 0.03 and not engine.scheduler.get_num_unfinished_requests():
            engine.scheduler.reset_prefix_cache()
        engine.step()
    for engine in engines:
        engine.run()
    assert all(request.status.name == "FINISHED_LENGTH_CAPPED" for request in requests)
    assert any(request.num_preemptions for request in requests)
    return engines
