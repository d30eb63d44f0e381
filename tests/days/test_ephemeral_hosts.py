"""``kvmesh purge --gone-ephemeral``, and a log with thousands of departed hosts."""

import time

import pytest

from kvmesh.node.purges.log import GONE_KEPT_MAX
from kvmesh.protocol.queries.purge_log import Custody
from tests.days.chunks import DAY_S, add_hosts, count_held, new_keys, problems, purge, put
from tests.mesh.cli.fakes import Cli

pytestmark = [pytest.mark.long, pytest.mark.lockstep, pytest.mark.timeout(300)]


def test_flag_covers_the_absent_hosts_with_ephemeral_disks_and_one_that_returns_all_the_same_is_purged(fleet):
    add_hosts(fleet, "cache", "persistent")
    add_hosts(fleet, "vanished", "rolled", has_ephemeral_disks=True)
    keys = put(fleet, "rolled", new_keys(4))
    fleet.pass_time(10)

    def unconfirmed(**flags):
        return problems(purge(fleet, "cache", all=True, **flags)).keys()

    fleet.remove("persistent")
    fleet.remove("rolled")
    fleet.run(fleet.lan.stop("vanished"))
    fleet.remove("vanished")
    time.sleep(60)

    assert unconfirmed(gone_ephemeral=True, dry_run=True) == {"persistent"}
    assert unconfirmed(dry_run=True) == {"persistent", "vanished", "rolled"}
    assert unconfirmed(gone_ephemeral=True) == unconfirmed() == {"persistent"}

    add_hosts(fleet, "rolled", has_ephemeral_disks=True)
    assert count_held(fleet, "rolled", keys) == 0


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
    assert problems(purge(fleet, "cache", all=True)).keys() == {"changed", "back"}


@pytest.mark.parametrize("count", [2880, 2 * GONE_KEPT_MAX])
def test_one_flag_covers_thousands_of_hosts_that_only_a_peer_has_seen(fleet, capsys, monkeypatch, count):
    add_hosts(fleet, "old")
    names = (f"ip-10-0-{number}.ec2.internal" for number in range(count))
    disks = [Custody(f"disk {name}", name, turn, is_ephemeral=True) for turn, name in enumerate(names)]
    fleet.do(lambda: fleet.nodes["old"].purges.publish(disks))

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
    assert len(fleet.nodes["new"].purges.log.custodies) <= GONE_KEPT_MAX + 1
    assert cli(*command).code == 0
