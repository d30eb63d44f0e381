"""A conversation retained with ``keep_s`` stays cached while other traffic fills the cache several times over."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest

from tests.support.waiting import wait_until
from tests.vllm.conftest import Engines

CHUNK = 256


@pytest.fixture
def small_agents(engines: Engines) -> Iterator[None]:
    engines.replace_agents(memory="150MiB")  # 13 chunks
    yield
    engines.replace_agents()


@pytest.mark.usefixtures("small_agents")
def test_retained_conversation_survives_eviction_pressure(
    engines: Engines, prompts: Callable[[int], list[int]]
) -> None:
    a = engines.proxied.nodes["a"]
    first, second = engines.a, engines.b
    kept, other = prompts(900), prompts(900)
    hint = {"kvmesh": {"keep_s": 600, "label": "ticket 4711"}}
    answer = first.ask(kept, kv_transfer_params=hint, max_tokens=200)
    first.ask(other, max_tokens=1)
    wait_until(lambda: a.stats("store", "kept_chunks") == 4, 30, "the prompt and its answer are kept")
    for _ in range(8):
        load = prompts(1100)
        assert len(first.ask(load, max_tokens=1).tokens) == 1
        wait_until(first.idle, 60, "a has saved it")
    assert a.stats("store", "evicted") > 13
    assert a.stats("store", "refused") == 0
    (node, _) = a.mesh.top()["nodes"]
    assert list(node["kept_for"]) == ["ticket 4711"]

    turn = [*kept, *answer.tokens, *prompts(50)]
    assert second.ask(turn, max_tokens=1).cached == 4 * CHUNK
    assert second.ask([*other, *prompts(50)], max_tokens=1).cached == 0
