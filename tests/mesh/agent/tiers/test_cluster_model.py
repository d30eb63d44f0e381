"""Model-based test of purge, drain, disks, retention, restarts, spills and quotas together.

The model is in `cluster_model`. ``make test-model`` does a long run.
"""

from operator import methodcaller
from typing import NamedTuple
from unittest import mock

import pytest
from hypothesis import Phase, seed, settings
from hypothesis.stateful import run_state_machine_as_test

from kvmesh.agent.disk import terms
from kvmesh.agent.migration.adoption_room import Fit, fitting_chunks
from kvmesh.agent.migration.displacement import Displacement
from kvmesh.agent.migration.receiver import adoption
from kvmesh.agent.migration.receiver.write_through import WriteThrough
from kvmesh.agent.provenance.peer_labels import PeerLabels
from kvmesh.agent.purge.purger import NodePurger
from kvmesh.agent.store.retention import RetentionTable
from kvmesh.agent.store.spill import SpillPlanner
from kvmesh.agent.tiers.held_chunks import HeldChunks
from kvmesh.agent.tiers.peer_reads import PeerReads
from kvmesh.base.errors import CallerError
from kvmesh.keys.label_sets import pack_labels
from kvmesh.node import process
from kvmesh.node.purges import census
from kvmesh.node.purges.replication import LogReplication
from kvmesh.protocol.queries.purge_log import Custody, PurgeLogAnswer
from tests.mesh.agent.tiers.cluster_model import TTL_S, Cluster
from tests.support import lockstep

pytestmark = [pytest.mark.slow, pytest.mark.lockstep, pytest.mark.timeout(1800)]


def pytest_generate_tests(metafunc):
    if "search" in metafunc.fixturenames:  # two searches let two workers share a long run
        metafunc.parametrize("search", range(2 if metafunc.config.getoption("long_form") else 1))


@pytest.mark.long  # hundreds of restarts, purges and drains
def test_cluster_keeps_its_invariants_under_random_operations(pytestconfig, search):
    schedule = pytestconfig.getoption("schedule")

    @seed(2 * schedule + search)
    class Replayed(Cluster):
        def __init__(self):
            lockstep.restart(schedule)  # Hypothesis repeats a failing example, and expects the same failure
            super().__init__()

    how = settings(
        max_examples=150 if pytestconfig.getoption("long_form") else 4,
        stateful_step_count=30,
        phases=[Phase.generate],
        report_multiple_bugs=False,
    )
    run_state_machine_as_test(Replayed, settings=how)


class Fault(NamedTuple):
    finding: str
    """The assertion message with which the model must fail."""
    patch: tuple
    """The arguments of the `setattr` that plants the fault."""
    steps: list
    """The rules that expose the fault."""


def keep_without_prolonging(table, chain, keep, real=RetentionTable.keep):
    before = dict(table.expiring)
    count = real(table, chain, keep)
    table.expiring.update(before)
    return count


def without_quotas(method):
    def call(owner, *args):
        order = getattr(owner, "_store", owner).order
        with mock.patch.object(order, "quotas", None):
            return method(owner, *args)

    return call


def answer_without_tombstones(replication, query):
    replication.log.learn(entry for entry in query.entries if isinstance(entry, Custody))
    return PurgeLogAnswer(replication._discovery.identity.epoch, is_equal=True)


def with_erased(erased, real=NodePurger.open_disk):
    async def open_disk(purger, disk, file):
        file.erased = erased(purger)
        await real(purger, disk, file)

    return open_disk


