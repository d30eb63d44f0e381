"""``python -m benchmarks.replay_tables`` on tiny traces, and its tables in the manual."""

import json
import re
import subprocess

import pytest

from benchmarks.replay_tables import __main__ as command
from benchmarks.replay_tables.page import BEGIN, END
from benchmarks.replay_tables.replays import CHUNK_TOKENS, Replays, with_batch_tenant
from benchmarks.replay_tables.tables import PUBLISHED, TABLES
from benchmarks.storage.eviction import SegmentedLruOrder
from kvmesh.tools.replay.model import TracedRequest


def write_trace(path, prompts, chunk_tokens=CHUNK_TOKENS["chat"]):
    """Write a trace with one request a second. Each prompt is a list of hash ids."""
    requests = [
        {"timestamp": 1000 * index, "input_length": len(ids) * chunk_tokens, "output_length": 1, "hash_ids": ids}
        for index, ids in enumerate(prompts)
    ]
    path.write_text("".join(json.dumps(request) + "\n" for request in requests))
    return path


def table_in(page, name):
    return page.read_text().partition(BEGIN.format(name=name))[2].partition(END.format(name=name))[0]


@pytest.fixture
def page(tmp_path):
    path = tmp_path / "page.md"
    path.write_text("".join(f"prose\n{BEGIN.format(name=name)}\nstale\n{END.format(name=name)}\n" for name in TABLES))
    return path


@pytest.fixture
def flags(tmp_path, page, monkeypatch):
    """The flags that replay one prompt twice into `page`, at the commit 0123abcd."""
    monkeypatch.setattr(command, "product_commit", lambda: "0123abcd")
    traces = {name: write_trace(tmp_path / name, [[1, 2], [1, 2]], tokens) for name, tokens in CHUNK_TOKENS.items()}
    return [f"--write={page}", *(f"--{name}={path}" for name, path in traces.items())]


@pytest.mark.long  # up to twelve replays
@pytest.mark.parametrize("name", TABLES)
def test_only_the_chosen_table_is_replaced_and_the_manual_has_its_rows(name, flags, page):
    before = page.read_text()
    command.main([*flags, "--only", name])

    table = table_in(page, name)
    assert table.endswith("|\n\nCommit 0123abcd.\n\n")
    assert page.read_text().replace(table, "\nstale\n") == before

    first_cells = re.compile(r"^\| (.*?) \|", re.MULTILINE)
    published = table_in(command.REPOSITORY / "benchmarks/replays.md", name)
    if name in PUBLISHED:
        assert first_cells.findall(published) == first_cells.findall(table)
        assert re.search(r"Commit [0-9a-f]+\.", published)
    else:
        assert not published


def test_quota_table_leaves_out_the_misses_of_the_batch_tenant(flags, page):
    command.main([*flags, "--only", "quotas"])
    assert "| none | 50.0 % |" in page.read_text()


def test_batch_tenant_sends_a_new_prompt_each_second():
    requests = [TracedRequest(timestamp, 512, 1, [1]) for timestamp in (0, 2500)]
    batch = [request for request in with_batch_tenant(requests, 512) if request.tenant == "batch"]

    assert [request.timestamp for request in batch] == [0, 1000, 2000]
    assert len({hash_id for request in batch for hash_id in request.hash_ids}) == 3 * 32


def test_saved_replay_is_reused_until_the_trace_changes(tmp_path, capsys):
    traces = {"chat": write_trace(tmp_path / "chat", [[1], [1]])}
    for _ in range(2):
        assert Replays(traces, tmp_path).run("chat", "--nodes 1")["hit_rate"] == 0.5
    assert capsys.readouterr().err.count("kvmesh replay") == 1

    write_trace(traces["chat"], [[1], [2]])
    assert Replays(traces, tmp_path).run("chat", "--nodes 1")["hit_rate"] == 0


def test_replay_uses_the_given_eviction_policy(tmp_path):
    scan = [[hash_id] for hash_id in range(2, 20)]
    replays = Replays({"chat": write_trace(tmp_path / "chat", [[1], [1], *scan, [1]])}, tmp_path)

    lru = replays.run("chat", "--nodes 1 --capacity-chunks 8")
    segmented = replays.run("chat", "--nodes 1 --capacity-chunks 8", new_order=SegmentedLruOrder)
    assert segmented["hit_rate"] == 2 * lru["hit_rate"] > 0


def test_missing_marker_is_reported_before_any_replay(flags, page, capsys):
    page.write_text(page.read_text().replace(END.format(name="policies"), ""))
    with pytest.raises(SystemExit, match="no place for the table policies"):
        command.main(flags)
    assert capsys.readouterr().err == ""


def test_missing_trace_is_named(capsys):
    with pytest.raises(SystemExit):
        command.main(["--only", "disks"])
    assert "--chat must name a trace file" in capsys.readouterr().err


def test_replays_of_uncommitted_code_are_not_saved(flags, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(command, "product_commit", lambda: "0123abcd-dirty")
    with pytest.raises(SystemExit):
        command.main([*flags, f"--results={tmp_path}"])
    assert "commit your changes" in capsys.readouterr().err


def test_commit_follows_only_the_product_code(tmp_path):
    def commit(path):
        (tmp_path / path).write_text("committed")
        git = ["git", "-c", "user.name=test", "-c", "user.email=test@example.com", "-c", "commit.gpgsign=false"]
        for arguments in (["init"], ["add", path], ["commit", "--message", path]):
            subprocess.run([*git, *arguments], cwd=tmp_path, check=True, capture_output=True)

    (tmp_path / "mesh").mkdir()
    commit("mesh/store.py")
    first = command.product_commit(tmp_path)

    commit("README.md")
    assert command.product_commit(tmp_path) == first

    (tmp_path / "mesh/store.py").write_text("edited")
    assert command.product_commit(tmp_path) == f"{first}-dirty"
