"""``kvmesh router --trace``: what is recorded, and how the file survives limits, crashes and bad disks."""

import json
import resource
import threading
import time
from dataclasses import replace
from functools import partial
from random import Random

import pytest

from kvmesh.base.errors import SettingsError
from kvmesh.cli.inputs.trace_files import CUT, TraceFiles
from kvmesh.keys.descriptions import namespace_to_json
from kvmesh.keys.namespace_set import AttentionWindow, NamespaceSet
from kvmesh.node.scoring.node_load import NO_LOAD
from kvmesh.node.scoring.prompt import InferenceRequest
from kvmesh.prompts.body import CHAT, COMPLETIONS, PATHS
from kvmesh.prompts.trace_format import ids_of_keys
from kvmesh.router import process, trace_file
from kvmesh.router.engines.engine import Engine
from kvmesh.router.trace_entry import TraceEntry, stored_bytes_per_token
from kvmesh.router.trace_file import TraceFile
from tests.mesh.router.fleet import RoutedEngines, Stub, virtual
from tests.mesh.router.site import CHUNK, SPACE, Site
from tests.support.sessions import BY_PATH
from tests.support.waiting import wait_until

LINE = b'{"kvmesh_trace":1,"timestamp":1,"model":"m","input_length":256,"output_length":1,"chunk_tokens":256,'
LINE += b'"hash_ids":[7]}\n'
TEXT = "secret " * 600


@pytest.fixture
def trace(tmp_path, monkeypatch):
    monkeypatch.setattr(trace_file, "WRITE_INTERVAL_S", 0.005)
    return tmp_path / "trace.jsonl"


def record(site, name, trace, path, bodies):
    router = site.router(name, trace=trace)
    for body in bodies:
        router.send(path, body)
    site.stop_router(name)
    return TraceFiles([trace]).recorded