ALL = ("all", True)
A, B, C = range(3)
SPILLS = methodcaller("add_cache_node", has_disk=False, at=B)
FAULTS = {
    "a spill is a request": Fault(
        "caused a disk write",
        (PeerReads, "purpose_of", lambda *_: "request"),
        [SPILLS, methodcaller("turn_over", at=B)],
    ),
    "a spill ignores quotas": Fault(
        "a flood has displaced",
        (SpillPlanner, "scan", without_quotas(SpillPlanner.scan)),
        [SPILLS, methodcaller("flood_beside_a_protected_tenant")],
    ),
    "a drain ignores quotas": Fault(
        "a drain has lost a tenant",
        (adoption, "fitting_chunks", without_quotas(fitting_chunks)),
        [methodcaller("drain_a_protected_tenant_to_full_peers")],
    ),
    "a drain ignores a volume's room": Fault(
        "beside room",
        (WriteThrough, "prepare", mock.AsyncMock(return_value=Fit(0, [], is_full=True))),
        [methodcaller("stop_hosts_together", is_volume_full=False)],
    ),
    "a drain hides evictions": Fault(
        "the true loss",
        (Displacement, "take", lambda *_: []),
        [methodcaller("stop_hosts_together", is_volume_full=True)],
    ),
    "a drain begins with the coldest chunks": Fault(
        "skipped hotter",
        (HeldChunks, "hottest", lambda *arguments, real=HeldChunks.hottest: real(*arguments)[::-1]),
        [methodcaller("drain_with_too_little_time", timeout_s=5, failing_fetch=0, has_disk=False)],
    ),
    "a fetch carries no labels": Fault(
        "purged chunk",
        (PeerLabels, "reading", lambda *_: lambda _key: None),
        [methodcaller("share", at=A, which=0, label="x", reader=1, moves=True), methodcaller("purge_label", A, "x")],
    ),
    "a record has no labels": Fault(
        "purged chunk",
        (terms, "pack_labels", lambda _: pack_labels(0)),
        [
            methodcaller("put", at=A, which=0, label="x", ttl_s=None),
            methodcaller("restart", at=A, is_killed=True, how="without state"),
            methodcaller("purge_label", A, "x"),
        ],
    ),
    "a node that has left is a doubt": Fault(
        "all disks present",
        (census, "Custody", lambda *fields, **_: Custody(*fields)),
        [methodcaller("drain", at=C), methodcaller("purge_label", A, "x")],
    ),
    "a frozen host does not hear of a purge": Fault(
        "purged chunk",
        (LogReplication, "answer", answer_without_tombstones),
        [methodcaller("purge_beside_a_frozen_host", at=A, which=0, label="x", selection=ALL, is_declared_gone=True)],
    ),
    "a disk does not apply the log": Fault(
        "purged chunk",
        (NodePurger, "open_disk", with_erased(lambda purger: set(purger._log.tombstones))),
        [methodcaller("purge_while_a_slot_is_idle", which=0, label="x", selection=("label", "x"))],
    ),
    "a disk applies the log at each start": Fault(
        "a restart has lost",
        (NodePurger, "open_disk", with_erased(lambda _: set())),
        [methodcaller("purge_while_scaled_to_zero", selection=ALL, later=0, how="without state")],
    ),
    "a disk brings the purges of its cluster along": Fault(
        "purged its peers",
        (process, "tag_of", lambda _: ""),
        [methodcaller("put", at=A, which=0, label="", ttl_s=None), methodcaller("add_a_disk_from_another_cluster")],
    ),
    "a TTL ends a retention": Fault(
        "lost a retained",
        (RetentionTable, "keep", keep_without_prolonging),
        [methodcaller("keep", at=A, which=0, label="", ttl_s=TTL_S), methodcaller("time_passes")],
    ),
}
"""The model does not reliably find faults in a drain's shares and verification."""


def take_steps(steps):
    cluster = Cluster()
    with cluster.stack:
        for step in steps:
            step(cluster)
            cluster.settled()


@pytest.mark.long  # a cluster of its own for each fault
@pytest.mark.parametrize("name", FAULTS)
def test_cluster_model_detects_an_injected_bug(monkeypatch, name):
    fault = FAULTS[name]
    take_steps(fault.steps)

    monkeypatch.setattr(*fault.patch)
    with pytest.raises((AssertionError, CallerError), match=fault.finding):
        take_steps(fault.steps)
