"""Gossip over TCP: each stream carries one request and at most one response.

Incoming push/pulls are passed to the protocol, which must respond within a timeout. Incoming pings are acked here,
since a fallback probe only asks whether the process is running. User messages get no response. Outgoing streams are
opened for the protocol's actions, and their results are reported as `swim.events` describes.

Each stream has one overall timeout. Incoming and outgoing streams each have a limit on their number and on their total
buffered bytes; a stream over a limit is closed, or fails, at once. Connections come from `sockets.SocketCarrier`. Runs
on the network's event loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Final

from kvmesh.base.tasks import spawn
from kvmesh.base.units import MIB
from kvmesh.discovery.events import GossipEvent
from kvmesh.discovery.gossip.network.addresses import is_routable, printable_endpoint
from kvmesh.discovery.gossip.network.counters import ADVICE, FaultLog
from kvmesh.discovery.gossip.network.sockets import StreamConnection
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
from kvmesh.discovery.gossip.wire.errors import Cause, WireError
from kvmesh.discovery.gossip.wire.messages import Ack, Endpoint, ErrorReply, Message, Ping, PushPull, UserMessage
from kvmesh.discovery.gossip.wire.stream_codec import StreamCodec

STREAM_SERVE_TIMEOUT_S: Final = 10.0
"""The timeout for a whole incoming stream: request and response."""
STREAMS_SERVED_MAX: Final = 128
"""The limit on concurrent incoming streams, the same as memberlist's for push/pulls."""
STREAMS_PER_SOURCE_MAX: Final = 32
"""The limit on concurrent streams from one IP address, so that its idle connections cannot lock out others."""
STREAMS_OPENED_MAX: Final = 1024
"""The limit on concurrent outgoing streams. A key rotation opens one to each member."""
STREAM_BYTES_HELD_MAX: Final = 32 * MIB
"""The limit on buffered bytes (partly received, or not yet sent), applied separately to all incoming streams and to all
outgoing ones. It fits four messages of the maximum size, or a hundred push/pulls of 1,000 nodes."""
STREAM_LINGER_S: Final = 0.5
"""How long a refused stream stays open, so that the peer can read the error."""


type Connect = Callable[[Endpoint], Awaitable[StreamConnection]]


