"""``python -m benchmarks``: the list of benchmarks, JSON output, and the table in benchmarks/README.md."""

from __future__ import annotations

import json
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

import kvmesh
from benchmarks import __main__ as runner
from benchmarks.__main__ import BEGIN, END, MODULES, SECTIONS, main, markdown, subjects, write
from benchmarks.support.figures import Figure, machine, skipped

ROWS = [
    Figure("bytes | moved", 2.0, "GB/s", "a socket", 1.0, goal_ratio=0.9),
    Figure("bytes | moved", 3.0, "GB/s", "a socket", 1.0, goal_ratio=0.9),
    Figure("time taken", 1_134_567.0, "ms", goal=2.0),
    Figure("something without a goal", 2.0, "GB/s", "a socket", 1.0),
    skipped("bytes moved", "GB/s", "a server", "it is not\ninstalled", goal_ratio=4.0),
    Figure("a section", None, "", skipped="it failed"),
]
DOCUMENT = {"machine": machine(), "rounds": 7, "figures": [{"benchmark": "wire", **row.document()} for row in ROWS]}


def test_every_benchmark_subject_is_listed_with_its_module() -> None:
    names = [
        "bodies",
        "context",
        "conversations",
        "crossover",
        "disk",
        "encoder",
        "engines",
        "keys",
        "loads",
        "local",
        "map",
        "router",
        "state",
        "watching",
        "wide",
        "wire",
    ]
    assert subjects() == names == sorted(name for section in SECTIONS.values() for name in section)
    assert [module for module in MODULES.values() if find_spec(module) is None] == []


def test_markdown_table_lists_each_result_once_with_baseline_and_omits_goals() -> None:
    lines = markdown(DOCUMENT).splitlines()
    assert lines[0].startswith(f"kvmesh {kvmesh.__version__}, ")
    assert lines[0].endswith("medians of up to 7 interleaved rounds.")
    assert lines[2] == "### Transfers"
    assert lines[6:] == [
        "| bytes \\| moved | 3 GB/s | 1 GB/s: a socket |",
        "| time taken | 1,130,000 ms |  |",
        "| bytes moved |  | not measured: it is not installed |",
        "| a section |  | not measured: it failed |",
    ]


def test_results_table_replaces_text_between_markers(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text(f"before\n{BEGIN}\nold\n{END}\nafter\n")
    write(page, "new")
    write(page, "newer")
    assert page.read_text() == f"before\n{BEGIN}\n\nnewer\n\n{END}\nafter\n"
    page.write_text("no marks")
    with pytest.raises(SystemExit, match="no place"):
        write(page, "new")
    assert page.read_text() == "no marks"


def test_from_option_renders_saved_results_without_running_benchmarks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(runner, "run_all", None)
    saved = tmp_path / "figures.json"
    saved.write_text(json.dumps(DOCUMENT))
    monkeypatch.setattr(sys, "argv", ["benchmarks", "--markdown", "--from", str(saved)])
    assert main() == 0
    assert capsys.readouterr().out == markdown(DOCUMENT) + "\n"


@pytest.mark.long  # a fresh interpreter runs a benchmark
def test_run_prints_one_json_document(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setattr(sys, "argv", ["benchmarks", "--json", "--only", "keys", "--rounds", "1"])
    assert main() == 0
    document = json.loads(capsys.readouterr().out)
    assert set(document) == {"machine", "rounds", "figures"}
    assert {row["benchmark"] for row in document["figures"]} == {"keys"}
    assert all(row["met"] is not None for row in document["figures"])
