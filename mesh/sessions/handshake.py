"""The handshake with a client: refuses it, or accepts it and sends it the arena's file descriptor.

Runs on the agent's event loop."""

from __future__ import annotations

import logging
import os
import socket
import time

from kvmesh.limits import AGENT_PROTOCOL_VERSION, AGENT_PROTOCOL_VERSION_MIN
from kvmesh.protocol import messages as protocol
from kvmesh.sessions.context import AgentContext
from kvmesh.transport.errors import AgentUnavailableError, KVMeshError, ProtocolError

log = logging.getLogger(__name__)


def refusal(context: AgentContext, version: int, refused_user: int | None) -> KVMeshError | None:
    """Why a client of this protocol version is not served; None if it is. A refusal is counted and logged."""
    error: KVMeshError
    if version < AGENT_PROTOCOL_VERSION_MIN:
        reason = "version"
        error = ProtocolError(
            f"the agent {context.node!r} speaks protocol versions {AGENT_PROTOCOL_VERSION_MIN} to "
            f"{AGENT_PROTOCOL_VERSION} and this client version {version}: upgrade kvmesh where the client runs"
        )
    elif refused_user is not None:
        reason = "user"
        error = AgentUnavailableError(
            f"the agent {context.node!r} runs as user {os.getuid()}, and this process as user {refused_user}: start "
            "the agent with --socket-group GROUP, a group that both users are in"
        )
    else:
        return None

    context.refused_clients[reason] += 1
    # A refused engine retries for ever, so the warning is throttled.
    if reason == "version" and context.refusal_warnings.is_due(reason, time.monotonic()):
        log.warning("a client was refused: %s", error)
    return error


def send_welcome(context: AgentContext, descriptor: int, version: int, session: int) -> None:
    """Accept a client that speaks protocol `version`. Nothing may have been written to its socket `descriptor` yet."""
    agreed = min(version, AGENT_PROTOCOL_VERSION)
    welcome = protocol.Welcome(0, agreed, context.node, context.epoch, context.arena.size_bytes, session)

    # Bypass asyncio, so that the frame and the arena's file descriptor go out in one message. Wrap the socket instead
    # of duplicating it, since the process may have run out of file descriptors.
    raw = socket.socket(fileno=descriptor)
    try:
        socket.send_fds(raw, [protocol.frame(welcome)], [context.arena.fileno()])
    finally:
        raw.detach()
