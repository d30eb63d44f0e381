"""A model of TCP streams in virtual time. Each connection carries one request and its response.

    connect   a lost SYN or SYN-ACK costs 1 s, then 2 s, 4 s, …
    data      lost segments are retransmitted after 200 ms, then 400 ms, … (there is no fast retransmit or congestion
              window, so the model is faster than TCP for many segments, and slower for few)
    refused   after one round trip, if the host is up and the process is dead
    timeout   if the host is off, or partitioned in either direction
    paused    the kernel accepts and acknowledges; the process responds when it resumes

The harness acks stream pings itself, as the product's network layer does: the state machine never sees them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, cast

from kvmesh.discovery.events import GossipEvent
from kvmesh.discovery.gossip.swim.events import (
    AnswerPushPull,
    PushPullAnswered,
    PushPullReceived,
    RefusePushPull,
    SendStreamPing,
    SendUserMessage,
    StartPushPull,
    StreamFailed,
    StreamPingAnswered,
    UserMessageReceived,
)
from kvmesh.discovery.gossip.wire.messages import Ack, Endpoint, ErrorReply, Message, Ping, PushPull, UserMessage
from tests.sim.network import Network
from tests.sim.wire import guessed_stream_bytes

if TYPE_CHECKING:
    from tests.sim.process import Node

SYN_TIMEOUT_S = 1.0
DATA_TIMEOUT_S = 0.2
SEGMENT_BYTES = 1448
SEGMENT_OVERHEAD_BYTES = 40
HANDSHAKE_BYTES = 7 * SEGMENT_OVERHEAD_BYTES
"""The overhead of a TCP connection: three packets to open it, and four to close it."""
EPHEMERAL_PORT = 40_000
"""The lowest source port of simulated TCP connections. As in real TCP, it differs from the sender's listening port."""
STREAMS_WAITING_MAX = 128
"""The listen backlog: the connections that the kernel accepts for a paused process."""


