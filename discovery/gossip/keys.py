"""Rotates the cluster key on all nodes of a running cluster: `kvmesh keys`.

    initiator                                    every live kvmesh member
    _Request(id, operation, key, endpoint)  ──▶  applies it to its keyring, saves its key file
                                            ◀──  _Response(id, name, error, fingerprints)

Both are user messages over encrypted streams, so only a holder of a cluster key can send a request. Using a key that
some node lacks, or removing one that some node still uses, would partition the cluster. So *use* and *remove* begin
with a round that lists every node's keys, and change nothing unless all responses allow it. The initiator changes its
own keyring last, when it has no more requests to encrypt. A round ends when all members have responded, or after
`KEYS_ROUND_S`.

Two concurrent changes may each be safe and still partition the cluster together. So a node that is initiating a change
refuses other initiators, and at most one of the two passes its first round.

Replayed requests (among the last `KEYS_REMEMBERED_MAX`) and unexpected responses are dropped and counted. Replay
protection does not survive a restart. Responses and results contain fingerprints, never keys.

Sans-IO: the caller supplies the time, stream numbers, random ids, and the function that saves the key file.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Annotated, Final, Literal, get_args

import msgspec

from kvmesh.base.bounded import BoundedDict
from kvmesh.base.errors import ProtocolError, SettingsError
from kvmesh.discovery.events import NEVER, Action, Notify
from kvmesh.discovery.gossip.swim.events import SendUserMessage
from kvmesh.discovery.gossip.wire.keyring import FINGERPRINT_BYTES, Keyring, ReadOnlyKeyFileError, key_fingerprint
from kvmesh.discovery.gossip.wire.messages import Endpoint
from kvmesh.discovery.limits import KEYS_PER_RING_MAX, KEYS_ROUND_S, NAME_BYTES_MAX
from kvmesh.transport.codec import Decoder, WireMessage, encode

KEYS_REMEMBERED_MAX: Final = 1024
"""How many request ids are remembered to detect replays."""
KEYS_ERROR_CHARS_MAX: Final = 256


PAYLOAD_PREFIX: Final = b"KK"
"""The prefix that marks a gossip user message (application payload) as part of key rotation."""
Operation = Literal["list", "use", "install", "remove"]
OPERATIONS: Final[tuple[Operation, ...]] = get_args(Operation)
ID_BYTES: Final = 8
ROUNDS_MAX: Final = 2
"""The most rounds that one operation takes. Each lasts at most `KEYS_ROUND_S`."""
NO_KEYRING: Final = "it has no cluster key: start it with --key-file"
NOT_SAVED: Final = "its key file is read-only"
"""The error of a node that applied the operation but cannot persist it. It counts as a success."""


@dataclass(frozen=True, slots=True)
class NodeKeys:
    """One node's result of a key operation."""

    name: str
    status: Literal["ok", "failed", "silent"]
    error: str = ""
    fingerprints: tuple[str, ...] = ()
    """The fingerprints of the node's keys after the operation, the primary first."""


@dataclass(frozen=True, slots=True)
class KeysResult:
    """The result of a key operation on all nodes, the initiator first."""

    operation: Operation
    fingerprint: str
    """The fingerprint of the operation's key; empty for *list*."""
    nodes: tuple[NodeKeys, ...]
    error: str = ""
    """If the operation was aborted before any node changed: the reason and the remedy. Otherwise empty."""

    @property
    def is_done(self) -> bool:
        """Whether the operation succeeded on all nodes."""
        return not self.error and all(node.status == "ok" for node in self.nodes)


class KeyOperationFinished(msgspec.Struct, frozen=True):
    """The operation that was requested with `token` has finished."""

    token: int
    result: KeysResult


@dataclass(slots=True)
class KeyCounters:
    """Counters of key requests since startup."""

    questions: int = 0
    """Requests from other nodes, excluding replays."""
    refused: int = 0
    """Requests that this node could not carry out."""
    replayed: int = 0
    """Requests whose id was seen before."""
    unexpected: int = 0
    """Responses that match no pending request."""
    malformed: int = 0


type _Id = Annotated[bytes, msgspec.Meta(min_length=ID_BYTES, max_length=ID_BYTES)]
type _Fingerprint = Annotated[bytes, msgspec.Meta(min_length=FINGERPRINT_BYTES, max_length=FINGERPRINT_BYTES)]


class _Request(WireMessage, frozen=True, tag=1):
    id: _Id
    operation: Operation
    key: Annotated[bytes, msgspec.Meta(max_length=32)]
    ip: Annotated[bytes, msgspec.Meta(min_length=4, max_length=16)]
    port: Annotated[int, msgspec.Meta(ge=1, le=65535)]


class _Response(WireMessage, frozen=True, tag=2):
    id: _Id
    name: Annotated[str, msgspec.Meta(max_length=NAME_BYTES_MAX)]
    error: Annotated[str, msgspec.Meta(max_length=KEYS_ERROR_CHARS_MAX)]
    fingerprints: Annotated[list[_Fingerprint], msgspec.Meta(max_length=KEYS_PER_RING_MAX)]


