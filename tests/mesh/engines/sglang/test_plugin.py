"""The plugin runs wherever kvmesh is installed, and leaves servers alone that cannot use it."""

import sys
from types import SimpleNamespace

import pytest

from kvmesh.engines.sglang import model_files, plugin, updates
from kvmesh.protocol.routed_hints import as_params, split_hint, with_hint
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


@pytest.mark.parametrize(
    ("version", "backend", "names"),
    [("0.5.23", "dynamic", None), ("0.5.23", "file", ["ab"]), ("1.0.1", "dynamic", ["ab"])],
)
def test_client_cannot_name_an_images_pages(tmp_path, monkeypatch, version, backend, names):
    """SGLang 1.0 ignores the field itself (``sglang/srt/managers/tokenizer_manager.py``)."""
    request = SimpleNamespace(mm_hashes=["ab"])

    call_hook(monkeypatch, tmp_path, version, backend, plugin._TOKENIZE, request)

    assert request.mm_hashes == names


@pytest.mark.parametrize("path", ["/v1/responses", "/v1/messages"])
@pytest.mark.parametrize("routing_key", [None, "mine", with_hint("mine", b"{}")])
def test_hint_that_an_api_drops_reaches_the_scheduler_without_a_router(tmp_path, monkeypatch, path, routing_key):
    request = SimpleNamespace(routing_key=routing_key)
    http = http_request(path, custom_params={"kvmesh": {"label": "é"}}, cache_salt="salt")

    call_hook(monkeypatch, tmp_path, "1.0.1", "dynamic", plugin._GENERATE, request, http)

    client_key, hint = split_hint(request.routing_key)
    assert (client_key, as_params(hint)) == (routing_key and "mine", {"kvmesh": {"label": "é"}})


def test_salt_that_an_api_drops_is_refused(tmp_path, monkeypatch):
    def send(backend, http):
        call_hook(monkeypatch, tmp_path, "0.5.23", backend, plugin._GENERATE, SimpleNamespace(), http)

    send("dynamic", None)
    send("dynamic", http_request("/v1/responses", cache_salt="salt"))
    send("file", http_request("/v1/messages", cache_salt="salt"))
    with pytest.raises(ValueError, match="drops cache_salt"):
        send("dynamic", http_request("/v1/messages", cache_salt="salt"))


def http_request(path, **body):
    """As Starlette's ``Request`` after ``json()``."""
    return SimpleNamespace(url=SimpleNamespace(path=path), _json=body)


def call_hook(monkeypatch, tmp_path, version, backend, target, *arguments):
    hooks = {}
    registry = SimpleNamespace(
        HookRegistry=SimpleNamespace(register=lambda target, hook, _type: hooks.update({target: hook})),
        HookType=SimpleNamespace(BEFORE=1),
    )
    monkeypatch.setitem(sys.modules, "sglang", SimpleNamespace(__version__=version))
    monkeypatch.setitem(sys.modules, "sglang.srt.plugins.hook_registry", registry)
    monkeypatch.delitem(sys.modules, plugin.SCHEDULER_MODULE, raising=False)
    args = server_args(tmp_path, enable_hierarchical_cache=True, hicache_storage_backend=backend)

    plugin.register()
    if target in hooks:
        hooks[target](SimpleNamespace(server_args=args), *arguments)
