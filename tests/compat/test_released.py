"""The public interface stays compatible with earlier releases, and the compatibility check detects breaking changes."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.compat import commands, record
from tests.compat.fields import compare_fields, compare_sources, fields_of
from tests.compat.flags import compare_flags, flags_now
from tests.compat.names import compare_name, compare_parameters, described
from tests.compat.paths import metrics_in
from tests.compat.settings import names_in


@pytest.mark.slow  # starts agents, and runs every command and its help
@pytest.mark.cluster
@pytest.mark.timeout(300)
def test_public_interface_is_backward_compatible_with_releases():
    root = Path(__file__).parent.parent.parent
    done = subprocess.run([sys.executable, "-m", "tests.compat.released"], cwd=root, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.fixture
def failures(capsys, monkeypatch):
    """A function that returns the messages of the checks that have failed since its last call."""
    monkeypatch.setattr(commands, "failures", [])
    return lambda: [line.removeprefix("NOT KEPT: ") for line in capsys.readouterr().out.splitlines()]


def test_compat_check_detects_removed_or_new_required_parameter(failures):
    compare_parameters("f()", [["a", "p", None], ["b", "k", "1"]], [["a", "p", None], ["c", "k", None]])
    assert failures() == ["f() has no parameter 'b' any more", "f() demands a new parameter 'c'"]


def test_compat_check_detects_removed_or_changed_class_member(failures):
    class Old:
        limit = 1

        def __init__(self):
            self.name = ""

        def close(self): ...

        def read(self, size=1): ...

    class New:
        def __init__(self):
            self.close = None

        async def read(self, size=2): ...

    Old.__module__ = New.__module__ = "kvmesh.transport"
    compare_name("Old", *(described("kvmesh.transport.Old", cls, {}) for cls in (Old, New)))
    assert failures() == [
        "Old.close is no function any more",
        "Old.limit is gone",
        "Old.name is gone",
        "Old.read() is awaited now",
        "Old.read(): 'size' is 2 when left out, and was 1",
    ]


@pytest.mark.slow  # renders the help of the commands
def test_compat_check_detects_removed_command_or_flag(failures):
    now = flags_now("nodes")
    old = {"nodes": now["nodes"] | {"--wach": [False, None, None, False]}, "noodles": {}}
    del now["nodes"]["--watch"]  # as if the flag were hidden from the help
    compare_flags(old, now)
    assert failures() == ["`kvmesh nodes`: --wach is gone", "`kvmesh noodles` is gone"]


def test_compat_check_detects_removed_or_retyped_json_field(failures):
    old = fields_of({"nodes": [{"name": "a"}, {"meta": {"cpus": 2}}], "chunks": 1, "rtt_s": 0.5, "age_s": None})
    new = fields_of({"nodes": [{"name": "a", "more": 1}], "chunks": "1", "rtt_s": None, "age_s": 1})
    compare_fields("nodes", old, new)
    assert failures() == ["nodes: chunks is string, and was number", "nodes has no nodes[].meta any more"]


def test_compat_check_detects_removed_metric_series_or_changed_metric_type(failures):
    old = metrics_in('# TYPE a_total counter\na_total{why="b"} 1.0\na_total{why="c"} 0.0\n# TYPE d gauge\nd 1.0\n')
    new = metrics_in('# TYPE a_total counter\na_total{why="b"} 1.0\n# TYPE d counter\nd 1.0\n')
    compare_fields("metrics", old, new)
    assert failures() == ['metrics has no a_total{why="c"} any more', "metrics: d is counter, and was gauge"]


def test_compat_check_detects_removed_http_path_or_json_document(failures, monkeypatch):
    monkeypatch.setattr("tests.compat.fields.PAUSES", 0)
    old = {"HTTP": {"GET /a": "200|text/html", "GET /b": "200|text/html"}, "top": {"nodes": "array"}, "map": {}}
    sources = [("HTTP", "an agent", lambda: {"GET /a": "404|text/html"}), ("map", "Mesh.map()", lambda: {}["map"])]
    assert compare_sources(sources, old) == {"HTTP": {"GET /a": "404|text/html"}}
    assert failures() == [
        "HTTP (an agent): GET /a is 404|text/html, and was 200|text/html",
        "HTTP (an agent) has no GET /b any more",
        "map (Mesh.map()) ended with KeyError: 'map'",
        *(f"{what}: nothing has it any more" for what in ("map", "top")),
    ]


@pytest.mark.slow  # it calls a command for each value
def test_compat_check_lists_only_settings_and_types_that_are_accepted(monkeypatch):
    monkeypatch.setattr("tests.compat.settings.INVALID", {"join": ["x", ["x"], 1], "jion": ["x"]})
    monkeypatch.setattr("tests.compat.settings.SWITCHES", {})
    assert names_in("controller") == {"join": "array|string", "key-file": "string", "state-dir": "string"}


def test_updating_the_recorded_release_interface_keeps_existing_entries(tmp_path, monkeypatch):
    monkeypatch.setattr(record, "FILE", tmp_path / "released.json")
    old = {
        "names": {"a": "value"},
        "flags": {"b": {"--c": [True, None, None, False]}},
        "fields": {"d": {"e": "string"}},
    }
    new = {"names": {"f": []}, "flags": {"b": {}}, "fields": {"d": {"e": "null", "g": "number"}}}
    record.save(old, new)
    assert record.load() == {
        "names": {"a": "value", "f": []},
        "flags": old["flags"],
        "fields": {"d": {"e": "string", "g": "number"}},
    }
