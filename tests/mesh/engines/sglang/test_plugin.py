"""The plugin runs wherever kvmesh is installed, and leaves servers alone that cannot use it."""

import sys
from types import SimpleNamespace

import pytest

from kvmesh.engines.sglang import model_files, plugin, updates
from tests.mesh.engines.sglang.support import save_model, server_args


def test_process_without_a_scheduler_imports_nothing(monkeypatch):
    monkeypatch.delitem(sys.modules, plugin.SCHEDULER_MODULE, raising=False)
    modules = set(sys.modules)
    plugin.register()
    assert set(sys.modules) == modules


@pytest.mark.parametrize(
    ("has_hicache", "backend", "is_watched"),
    [(False, None, False), (True, "mooncake", False), (True, None, True), (True, "dynamic", True)],
)
def test_only_a_server_that_may_use_the_mesh_is_watched(tmp_path, monkeypatch, has_hicache, backend, is_watched):
    class Scheduler:
        def __init__(self, name):
            self.name = name

    args = server_args(
        save_model(tmp_path),
        enable_hierarchical_cache=has_hicache,
        hicache_storage_backend=backend,
        disaggregation_decode_enable_offload_kvcache=False,
    )
    watched = []
    monkeypatch.setitem(sys.modules, plugin.SCHEDULER_MODULE, SimpleNamespace(Scheduler=Scheduler))
    monkeypatch.setitem(sys.modules, "sglang.srt.runtime_context", SimpleNamespace(get_server_args=lambda: args))
    monkeypatch.setattr(model_files, "_before_load", None)
    monkeypatch.setattr(updates, "watch", watched.append)

    plugin.register()
    scheduler = Scheduler("started")
    assert scheduler.name == "started"
    assert watched == [scheduler] * is_watched
