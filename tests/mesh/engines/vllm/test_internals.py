"""An engine stays in its loop after SIGTERM. tests/vllm/test_fleet.py stops a real one."""

from types import SimpleNamespace

import pytest

from kvmesh.engines.vllm import internals
from kvmesh.engines.vllm.scheduler.reports import ENGINE_TELL_S
from kvmesh.routing.loads import LOAD_FRESH_S


@pytest.mark.parametrize(("timeout_s", "linger_s"), [(0, 0), (4, 2), (300, 5)])
def test_an_engine_lingers_within_its_shutdown_timeout(monkeypatch, timeout_s, linger_s):
    clock = SimpleNamespace(now=0, monotonic=lambda: clock.now)
    monkeypatch.setattr(internals, "time", clock)
    lingers = internals.linger_watch(SimpleNamespace(shutdown_timeout=timeout_s), lambda: clock.now >= 10)
    for clock.now in range(20):
        assert lingers() == (10 <= clock.now < 10 + linger_s)


def test_routers_hear_of_a_shutdown_while_the_engine_lingers():
    assert internals.LINGER_S > ENGINE_TELL_S + 2 * LOAD_FRESH_S
