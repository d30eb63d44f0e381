"""Purges among the traffic of both connectors, compared with the truth. ``--long-form`` has more seeds."""

import pytest

from kvmesh.engines.sglang import labels
from tests.days.purged_traffic import HOSTS, PurgedTraffic
from tests.days.stamping_engines import HITS_BEFORE_SAVE

pytestmark = [pytest.mark.long, pytest.mark.lockstep, pytest.mark.timeout(300)]

EVENTS = 200


def pytest_generate_tests(metafunc):
    if "history" in metafunc.fixturenames:
        metafunc.parametrize("history", range(8 if metafunc.config.getoption("long_form") else 1))


@pytest.fixture(autouse=True)
def short_memory(monkeypatch):
    """SGLang's connector remembers only as many pages as it must."""
    monkeypatch.setattr(labels, "GENERATION_PAGES_MIN", 0)


@pytest.mark.parametrize("policy", HITS_BEFORE_SAVE)
def test_purge_succeeds_and_leaves_no_page_that_was_saved_for_a_matching_request(fleet, policy, history):
    traffic = PurgedTraffic(fleet, policy, f"{policy} {history}")
    try:
        traffic.run(EVENTS)
    finally:
        print(*traffic.log, traffic.counts, sep="\n")

    assert traffic.counts.keys() == set(HOSTS.values()), "the purges had pages of both connectors to delete"


def test_labels_that_wait_only_in_the_agent_are_a_false_success(fleet, monkeypatch):
    monkeypatch.setattr(labels.PageLabels, "indexes_by_label", lambda *_: {})

    with pytest.raises(AssertionError, match="succeeded falsely"):
        PurgedTraffic(fleet, "write_back", "write_back 0").run(EVENTS)
