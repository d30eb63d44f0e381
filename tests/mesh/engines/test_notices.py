"""What connectors tell their operators through their reports."""

import logging

import msgspec
import pytest

from kvmesh.engines.notices import NO_REMEDY, TOPICS_MAX, Notices
from kvmesh.protocol.engine_report import REFUSAL, REPORT_BYTES_MAX, EngineReport


@pytest.fixture
def notices():
    return Notices(logging.getLogger("engine"))


def test_report_with_many_long_warnings_fits_and_keeps_the_refusal(notices):
    for number in range(50):
        notices.warn(f"{number} " + "é" * 5000, "remedy")
    notices.refuse("it cannot")

    report = notices.add_to(EngineReport())
    assert len(msgspec.json.encode(report)) < REPORT_BYTES_MAX
    assert (report.notices[0].kind, report.notices[0].remedy) == (REFUSAL, NO_REMEDY)


def test_warnings_of_many_adapters_are_bounded_and_leave_the_gravest_notice(notices):
    notices.set_private("the weights were updated", "restart")
    for number in range(10 * TOPICS_MAX):
        notices.warn(f"adapter {number}", "load it again", topic=f"adapter {number}")

    report = notices.add_to(EngineReport())
    assert [notice.reason for notice in report.notices[1:2]] == [f"adapter {9 * TOPICS_MAX + 1}"]
    assert report.notices[0].remedy == "restart"
