"""The `Suspicion` timer, with the test cases of memberlist's suspicion_test.go and precomputed expected timeouts."""

from __future__ import annotations

import pytest

from kvmesh.discovery.gossip.swim.suspicion import Suspicion


@pytest.mark.parametrize(
    ("accusers", "news", "confirmations", "lasts_s"),
    [
        # A minimum of 0.5 s, a maximum of 2 s, and three confirmations expected: 2 - log(n + 1) / log(4) * 1.5
        ([], [], 0, 2.0),
        (["me", "foo"], [False, True], 1, 1.25),
        (["me", "foo", "foo", "foo"], [False, True, False, False], 1, 1.25),
        (["me", "foo", "bar"], [False, True, True], 2, 0.811),
        (["me", "foo", "bar", "baz"], [False, True, True, True], 3, 0.5),
        (["me", "foo", "bar", "baz", "zoo"], [False, True, True, True, False], 3, 0.5),
    ],
)
def test_each_distinct_confirmation_shortens_suspicion_timeout(
    accusers: list[str], news: list[bool], confirmations: int, lasts_s: float
):
    suspicion = Suspicion("me", wanted=3, min_s=0.5, max_s=2.0, now=100.0)
    assert [suspicion.confirm(accuser) for accuser in accusers] == news
    assert suspicion.confirmations == confirmations
    assert suspicion.deadline == pytest.approx(100.0 + lasts_s, abs=0.001)


def test_suspicion_expecting_no_confirmations_uses_minimum_timeout():
    suspicion = Suspicion("me", wanted=0, min_s=0.5, max_s=2.0, now=100.0)
    assert not suspicion.confirm("foo")
    assert suspicion.deadline == 100.5


def test_confirmation_can_move_deadline_into_the_past():
    suspicion = Suspicion("me", wanted=1, min_s=0.5, max_s=2.0, now=100.0)
    assert suspicion.confirm("foo")  # the confirmation may arrive after the new deadline, for example at 101.9
    assert suspicion.deadline == 100.5


def test_suspicion_restart_resets_timeout_and_keeps_confirmations():
    suspicion = Suspicion("me", wanted=3, min_s=0.5, max_s=2.0, now=100.0)
    suspicion.confirm("foo")
    suspicion.restart(200.0)
    assert suspicion.deadline == pytest.approx(201.25)
    assert suspicion.half_time == 200.25
    assert not suspicion.confirm("foo")
    assert suspicion.confirm("bar")
    assert suspicion.deadline == pytest.approx(200.811, abs=0.001)


def test_suspicion_bounds_remembered_accusers():
    suspicion = Suspicion("me", wanted=3, min_s=0.5, max_s=2.0, now=100.0)
    for number in range(1000):
        suspicion.confirm(f"accuser {number}")
    assert len(suspicion._accusers) == 4
