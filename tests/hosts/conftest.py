"""Hooks for the multi-host tests, which run under `make hosts` and print their own progress."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tests.hosts.cables import why_not


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Skip the multi-host tests if the machine cannot create network namespaces. Also skip them in `make test`, since
    they take a minute."""
    ours = [item for item in items if Path(__file__).parent in item.path.parents]
    if ours and (reason := why_not() if "KVMESH_CACHE" in os.environ else "real engines on three hosts: make hosts"):
        for item in ours:
            item.add_marker(pytest.mark.skip(reason=reason))


def pytest_report_teststatus(report: pytest.TestReport) -> tuple[str, str, str] | None:
    """Suppress pytest's progress dots, which would break up the tests' own output."""
    is_passed_hosts_test = report.when == "call" and report.passed and report.nodeid.startswith("tests/hosts/")
    return ("passed", "", "") if is_passed_hosts_test else None
