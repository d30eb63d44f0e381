"""Log messages about other nodes."""

from __future__ import annotations

import pytest

from kvmesh.discovery.membership import Member, MemberJoined, MemberState
from kvmesh.discovery.reports import log_event
from kvmesh.transport.limits import MESH_PROTOCOL_VERSION as OURS


@pytest.mark.parametrize(("theirs", "older"), [(OURS, None), (OURS + 1, OURS), (OURS - 1, OURS - 1)])
def test_protocol_mismatch_warning_names_the_version_to_upgrade(
    theirs: int, older: int | None, caplog: pytest.LogCaptureFixture
) -> None:
    log_event(MemberJoined(Member("b", "agent", MemberState.ALIVE, "10.0.0.2:7950", 1, theirs, 0.0, None, None, {})))
    said = [record.message for record in caplog.records if record.levelname == "WARNING"]
    assert [message.rpartition(" ")[2] for message in said] == ([] if older is None else [str(older)])
