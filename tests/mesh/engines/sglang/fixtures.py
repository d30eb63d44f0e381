"""Fixtures that create SGLang storage backends on real agents."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.mesh.engines.sglang import support as engine
from tests.mesh.engines.sglang.weights import Rank
from tests.support.agents import LocalAgents

if True:  # import this after `support`, which stubs SGLang if it is not installed
    from kvmesh.engines.sglang import MeshStorage, model_files, updates

Attach = Callable[..., Any]
"""``attach(agent, pool, **overrides)`` creates a storage backend and registers its host KV pool, as SGLang does."""


@pytest.fixture
def model(tmp_path: Path) -> Path:
    return engine.save_model(tmp_path / "model")


@pytest.fixture
def rank(model: Path, monkeypatch: pytest.MonkeyPatch) -> Rank:
    """Give this process a scheduler that has loaded `model`. All backends that are attached later belong to it."""
    loaded = Rank()
    monkeypatch.setattr(updates, "_watch", loaded.watch)
    monkeypatch.setattr(model_files, "_before_load", None)
    model_files.record(engine.server_args(model))
    return loaded


@pytest.fixture
def attach(agents: LocalAgents, model: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Attach]:
    backends: list[Any] = []
    monkeypatch.setenv("XDG_STATE_HOME", str(model.parent / "state"))

    def make(agent: str, pool: Any, *, args: Any = None, extra: dict[str, Any] | None = None, **config: Any) -> Any:
        from sglang.srt import runtime_context

        monkeypatch.setattr(runtime_context, "get_server_args", lambda: args or engine.server_args(model))
        settings = {"socket": str(agents.directory / f"{agent}.sock"), "interface_v1": 1, "deadline_s": 10} | (
            extra or {}
        )
        storage = MeshStorage(engine.storage_config(settings, **config), {})
        backends.append(storage)
        engine.weights_read()
        storage.register_mem_pool_host(pool)
        storage.register_mem_host_pool_v2(pool, "kv")
        return storage

    yield make
    for storage in backends:
        storage.close()
