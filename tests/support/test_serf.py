"""The test harness that runs HashiCorp Serf agents, tested without any kvmesh node."""

from __future__ import annotations

import base64
import os
from pathlib import Path

import pytest

from tests.support.serf import LAN, LOCAL, SerfAgent, installed, records_in
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.skipif(not installed(), reason="serf is not installed"),
    pytest.mark.slow,  # waits for Serf's real timers
]


def test_two_serf_agents_join_and_one_leaves_without_warnings(tmp_path: Path) -> None:
    key = base64.b64encode(os.urandom(32)).decode()
    with SerfAgent("a", tmp_path, key=key, tags={"role": "test"}) as a:
        with SerfAgent("b", tmp_path, key=key, join=[a.address]) as b:
            wait_until(lambda: a.states() == b.states() == {"a": "alive", "b": "alive"}, 10, "both see both")
            assert b.members()["a"]["addr"] == a.address
            assert b.members()["a"]["tags"] == {"role": "test"}
            b.leave()
            assert not b.alive
            assert b.complaints() == []
        wait_until(lambda: a.states()["b"] == "left", 10, "a knows that b left")
        assert a.complaints() == []


@pytest.mark.long
def test_killed_serf_agent_is_marked_failed_in_time_and_log_errors_are_exposed(tmp_path: Path) -> None:
    with (
        SerfAgent("a", tmp_path, profile=LOCAL) as a,
        SerfAgent("b", tmp_path, profile=LOCAL) as b,
        SerfAgent("c", tmp_path, key=KEY) as c,
    ):
        b.join(a.address)
        with pytest.raises(AssertionError, match="serf join said"):
            c.join(a.address)
        assert any("is encrypted" in line for line in a.complaints())
        assert c.complaints(r"\[ERR\] memberlist: ", r"\[WARN\] agent: ") == []
        b.kill()
        wait_until(lambda: a.states()["b"] == "failed", LOCAL.failed_within_s(2) + 1, "a says that b failed")


def test_serf_agent_that_cannot_start_fails_with_its_log(tmp_path: Path) -> None:
    with pytest.raises(AssertionError, match="serf a ended with 1; its log:"), SerfAgent("a", tmp_path, key="short"):
        pass


def test_log_records_that_share_a_line_are_separated() -> None:
    expected = "2026/01/02 03:04:05 [WARN] serf: Received message of unknown type: 75"
    error = "2026/01/02 03:04:05 [ERR] memberlist: Decrypt packet failed"
    log = f"==> Starting\n    {error}    {expected}\n\n    {expected}\n"

    assert records_in(log) == ["==> Starting", error, expected, expected]


def test_failure_detection_bound_follows_the_serf_profile() -> None:
    assert LOCAL.failed_within_s(2) == 3 + 3
    assert LAN.failed_within_s(3) == 5 + 4
    assert LAN.failed_within_s(100) == 199 + 4 * 2 * 6


KEY = base64.b64encode(bytes(32)).decode()
