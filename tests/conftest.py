"""For every test: nothing may leak (tests/support/leak_plugin.py), random choices come from a printed seed, and the
user's settings and agent are out of reach (tests/support/isolation.py)."""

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

from tests.support import isolation

isolation.isolate_environment()

pytest_plugins = [
    "pytester",
    "tests.support.leak_plugin",
    "tests.support.lockstep_plugin",
    "tests.support.passed_files_plugin",
]

# Suites that need more than .venv, or take minutes for one test. pytest collects them only if its command line names
# them, as their make targets do.
collect_ignore = [
    "clients",
    "cuda",
    "hosts",
    "sglang",
    "vllm",
    "vm",
    "deploy/test_helm.py",
    "deploy/test_image.py",
    "deploy/test_ray.py",
    "mesh/engines/vllm/test_encoder_hooks.py",
    "mesh/engines/vllm/test_families.py",
    "mesh/engines/vllm/test_gpu_states.py",
    "mesh/engines/vllm/test_newest.py",
    "mesh/engines/vllm/test_real_config.py",
    "mesh/engines/vllm/test_real_scheduler.py",
    "mesh/engines/vllm/test_real_sizes.py",
    "mesh/engines/vllm/test_workers.py",
    "mesh/prompts/test_against_vllm.py",
    "soak/test_churn.py",
]

if "PYTEST_XDIST_WORKER" in os.environ:
    # pytest's workers share the cores, where PyTorch's spinning OpenMP threads would take half of the CPU time.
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
    """Add ``--seed``, which varies the tests' random choices, and ``--shuffle-files``, which varies their order."""
    parser.addoption("--seed", type=int, default=0, help="the seed of the fixture rng (default 0)")
    parser.addoption("--shuffle-files", type=int, metavar="N", help="run the files in a random order, which N decides")


def pytest_configure() -> None:
    """Stop at once if there is no temporary folder in which tests can put their sockets."""
    try:
        isolation.shorten_temporary_paths()
    except OSError as error:
        raise pytest.UsageError(str(error)) from None


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """``-n auto`` is two workers a core, since many tests wait for other processes, and ``-n logical`` is one."""
    from tests.support.workers import worker_count

    return worker_count(workers_per_core=2 if config.option.numprocesses == "auto" else 1)


def pytest_itemcollected(item: pytest.Item) -> None:
    """Skip a test with the mark ``needs_root`` for other users."""
    mark = item.get_closest_marker("needs_root")
    if mark and os.geteuid():
        item.add_marker(pytest.mark.skip(reason=f"needs root, to {mark.args[0]}"))


def pytest_report_header(config: pytest.Config) -> list[str]:
    """Print the seeds, so that any run can be repeated."""
    lines = [f"seed: {config.getoption('seed')} (another: --seed N); hypothesis: see --hypothesis-profile=explore"]
    if (order := config.getoption("shuffle_files")) is not None:
        lines.append(f"files: in a random order (the same again: --shuffle-files {order})")
    return lines


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Sort the files: randomly with ``--shuffle-files``, otherwise those with the most slow tests first, so that the
    workers finish at about the same time."""
    order = config.getoption("shuffle_files")
    slow = Counter(item.path for item in items if item.get_closest_marker("slow") or item.get_closest_marker("long"))
    source = random.Random(order)
    ranks = {path: -slow[path] if order is None else source.random() for path in sorted({item.path for item in items})}
    items.sort(key=lambda item: ranks[item.path])


@pytest.fixture
def rng(request: pytest.FixtureRequest) -> random.Random:
    """A random generator that depends only on the test's id and ``--seed``."""
    return random.Random(request.config.getoption("seed") ^ zlib.crc32(request.node.nodeid.encode()))


@pytest.fixture(autouse=True)
def _repeatable_jitter(request: pytest.FixtureRequest) -> None:
    """Seed the global generator like `rng`. Nodes draw their jitter from it, so a test in virtual time would otherwise
    take another course in each run."""
    random.seed(f"{request.config.getoption('seed')} {request.node.nodeid}")


@pytest.fixture(autouse=True, scope="session")
def _state_folder(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Tests, and the engines that they start, leave no digests of weights in the user's own state folder."""
    folder = tmp_path_factory.mktemp("state")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_STATE_HOME", str(folder))
        yield folder / "kvmesh"


@pytest.fixture(autouse=True, scope="session")
def _no_agent_of_the_user(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Move the default sockets into an empty folder, for the tests that remove ``KVMESH_SOCKET``."""
    folder = tmp_path_factory.mktemp("run")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_RUNTIME_DIR", str(folder))
        patch.setattr("kvmesh.config.settings.USER_RUNTIME_DIRS", folder)
        patch.setattr("kvmesh.config.settings.TEMPORARY_DIR", folder)
        yield


@pytest.fixture(autouse=True, scope="session")
def _no_numa_nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Hide this host's NUMA nodes, of which agents may warn, as in a container on Grace."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("kvmesh.transport.numa.NODES", tmp_path_factory.mktemp("numa"))
        yield


@pytest.fixture(autouse=True)
def _no_peers_of_another_test(_state_folder: Path) -> None:
    """Remove saved peers and purges. A router would inherit an earlier test's agents, which a purge would name."""
    for file in (*_state_folder.glob("*.peers"), *_state_folder.glob("*.purges")):
        file.unlink(missing_ok=True)


@pytest.fixture(autouse=True)
def _no_log_of_another_test() -> Iterator[None]:
    """Remove the log handlers that a test of the CLI installs. Their stream is closed after the test, so later log
    records would fail, and those exceptions would keep other tests' objects alive."""
    root = logging.getLogger()
    level = root.level
    yield
    root.setLevel(level)
    for handler in [handler for handler in root.handlers if type(handler) is logging.StreamHandler]:
        root.removeHandler(handler)


@pytest.fixture
def without_free_space(monkeypatch):
    """Disks take only what the admission policy selects, as full ones do."""
    monkeypatch.setattr("kvmesh.agent.disk.offloader.Offloader.add_spare", lambda *_: None)
