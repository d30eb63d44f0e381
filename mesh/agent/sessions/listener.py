"""The agent's unix socket: accepts clients of its own user, or of a group, and makes a session for each.

A client of another user is recognized by its credentials, refused, and told why. With ``--socket-group`` the kernel
decides which processes may connect, by the permissions of the socket. `kvmesh.agent.sessions.socket_file` makes the
socket, and restores it if it was removed. Runs on the agent's event loop.
"""

from __future__ import annotations

import asyncio
import functools
import logging
import os
import socket
import struct
from pathlib import Path
from typing import Final

from kvmesh.agent.sessions.context import AgentContext
from kvmesh.agent.sessions.session import Session
from kvmesh.agent.sessions.socket_file import SocketFile
from kvmesh.base import limits_reached
from kvmesh.base.errors import SettingsError
from kvmesh.base.supervisor import supervised_task
from kvmesh.transport.limits import ACCEPT_RETRY_S

CLIENTS_MAX: Final = 1024
"""The maximum number of concurrent client connections. Each process of a busy engine has up to 20."""
PATH_CHECK_INTERVAL_S: Final = 1.0
"""How often an agent checks whether its socket is still there."""
REFUSED_USERS_MAX: Final = 64
"""Refusals are logged for this many users, once each."""


log = logging.getLogger(__name__)

_CREDENTIALS = struct.Struct("3i")  # SO_PEERCRED: pid, uid, gid


class Listener:
    """Accepts clients at one path until closed."""

    def __init__(self, path: Path, context: AgentContext, group: str = "") -> None:
        """Bind the socket at `path`, and let the members of `group` connect too. Raises `SettingsError` on failure."""
        self._socket_file = SocketFile(path, group)
        self._for_group = bool(group)
        self._context = context
        self._sessions: set[Session] = set()
        self._refused: set[int] = set()
        self._empty = asyncio.Event()
        self._empty.set()
        self._accepting: asyncio.Task[None] | None = None
        self._watching: asyncio.Task[None] | None = None
        self.fault = ""
        """Why engines cannot connect any more; empty if they can."""

    @property
    def clients(self) -> int:
        """Connections that are open now."""
        return len(self._sessions)

    def start(self) -> None:
        """Start accepting clients."""
        self._accepting = supervised_task("accepting clients", self._accept)
        self._watching = supervised_task("the socket watch", self._watch_path)

    async def close(self) -> None:
        """Disconnect every client and free the path."""
        await _cancel(self._watching)
        await _cancel(self._accepting)
        self._socket_file.close()
        for session in list(self._sessions):
            session.close()
        await self._empty.wait()  # asyncio closes the connections in later event-loop iterations
        self._socket_file.unlock()

    async def _watch_path(self) -> None:
        """Recreate the socket if it was removed."""
        while True:
            await asyncio.sleep(PATH_CHECK_INTERVAL_S)
            if self._socket_file.is_there():
                continue
            await _cancel(self._accepting)
            try:
                self._socket_file.restore()
            except SettingsError as error:
                fault = f"the agent's socket was removed, and engines cannot connect any more: {error}"
                if fault != self.fault:
                    log.warning("%s", fault)
                self.fault = fault
            else:
                self.fault = ""
                log.warning("%s was removed, and has been recreated", self._socket_file.path)
            finally:
                self._accepting = supervised_task("accepting clients", self._accept)

    async def _accept(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            try:
                connection, _ = await loop.sock_accept(self._socket_file.listening)
                if len(self._sessions) >= CLIENTS_MAX:
                    limits_reached.reached("clients", CLIENTS_MAX, log)
                    connection.close()
                    continue

                user = None if self._for_group else _other_user(connection)
                if user is not None:
                    self._log_refusal(user)
                await loop.connect_accepted_socket(functools.partial(self._session, user), connection)
            except OSError as error:  # most likely there is no file descriptor left, until another client leaves
                log.warning("a client could not be accepted: %s", error.strerror)
                await asyncio.sleep(ACCEPT_RETRY_S)

    def _log_refusal(self, user: int) -> None:
        if user not in self._refused and len(self._refused) < REFUSED_USERS_MAX:
            self._refused.add(user)
            log.warning(
                "a process of user %d was refused, since this agent runs as user %d: to allow other users, start the "
                "agent with --socket-group GROUP",
                user,
                os.getuid(),
            )

    def _session(self, refused_user: int | None) -> Session:
        session = Session(self._context, self._remove, refused_user)
        self._sessions.add(session)
        self._empty.clear()
        return session

    def _remove(self, session: Session) -> None:
        self._sessions.discard(session)
        if not self._sessions:
            self._empty.set()


async def _cancel(task: asyncio.Task[None] | None) -> None:
    if task is not None:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


def _other_user(connection: socket.socket) -> int | None:
    """The uid of the client process; None if it runs as the agent's own user or as root."""
    raw = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    _, user, _ = _CREDENTIALS.unpack(raw)
    return None if user in (os.getuid(), 0) else int(user)
