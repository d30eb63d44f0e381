"""``kvmesh purge --gone-ephemeral``, and a roster with thousands of departed hosts."""

import shutil
import time

import pytest

from kvmesh import limits_reached
from kvmesh.protocol.queries import KnownAgent
from kvmesh.provenance.ephemeral_hosts import EphemeralSighting
from kvmesh.provenance.known_agents import AGENTS_MAX
from kvmesh.purge.roster import SavedRoster
from tests.days.chunks import DAY_S, HOUR_S, add_hosts, count_held, new_keys, problems, purge, put
from tests.mesh.cli.fakes import Cli
from tests.support import lockstep

pytestmark = [pytest.mark.long, pytest.mark.lockstep, pytest.mark.timeout(300)]


def test_flag_covers_hosts_that_left_an_hour_ago_or_vanished_a_day_ago_and_no_others(fleet):
    add_hosts(fleet, "cache", "persistent")
    add_hosts(fleet, "left", "vanished", "rolled", has_ephemeral_disks=True)
    keys = put(fleet, "rolled", new_keys(4))
    fleet.pass_time(10)

    def unconfirmed(**flags):
        return problems(purge(fleet, "cache", all=True, **flags)).keys()

    fleet.remove("persistent")
    fleet.leave("left")
    fleet.run(fleet.lan.stop("vanished"))
    fleet.remove("vanished")
    time.sleep(60)
    fleet.pass_time(HOUR_S - 300)
    assert purge(fleet, "cache", tenant="t", gone_ephemeral=True)["departed"] == []

    fleet.pass_time(600)
    fleet.leave("rolled")
    assert unconfirmed() == {"persistent", "left", "vanished", "rolled"}
    assert unconfirmed(gone_ephemeral=True, dry_run=True) == {"persistent", "vanished", "rolled"}
    assert "left" in unconfirmed()
    assert unconfirmed(gone_ephemeral=True) == unconfirmed() == {"persistent", "vanished", "rolled"}

    add_hosts(fleet, "rolled", has_ephemeral_disks=True)
    assert count_held(fleet, "rolled", keys) == 4, "stored data opens"

    fleet.remove("cache")
    fleet.add_agent("cache", 1 << 20, 4 << 20)
    lockstep.WALL_AHEAD_S -= 2 * HOUR_S
    fleet.pass_time(DAY_S - HOUR_S)
    assert unconfirmed(gone_ephemeral=True) == {"persistent", "vanished"}
    assert count_held(fleet, "rolled", keys) == 0

    fleet.pass_time(90 * DAY_S)
    assert unconfirmed(gone_ephemeral=True) == {"persistent"}


def test_host_that_returns_with_persistent_disks_or_after_the_flag_counts_again(fleet):
    add_hosts(fleet, "cache")
    add_hosts(fleet, "changed", "back", has_ephemeral_disks=True)
    fleet.leave("changed")
    fleet.leave("back")
    add_hosts(fleet, "changed")
    fleet.leave("changed")
    fleet.pass_time(2 * DAY_S)

    result = purge(fleet, "cache", all=True, gone_ephemeral=True)
    assert (result["departed"], problems(result).keys()) == (["back"], {"changed"})

    add_hosts(fleet, "back", has_ephemeral_disks=True)
    fleet.leave("back")
    assert problems(purge(fleet, "cache", all=True, gone_ephemeral=True)).keys() == {"changed", "back"}


def replace_pod(fleet, name, *, is_crash):
    """Start an agent again with only its disk."""
    disk = fleet.directory / f"{name}.disk"
    crashed = shutil.copytree(disk, fleet.directory / "crashed")
    fleet.remove(name)

    shutil.rmtree(fleet.directory / f"{name}.state")
    shutil.rmtree(disk if is_crash else crashed)
    if is_crash:
        crashed.rename(disk)
    add_hosts(fleet, name)


@pytest.mark.parametrize("is_crash", [False, True])
def test_flag_keeps_its_times_while_the_last_pod_is_replaced_again_and_again(fleet, is_crash):
    add_hosts(fleet, "cache")
    add_hosts(fleet, "left", "vanished", has_ephemeral_disks=True)
    fleet.pass_time(2 * DAY_S)
    fleet.leave("left")
    time.sleep(10)

    def departed():
        return purge(fleet, "cache", all=True, gone_ephemeral=True, dry_run=True)["departed"]

    fleet.run(fleet.lan.stop("vanished"))
    fleet.remove("vanished")
    replace_pod(fleet, "cache", is_crash=is_crash)
    assert departed() == []

    for expected in (["left"], ["left"], ["left", "vanished"]):
        fleet.pass_time(9 * HOUR_S)
        replace_pod(fleet, "cache", is_crash=is_crash)
        assert departed() == expected

    assert purge(fleet, "cache", all=True, gone_ephemeral=True)["complete"]


@pytest.mark.parametrize("count", [2880, 2 * AGENTS_MAX])
def test_one_flag_covers_thousands_of_hosts_that_only_a_peer_has_seen(fleet, capsys, monkeypatch, count):
    add_hosts(fleet, "old")
    agents = [KnownAgent(f"ip-10-0-{number}.ec2.internal", number + 1, has_disks=True) for number in range(count)]
    sightings = [EphemeralSighting(agent.name, agent.epoch, True, time.time() - DAY_S) for agent in agents]
    fleet.do(lambda: fleet.entered["old"].network.roster.restore(SavedRoster(agents, ephemeral=sightings)))
    assert bool(limits_reached.counts["roster"]) == (count > AGENTS_MAX)

    add_hosts(fleet, "new")
    fleet.remove("old")
    fleet.remove("new")
    add_hosts(fleet, "new")
    fleet.pass_time(120)

    cli = Cli(capsys, monkeypatch)
    command = ("purge", "--all", "--yes", "--agent", fleet.directory / "new.sock")
    ran = cli(*command, "--gone", "old")
    assert (ran.code, "--gone-ephemeral" in ran.err, f"{count:,} departed hosts" in ran.err) == (2, True, True)
    assert len((ran.out + ran.err).splitlines()) < 20

    ran = cli(*command, "--gone-ephemeral")
    assert (ran.code, ran.out.count(".ec2.internal")) == (0, count)

    fleet.pass_time(10)
    assert len(fleet.entered["new"].held.provenance.known_agents.by_name) <= AGENTS_MAX + 1
    assert cli(*command).code == 0