_decoder = Decoder[_Request | _Response](_Request | _Response, "keys")


@dataclass(slots=True)
class _Round:
    """An operation that this node initiated, and the state of its current round."""

    token: int
    operation: Operation
    key: bytes
    members: Sequence[tuple[str, Endpoint]]
    checking: bool
    """Whether this is the safety check before *use* or *remove*: a first round that only lists each node's keys."""
    id: bytes = b""
    deadline: float = NEVER
    waiting: dict[str, int] = field(default_factory=dict)
    """The members that have not responded, with the stream number of each request."""
    responses: dict[str, NodeKeys] = field(default_factory=dict)


class KeyManager:
    """Initiates key operations, one at a time, and carries out those of other nodes."""

    def __init__(
        self,
        name: str,
        keyring: Keyring | None,
        *,
        endpoint: Callable[[], Endpoint],
        numbers: Callable[[], int],
        new_id: Callable[[], bytes],
        save: Callable[[], None],
    ) -> None:
        """`endpoint` returns this node's gossip address. `save` writes the key file, if there is one, and may raise
        `SettingsError`."""
        self.counters = KeyCounters()
        self._name = name
        self._keyring = keyring
        self._endpoint = endpoint
        self._numbers = numbers
        self._new_id = new_id
        self._save = save
        self._round: _Round | None = None
        self._seen: BoundedDict[bytes, None] = BoundedDict(KEYS_REMEMBERED_MAX)
        """The ids of recent requests."""

    # --- initiating an operation -------------------------------------------------------------------------------------

    def ask(
        self, token: int, operation: Operation, key: bytes, members: Sequence[tuple[str, Endpoint]], now: float
    ) -> list[Action]:
        """Run an operation on this node and on `members`, which are all live kvmesh peers.

        It ends in one `KeyOperationFinished` with `token`. `key` may also be the fingerprint of a key that this node
        has.
        """
        if len(key) == FINGERPRINT_BYTES and self._keyring is not None:
            matches = [candidate for candidate in self._keyring.keys if key_fingerprint(candidate) == key.hex()]
            if not matches:
                error = f"{self._name} has no key {key.hex()}: see `kvmesh keys list`, or ask a node that has it"
                return [Notify(KeyOperationFinished(token, KeysResult(operation, key.hex(), (), error)))]
            key = matches[0]

        if self._round is not None:
            error = "another key rotation is in progress: try again in a few seconds"
        elif self._keyring is None:
            error = f"{self._name}: {NO_KEYRING}"
        else:
            # Validate with a dry run on a copy, because this node changes its own keyring only after all the others.
            error = _change_keyring(Keyring(self._keyring.keys), operation, key)
        if error:
            return [_finished_event(token, operation, key, (), error)]

        self._round = _Round(token, operation, key, members, checking=operation in ("use", "remove"))
        return self._start_round(self._round, now)

    def on_failed(self, number: int, now: float) -> list[Action]:
        """Mark the member whose stream failed as unreachable. Other stream numbers are ignored."""
        current = self._round
        if current is None:
            return []

        for name, stream_number in current.waiting.items():
            if stream_number == number:
                return self._record_response(current, NodeKeys(name, "silent", "it cannot be reached"), now)
        return []

    def wake_at(self) -> float:
        """When the next `tick` is due."""
        return NEVER if self._round is None else self._round.deadline

    def tick(self, now: float) -> list[Action]:
        """End the current round if it has timed out."""
        current = self._round
        if current is None or now < current.deadline:
            return []

        for name in current.waiting:
            current.responses[name] = NodeKeys(name, "silent", f"it did not respond within {KEYS_ROUND_S:g} s")
        current.waiting.clear()
        return self._finish_round(current, now)

    def _start_round(self, current: _Round, now: float) -> list[Action]:
        current.id = self._new_id()
        current.deadline = now + KEYS_ROUND_S

        ip, port = self._endpoint()
        request = _Request(current.id, current.operation, current.key, ip, port)
        if current.checking:
            request = _Request(current.id, "list", b"", ip, port)
        payload = PAYLOAD_PREFIX + encode(request)

        actions: list[Action] = []
        for name, endpoint in current.members:
            current.waiting[name] = self._numbers()
            actions.append(SendUserMessage(current.waiting[name], endpoint, payload, KEYS_ROUND_S))
        return actions or self._finish_round(current, now)

    def _record_response(self, current: _Round, response: NodeKeys, now: float) -> list[Action]:
        del current.waiting[response.name]
        current.responses[response.name] = response
        return [] if current.waiting else self._finish_round(current, now)

    def _finish_round(self, current: _Round, now: float) -> list[Action]:
        """End a round: start the second one, or apply the operation locally and report the result."""
        assert self._keyring is not None
        responses = [current.responses[name] for name, _ in current.members]
        if current.checking:
            return self._finish_check(current, self._keyring, responses, now)

        self._round = None
        error = self._apply(self._keyring, current.operation, current.key)
        local = NodeKeys(self._name, _status(error), error, _fingerprints(self._keyring))
        return [_finished_event(current.token, current.operation, current.key, [local, *responses], "")]

    def _finish_check(self, current: _Round, keyring: Keyring, responses: list[NodeKeys], now: float) -> list[Action]:
        """Start the second round if the listed keys allow the operation; otherwise report why they do not."""
        fingerprint = key_fingerprint(current.key)
        responses = [_check_ready(response, current.operation, fingerprint) for response in responses]
        installed = set(_fingerprints(keyring)).union(*(response.fingerprints for response in responses))

        if any(response.status != "ok" for response in responses):
            error = _advice(current.operation)
        elif current.operation == "remove" and fingerprint not in installed:
            error = f"no node has the key {fingerprint}: nothing was removed; see `kvmesh keys list`"
        else:
            current.checking = False
            return self._start_round(current, now)

        self._round = None
        return [_finished_event(current.token, current.operation, current.key, responses, error)]

    # --- incoming messages -------------------------------------------------------------------------------------------

    def on_payload(self, payload: bytes, now: float) -> list[Action]:
        """Handle a user message that begins with `PAYLOAD_PREFIX` and arrived over a stream."""
        try:
            message = _decoder.decode(payload[len(PAYLOAD_PREFIX) :])
        except ProtocolError:
            self.counters.malformed += 1
            return []

        if isinstance(message, _Request) and len(message.ip) in (4, 16):
            return self._on_request(message)
        if isinstance(message, _Request):
            self.counters.malformed += 1
            return []

        current = self._round
        if current is None or message.id != current.id or message.name not in current.waiting:
            self.counters.unexpected += 1
            return []

        fingerprints = tuple(fingerprint.hex() for fingerprint in message.fingerprints)
        response = NodeKeys(message.name, _status(message.error), message.error, fingerprints)
        return self._record_response(current, response, now)

    def _on_request(self, request: _Request) -> list[Action]:
        if request.id in self._seen:
            self.counters.replayed += 1
            return []

        self._seen.put(request.id, None)
        self.counters.questions += 1
        if self._keyring is None:
            # Without a keyring, this request arrived unencrypted, so it is not legitimate. Do not reply: that would
            # open a connection to an address that an unauthenticated sender chose.
            self.counters.refused += 1
            return []

        if self._round is not None and self._round.operation != "list":
            error = "it is running another key rotation: try again in a few seconds"
        else:
            error = self._apply(self._keyring, request.operation, request.key)
        if _status(error) == "failed":
            self.counters.refused += 1

        fingerprints = [bytes.fromhex(fingerprint) for fingerprint in _fingerprints(self._keyring)]
        payload = PAYLOAD_PREFIX + encode(_Response(request.id, self._name, error[:KEYS_ERROR_CHARS_MAX], fingerprints))
        return [SendUserMessage(self._numbers(), Endpoint(request.ip, request.port), payload, KEYS_ROUND_S)]

    def _apply(self, keyring: Keyring, operation: Operation, key: bytes) -> str:
        """Apply an operation to this node's keyring, and save it. Returns the error, or an empty string."""
        if operation == "list":
            return ""

        error = _change_keyring(keyring, operation, key)
        if not error:
            try:
                self._save()
            except ReadOnlyKeyFileError:
                error = NOT_SAVED
            except SettingsError as failure:
                error = f"the change was applied, but not saved, so a restart undoes it: {failure}"
        return error


