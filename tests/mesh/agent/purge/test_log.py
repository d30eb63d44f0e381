"""The purge log's copies agree, stay bounded, and match chunks at a cost that does not grow with the log."""

import random
from pathlib import Path
from types import SimpleNamespace

import pytest

from kvmesh.agent.purge.matching import Matcher
from kvmesh.keys.label_sets import label_set
from kvmesh.node.purges import log as log_module
from kvmesh.node.purges.log import PurgeLog, tombstone_of
from kvmesh.node.purges.log_file import is_lasting
from kvmesh.protocol.queries import purge_log
from kvmesh.protocol.queries.purge_log import Custody, Tombstone, new_id


def entries_of(log):
    return [entry for _, entry in log.since(0)]


@pytest.mark.parametrize("seed", range(20))
def test_copies_end_equal_in_whichever_order_they_learn(monkeypatch, seed):
    monkeypatch.setattr(purge_log, "KEPT_MAX", 8)
    monkeypatch.setattr(log_module, "GONE_KEPT_MAX", 3)
    draw = random.Random(seed)
    copies = [PurgeLog() for _ in range(3)]
    for number in draw.sample(range(60), 60):
        tombstone = Tombstone(f"{number:024x}", "tenant", "t")
        custody = Custody(draw.choice("abcdefgh"), draw.choice("xy"), draw.randrange(9), is_gone=draw.random() < 0.5)
        draw.choice(copies).learn([draw.choice([tombstone, custody])])
        if draw.random() < 0.3:
            draw.choice(copies).learn(entries_of(draw.choice(copies)))

    for _ in range(4):
        versions = [copy.version for copy in copies]
        for receiver in copies:
            for sender in copies:
                receiver.learn(entries_of(sender))

    assert len({(copy.digest, frozenset(entries_of(copy))) for copy in copies}) == 1
    assert len(copies[0].tombstones) == 8
    assert versions == [copy.version for copy in copies], "they hand entries back and forth"


def test_id_sorts_after_one_from_a_clock_that_is_ahead():
    ahead = "f" * 11 + "0" + "f" * 12

    assert new_id() < ahead < new_id(ahead)


def test_thousands_of_label_tombstones_match_as_each_would_alone():
    tombstones = {f"customer {number}": tombstone_of(new_id(), "label", f"customer {number}") for number in range(3000)}
    matcher = Matcher(tombstones.values(), SimpleNamespace(origins={}))

    for number in range(2990, 3010):
        labels = label_set(f"customer {number}") | label_set("another")
        assert matcher.verdict(b"", labels)[0] == tombstones.get(f"customer {number}")


@pytest.mark.parametrize(
    ("root", "kind", "lasts"),
    [
        ("/", "ext4", True),
        ("/var/lib/docker/volumes/state/_data", "xfs", True),
        ("/", "tmpfs", False),
        ("/", "overlay", False),
        ("/var/lib/kubelet/pods/1/volumes/kubernetes.io~empty-dir/state", "ext4", False),
    ],
)
def test_folder_lasts_unless_it_ends_with_its_container(tmp_path, monkeypatch, root, kind, lasts):
    lines = f"1 0 8:1 / / rw - ext4 /dev/sda rw\n2 1 8:1 {root} /my\\040state rw shared:1 - {kind} source rw\n"
    (tmp_path / "mountinfo").write_text(lines)
    monkeypatch.setattr("kvmesh.node.purges.log_file.MOUNT_INFO", tmp_path / "mountinfo")

    assert is_lasting(Path("/my state/kvmesh")) == lasts
