"""Finds broken links and stale references to code in the docs: ``python -m tests.docs``, a step of ``make check``.

| where | what is reported |
|---|---|
| Markdown pages | links to a file or heading that does not exist; lines of more than 120 characters |
| code in these pages | modules, files, tests, and commands of make and kvmesh that do not exist |
| blocks of code | lines of more than 80 characters, except in output that is marked as ``text`` |
| docs/internals/architecture.md | main packages that it does not describe as their docstring does |
| mesh/, transport/, discovery/ | modules and files that a docstring or a comment names and that do not exist |

Links to other sites are not followed.
"""

from __future__ import annotations

import ast
import re
import sys
from collections.abc import Iterator
from pathlib import Path

from kvmesh.cli.app import app

ROOT = Path(__file__).parents[2]
PACKAGE_FOLDERS = ("mesh", "transport", "discovery")
FOLDERS = (*PACKAGE_FOLDERS, "tests", "benchmarks", "examples", "deploy", "docs")
COMMANDS = {command.name for command in (*app.registered_commands, *app.registered_groups)}
CONFIG_FILE = "kvmesh.toml"
FOREIGN = ("vllm/", "sglang/")
"""Prefixes of paths in the engines' repositories, which docstrings may name and which are not checked."""

LONG_LINE = re.compile(r"^.{121,}$", re.MULTILINE)
CODE_BLOCK = re.compile(r"^```(\w*)\n(.*?)^```", re.MULTILINE | re.DOTALL)
LONG_CODE_LINE = re.compile(r"^.{81,}$", re.MULTILINE)
GENERATED = re.compile(r"<!-- Generated.*?(<!-- end|\Z)", re.DOTALL)
LINK = re.compile(r"\]\(([^)\s]+)\)")
HEADING = re.compile(r"^#+ +(.+)", re.MULTILINE)
CODE = re.compile(r"^```.*?^```|`[^`]+`", re.MULTILINE | re.DOTALL)
COMMAND = re.compile(r"^`?(make|kvmesh|python -m) +([a-z][\w.-]*)", re.MULTILINE)
MODULE = re.compile(r"\bkvmesh(?:\.[A-Za-z_]\w*)+")
FILE = re.compile(rf"(?<![\w/.<-])(?:(?:{'|'.join(FOLDERS)})/[\w./*-]*\w|(?:\w+/)*\w+\.py)\b")
TEST_NAME = re.compile(r"`(test_\w+)`")
TEST_DEFINITION = re.compile(r"^ *(?:async )?def (test_\w+)", re.MULTILINE)
PACKAGE_ROW = re.compile(r"^\| `([\w/]+)` \| (.+?) \|", re.MULTILINE)

Fault = tuple[int, str]
"""An error's offset in the text, and its message."""


def _is_described(package: Path) -> bool:
    """The architecture page has the first two levels of packages, and the parts of each program."""
    has_parts = package.parts[0] == "mesh" and package.parent.name in ("agent", "engines", "node", "router", "tools")
    levels = 3 if has_parts else 2
    return package.parts[0] in PACKAGE_FOLDERS and len(package.parts) <= levels


class Project:
    """The files, packages, make targets and test functions of a source tree."""

    def __init__(self, root: Path) -> None:
        self.root = root
        folders = [root / folder for folder in FOLDERS]
        self.files = [*root.glob("*.*"), *folders, *(path for folder in folders for path in folder.rglob("*"))]
        self.packages = sorted(
            path.parent.relative_to(root).as_posix()
            for path in self.files
            if path.name == "__init__.py" and _is_described(path.parent.relative_to(root))
        )
        self.targets = set(re.findall(r"^([a-z][\w-]*):", (root / "Makefile").read_text(), re.MULTILINE))

        test_modules = root.glob("tests/**/test_*.py")
        self.tests = {name for module in test_modules for name in TEST_DEFINITION.findall(module.read_text())}

    def has_file(self, name: str) -> bool:
        """Whether the path of a file or folder ends with `name`, which may be a glob."""
        return any(path.match(name) for path in self.files)

    def has_module(self, name: str) -> bool:
        """Whether ``kvmesh.x.y`` is a module, or a name that a module defines or exports."""
        _, *parts = name.split(".")
        path = self.root if parts[0] in PACKAGE_FOLDERS else self.root / "mesh"
        for part in parts:
            if (path / part).is_dir() or (path / f"{part}.py").exists():
                path /= part
                continue
            text = (path / "__init__.py" if path.is_dir() else path.with_suffix(".py")).read_text()
            return re.search(rf'^(?:(?:async )?def |class |type )?{part}\b|"{part}"', text, re.MULTILINE) is not None
        return True

    def has_command(self, program: str, name: str) -> bool:
        """Whether ``make name``, ``kvmesh name`` or ``python -m name`` exists. Third-party modules always pass."""
        if program == "python -m":
            path = name.replace(".", "/")
            return name.split(".")[0] not in FOLDERS or self.has_file(path) or self.has_file(f"{path}.py")
        return name in (self.targets if program == "make" else COMMANDS)


