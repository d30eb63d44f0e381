"""The documentation checker: it passes a small project with correct docs, and reports each error added to them."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.docs.__main__ import faults

PROJECT = {
    "Makefile": "test: setup\n",
    "README.md": "See [the parts](docs/internals/architecture.md#the-parts-of-it), [here](#use)\n"
    "and [there](https://x.example/y).\n"
    "# Use\n`make test`, `kvmesh nodes --json`, `python -m benchmarks.wire`, `python -m vllm.server`, `plan.py`,\n"
    "`kvmesh.store.disk`, `kvmesh.connect()`, `kvmesh.transport.Want`, `mesh/store/*.py`, `T.json`, `/metrics`\n"
    f"<!-- Generated -->\n{'x' * 121}\n<!-- end -->\n",
    "docs/internals/architecture.md": "# The parts, of it\n| `mesh` | The node |\n| `mesh/store` | What is kept |\n"
    "| `transport` | Moves bytes |\n`test_eviction`\n",
    "benchmarks/wire.py": "",
    "mesh/__init__.py": '"""The node.\n\nMore.\n"""\n__all__ = ["connect"]\n',
    "mesh/store/__init__.py": '"""What is kept."""\n',
    "mesh/store/disk.py": '"""See `kvmesh.transport.Want`, disk.py and vllm/v1/base.py."""\nclass Disk: ...\n',
    "mesh/store/plan.py": "",
    "tests/store/test_store.py": "def test_eviction(): ...\n",
    "transport/__init__.py": '"""Moves bytes."""\nclass Want: ...\n',
}


@pytest.fixture
def root(tmp_path: Path) -> Path:
    for name, text in PROJECT.items():
        path = tmp_path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    return tmp_path


def test_docs_checker_reports_nothing_for_correct_docs(root: Path) -> None:
    assert faults(root) == []


@pytest.mark.parametrize(
    ("page", "text", "fault"),
    [
        ("README.md", "[x](docs/gone.md)", "a link to nothing: docs/gone.md"),
        (
            "README.md",
            "[x](docs/internals/architecture.md#gone)",
            "a link to nothing: docs/internals/architecture.md#gone",
        ),
        ("README.md", "[x](#gone)", "a link to nothing: #gone"),
        ("README.md", "x" * 121, "a line of 121 characters"),
        ("README.md", "`kvmesh.store.gone`", "there is no kvmesh.store.gone"),
        ("README.md", "`kvmesh.store.disk.Gone`", "there is no kvmesh.store.disk.Gone"),
        ("README.md", "`kvmesh.gone()`", "there is no kvmesh.gone"),
        ("README.md", "`mesh/store/gone.py`", "there is no mesh/store/gone.py"),
        ("README.md", "`mesh/gone`", "there is no mesh/gone"),
        ("README.md", "`gone.py`", "there is no gone.py"),
        ("docs/internals/architecture.md", "`test_gone`", "there is no test_gone"),
        ("README.md", "`make gone`", "there is no make gone"),
        ("README.md", "```\nmake test\nkvmesh gone --json\n```", "there is no kvmesh gone"),
        ("README.md", "`python -m benchmarks.gone`", "there is no python -m benchmarks.gone"),
        ("mesh/store/disk.py", '"""See `kvmesh.store.gone`."""', "there is no kvmesh.store.gone"),
        ("mesh/store/disk.py", "# gone.py has it", "there is no gone.py"),
    ],
)
def test_docs_checker_reports_an_error_with_its_file_and_line(root: Path, page: str, text: str, fault: str) -> None:
    before = (root / page).read_text()
    (root / page).write_text(f"{before}{text}\n")
    (found,) = faults(root)
    assert found.startswith(f"{page}:{before.count(chr(10)) + 1 + text[: text.find('gone')].count(chr(10))}: ")
    assert found.endswith(fault)


@pytest.mark.parametrize(("language", "found"), [("", ["README.md:2: code of 81 characters"]), ("text", [])])
def test_commands_must_fit_80_columns_but_output_need_not(root: Path, language: str, found: list[str]) -> None:
    (root / "README.md").write_text(f"```{language}\n{'x' * 81}\n{'x' * 80}\n```\n{'x' * 100}\n")
    assert faults(root) == found


def test_package_descriptions_in_architecture_page_must_match_docstrings(root: Path) -> None:
    (root / "mesh/store/__init__.py").write_text('"""What was kept."""\n')
    (root / "mesh/keys").mkdir()
    (root / "mesh/keys/__init__.py").write_text('"""What names a chunk."""\n')
    (root / "transport/__init__.py").write_text("class Want: ...\n")
    assert faults(root) == [
        "docs/internals/architecture.md:1: mesh/keys is not described as in its docstring: 'What names a chunk.'",
        "docs/internals/architecture.md:3: mesh/store is not described as in its docstring: 'What was kept.'",
        "docs/internals/architecture.md:4: transport is not described as in its docstring: ''",
    ]
