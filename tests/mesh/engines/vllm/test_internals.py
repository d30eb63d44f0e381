"""After SIGTERM, an engine keeps its busy loop running until routers have had time to notice the shutdown.

tests/vllm/test_fleet.py tests this with a real engine."""

from types import SimpleNamespace

import pytest

from kvmesh.engines.vllm import internals
from kvmesh.engines.vllm.scheduler.reports import ENGINE_TELL_S
from kvmesh.node.scoring.loads import LOAD_FRESH_S


@pytest.mark.parametrize(("timeout_s", "linger_s"), [(0, 0), (4, 2), (300, 5)])
def test_engine_exit_delay_after_sigterm_is_bounded_by_shutdown_timeout(monkeypatch, timeout_s, linger_s):
    clock = SimpleNamespace(now=0, monotonic=lambda: clock.now)
    monkeypatch.setattr(internals, "time", clock)
    lingers = internals.linger_watch(SimpleNamespace(shutdown_timeout=timeout_s), lambda: clock.now >= 10)
    for clock.now in range(20):
        assert lingers() == (10 <= clock.now < 10 + linger_s)


def test_engine_exit_delay_exceeds_time_for_routers_to_learn_of_shutdown():
    assert internals.LINGER_S > ENGINE_TELL_S + 2 * LOAD_FRESH_S