class Stream:
    """One simulated TCP connection from the node `opener`, for a push/pull, a fallback ping or a user message."""

    __slots__ = ("_network", "action", "attempts", "is_over", "opener", "server", "token")

    def __init__(
        self, network: Network, opener: Node, action: StartPushPull | SendStreamPing | SendUserMessage
    ) -> None:
        self._network = network
        self.opener = opener
        self.action = action
        self.attempts = 0
        self.is_over = False
        """Whether the stream has finished or failed, as seen by the node that opened it."""
        self.server: Node | None = None
        self.token = 0
        network.event_queue.after(action.timeout_s, self._fail, "timed out")
        self._connect()

    # --- request -------------------------------------------------------------------------------------------------

    def _connect(self) -> None:
        if self.is_over or not self.opener.running:
            return

        network = self._network
        ip = self.action.target.ip
        if self._is_cut(ip) or ip in network.down or self._is_lost() or self._is_lost():
            wait_s = SYN_TIMEOUT_S * 2.0**self.attempts
            self.attempts += 1
            network.event_queue.after(wait_s, self._connect)
            return

        round_trip_s = network.delay_s() + network.delay_s()
        if self.action.target not in network.sockets:
            network.event_queue.after(round_trip_s, self._fail, "connection refused")
            return
        network.event_queue.after(round_trip_s, self._send_request)

    def _send_request(self) -> None:
        if self.is_over or not self.opener.running:
            return
        content, size = self._content(_request(self.action), answer=False)
        self.opener.sent_bytes += _stream_bytes(size) + HANDSHAKE_BYTES // 2
        self._carry(_segments(size), DATA_TIMEOUT_S, self._at_server, content)

    def _at_server(self, content: Message | bytes) -> None:
        node = self._network.sockets.get(self.action.target)
        if node is None:
            self._fail("connection reset")
        elif node.streams_waiting < STREAMS_WAITING_MAX:
            self.server = node
            node.streams_waiting += 1
            node.when_running(self._serve, content)

    def _serve(self, content: Message | bytes) -> None:
        node = self.server
        assert node is not None
        node.streams_waiting -= 1
        message = self._message(content, answer=False)
        source = Endpoint(self.opener.ip, EPHEMERAL_PORT + self.action.number % 20_000)

        match message:
            case PushPull():
                self.token = node.open_token(self)
                node.feed(PushPullReceived(self.token, source, message))
            case Ping() if message.node == node.name:
                self.reply(Ack(message.seq))
            case Ping():
                self._carry(1, DATA_TIMEOUT_S, self._closed, None)
            case UserMessage():
                node.feed(UserMessageReceived(source, message.payload))
                self.is_over = True
            case _:
                raise AssertionError(message)

    # --- response ------------------------------------------------------------------------------------------------

    def reply(self, message: Message) -> None:
        """Send the server's response to the node that opened the connection."""
        assert self.server is not None
        content, size = self._content(message, answer=True)
        self.server.sent_bytes += _stream_bytes(size) + HANDSHAKE_BYTES // 2
        self._carry(_segments(size), DATA_TIMEOUT_S, self._at_opener, content)

    def _at_opener(self, content: Message | bytes) -> None:
        if self.opener.running:
            self.opener.when_running(self._finish, content)

    def _finish(self, content: Message | bytes) -> None:
        # Responses after the timeout are delivered too: the state machine must tolerate them.
        number = self.action.number
        message = self._message(content, answer=True)
        match message:
            case PushPull():
                self._report(PushPullAnswered(number, message))
            case Ack(seq) if isinstance(self.action, SendStreamPing) and seq == self.action.ping.seq:
                self._report(StreamPingAnswered(number))
            case ErrorReply(text):
                self._report(StreamFailed(number, f"refused: {text}"))
            case _:
                raise AssertionError(message)

    def _closed(self, _: object) -> None:
        self._fail("closed without an answer")

    def _fail(self, reason: str) -> None:
        if self.is_over or not self.opener.running:
            return
        self.is_over = True
        self.opener.when_running(self._report, StreamFailed(self.action.number, reason))

    def _report(self, event: GossipEvent) -> None:
        faults = self._network.faults
        draw = self._network.draw
        if faults.forgotten and draw() < faults.forgotten:
            self.is_over = True
            return
        self.is_over = True
        self.opener.feed(event)

    # --- helpers -------------------------------------------------------------------------------------------------

    def _content(self, message: Message, *, answer: bool) -> tuple[Message | bytes, int]:
        wire = self._network.wire
        return (message, guessed_stream_bytes(message)) if wire is None else wire.stream(message, answer=answer)

    def _message(self, content: Message | bytes, *, answer: bool) -> Message:
        wire = self._network.wire
        return wire.read(content, answer=answer) if wire is not None else cast(Message, content)

    def _is_cut(self, ip: bytes) -> bool:
        cut = self._network.cut
        own = self.opener.ip
        return bool(cut) and ((own, ip) in cut or (ip, own) in cut)

    def _is_lost(self) -> bool:
        return self._network.draw() < self._network.faults.loss

    def _carry(self, segments: int, timeout_s: float, arrive: Callable[..., None], content: object) -> None:
        """Transmit TCP segments, resending lost segments with backoff. Call `arrive(content)` once all arrive."""
        network = self._network
        lost = segments
        if not self._is_cut(self.action.target.ip) and self.action.target.ip not in network.down:
            lost = sum(self._is_lost() for _ in range(segments)) if network.faults.loss else 0
        if not lost:
            network.event_queue.after(network.delay_s(), arrive, content)
        elif timeout_s < self.action.timeout_s * 4:
            network.event_queue.after(timeout_s, self._carry, lost, timeout_s * 2, arrive, content)


def answer(stream: Stream, action: AnswerPushPull | RefusePushPull) -> None:
    """Send the state machine's response to a push/pull: its state, or an error."""
    stream.reply(action.state if isinstance(action, AnswerPushPull) else ErrorReply(action.reason))


def _request(action: StartPushPull | SendStreamPing | SendUserMessage) -> Message:
    match action:
        case StartPushPull():
            return action.state
        case SendStreamPing():
            return action.ping
        case SendUserMessage():
            return UserMessage(action.payload)


def _segments(size: int) -> int:
    return 1 + (size - 1) // SEGMENT_BYTES


def _stream_bytes(size: int) -> int:
    return size + _segments(size) * SEGMENT_OVERHEAD_BYTES
