"""Fixtures that create SGLang storage backends on real agents."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.mesh.engines.sglang import support as engine
from tests.support.agents import LocalAgents

if True:  # import this after `support`, which stubs SGLang if it is not installed
    from kvmesh.engines.sglang import MeshStorage, updates

Attach = Callable[..., Any]
"""``attach(agent, pool, **overrides)`` creates a storage backend and registers its host KV pool, as SGLang does."""


@pytest.fixture
def model(tmp_path: Path) -> Path:
    return engine.save_model(tmp_path / "model")


@pytest.fixture
def attach(agents: LocalAgents, model: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Attach]:
    backends: list[Any] = []
    # Clear the process-wide flag that records a weight update; monkeypatch restores it after the test.
    monkeypatch.setattr(updates._updates, "seen", False)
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
