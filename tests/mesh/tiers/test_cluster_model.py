"""Model-based test of purge, drain, disks, retention, restarts, spills and quotas together.

The model is in `cluster_model`. ``make test-model`` does a long run.
"""

import os
import sys
from operator import methodcaller
from typing import NamedTuple
from unittest import mock

import pytest
from hypothesis import Phase, seed, settings
from hypothesis.errors import Flaky, HypothesisException
from hypothesis.stateful import RuleBasedStateMachine, rule, run_state_machine_as_test

from kvmesh.disk import terms
from kvmesh.migration.adoption_room import Fit, fitting_chunks
from kvmesh.migration.displacement import Displacement
from kvmesh.migration.receiver import adoption
from kvmesh.migration.receiver.write_through import WriteThrough
from kvmesh.protocol.queries import KnownAgent
from kvmesh.provenance.peer_labels import PeerLabels
from kvmesh.store.label_table import pack_labels
from kvmesh.store.retention import RetentionTable
from kvmesh.store.spill import SpillPlanner
from kvmesh.tiers.peer_reads import PeerReads
from kvmesh.transport.errors import CallerError
from tests.mesh.tiers.cluster_model import TTL_S, Cluster

EXAMPLES = int(os.environ.get("KVMESH_MODEL_EXAMPLES", "0"))
SEARCHES = 2 if EXAMPLES else 1
"""The number of searches, each of `EXAMPLES` examples. Two let two workers share a long run."""
pytestmark = [pytest.mark.slow, pytest.mark.timeout(360 + 10 * EXAMPLES)]


def run(machine=Cluster, search=0):
    """Run the model, and raise its first failure.

    Threads make the replay of a failure differ, and Hypothesis would then report only that difference.
    """
    ends = []

    class Recorded(machine):
        def teardown(self):
            try:
                super().teardown()
            finally:
                ends.append(sys.exception())

    how = settings(
        max_examples=EXAMPLES or 12, stateful_step_count=30, phases=[Phase.generate], report_multiple_bugs=False
    )
    try:
        run_state_machine_as_test(seed(search)(Recorded) if search else Recorded, settings=how)
    except Flaky as flaky:
        failures = (end for end in ends if isinstance(end, Exception) and not isinstance(end, HypothesisException))
        raise next(failures, flaky) from None


@pytest.mark.parametrize("replay_fails_at", [1, 3, 5, None])
def test_original_failure_is_reported_even_if_its_replay_is_flaky(replay_fails_at):
    class Racy(RuleBasedStateMachine):
        steps, fails_at = 0, 3

        @rule()
        def step(self):
            self.steps += 1
            if self.steps == Racy.fails_at:
                Racy.fails_at = replay_fails_at
                raise AssertionError(f"step {self.steps}")

    with pytest.raises(AssertionError, match="step 3"):
        run(Racy)


@pytest.mark.long  # hundreds of restarts, purges and drains
@pytest.mark.parametrize("search", range(SEARCHES))
def test_cluster_keeps_its_invariants_under_random_operations(search):
    run(search=search)


class Fault(NamedTuple):
    finding: str
    """The assertion message with which the model must fail."""
    patch: tuple
    """The arguments of the `setattr` that plants the fault."""
    steps: list
    """The rules that expose the fault."""


def with_disks(name, epoch, *_):
    return KnownAgent(name, epoch, has_disks=True)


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
    "a node without disks is a doubt": Fault(
        "all disks present",
        (KnownAgent, "of_member", with_disks),
        [methodcaller("drain", at=C), methodcaller("purge_label", A, "x")],
    ),
    "a TTL ends a retention": Fault(
        "lost a retained",
        (RetentionTable, "keep", keep_without_prolonging),
        [methodcaller("keep", at=A, which=0, label="", ttl_s=TTL_S), methodcaller("time_passes")],
    ),
}
"""The model does not reliably find faults in the roster of absent nodes, or in a drain's shares and verification."""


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
