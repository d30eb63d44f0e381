"""Runs each test that has the mark ``lockstep`` in a process of its own, in which it replays exactly."""

import shlex
import subprocess
import sys
import tempfile

import pytest

from tests.support import lockstep


def pytest_addoption(parser):
    parser.addoption("--schedule", type=int, default=0, help="seeds the order of threads in lockstep (default 0)")
    parser.addoption("--long-form", action="store_true", help="all cases of tests/steady and of the simulations")


def command(config, test):
    """The command that runs, or repeats, a test."""
    flags = [f"--{name}={config.getoption(name)}" for name in ("schedule", "seed")]
    flags += ["--long-form"] * config.getoption("long_form")
    return [sys.executable, "-m", "tests.support.lockstep", *flags, test]


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    if lockstep.scheduler is not None:
        lockstep.restart(item.config.getoption("schedule"))


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem):
    if lockstep.scheduler is not None or not pyfuncitem.get_closest_marker("lockstep"):
        return None

    config = pyfuncitem.config
    words = command(config, pyfuncitem.nodeid)
    with tempfile.TemporaryDirectory() as folder:  # in pytest's own, seeded runs would collide while they clean up
        flags = ["-q", "--tb=short", f"--basetemp={folder}"]
        ran = subprocess.run([*words, *flags], cwd=config.rootpath, capture_output=True, text=True)
    if ran.returncode or "1 passed" not in ran.stdout:
        pytest.fail(f"{ran.stdout}{ran.stderr}\nRepeat it with: {shlex.join(words)}", pytrace=False)
    return True
