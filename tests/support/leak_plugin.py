"""The pytest plugin that checks every test for leaked resources (see leaks.py). The root conftest registers it.

A leak is reported as a teardown error that names the resource. Leaks of a test that has already failed are not
reported, since its cleanup was cut short, but its leftover processes are still killed.
"""

from __future__ import annotations

import atexit
import gc
from collections.abc import Generator
from typing import Any

import pytest
from hypothesis import given
from hypothesis.strategies import none

from tests.support import leaks

_wider: dict[pytest.FixtureDef[Any], frozenset[leaks.Resource]] = {}
"""The resources (processes, threads, descriptors, ...) of each active class, module or session fixture. They do not
count as a test's leaks."""
_failed = pytest.StashKey[bool]()


def pytest_sessionstart() -> None:
    """Start pyzmq's process-wide thread and context before any test, so that they are not reported as leaks."""
    leaks.warm_up()


def pytest_collection_finish() -> None:
    """Freeze the objects that imports created, so that later garbage collections skip them."""
    # Hypothesis registers its generator in its first test, and warns unless the collector sees who refers to it.
    given(none())(lambda _: None)()

    gc.collect()
    gc.freeze()
    # Otherwise triton, which torch imports, lists its objects as leaks. Not in a hook: nested runs share this process.
    atexit.register(gc.unfreeze)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Remember whether the test has failed before its teardown."""
    report = yield
    item.stash[_failed] = item.stash.get(_failed, False) or report.failed
    return report


@pytest.fixture(autouse=True)
def _nothing_leaks(request: pytest.FixtureRequest) -> Generator[None]:
    """Check a test for leaks. This function-scoped fixture is set up first, so it is torn down last."""
    before = leaks.snapshot()
    with leaks.LoopWatch() as watch:
        yield
        left = leaks.left_over(lambda now: now - before.union(*_wider.values()))
        notes = watch.take()
    leaks.end_processes(left)
    if not request.node.stash.get(_failed, False):
        _fail_if_leaked("this test", left + notes)


@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(
    fixturedef: pytest.FixtureDef[Any], request: pytest.FixtureRequest
) -> Generator[None, object, object]:
    """Record the resources that a class, module or session fixture creates."""
    if request.scope == "function":
        return (yield)
    before = leaks.snapshot().union(*_wider.values())
    result = yield
    _wider[fixturedef] = leaks.snapshot() - before
    return result


def pytest_fixture_post_finalizer(fixturedef: pytest.FixtureDef[Any], request: pytest.FixtureRequest) -> None:
    """Check that a class, module or session fixture has released its resources at teardown."""
    mine = _wider.pop(fixturedef, frozenset())
    if not mine:
        return
    left = leaks.left_over(lambda now: now & mine)
    leaks.end_processes(left)
    _fail_if_leaked(f"the {request.scope} fixture {fixturedef.argname!r}", left)


def _fail_if_leaked(owner: str, leaked: list[leaks.Resource]) -> None:
    if leaked:
        # Omit the traceback, which would show this plugin and not the code that leaked.
        # pytest's summary shows only the first line, so that names a resource.
        pytest.fail(f"{owner} left behind: " + "\n  ".join(map(str, leaked)), pytrace=False)
