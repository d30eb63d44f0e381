"""For every test: nothing may leak (tests/support/leak_plugin.py), and random choices come from a printed seed."""

from __future__ import annotations

import logging
import os
import random
import zlib
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

pytest_plugins = ["pytester", "tests.support.leak_plugin"]

if "PYTEST_XDIST_WORKER" in os.environ:
    # The workers share the cores, with all that they start. Threads of PyTorch that spin there took half of the time.
    os.environ.setdefault("OMP_NUM_THREADS", "1")

# The machine that runs the tests may be slow and shared: time is reported (--durations), never asserted.
settings.register_profile(
    "deterministic", derandomize=True, deadline=None, database=None, suppress_health_check=[HealthCheck.too_slow]
)
settings.register_profile(
    "explore", parent=settings.get_profile("deterministic"), derandomize=False, max_examples=2000, print_blob=True
)
settings.register_profile("nightly", parent=settings.get_profile("deterministic"), max_examples=600, print_blob=True)
settings.load_profile("deterministic")


def pytest_addoption(parser: pytest.Parser) -> None:
    """``--seed``: another set of random choices. ``--shuffle-files``: another order."""
    parser.addoption("--seed", type=int, default=0, help="the seed of the fixture rng (default 0)")
    parser.addoption("--shuffle-files", type=int, metavar="N", help="run the files in a random order, which N decides")


def pytest_report_header(config: pytest.Config) -> list[str]:
    """The seeds, so that any run can be repeated."""
    lines = [f"seed: {config.getoption('seed')} (another: --seed N); hypothesis: see --hypothesis-profile=explore"]
    if (order := config.getoption("shuffle_files")) is not None:
        lines.append(f"files: in a random order (the same again: --shuffle-files {order})")
    return lines


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Sort the files: at random if that is asked for, and else those with the most slow tests first. So several workers
    end at about the same time."""
    order = config.getoption("shuffle_files")
    slow = Counter(item.path for item in items if item.get_closest_marker("slow") or item.get_closest_marker("long"))
    source = random.Random(order)
    ranks = {path: -slow[path] if order is None else source.random() for path in sorted({item.path for item in items})}
    items.sort(key=lambda item: ranks[item.path])


@pytest.fixture
def rng(request: pytest.FixtureRequest) -> random.Random:
    """A random source of the test's own: the same in every run with the same ``--seed``, whatever else runs."""
    return random.Random(request.config.getoption("seed") ^ zlib.crc32(request.node.nodeid.encode()))


@pytest.fixture(autouse=True, scope="session")
def _state_folder(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Tests, and the engines that they start, leave no digests of weights in the user's own state folder."""
    folder = tmp_path_factory.mktemp("state")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_STATE_HOME", str(folder))
        yield folder / "kvmesh"


@pytest.fixture(autouse=True)
def _no_peers_of_another_test(_state_folder: Path) -> None:
    """A router would remember the agents of an earlier test's router of its name, and a purge would wait for them."""
    for file in _state_folder.glob("*.peers"):
        file.unlink(missing_ok=True)


@pytest.fixture(autouse=True)
def _no_log_of_another_test() -> Iterator[None]:
    """A test that runs the command line sets logging up, to a stream that is closed after it: a later test's record
    would fail there, and the failure would keep alive whatever it refers to."""
    root = logging.getLogger()
    level = root.level
    yield
    root.setLevel(level)
    for handler in [handler for handler in root.handlers if type(handler) is logging.StreamHandler]:
        root.removeHandler(handler)
