"""Cluster key rotation: one `KeyManager` per node, exchanging messages over a simulated network that can drop them."""

from __future__ import annotations

import errno
import itertools
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvmesh.base.errors import SettingsError
from kvmesh.discovery.events import Notify
from kvmesh.discovery.gossip.keys import (
    NO_KEYRING,
    PAYLOAD_PREFIX,
    KeyManager,
    KeyOperationFinished,
    KeysResult,
    NodeKeys,
    Operation,
)
from kvmesh.discovery.gossip.swim.events import SendUserMessage
from kvmesh.discovery.gossip.wire.keyring import Keyring, key_fingerprint
from kvmesh.discovery.gossip.wire.messages import Endpoint
from kvmesh.discovery.limits import KEYS_PER_RING_MAX, KEYS_ROUND_S

OLD, NEW = b"o" * 32, b"n" * 32
NAMES = ("a", "b", "c")


class Nodes:
    """Key managers with one keyring each. `sent` records all messages; those to `deaf` nodes are dropped."""

    def __init__(self, *rings: tuple[bytes, ...]) -> None:
        self.rings = [Keyring(ring) if ring else None for ring in rings]
        self.numbers = itertools.count(1)
        self.ids = itertools.count(1)
        self.saved: list[str] = []
        self.sent: list[SendUserMessage] = []
        self.results: list[KeyOperationFinished] = []
        self.deaf: set[str] = set()
        self.managers = [self._manager(name, ring) for name, ring in zip(NAMES, self.rings, strict=False)]

    def _manager(self, name: str, ring: Keyring | None) -> KeyManager:
        return KeyManager(
            name,
            ring,
            endpoint=lambda: at(name),
            numbers=lambda: next(self.numbers),
            new_id=lambda: next(self.ids).to_bytes(8, "big"),
            save=lambda: self.saved.append(name),
        )

    @property
    def members(self) -> list[tuple[str, Endpoint]]:
        return [(name, at(name)) for name in NAMES[1 : len(self.managers)]]

    def ask(self, operation: Operation, key: bytes = b"", now: float = 0.0) -> KeysResult | None:
        """Start a key operation on node a. Return its result if it finishes at once."""
        self.perform(self.managers[0].ask(7, operation, key, self.members, now), now)
        return self.result()

    def tick(self, now: float) -> KeysResult | None:
        self.perform(self.managers[0].tick(now), now)
        return self.result()

    def result(self) -> KeysResult | None:
        assert all(finished.token == 7 for finished in self.results)
        return self.results.pop().result if self.results else None

    def perform(self, actions: list[Any], now: float) -> None:
        for action in actions:
            match action:
                case SendUserMessage(_, target, payload, timeout_s):
                    assert timeout_s <= KEYS_ROUND_S
                    self.sent.append(action)
                    name = NAMES[target.port - 1]
                    if name not in self.deaf:
                        self.perform(self.managers[target.port - 1].on_payload(payload, now), now)
                case Notify(KeyOperationFinished() as answered):
                    self.results.append(answered)
                case _:
                    raise AssertionError(action)

    def keys(self) -> list[str]:
        return ["".join(chr(key[0]) for key in ring.keys) if ring else "" for ring in self.rings]


def at(name: str) -> Endpoint:
    return Endpoint(b"\x7f\0\0\1", NAMES.index(name) + 1)


def test_key_rotation_succeeds_on_all_nodes():
    nodes = Nodes((OLD,), (OLD,), (OLD,))
    result = nodes.ask("install", NEW)
    assert result is not None
    assert (result.is_done, result.fingerprint, result.error) == (True, key_fingerprint(NEW), "")
    assert [node.name for node in result.nodes] == ["a", "b", "c"]
    assert result.nodes[0].fingerprints == (key_fingerprint(OLD), key_fingerprint(NEW))
    assert nodes.keys() == ["on", "on", "on"]
    assert sorted(nodes.saved) == ["a", "b", "c"]
    result = nodes.ask("use", NEW)
    assert result is not None
    assert result.is_done
    assert nodes.keys() == ["no", "no", "no"]
    result = nodes.ask("remove", OLD)
    assert result is not None
    assert result.is_done
    assert nodes.keys() == ["n", "n", "n"]
    assert nodes.managers[1].counters.questions == 5
    assert nodes.managers[0].wake_at() == float("inf")


def test_key_list_changes_nothing_and_reveals_no_key():
    nodes = Nodes((OLD, NEW), (NEW,), (OLD,))
    result = nodes.ask("list")
    assert result == KeysResult(
        "list",
        "",
        (
            NodeKeys("a", "ok", "", (key_fingerprint(OLD), key_fingerprint(NEW))),
            NodeKeys("b", "ok", "", (key_fingerprint(NEW),)),
            NodeKeys("c", "ok", "", (key_fingerprint(OLD),)),
        ),
    )
    assert nodes.saved == []
    assert not any(key in message.payload for message in nodes.sent for key in (OLD, NEW))


