"""Checks what an agent listens on: the directory of its Unix socket, its mesh port and its gossip port."""

from __future__ import annotations

import socket
import stat
from dataclasses import dataclass
from pathlib import Path

from kvmesh.cli.doctor.finding import Finding
from kvmesh.config.settings import is_loopback


@dataclass(frozen=True, slots=True)
class Addresses:
    """The addresses at which other nodes reach an agent."""

    mesh: str
    gossip: str | None
    """None with static membership."""


def check_socket_directory(path: Path, uid: int, *, agent_runs: bool = False) -> Finding:
    """Check that an agent can use its socket's directory, and that the directory is private to this user.

    The check passes if an agent is already running there, because that agent may allow other users on purpose.
    """
    name = "socket directory"
    if agent_runs:
        return Finding(name, "ok", f"{path}, in use by the agent")

    try:
        info = path.lstat()
    except FileNotFoundError:
        return Finding(name, "ok", f"{path} does not exist yet; the agent creates it")
    except OSError as error:
        return Finding(name, "problem", f"{path}: {error.strerror}", "use --socket with a path that you can access")

    if not stat.S_ISDIR(info.st_mode):
        return Finding(name, "problem", f"{path} is not a directory", "use --socket with a path in a directory")
    is_shared = bool(info.st_mode & stat.S_ISVTX)  # a sticky directory such as /tmp, which the agent accepts
    if info.st_uid not in (uid, 0) and not is_shared:
        return Finding(name, "problem", f"{path} belongs to user {info.st_uid}", "use --socket with a path of your own")

    if info.st_mode & 0o077:
        # Do not advise `chmod`: others may need the directory, for example / or /run.
        mode = stat.S_IMODE(info.st_mode)
        advice = "use --socket in a directory that only you can access"
        return Finding(name, "warning", f"{path} is open to other users (mode {mode:04o})", advice)
    return Finding(name, "ok", f"{path}, only for this user")


def check_mesh_port(host: str, port: int, agent: Addresses | None) -> Finding:
    """Check that the mesh port is free.

    The check passes if an agent is already running, because no second agent could start on the same Unix socket.
    """
    name = "mesh port"
    if agent is not None:
        return Finding(name, "ok", f"{agent.mesh} is in use by the agent")

    why = why_taken(host, port, socket.SOCK_STREAM)
    if why is not None:
        what = f"{host}:{port} cannot be used: {why}"
        return Finding(name, "warning", what, "start the agent with --mesh-port 0, which picks a free port")
    return Finding(name, "ok", f"{host}:{port} is free" if port else "any free port")


def check_gossip_port(host: str, port: int, agent: Addresses | None) -> Finding:
    """Check that the gossip port is free for both UDP and TCP. The check passes if an agent is already running."""
    name = "gossip port"
    if agent is not None:
        if agent.gossip is None:
            return Finding(name, "ok", "none: the agent's membership is static")
        return Finding(name, "ok", f"{agent.gossip} is in use by the agent")

    for kind, protocol in ((socket.SOCK_DGRAM, "UDP"), (socket.SOCK_STREAM, "TCP")):
        why = why_taken(host, port, kind)
        if why is not None:
            what = f"{host}:{port} cannot be used for {protocol}: {why}"
            return Finding(name, "warning", what, "start the agent with --gossip-port 0, which picks a free port")
    return Finding(name, "ok", f"{host}:{port} is free" if port else "any free port")


def check_other_hosts(agent: Addresses | None) -> Finding:
    """Whether the agent listens for other machines. By default it does not."""
    name = "other machines"
    if agent is not None and not is_loopback(agent.mesh.rpartition(":")[0].strip("[]")):
        return Finding(name, "ok", f"the agent listens for them at {agent.mesh}")
    what = "no access: without --bind, an agent listens on loopback only"
    return Finding(name, "note", what, "to share between hosts, give --bind and --key-file on each of them")


def why_taken(host: str, port: int, kind: socket.SocketKind) -> str | None:
    """Try to bind the port. Returns the error message, or None if the port is available."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.socket(family, kind) as probe:
        try:
            if kind == socket.SOCK_STREAM:
                # Set SO_REUSEADDR like the agent, so that old connections in TIME_WAIT do not block the port.
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind((host, port))
            if kind == socket.SOCK_STREAM:
                probe.listen(1)
        except OSError as error:
            return error.strerror or str(error)
    return None