class Streams:
    """Serves incoming streams and opens outgoing ones, until `close`."""

    def __init__(
        self, connect: Connect, codec: StreamCodec, faults: FaultLog, name: str, emit: Callable[[GossipEvent], bool]
    ) -> None:
        self._connect = connect
        self._codec = codec
        self._faults = faults
        self._name = name
        self._emit = emit
        self._tokens = itertools.count(1)
        self._answers: dict[int, asyncio.Future[Message]] = {}
        """The pending responses to incoming push/pulls, by token."""
        self._served: set[asyncio.Task[None]] = set()
        self._served_bytes = _BufferedBytes()
        self._sources: Counter[bytes] = Counter()
        """The number of incoming streams, by the peer's IP address."""
        self.reached_at: bytes | None = None
        """The local IP address of the first incoming connection from a member on another host; None until then."""
        self._opened: set[asyncio.Task[None]] = set()
        self._opened_bytes = _BufferedBytes()

    async def close(self) -> None:
        """Cancel all streams. The caller must not serve or open any afterwards. Idempotent."""
        tasks = [*self._served, *self._opened]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    # --- incoming streams --------------------------------------------------------------------------------------------

    def serve(self, connection: StreamConnection, source: Endpoint) -> None:
        """Serve an incoming connection, or close it if a limit is reached."""
        if len(self._served) >= STREAMS_SERVED_MAX or self._sources[source.ip] >= STREAMS_PER_SOURCE_MAX:
            self._faults.counters.streams_refused += 1
            connection.close()
            return

        self._faults.counters.streams_served += 1
        stream = _Stream(connection, self._codec, self._faults, self._served_bytes)
        task = spawn(self._serve(stream, source), self._served)
        self._sources[source.ip] += 1
        task.add_done_callback(lambda _: self._on_served(stream, source))  # runs even if the task never starts

    def _on_served(self, stream: _Stream, source: Endpoint) -> None:
        stream.close()
        self._sources[source.ip] -= 1
        if not self._sources[source.ip]:
            del self._sources[source.ip]

    async def _serve(self, stream: _Stream, source: Endpoint) -> None:
        try:
            async with asyncio.timeout(STREAM_SERVE_TIMEOUT_S):
                try:
                    answer = await self._handle_request(stream, source)
                except WireError as error:
                    self._faults.refuse(error, f"a stream from {printable_endpoint(source)}")
                    await stream.refuse(str(error))
                else:
                    if answer is not None:
                        await stream.send(answer, answer=True)
        except _BufferLimitError:
            self._faults.counters.streams_refused += 1
        except (OSError, EOFError):
            self._faults.counters.streams_unread += 1
        except Exception as error:  # noqa: BLE001 - no input from a peer may stop the node
            self._faults.unexpected(error, "an incoming stream")

    async def _handle_request(self, stream: _Stream, source: Endpoint) -> Message | None:
        """Receive and handle a request. Returns the response, if there is one."""
        match await stream.receive(answer=False):
            case PushPull() as state:
                if self.reached_at is None and state.nodes:
                    local_ip = stream.own_ip()
                    if local_ip != source.ip and is_routable(local_ip):
                        self.reached_at = local_ip
                return await self._ask_protocol(state, source)
            case Ping(seq, node):
                # A ping for another node gets no ack, which tells the sender that the node is not here.
                return Ack(seq) if node in ("", self._name) else None
            case UserMessage(payload):
                self._emit(UserMessageReceived(source, payload))
                return None
            case message:
                raise WireError(Cause.UNKNOWN_KIND, f"{type(message).__name__} is not a valid stream request")

    async def _ask_protocol(self, state: PushPull, source: Endpoint) -> Message | None:
        token = next(self._tokens)
        self._answers[token] = asyncio.get_running_loop().create_future()
        try:
            if not self._emit(PushPullReceived(token, source, state)):
                return None
            return await self._answers[token]
        finally:
            del self._answers[token]

    def answer(self, action: AnswerPushPull | RefusePushPull) -> None:
        """Deliver the protocol's response to an incoming push/pull, if its stream is still waiting."""
        answer = self._answers.get(action.token)
        if answer is None or answer.done():
            return

        if isinstance(action, AnswerPushPull):
            answer.set_result(action.state)
        else:
            answer.set_result(ErrorReply(action.reason))

    # --- outgoing streams --------------------------------------------------------------------------------------------

    def open(self, action: StartPushPull | SendStreamPing | SendUserMessage) -> None:
        """Open an outgoing stream for an action of the protocol."""
        if len(self._opened) >= STREAMS_OPENED_MAX:
            failed = StreamFailed(action.number, "too many streams are open")
            asyncio.get_running_loop().call_soon(self._fail, failed)  # deferred, to avoid re-entering the protocol
            return
        spawn(self._run_outgoing(action), self._opened)

    def _fail(self, failed: StreamFailed) -> None:
        self._faults.counters.streams_failed += 1
        self._emit(failed)

    async def _run_outgoing(self, action: StartPushPull | SendStreamPing | SendUserMessage) -> None:
        event: GossipEvent | None = None
        reason = ""
        is_refused = False

        try:
            async with asyncio.timeout(action.timeout_s):
                event = await self._exchange(action)
        except _RefusedError as refused:
            reason = str(refused)
            is_refused = True
        except TimeoutError:
            reason = f"no response within {action.timeout_s:g} s"
        except EOFError:
            reason = "the stream was closed without a response"
        except WireError as error:
            self._faults.refuse(error, f"the response from {printable_endpoint(action.target)}")
            reason = f"its response could not be decoded: {error}"
            is_refused = error.cause in ADVICE
            if error.cause is Cause.UNKNOWN_KIND:
                reason += "; that port does not speak gossip: give the gossip port, not the mesh port"
        except _BufferLimitError:
            reason = f"open streams hold more than {STREAM_BYTES_HELD_MAX} bytes"
        except OSError as error:
            reason = error.strerror or repr(error)
        except Exception as error:  # noqa: BLE001 - every failure must emit `StreamFailed`
            self._faults.unexpected(error, "an outgoing stream")
            reason = "internal error"

        if reason:
            self._fail(StreamFailed(action.number, f"{printable_endpoint(action.target)}: {reason}", is_refused))
        elif event is not None:
            self._emit(event)

    async def _exchange(self, action: StartPushPull | SendStreamPing | SendUserMessage) -> GossipEvent | None:
        stream = _Stream(await self._connect(action.target), self._codec, self._faults, self._opened_bytes)
        with contextlib.closing(stream):
            self._faults.counters.streams_opened += 1

            match action:
                case SendUserMessage(payload=payload):
                    await stream.send(UserMessage(payload), answer=False)
                    return None
                case SendStreamPing(number, _, ping):
                    await stream.send(ping, answer=False)
                    if await stream.receive(answer=True) == Ack(ping.seq):
                        return StreamPingAnswered(number)
                    raise _RefusedError("the response is not an ack to this ping")
                case StartPushPull(number, _, state):
                    await stream.send(state, answer=False)
                    answer = await stream.receive(answer=True)
                    if isinstance(answer, PushPull):
                        return PushPullAnswered(number, answer)
                    if isinstance(answer, ErrorReply):
                        raise _RefusedError(f"it refused: {_printable(answer.text)}")
                    raise _RefusedError("the response is not a push/pull state")