def test_switching_primary_key_is_refused_if_a_node_lacks_the_key():
    nodes = Nodes((OLD, NEW), (OLD, NEW), (OLD,))
    result = nodes.ask("use", NEW)
    assert result is not None
    assert not result.is_done
    assert "nothing was changed" in result.error
    assert [(node.name, node.status, node.error) for node in result.nodes] == [
        ("b", "ok", ""), ("c", "failed", "it does not have this key"),
    ]  # fmt: skip
    assert nodes.keys() == ["on", "on", "o"]


def test_key_removal_is_refused_if_a_node_uses_the_key():
    nodes = Nodes((NEW, OLD), (OLD, NEW), (NEW, OLD))
    result = nodes.ask("remove", OLD)
    assert result is not None
    assert [(node.name, node.error) for node in result.nodes] == [("b", "it still uses this key"), ("c", "")]
    assert nodes.keys() == ["no", "on", "no"]


def test_removing_unknown_key_reports_error():
    nodes = Nodes((OLD,), (OLD,))
    result = nodes.ask("remove", NEW)
    assert result is not None
    assert not result.is_done
    assert result.error.startswith(f"no node has the key {key_fingerprint(NEW)}")
    nodes.deaf = {"b"}  # an unresponsive node might have the key
    assert nodes.ask("remove", NEW, now=10.0) is None
    result = nodes.tick(10.0 + KEYS_ROUND_S)
    assert result is not None
    assert "nothing was changed" in result.error
    assert [node.status for node in result.nodes] == ["silent"]


def test_key_change_aborts_if_a_node_times_out_in_the_first_phase():
    nodes = Nodes((OLD, NEW), (OLD, NEW), (OLD, NEW))
    nodes.deaf = {"c"}
    assert nodes.ask("use", NEW, now=10.0) is None
    assert nodes.managers[0].wake_at() == 10.0 + KEYS_ROUND_S
    assert nodes.tick(11.0) is None
    result = nodes.tick(12.0)
    assert result is not None
    assert result.nodes[1] == NodeKeys("c", "silent", "it did not respond within 2 s")
    assert nodes.keys() == ["on", "on", "on"]


def test_key_change_reports_node_timing_out_in_second_phase_and_others_switch():
    nodes = Nodes((OLD, NEW), (OLD, NEW), (OLD, NEW))
    for action in nodes.managers[0].ask(7, "use", NEW, nodes.members, 0.0):
        answers = nodes.managers[action.target.port - 1].on_payload(action.payload, 0.0)
        nodes.deaf = {"c"}  # c misses the second phase, which the last response of the first triggers
        nodes.perform(answers, 0.0)
    result = nodes.tick(KEYS_ROUND_S)
    assert result is not None
    assert (result.is_done, result.error) == (False, "")
    assert [(node.name, node.status) for node in result.nodes] == [("a", "ok"), ("b", "ok"), ("c", "silent")]
    assert nodes.keys() == ["no", "no", "on"]


def test_key_operation_does_not_wait_for_timeout_of_unreachable_node():
    nodes = Nodes((OLD,), (OLD,), (OLD,))
    nodes.deaf = {"c"}
    assert nodes.ask("install", NEW) is None
    (to_c,) = [message.number for message in nodes.sent if message.target == at("c")]
    nodes.perform(nodes.managers[0].on_failed(999, 0.1), 0.1)
    assert nodes.result() is None
    nodes.perform(nodes.managers[0].on_failed(to_c, 0.1), 0.1)
    result = nodes.result()
    assert result is not None
    assert [(node.name, node.status) for node in result.nodes] == [("a", "ok"), ("b", "ok"), ("c", "silent")]
    assert nodes.keys() == ["on", "on", "o"]
    assert nodes.managers[0].on_failed(to_c, 0.2) == []


def test_key_operation_on_lone_node_finishes_at_once():
    nodes = Nodes((OLD, NEW))
    result = nodes.ask("use", NEW)
    assert result is not None
    assert result.is_done
    assert nodes.keys() == ["no"]


