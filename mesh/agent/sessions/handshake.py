"""The handshake with a client: refuses it, or accepts it and sends it the arena's file descriptor.

Runs on the agent's event loop."""

from __future__ import annotations

import logging
import os
import socket
import time

from kvmesh.agent.sessions.context import AgentContext
from kvmesh.agent.usage.engine_loads import ProcessId
from kvmesh.base.errors import AgentUnavailableError, KVMeshError, ProtocolError
from kvmesh.base.limits import AGENT_PROTOCOL_VERSION
from kvmesh.protocol import messages as protocol
from kvmesh.protocol.engine_report import REFUSAL, Notice

log = logging.getLogger(__name__)


def refusal(context: AgentContext, hello: protocol.Hello, refused_user: int | None) -> KVMeshError | None:
    """Why a client is not served; None if it is. A refusal is counted."""
    # The user comes first: a stranger must not be able to send the routers' requests to a URL.
    if refused_user is not None:
        context.refused_clients["user"] += 1
        return AgentUnavailableError(
            f"the agent {context.node!r} runs as user {os.getuid()}, and this process as user {refused_user}: start "
            "the agent with --socket-group GROUP, a group that both users are in"
        )

    if hello.version != AGENT_PROTOCOL_VERSION:
        context.refused_clients["version"] += 1
        return _refuse_protocol(context, hello)
    return None


def _refuse_protocol(context: AgentContext, hello: protocol.Hello) -> ProtocolError:
    now = time.monotonic()
    versions = f"speaks protocol version {AGENT_PROTOCOL_VERSION} and the client version {hello.version}"
    remedy = "install the agent's release of kvmesh where the client runs"
    if hello.engine_url:
        notice = Notice(f"kvmesh shares nothing, because its agent {versions}", remedy, REFUSAL)
        context.engines.tell_refused(ProcessId(hello.pid, hello.process), now, hello.engine_url, notice)

    error = ProtocolError(f"the agent {context.node!r} {versions}: {remedy}")
    if context.refusal_warnings.is_due("version", now):  # a refused engine retries for ever
        log.warning("a client was refused: %s", error)
    return error


def send_welcome(context: AgentContext, descriptor: int, session: int) -> None:
    """Accept a client. Nothing may have been written to its socket `descriptor` yet."""
    size_bytes = context.arena.size_bytes
    welcome = protocol.Welcome(0, AGENT_PROTOCOL_VERSION, context.node, context.epoch, size_bytes, session)

    # Bypass asyncio, so that the frame and the arena's file descriptor go out in one message. Wrap the socket instead
    # of duplicating it, since the process may have run out of file descriptors.
    raw = socket.socket(fileno=descriptor)
    try:
        socket.send_fds(raw, [protocol.frame(welcome)], [context.arena.fileno()])
    finally:
        raw.detach()
