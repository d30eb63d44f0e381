"""RDMA over Soft-RoCE, the systemd unit, disk faults, NFS, SMB and NUMA. The checks are in guest/. Those of NUMA
share a machine of their own. The others share one boot, and the power cut needs a second."""

import itertools
import os
from pathlib import Path

import pytest

from tests.vm.machine import FOUR_NODES, ONE_NODE, Machine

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
    "nfs.new_agents_take_over_the_slots_of_killed_ones",
    "nfs.partition_that_outlasts_a_lock_leaves_the_slot_to_the_later_agent",
    "nfs.server_refuses_a_write_that_was_past_the_check_of_holder",
    "nfs.agent_takes_an_expired_lock_again_if_nobody_else_has",
    "smb.new_agents_take_over_the_slots_of_killed_ones",
    "numa.idle_host_spreads_the_arena",
    "numa.full_page_cache_leaves_the_gpu_alone",
    "numa.puts_before_the_preallocation_leave_the_gpu_alone",
    "numa.container_spreads_the_arena_and_warns",
    "numa.container_with_the_advised_cpuset_leaves_the_gpu_alone",
    "numa.container_on_one_socket_warns",
    "numa.rdma_registration_keeps_the_arena_spread",
    "numa.numactl_and_cpuset_are_kept",
    "numa.huge_pages_are_spread_over_the_sockets",
    "numa.huge_pages_on_the_gpu_are_reported",
    "numa.arena_larger_than_the_sockets_starts_and_warns",  # last: it leaves the memory too fragmented for huge pages
]


def hardware_of(check):
    return FOUR_NODES if check.startswith("numa.") else ONE_NODE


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
    results = {}
    for hardware, checks in itertools.groupby(selected, hardware_of):
        machine = Machine(Path(os.environ["KVMESH_VM"]), tmp_path_factory.mktemp("vm"), hardware)
        try:
            results |= {check: run_check(machine, check) for check in checks}
        finally:
            machine.cut_power()
    return results


@pytest.mark.parametrize("check", CHECKS)
def test_guest(failures, check):
    if failures[check]:
        pytest.fail(failures[check], pytrace=False)
