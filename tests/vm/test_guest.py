"""RDMA over Soft-RoCE, the systemd unit, and disk faults. The checks are in guest/. All share one boot, and the power
cut needs a second."""

import os
from pathlib import Path

import pytest

from tests.vm.machine import Machine

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(0)]  # `Machine` bounds each call

AFTER_POWER_CUT = "disks.power_cut_keeps_chunks_and_purges"
CHECKS = [
    "rdma.chunks_arrive_over_verbs",
    "rdma.slow_link_is_kept",
    "rdma.failed_link_falls_back_to_tcp",
    "rdma.low_memlock_is_reported",
    "rdma.missing_driver_is_reported",
    "rdma.late_port_is_used",
    "rdma.killed_holder_leaves_no_reservation",
    "unit.drain_uses_rdma_to_its_end",
    "disks.purge_succeeds_when_the_drive_is_back",
    AFTER_POWER_CUT,
]


def run_check(machine, check):
    if check == AFTER_POWER_CUT:
        if failure := machine.call("disks.write_to_a_full_disk"):
            return failure
        machine.cut_power()
    return machine.call(check)


@pytest.fixture(scope="module")
def failures(request, tmp_path_factory):
    """Run the selected checks. A fixture runs them because a guest booted by a test would count as that test's leak."""
    selected = [item.callspec.params["check"] for item in request.session.items if item.path == request.path]
    machine = Machine(Path(os.environ["KVMESH_VM"]), tmp_path_factory.mktemp("vm"))
    try:
        return {check: run_check(machine, check) for check in selected}
    finally:
        machine.cut_power()


@pytest.mark.parametrize("check", CHECKS)
def test_guest(failures, check):
    if failures[check]:
        pytest.fail(failures[check], pytrace=False)
