"""Purges among the traffic of both connectors, compared with the truth. ``--long-form`` has 200 seeds."""

import pytest

from kvmesh.engines.purges import PurgeFollower
from kvmesh.engines.sglang import labels
from kvmesh.node.purges.log_file import LogFile
from tests.days.purged_traffic import PurgedTraffic
from tests.days.stamping_engines import HITS_BEFORE_SAVE, StampingSglang, StampingVllm

pytestmark = [pytest.mark.long, pytest.mark.lockstep, pytest.mark.timeout(300)]

POLICIES = list(HITS_BEFORE_SAVE)
EVENTS = 100
EVENTS_SHORT = 35
COVERED = {
    StampingSglang,
    StampingVllm,
    "open requests",
    "missed purges",
    "saved after a purge",
    "complete",
    "incomplete",
}
"""What the first history must have counted."""


def pytest_generate_tests(metafunc):
    if "history" in metafunc.fixturenames:
        metafunc.parametrize("history", range(200 if metafunc.config.getoption("long_form") else len(POLICIES)))


@pytest.fixture(autouse=True)
def short_memory(monkeypatch):
    """SGLang's connector remembers only as many pages as it must."""
    monkeypatch.setattr(labels, "GENERATION_PAGES_MIN", 0)


def play(fleet, history, events):
    traffic = PurgedTraffic(fleet, POLICIES[history % len(POLICIES)], history)
    try:
        traffic.run(events)
    finally:
        print(*traffic.log, traffic.counts, sep="\n")
    return traffic.counts


def test_purges_hold_and_delete_nothing_else(fleet, history):
    counts = play(fleet, history, EVENTS if history < len(POLICIES) else EVENTS_SHORT)

    if history == 0:
        assert (+counts).keys() == COVERED


def test_model_finds_engines_that_ignore_purges(fleet, monkeypatch):
    for name in ("unfenced", "undropped"):
        monkeypatch.setattr(PurgeFollower, name, property(lambda _: (), lambda *_: None), raising=False)

    with pytest.raises(AssertionError, match=r"serves a purged page|has kept purged pages"):
        play(fleet, 0, EVENTS)


def test_model_finds_labels_that_wait_only_in_the_agent(fleet, monkeypatch):
    monkeypatch.setattr(labels.PageLabels, "indexes_by_label", lambda *_: {})

    with pytest.raises(AssertionError, match="serves a purged page"):
        play(fleet, POLICIES.index("write_back"), EVENTS)


def test_model_finds_disks_that_apply_a_purge_again(fleet, monkeypatch):
    monkeypatch.setattr(LogFile, "note_erased", lambda *_: None)

    with pytest.raises(AssertionError, match="lacks pages that no purge covers"):
        play(fleet, 2, EVENTS)
