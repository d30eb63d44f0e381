"""The serving end over ZeroMQ: it answers the calls and reads of peers at the node's port.

The server decodes each message, counts and drops malformed ones, runs the handler of calls (in a bounded number of
tasks), and passes reads to the `ReadScheduler`. The `RouterSocket` names each connection, and a peer is known by that
name. So no peer can act on another's requests. When the connection is lost, all of its requests end.

Runs on the event loop.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections import Counter
from concurrent.futures import Executor
from typing import Final

from kvmesh.base.errors import KVMeshError, ProtocolError
from kvmesh.transport.access import Access, ClusterKeys
from kvmesh.transport.counters import Counters
from kvmesh.transport.frames import (
    Answer,
    Call,
    Cancel,
    CorruptChunkReport,
    CreditGrant,
    ForeignVersionError,
    FrameError,
    Message,
    ReadRequest,
    Refusal,
    decode_at_holder,
    encode,
)
from kvmesh.transport.interface import CallHandler, ChunkSource
from kvmesh.transport.limits import (
    CALLS_PER_PEER_MAX,
    CALLS_SERVED_MAX,
    MESH_PROTOCOL_VERSION,
    MESSAGE_BYTES_MAX,
    REFUSAL_CHARS_MAX,
)
from kvmesh.transport.loans import suspect
from kvmesh.transport.zmq.read_scheduler import ReadScheduler
from kvmesh.transport.zmq.router_socket import FullError, GoneError, RouterSocket

SUSPECTS_PER_SWEEP_MAX: Final = 64
"""The rate limit on one reader's corrupt-chunk reports, per `SWEEP_INTERVAL_S`. Each report makes the holder recompute
a checksum."""
NO_CHUNKS_FOR_READERS: Final = "a read-only key cannot read chunks: use the cluster key"
NO_CHUNKS_HERE: Final = "this connection is for calls: read chunks over one whose handshake names X-Kvmesh-Bulk"

log = logging.getLogger(__name__)

SWEEP_INTERVAL_S: Final = 1.0


async def _refuse_reader(request: bytes) -> bytes:
    raise ProtocolError("a read-only key is not accepted here: use the cluster key")


class Server:
    """Serves the peers of this node."""

    def __init__(
        self,
        listening: socket.socket,
        source: ChunkSource | None,
        handler: CallHandler,
        verifying: Executor,
        counters: Counters,
        access: Access | None = None,
        for_readers: CallHandler | None = None,
        lanes: int = 1,
        for_other_protocols: CallHandler | None = None,
    ) -> None:
        """Start serving on the socket `listening`.

        `verifying`: the thread pool that verifies chunks.
        `for_readers`: the handler for calls from peers with a read-only key.
        `lanes`: the number of sender threads.
        `for_other_protocols`: the handler for calls from peers with another protocol number.
        """
        self._for_readers = for_readers or _refuse_reader
        self._for_other_protocols = for_other_protocols
        self._loop = asyncio.get_running_loop()
        self._source = source
        self._handler = handler
        self._counters = counters
        self._calls: dict[tuple[bytes, int], asyncio.Task[None]] = {}
        self._per_caller: Counter[bytes] = Counter()
        self._suspects: Counter[bytes] = Counter()  # by reader, since the last sweep

        # A node that itself has only a read-only key receives no calls, so its port needs no keys.
        keys = access if isinstance(access, ClusterKeys) else None
        self._port = RouterSocket(listening, self._receive, self._forget, counters, keys, lanes)
        self.scheduler = ReadScheduler(source, self._port.send, verifying, counters, self._dropped)
        self._sweeper = self._loop.call_later(SWEEP_INTERVAL_S, self._sweep)

    async def close(self) -> None:
        """Stop: cancel calls, end reads, and free the port. Loans are released when their last bytes are sent or
        dropped."""
        self._sweeper.cancel()
        self.scheduler.close()
        tasks = list(self._calls.values())
        await self._port.close()  # no message comes after this
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)

    # --- messages --------------------------------------------------------------------------------------------------
    def _receive(self, peer: bytes, parts: list[bytes]) -> None:
        try:
            message, payload = decode_at_holder(parts)
        except ForeignVersionError as error:
            self._receive_other_protocol(peer, error, parts)
            return
        except FrameError:
            self._counters.malformed += 1
            return

        if self._port.is_for_calls(peer) and not isinstance(message, Call | Cancel):
            self._refuse_chunks(peer, message.id)
            return

        match message:
            case Call():
                handler = self._for_readers if self._port.is_read_only(peer) else self._handler
                self._call(peer, message, payload, handler)
            case ReadRequest():
                self._read(peer, message, payload)
            case CreditGrant():
                if not self.scheduler.grant(peer, message.id, message.credit_bytes):
                    self._counters.malformed += 1
            case Cancel():
                self._cancel(peer, message.id)
            case CorruptChunkReport():
                self._suspect(peer, payload)

    def _receive_other_protocol(self, peer: bytes, error: ForeignVersionError, parts: list[bytes]) -> None:
        is_call = error.tag == Call.__struct_config__.tag
        if is_call and len(parts) == 2 and self._for_other_protocols and not self._port.is_read_only(peer):
            self._call(peer, Call(error.version, error.request_id), parts[1], self._for_other_protocols)
            return

        self._counters.malformed += 1
        if is_call or error.tag == ReadRequest.__struct_config__.tag:
            self._refuse(peer, error.request_id, str(error))

    def _refuse_chunks(self, peer: bytes, request_id: int) -> None:
        """Refuse a message about chunks on a connection that is only for calls."""
        if self._port.is_read_only(peer):
            self._counters.reader_refused += 1
            self._refuse(peer, request_id, NO_CHUNKS_FOR_READERS)
        else:
            self._counters.refused += 1
            self._refuse(peer, request_id, NO_CHUNKS_HERE)

    def _read(self, peer: bytes, message: ReadRequest, payload: bytes) -> None:
        refusal = self.scheduler.open(peer, message, payload, self._port.node_of(peer))
        if refusal is not None:
            self._counters.refused += 1
            self._refuse(peer, message.id, refusal)

    def _suspect(self, peer: bytes, key: bytes) -> None:
        """Handle a reader's report of a corrupt chunk: the source verifies whether our copy is corrupt too."""
        self._suspects[peer] += 1
        if self._suspects[peer] <= SUSPECTS_PER_SWEEP_MAX:
            suspect(self._source, key)
        else:
            self._counters.refused += 1

    def _call(self, peer: bytes, call: Call, request: bytes, handler: CallHandler) -> None:
        call_id = call.id
        if (peer, call_id) in self._calls:
            self._counters.malformed += 1
        elif self._per_caller[peer] >= CALLS_PER_PEER_MAX or len(self._calls) >= CALLS_SERVED_MAX:
            self._counters.refused += 1
            self._refuse(peer, call_id, "too many calls at once")
        else:
            self._per_caller[peer] += 1
            task = self._loop.create_task(self._answer(peer, call, request, handler))
            self._calls[peer, call_id] = task
            task.add_done_callback(lambda _: self._answered(peer, call_id))

    async def _answer(self, peer: bytes, call: Call, request: bytes, handler: CallHandler) -> None:
        """An answer has the caller's protocol number. A refusal has ours, so that the caller can name both."""
        call_id = call.id
        try:
            answer = await handler(request)
        except KVMeshError as error:
            self._refuse(peer, call_id, str(error))
        except Exception:
            log.exception("internal error in the RPC handler")
            self._refuse(peer, call_id, "internal error")
        else:
            if len(answer) > MESSAGE_BYTES_MAX:
                log.error("a response of %d bytes exceeds the limit of %d", len(answer), MESSAGE_BYTES_MAX)
                self._refuse(peer, call_id, "internal error")
            else:
                self._send(peer, Answer(call.version, call_id), answer)

    def _answered(self, peer: bytes, call_id: int) -> None:
        del self._calls[peer, call_id]
        self._per_caller[peer] -= 1
        if not self._per_caller[peer]:
            del self._per_caller[peer]

    def _cancel(self, peer: bytes, request_id: int) -> None:
        task = self._calls.get((peer, request_id))
        if task is not None:
            task.cancel()
        self.scheduler.end(peer, request_id)
        self._port.drop(peer, request_id)  # up to a whole window may be queued there

    # --- sending ---------------------------------------------------------------------------------------------------
    def _send(self, peer: bytes, message: Message, *payload: bytes) -> None:
        try:
            self._port.send(peer, [encode(message), *payload])
        except FullError:
            self._counters.refused += 1  # the peer is not draining its socket: its request will time out
        except GoneError:
            pass

    def _dropped(self, peer: bytes, read_id: int, reason: str) -> None:
        """Discard the queued data of a read that ended before its last chunk, and tell the reader why."""
        self._port.drop(peer, read_id)
        self._refuse(peer, read_id, reason)

    def _refuse(self, peer: bytes, request_id: int, text: str) -> None:
        self._send(peer, Refusal(MESH_PROTOCOL_VERSION, request_id, text[:REFUSAL_CHARS_MAX]))

    # --- cleanup ---------------------------------------------------------------------------------------------------
    def _forget(self, peer: bytes) -> None:
        self.scheduler.forget(peer)
        for caller, call_id in list(self._calls):
            if caller == peer:
                self._calls[caller, call_id].cancel()

    def _sweep(self) -> None:
        self._sweeper = self._loop.call_later(SWEEP_INTERVAL_S, self._sweep)
        self.scheduler.sweep()
        self._suspects.clear()