def _change_keyring(keyring: Keyring, operation: Operation, key: bytes) -> str:
    """Change the keyring. Returns the error, or an empty string."""
    try:
        match operation:
            case "use":
                keyring.use(key)
            case "install":
                keyring.install(key)
            case "remove":
                keyring.remove(key)
            case "list":
                pass
    except SettingsError as error:
        return str(error)
    return ""


def _status(error: str) -> Literal["ok", "failed"]:
    return "ok" if error in ("", NOT_SAVED) else "failed"


def _fingerprints(keyring: Keyring) -> tuple[str, ...]:
    return tuple(key_fingerprint(key) for key in keyring.keys)


def _check_ready(response: NodeKeys, operation: Operation, fingerprint: str) -> NodeKeys:
    """Mark a node's response as failed if, given its keys, the operation would partition it from the cluster."""
    if response.status != "ok":
        return response
    if operation == "use" and fingerprint not in response.fingerprints:
        return NodeKeys(response.name, "failed", "it does not have this key", response.fingerprints)
    if operation == "remove" and response.fingerprints[:1] == (fingerprint,):
        return NodeKeys(response.name, "failed", "it still uses this key", response.fingerprints)
    return response


def _advice(operation: Operation) -> str:
    remedy = "install it" if operation == "use" else "use another key"
    return f"nothing was changed, since some nodes would be cut off: {remedy} on those nodes, or stop them, then retry"


def _finished_event(token: int, operation: Operation, key: bytes, nodes: Sequence[NodeKeys], error: str) -> Notify:
    fingerprint = "" if operation == "list" else key_fingerprint(key)
    return Notify(KeyOperationFinished(token, KeysResult(operation, fingerprint, tuple(nodes), error)))
