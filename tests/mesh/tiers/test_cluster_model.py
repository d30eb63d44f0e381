"""Purge, drain, disks, retention and restarts together: see `cluster_model`. ``make test-model`` runs it for long."""

import os

import pytest
from hypothesis import Phase, settings
from hypothesis.stateful import run_state_machine_as_test

from kvmesh.disk import terms
from kvmesh.node.adoption import Adopter
from kvmesh.node.drain import Drain
from kvmesh.protocol.queries import KnownAgent
from kvmesh.store.label_table import pack_labels
from kvmesh.store.retention import RetentionTable
from kvmesh.tiers.peer_labels import PeerLabels
from kvmesh.tiers.roster import Roster
from tests.mesh.tiers.cluster_model import Cluster

EXAMPLES = int(os.environ.get("KVMESH_MODEL_EXAMPLES", "0"))
pytestmark = [pytest.mark.slow, pytest.mark.timeout(120 + 10 * EXAMPLES)]


def run():
    # Threads make a run differ from its replay, so a failure is shown as it was found.
    how = settings(max_examples=EXAMPLES or 15, stateful_step_count=30, phases=[Phase.generate])
    run_state_machine_as_test(Cluster, settings=how)


def test_the_cluster_keeps_its_promises():
    run()


async def nothing(*_):
    pass


def keep_without_prolonging(table, chain, keep, real=RetentionTable.keep):
    before = dict(table.expiring)
    count = real(table, chain, keep)
    table.expiring.update(before)
    return count


FAULTS = {
    "a fetch carries no labels": [(PeerLabels, "reading", lambda *_: lambda _key: None)],
    "a record has no labels": [(terms, "pack_labels", lambda _: pack_labels(0))],
    "absent nodes are forgotten": [(Roster, "_note_members", lambda _: [])],
    "a node without disks is missed": [
        (KnownAgent, "of_member", lambda name, epoch, *_: KnownAgent(name, epoch, True))
    ],
    "a TTL ends a retention": [(RetentionTable, "keep", keep_without_prolonging)],
    "a drain overruns the share": [(Adopter, "_within_shares", lambda _, chunks, __: chunks)],
    "a drain reports what was once accepted": [(Drain, "_verify", nothing)],
}


@pytest.mark.skipif(not EXAMPLES, reason="it takes minutes: make test-model")
@pytest.mark.parametrize("fault", FAULTS)
def test_the_model_finds_a_fault_whose_fix_is_taken_out(monkeypatch, fault):
    for patch in FAULTS[fault]:
        monkeypatch.setattr(*patch)
    with pytest.raises((AssertionError, ExceptionGroup)) as raised:
        run()
    assert "within" not in str(raised.value), "it has only timed out"
