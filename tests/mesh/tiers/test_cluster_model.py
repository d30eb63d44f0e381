"""Purge, drain, disks, retention, restarts, spills and quotas together: see `cluster_model`. ``make test-model`` runs
it for long."""

import os
import sys
from unittest import mock

import pytest
from hypothesis import Phase, settings
from hypothesis.errors import Flaky, HypothesisException
from hypothesis.stateful import RuleBasedStateMachine, rule, run_state_machine_as_test

from kvmesh.disk import terms
from kvmesh.node import adoption
from kvmesh.node.adoption_room import fitting_chunks
from kvmesh.protocol.queries import KnownAgent
from kvmesh.provenance.peer_labels import PeerLabels
from kvmesh.store.label_table import pack_labels
from kvmesh.store.retention import RetentionTable
from kvmesh.store.spill import SpillPlanner
from kvmesh.tiers.peer_reads import PeerReads
from kvmesh.transport.errors import CallerError
from tests.mesh.tiers.cluster_model import Cluster

EXAMPLES = int(os.environ.get("KVMESH_MODEL_EXAMPLES", "0"))
pytestmark = [pytest.mark.slow, pytest.mark.timeout(360 + 10 * EXAMPLES)]


def run(machine=Cluster):
    """Raise the first failure. Threads make its replay differ, and Hypothesis would then report only the difference."""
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
        run_state_machine_as_test(Recorded, settings=how)
    except Flaky as flaky:
        failures = (end for end in ends if isinstance(end, Exception) and not isinstance(end, HypothesisException))
        raise next(failures, flaky) from None


@pytest.mark.parametrize("replay_fails_at", [1, 3, 5, None])
def test_a_failure_is_reported_however_its_replay_ends(replay_fails_at):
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
def test_the_cluster_keeps_its_promises():
    run()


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


FAULTS = {
    "a spill is a request": ("caused a disk write", PeerReads, "purpose_of", lambda *_: "request"),
    "a spill ignores quotas": ("a flood has displaced", SpillPlanner, "scan", without_quotas(SpillPlanner.scan)),
    "a drain ignores quotas": ("a drain has lost", adoption, "fitting_chunks", without_quotas(fitting_chunks)),
    "a fetch carries no labels": ("purged chunk", PeerLabels, "reading", lambda *_: lambda _key: None),
    "a record has no labels": ("purged chunk", terms, "pack_labels", lambda _: pack_labels(0)),
    "a node without disks is a doubt": ("all disks present", KnownAgent, "of_member", with_disks),
    "a TTL ends a retention": ("lost a retained", RetentionTable, "keep", keep_without_prolonging),
}
"""What the model says, and the patch. It does not reliably find faults in the roster of absent nodes, or in a drain's
shares and verification."""


@pytest.mark.skipif(not EXAMPLES, reason="it takes minutes: make test-model")
@pytest.mark.parametrize("fault", FAULTS)
def test_the_model_finds_a_fault_whose_fix_is_taken_out(monkeypatch, fault):
    finding, *patch = FAULTS[fault]
    monkeypatch.setattr(*patch)
    with pytest.raises((AssertionError, CallerError), match=finding):
        run()