class _BufferLimitError(Exception):
    """The streams' buffers exceed `STREAM_BYTES_HELD_MAX`."""


class _RefusedError(Exception):
    """The peer responded with an error, or with an unexpected message."""


class _BufferedBytes:
    """The bytes buffered by all incoming streams, or by all outgoing ones."""

    def __init__(self) -> None:
        self.count = 0


class _Stream:
    """Sends and receives one message on a connection, and counts its buffered bytes against the shared limit."""

    def __init__(
        self, connection: StreamConnection, codec: StreamCodec, faults: FaultLog, total: _BufferedBytes
    ) -> None:
        self._connection = connection
        self._codec = codec
        self._counters = faults.counters
        self._total = total
        self._held_bytes = 0

    def own_ip(self) -> bytes:
        """The local IP address of the connection."""
        return self._connection.own_ip()

    def close(self) -> None:
        """Release the buffered bytes, and close the connection. Idempotent."""
        self._release()
        self._connection.close()

    async def send(self, message: Message, *, answer: bool) -> None:
        """Encode and send a message."""
        data = self._codec.seal(message, answer=answer)
        self._hold(len(data))
        try:
            await self._connection.send(data)
        finally:
            self._release()
        self._counters.stream_bytes_sent += len(data)

    async def receive(self, *, answer: bool) -> Message:
        """Receive one message. Raises `WireError`, `OSError`, or `EOFError` if the stream ends early."""
        reader = self._codec.reader(answer=answer)
        try:
            while data := await self._connection.receive():
                self._counters.stream_bytes_received += len(data)
                self._hold(len(data))
                message = reader.feed(data)
                if message is not None:
                    return message
        finally:
            self._release()
        raise EOFError

    async def refuse(self, reason: str) -> None:
        """Send an error, then drain the connection briefly: closing with unread data could discard the error."""
        await self.send(ErrorReply(reason), answer=True)
        self._connection.end()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(STREAM_LINGER_S):
                while data := await self._connection.receive():
                    self._counters.stream_bytes_received += len(data)

    def _hold(self, count: int) -> None:
        self._held_bytes += count
        self._total.count += count
        if self._total.count > STREAM_BYTES_HELD_MAX:
            raise _BufferLimitError

    def _release(self) -> None:
        self._total.count -= self._held_bytes
        self._held_bytes = 0


def _printable(text: str) -> str:
    """Make a peer's text safe to log, by replacing line breaks and other unprintable characters."""
    return "".join(character if character.isprintable() else "?" for character in text)
