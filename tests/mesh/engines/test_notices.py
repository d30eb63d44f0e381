"""What connectors tell their operators through their reports."""

import logging

import msgspec
import pytest

from kvmesh.engines.notices import NO_REMEDY, Notices
from kvmesh.engines.vllm.weight_updates import WeightUpdates
from kvmesh.protocol.engine_report import REFUSAL, REPORT_BYTES_MAX, EngineReport


@pytest.fixture
def notices():
    return Notices(logging.getLogger("engine"))


def remedies(notices):
    return [notice.remedy for notice in notices.add_to(EngineReport()).notices]


def test_report_with_many_long_warnings_fits_and_keeps_the_refusal(notices):
    for number in range(50):
        notices.warn(f"{number} " + "é" * 5000, "remedy")
    notices.refuse("it cannot")

    report = notices.add_to(EngineReport())
    assert len(msgspec.json.encode(report)) < REPORT_BYTES_MAX
    assert (report.notices[0].kind, report.notices[0].remedy) == (REFUSAL, NO_REMEDY)


def test_resets_are_logged_once_and_name_fixed_weights(notices, caplog):
    weights = WeightUpdates("", lambda: True, lambda: None, notices)
    for _ in range(3):
        weights.cache_reset()
        weights.forward_pass()

    assert "fixed_weights" in remedies(notices)[0]
    assert caplog.text.count("fixed_weights") == 1


def test_training_run_has_a_notice_only_while_it_does_not_share(notices):
    weights = WeightUpdates("run", lambda: True, lambda: None, notices)
    seen = []
    for version in ("1", "1", "2"):
        weights.cache_reset()
        weights.version_set(version)
        weights.forward_pass()
        seen.append(remedies(notices))

    assert seen == [[], ["set a new weight_version"], []]


def test_training_run_shares_no_version_that_it_cannot_remember(notices, monkeypatch):
    monkeypatch.setattr("kvmesh.engines.vllm.weight_updates.VERSIONS_MAX", 4)
    weights = WeightUpdates("run", lambda: True, lambda: None, notices)
    is_shared = []
    for version in "123":
        weights.version_set(version)
        is_shared.append(weights.name.startswith("run"))

    assert (is_shared, remedies(notices)) == ([True, True, False], ["restart the engine"])
