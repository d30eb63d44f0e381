"""The product never imports by the name of a source folder, and nothing imports from a test module."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent
BY_FOLDER = re.compile(r"^\s*(import|from) (mesh|transport|discovery)\b", re.MULTILINE)
OF_TEST_MODULE = re.compile(r"(import|from) tests[\w.]*(\.| import )test_")


@pytest.mark.parametrize("folder", ["mesh", "transport", "discovery"])
def test_no_module_imports_by_folder_name(folder: str) -> None:
    found = [path for path in (ROOT / folder).rglob("*.py") if BY_FOLDER.search(path.read_text())]
    assert found == []


def test_nothing_is_imported_from_a_test_module() -> None:
    sources = [path for folder in ("tests", "benchmarks") for path in (ROOT / folder).rglob("*.py")]
    assert [path for path in sources if OF_TEST_MODULE.search(path.read_text())] == []