@pytest.mark.parametrize(
    ("rings", "operation", "key", "sentence"),
    [
        ([()], "list", b"", "a: " + NO_KEYRING),
        ([(OLD,), (OLD,)], "use", NEW, "not installed"),
        ([(OLD,), (OLD,)], "remove", OLD, "the primary"),
        ([(OLD,), (OLD,)], "install", b"short", "16, 24 or 32 bytes, not 5"),
        ([tuple(bytes([n]) * 32 for n in range(KEYS_PER_RING_MAX))], "install", NEW, "16 keys: remove one"),
    ],
)
def test_key_operation_failing_local_validation_sends_no_messages(
    rings: list[tuple[bytes, ...]], operation: Operation, key: bytes, sentence: str
):
    nodes = Nodes(*rings)
    before = nodes.keys()
    result = nodes.ask(operation, key)
    assert result is not None
    assert sentence in result.error
    assert (result.nodes, nodes.sent, nodes.keys()) == ((), [], before)


def test_concurrent_key_operation_is_refused():
    nodes = Nodes((OLD,), (OLD,))
    nodes.deaf = {"b"}
    assert nodes.ask("list") is None
    result = nodes.ask("install", NEW)
    assert result is not None
    assert "another key rotation is in progress" in result.error
    assert nodes.tick(KEYS_ROUND_S) is not None


def test_key_operation_reports_failures_per_node():
    nodes = Nodes((OLD,), (), tuple(bytes([n]) * 32 for n in range(KEYS_PER_RING_MAX)))
    assert nodes.ask("install", NEW) is None  # b has no key, so it cannot decrypt the request
    result = nodes.tick(KEYS_ROUND_S)
    assert result is not None
    assert [(node.name, node.status) for node in result.nodes] == [("a", "ok"), ("b", "silent"), ("c", "failed")]
    assert "remove one" in result.nodes[2].error
    assert nodes.managers[2].counters.refused == 1


def test_key_rotation_accepts_fingerprints_and_tolerates_read_only_key_files(tmp_path, monkeypatch):
    def read_only(*_):
        raise OSError(errno.EROFS, "Read-only file system")

    monkeypatch.setattr("kvmesh.discovery.gossip.wire.keyring.replace_private", read_only)
    nodes = Nodes((OLD,), (OLD,))
    for manager in nodes.managers:
        manager._save = lambda: Keyring([OLD]).save(tmp_path / "cluster.key")
    new, old = (bytes.fromhex(key_fingerprint(key)) for key in (NEW, OLD))
    assert "has no key" in nodes.ask("use", new).error
    for operation, key in (("install", NEW), ("use", new), ("remove", old)):
        result = nodes.ask(operation, key)
        assert (result.is_done, {node.error for node in result.nodes}) == (True, {"its key file is read-only"})
    assert nodes.keys() == ["n", "n"]


def test_key_file_write_failure_is_reported():
    nodes = Nodes((OLD,), (OLD,))

    def full() -> None:
        raise SettingsError("cannot write the cluster key file: no space")

    nodes.managers[1]._save = full
    result = nodes.ask("install", NEW)
    assert result is not None
    assert (
        result.nodes[1].error
        == "the change was applied, but not saved, so a restart undoes it: cannot write the cluster key file: no space"
    )
    assert nodes.keys() == ["on", "on"]


def test_replayed_request_and_unexpected_response_are_counted():
    nodes = Nodes((OLD,), (OLD,))
    nodes.ask("install", NEW)
    question, answer = nodes.sent
    assert nodes.managers[1].on_payload(question.payload, 1.0) == []
    assert nodes.managers[1].counters.replayed == 1
    assert nodes.managers[0].on_payload(answer.payload, 1.0) == []
    assert nodes.managers[0].counters.unexpected == 1
    nodes.deaf = {"b"}
    assert nodes.ask("list") is None
    assert nodes.managers[0].on_payload(answer.payload, 1.0) == []
    assert nodes.managers[0].counters.unexpected == 2


def test_remembered_request_ids_are_bounded(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("kvmesh.discovery.gossip.keys.KEYS_REMEMBERED_MAX", 2)
    nodes = Nodes((OLD,), (OLD,))
    for _ in range(5):
        assert nodes.ask("list") is not None
    assert len(nodes.managers[1]._seen) == 2


@given(st.binary(max_size=80))
def test_garbage_key_management_message_is_counted_as_malformed(data: bytes):
    nodes = Nodes((OLD,), (OLD,))
    manager = nodes.managers[1]
    assert manager.on_payload(PAYLOAD_PREFIX + data, 0.0) == []
    assert manager.counters.malformed == 1


@given(st.data())
def test_corrupted_key_message_never_raises(data: st.DataObject):
    nodes = Nodes((OLD,), (OLD,))
    nodes.ask("list")
    for message in list(nodes.sent):
        changed = bytearray(message.payload)
        changed[data.draw(st.integers(2, len(changed) - 1))] = data.draw(st.integers(0, 255))
        for manager in nodes.managers:
            manager.on_payload(bytes(changed), 0.0)
