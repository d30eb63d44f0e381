"""The names of labelled prompts in a disk's provenance file."""

import pytest

from tests.days.chunks import add_hosts, new_keys, put

pytestmark = [pytest.mark.long, pytest.mark.lockstep, pytest.mark.timeout(300)]


def test_display_names_are_appended_and_survive_a_restart(fleet):
    add_hosts(fleet, "a")
    put(fleet, "a", new_keys(4), label="first")
    fleet.pass_time(600)
    file = fleet.directory / "a.disk/kvmesh/provenance"

    with file.open("rb") as original:  # a rewrite replaces the file
        for number in range(5):
            put(fleet, "a", new_keys(4), label=f"document {number}")
            fleet.pass_time(120)
        assert original.read().count(b'"type":"name"') == 6

    fleet.remove("a")
    add_hosts(fleet, "a")
    assert len(fleet.entered["a"].held.provenance.shown) == 24
