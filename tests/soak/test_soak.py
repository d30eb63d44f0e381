"""A short run of the soak test."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.soak.run import soak


@pytest.mark.cluster
@pytest.mark.slow  # runs real processes for 20 s
@pytest.mark.timeout(240)
def test_short_soak_run_finds_no_problems(tmp_path: Path, pytestconfig: pytest.Config) -> None:
    outcome = soak(tmp_path, 20, pytestconfig.getoption("seed"), report=print)
    print(outcome)
    assert not outcome.findings, str(outcome)
