"""Code in `mesh`, `transport` and `discovery` imports relatively or by package name, never by source folder name."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent
BY_FOLDER = re.compile(r"^\s*(import|from) (mesh|transport|discovery)\b", re.MULTILINE)


@pytest.mark.parametrize("folder", ["mesh", "transport", "discovery"])
def test_no_module_imports_by_folder_name(folder: str) -> None:
    found = [path for path in (ROOT / folder).rglob("*.py") if BY_FOLDER.search(path.read_text())]
    assert found == []
