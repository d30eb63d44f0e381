"""The counters of gossip's network layer, and the few errors that it logs."""

from __future__ import annotations

import errno
import logging
import time
from collections import Counter
from dataclasses import dataclass, field
from typing import Final

from kvmesh.base.throttle import Throttle
from kvmesh.discovery.gossip.wire.errors import Cause, WireError
from kvmesh.discovery.limits import WIRE_WARNING_INTERVAL_S

_log = logging.getLogger("kvmesh.discovery")
ADVICE: Final = {
    Cause.UNDECRYPTABLE: "is encrypted with an unknown cluster key: check --key-file and --label",
    Cause.PLAINTEXT: "is not encrypted, but this node has a cluster key: check the peer's --key-file",
    Cause.ENCRYPTED: "is encrypted, but this node has no cluster key: check --key-file",
    Cause.WRONG_LABEL: "is from a cluster with a different --label",
}
"""The warning to log for each decoding error that indicates a peer with a different cluster key or label."""
_BUFFER_FULL: Final = frozenset({errno.EAGAIN, errno.EINTR, errno.ENOBUFS, errno.ENOMEM})
_NO_ROUTE: Final = frozenset({errno.ENETUNREACH, errno.EHOSTUNREACH, errno.ENETDOWN, errno.EADDRNOTAVAIL})


@dataclass(slots=True)
class NetworkCounters:
    """Network counters since startup."""

    packets_sent: int = 0
    packet_bytes_sent: int = 0
    packets_received: int = 0
    packet_bytes_received: int = 0
    send_buffer_full: int = 0
    """Packets dropped because the kernel's buffer was full."""
    unreachable: int = 0
    """Packets without a route to their destination."""
    refused_by_host: int = 0
    """Packets that the destination host rejected because the port is closed (ECONNREFUSED)."""
    send_errors: int = 0
    """Packets that could not be sent for another reason, such as their size or an invalid address."""
    receive_errors: int = 0
    """Errors while receiving a packet or accepting a stream."""
    streams_opened: int = 0
    streams_failed: int = 0
    """Outgoing TCP streams that failed or got no valid response."""
    streams_served: int = 0
    streams_refused: int = 0
    """Incoming TCP streams that were closed for exceeding the limit on connections or on buffered bytes."""
    streams_unread: int = 0
    """Incoming streams that closed or timed out before the request was complete or the response was sent."""
    stream_bytes_sent: int = 0
    stream_bytes_received: int = 0
    unexpected_errors: int = 0
    """Internal errors: exceptions of an undocumented type."""
    file_errors: int = 0
    """Failures to save the members file."""
    refused: dict[str, int] = field(default_factory=dict)
    """Packets and streams that could not be decoded, by cause (`kvmesh.discovery.gossip.wire.errors`)."""
    left_out: dict[str, int] = field(default_factory=dict)
    """Invalid messages and nodes that were skipped in otherwise valid packets and streams, by cause."""


class FaultLog:
    """Counts network errors and logs those that an operator must know of.

    Warnings are throttled per cause, and each kind of internal error is logged once.
    """

    def __init__(self) -> None:
        self.counters = NetworkCounters()
        self.refusals: Counter[Cause] = Counter()
        self._throttle = Throttle(WIRE_WARNING_INTERVAL_S)
        self._unexpected: set[tuple[str, type[Exception]]] = set()

    def refuse(self, error: WireError, what: str) -> None:
        """Record that a packet or stream, described by `what`, could not be decoded."""
        self.refusals[error.cause] += 1
        advice = ADVICE.get(error.cause)
        if advice is None:
            _log.debug("%s was dropped: %s", what, error)
        elif self._throttle.is_due(error.cause, time.monotonic()):
            _log.warning("%s %s (%d so far)", what, advice, self.refusals[error.cause])

    def not_sent(self, error: OSError) -> None:
        """Record that a packet could not be sent."""
        if error.errno in _BUFFER_FULL:
            self.counters.send_buffer_full += 1
        elif error.errno in _NO_ROUTE:
            self.counters.unreachable += 1
        elif error.errno == errno.ECONNREFUSED:
            self.counters.refused_by_host += 1
        else:
            self.counters.send_errors += 1

    def not_received(self, error: OSError) -> None:
        """Record a receive error, which may be the kernel's delayed report about a packet that this node sent."""
        if error.errno == errno.ECONNREFUSED:
            self.counters.refused_by_host += 1
        elif error.errno in _NO_ROUTE:
            self.counters.unreachable += 1
        else:
            self.counters.receive_errors += 1
            _log.debug("receiving failed: %r", error)

    def unexpected(self, error: Exception, what: str) -> None:
        """Record an internal error. The node continues, so that no input from a peer can stop it."""
        self.counters.unexpected_errors += 1
        if (what, type(error)) not in self._unexpected:
            self._unexpected.add((what, type(error)))
            _log.error("internal error in %s; continuing, and only counting repeats", what, exc_info=error)