@pytest.mark.long  # starts agents and routers
@pytest.mark.parametrize("path", PATHS)
def test_trace_has_the_engines_lengths_and_hits_across_a_restart(agents, monkeypatch, trace, path):
    bodies = list(BY_PATH[path]())
    with Site(agents, monkeypatch, "a", tp=8) as site:
        record(site, "r", trace, path, bodies[:2])
        lines = record(site, "s", trace, path, bodies[2:])

    seen = set()
    for line, served in zip(lines, site.engines["a"].served, strict=True):
        assert (line.input_length, len(line.hash_ids)) == (served.tokens, served.tokens // CHUNK)
        assert len(seen.intersection(line.hash_ids)) == served.cached_chunks
        assert (line.model, line.kv_bytes_per_token, line.estimated) == ("m", 8 * SPACE.chunk_bytes // CHUNK, False)
        assert line.timestamp / 1000 == pytest.approx(time.time(), abs=600)
        seen.update(line.hash_ids)


@pytest.mark.slow  # starts agents and routers
@pytest.mark.parametrize("reports", [True, False])
def test_ids_depend_on_salt_and_cluster_key_and_trace_has_no_text(agents, monkeypatch, trace, reports):
    body = {"model": "m", "prompt": TEXT}
    with Site(agents, monkeypatch, "a", reports=reports) as site:
        record(site, "r", trace, COMPLETIONS, [body, body, body | {"cache_salt": "secret"}, body | {"prompt": "hi"}])
        monkeypatch.setattr(process, "_tag_key", lambda _: b"another cluster")
        first, again, salted, short, foreign = record(site, "s", trace, COMPLETIONS, [body])

    assert first.hash_ids == again.hash_ids != []
    assert len({*first.hash_ids, *salted.hash_ids, *foreign.hash_ids}) == 3 * len(first.hash_ids)
    assert (first.estimated, short.hash_ids) == (not reports, [])
    assert "secret" not in trace.read_text()
    assert trace.stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize("picks", [False, True], ids=["proxy", "picker"])
@virtual
async def test_each_accepted_request_is_recorded_once_under_its_model(picks):
    written = []
    async with RoutedEngines(Stub("a", context_tokens=5000), Stub("b", model="n")) as fleet:
        proxy = await fleet.router()
        proxy.selector.new_trace_entry = partial(TraceEntry, lambda: b"", written.append)
        ask = partial(fleet.ask, proxy, CHAT, picks=picks, patience_s=60, messages=[{"role": "user", "content": TEXT}])
        assert (await ask(seconds=20)).is_ok
        assert (await ask(model="n")).is_ok
        assert not (await ask(tokens=9999)).is_ok

    first, second = map(json.loads, written)
    assert (first["model"], second["model"], first["output_length"]) == ("m", "n", 21)
    assert len({*first["hash_ids"], *second["hash_ids"]}) == 8


@pytest.mark.parametrize("name", ["completion_tokens", "output_tokens"])
def test_output_length_is_the_last_usage_even_if_it_is_split(name):
    written = []
    entry = TraceEntry(lambda: b"", written.append, InferenceRequest(is_stream=True), Engine("a", ""), NO_LOAD)
    response = "".join(f"data: {json.dumps({'usage': {name: tokens}})}\n\n" for tokens in (0, 345)).encode()
    for byte in response:
        entry.feed(bytes([byte]))
    entry.end()
    entry.set_prompt(None)

    assert [json.loads(line)["output_length"] for line in written] == [345]


@pytest.mark.parametrize(("reaches", "layers"), [((None, None), 2), ((None, 1024), 4 / 3), ((128, 1024), 2)])
def test_recorded_size_counts_only_checkpoints_of_a_hybrid_models_windows(reaches, layers):
    spaces = NamespaceSet.of(zip((SPACE, replace(SPACE, layout="b")), map(AttentionWindow, reaches), strict=True))
    size_bytes = stored_bytes_per_token(namespace_to_json(SPACE).decode(), (spaces,))
    assert size_bytes == round(layers * SPACE.chunk_bytes / CHUNK)


def test_small_pages_share_an_id_that_a_double_can_hold():
    keys = b"".join(SPACE.chain(list(Random(0).randbytes(11 * CHUNK))))
    ids = ids_of_keys(keys, 1, b"")
    assert ids_of_keys(keys, 4, b"") == [float(ids[3]), float(ids[7])]
    assert ids_of_keys(b"", 4, b"") == []


def test_recording_stops_at_the_size_limit_and_resumes_in_a_new_file(trace, caplog):
    trace.write_bytes(LINE)
    file = TraceFile(trace, 3 * len(LINE) + 20)
    for _ in range(3):
        file.append(LINE)
    wait_until(lambda: "--trace-size" in caplog.text, 10, "the limit is logged")

    old = trace.rename(trace.with_suffix(".1"))
    file.append(LINE)
    file.close()
    assert (old.read_bytes(), trace.read_bytes()) == (3 * LINE, LINE)


@pytest.mark.parametrize("whole_lines", [0, 1])
@pytest.mark.parametrize("rest", [LINE[:5], LINE[:-4], bytes(40)], ids=["start", "most", "zeros"])
def test_restart_after_a_cut_line_loses_only_that_line(trace, whole_lines, rest):
    trace.write_bytes(whole_lines * LINE + rest)
    file = TraceFile(trace, 1 << 20)
    file.append(LINE)
    file.close()

    files = TraceFiles([trace])
    assert (len(files.recorded), files.remarks) == (whole_lines + 1, {CUT: 1})


def test_recording_resumes_after_a_write_has_failed_halfway(trace, caplog):
    trace.write_bytes(LINE)
    size_bytes = 1 << 30  # a sparse file, since the size limit also applies to pytest's files
    with trace.open("ab") as raw:
        raw.truncate(size_bytes)

    file = TraceFile(trace, 2 * size_bytes)
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size_bytes + 31, limits[1]))
    try:
        file.append(LINE)
        wait_until(lambda: "misses requests" in caplog.text, 10, "the failure is logged")
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    file.append(LINE)
    file.close()

    with trace.open("rb") as raw:
        raw.seek(size_bytes)
        assert raw.read() == b"\n" + LINE[:30] + b"\n" + LINE


def test_hanging_disk_blocks_no_request_and_bounds_the_queue(trace, monkeypatch, caplog):
    disk = threading.Barrier(2, timeout=30)
    file = TraceFile(trace, 1 << 30)
    monkeypatch.setattr(file, "_write", lambda _: disk.wait())
    file.append(LINE)
    wait_until(lambda: disk.n_waiting, 10, "the write hangs")

    for _ in range(trace_file.WAITING_LINES_MAX + 5):
        file.append(LINE)
    monkeypatch.undo()
    disk.wait()
    file.close()

    assert trace.read_bytes() == trace_file.WAITING_LINES_MAX * LINE
    assert caplog.text.count("too slow") == 1


@pytest.mark.parametrize(
    ("name", "said"),
    [("key", "not a router's trace"), ("json", "not a router's trace"), (".", "regular file"), ("a/b", "No such file")],
)
def test_wrong_path_is_refused_at_the_start(tmp_path, name, said):
    (tmp_path / "key").write_text("\nabc\n")
    (tmp_path / "json").write_text('{\n  "a": 1\n}\n')
    with pytest.raises(SettingsError, match=said):
        TraceFile(tmp_path / name, 1 << 20)