def anchors(page: Path) -> set[str]:
    """The link anchors that GitHub generates for a Markdown page's headings."""
    headings = HEADING.findall(re.sub(r"^```.*?^```", "", page.read_text(), flags=re.MULTILINE | re.DOTALL))
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def wrong_names(project: Project, text: str) -> Iterator[Fault]:
    """Yield an error for each kvmesh module or file that `text` mentions but that does not exist."""
    for found in MODULE.finditer(text):
        if found[0] != CONFIG_FILE and not project.has_module(found[0]):
            yield found.start(), f"there is no {found[0]}"
    for found in FILE.finditer(text):
        if not found[0].startswith(FOREIGN) and not project.has_file(found[0]):
            yield found.start(), f"there is no {found[0]}"


def wrong_in_page(project: Project, page: Path, text: str) -> Iterator[Fault]:
    """Yield a Markdown page's errors: long lines, broken links, and nonexistent modules, files, tests or commands."""
    written = GENERATED.sub(lambda part: "\n" * len(part[0]), text)  # generated tables have no line length limit
    yield from ((line.start(), f"a line of {len(line[0])} characters") for line in LONG_LINE.finditer(written))

    for block in CODE_BLOCK.finditer(text):
        long_lines = LONG_CODE_LINE.finditer(block[2]) if block[1] != "text" else ()
        yield from ((block.start(2) + line.start(), f"code of {len(line[0])} characters") for line in long_lines)

    for test in TEST_NAME.finditer(text):
        if test[1] not in project.tests:
            yield test.start(), f"there is no {test[1]}"

    for code in CODE.finditer(text):
        yield from ((code.start() + offset, message) for offset, message in wrong_names(project, code[0]))
        for found in COMMAND.finditer(code[0]):
            if not project.has_command(found[1], found[2]):
                yield code.start() + found.start(), f"there is no {found[1]} {found[2]}"

    for link in LINK.finditer(CODE.sub(lambda code: " " * len(code[0]), text)):
        path, _, anchor = link[1].partition("#")
        target = page.parent / path if path else page
        if ":" not in path and not (target.exists() and (not anchor or anchor in anchors(target))):
            yield link.start(), f"a link to nothing: {link[1]}"


def wrong_packages(project: Project, text: str) -> Iterator[Fault]:
    """The packages whose row in the architecture page is missing, or differs from their docstring's first line."""
    rows = {row[1]: row for row in PACKAGE_ROW.finditer(text)}
    for package in project.packages:
        docstring = ast.get_docstring(ast.parse((project.root / package / "__init__.py").read_text())) or ""
        line = docstring.partition("\n")[0]
        row = rows.get(package)
        if row is None or not line or row[2].rstrip(".") != line.rstrip("."):
            yield row.start() if row else 0, f"{package} is not described as in its docstring: {line!r}"


def faults(root: Path) -> list[str]:
    """All documentation errors of a source tree, each as ``file:line: message``."""
    project = Project(root)
    lines = []
    for path in sorted(project.files):
        name = path.relative_to(root).as_posix()
        is_source = path.suffix == ".py" and name.startswith(PACKAGE_FOLDERS)
        if path.suffix != ".md" and not is_source:
            continue

        text = path.read_text()
        found = list(wrong_names(project, text) if is_source else wrong_in_page(project, path, text))
        if name == "docs/internals/architecture.md":
            found += wrong_packages(project, text)
        lines += [f"{name}:{text.count(chr(10), 0, offset) + 1}: {message}" for offset, message in sorted(found)]
    return lines


if __name__ == "__main__":
    sys.exit("\n".join(faults(ROOT)) or 0)
