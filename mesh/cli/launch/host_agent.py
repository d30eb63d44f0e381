"""Starts the host's agent in the background, and stops it.

The agent must outlive the engine. So it gets a session of its own, which Ctrl-C and a hang-up do not reach, and is not
the engine's child: engines kill their whole process tree when they fail.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final

import psutil  # type: ignore[import-untyped]

from kvmesh.base.errors import AgentUnavailableError, KVMeshError, SettingsError
from kvmesh.cli.doctor.endpoints import why_taken
from kvmesh.client.controller_client import ControllerClient
from kvmesh.config.addresses import bind_address, reachable_address
from kvmesh.config.settings import HTTP_PORT_DEFAULT, AgentSettings
from kvmesh.node.memory import OWN_GROUPS, read_text

STOP_POLL_S: Final = 0.05
DETACH: Final = ("/bin/sh", "-c", '"$@" &', "sh")
"""Starts a command, and exits at once."""


def service_manager() -> str:
    """ "Kubernetes" or "systemd" if that runs this process, and so would end an agent with it. Otherwise empty."""
    if os.environ.get("KUBERNETES_SERVICE_HOST"):
        return "Kubernetes"

    # A desktop's terminals inherit the variable, but run in scopes, not in services.
    is_in_scope = any(line.endswith(".scope") for line in read_text(OWN_GROUPS).splitlines())
    return "systemd" if os.environ.get("INVOCATION_ID") and not is_in_scope else ""


def log_path(settings: AgentSettings) -> Path:
    """The log of an agent that `start_agent` has started. That of the agent before it ends in ``.1``."""
    return settings.state_dir / f"{settings.name}.log"


@contextlib.contextmanager
def start_lock(settings: AgentSettings) -> Iterator[None]:
    """Lets one command at a time look for the agent and start it."""
    path = settings.state_dir / f"{settings.name}.start-lock"
    try:
        settings.state_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        lock = os.open(path, os.O_CREAT | os.O_RDWR | os.O_NOFOLLOW, 0o600)
    except OSError as error:
        raise SettingsError(f"cannot write {path}: {error.strerror}; set --state-dir") from None

    try:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield
    finally:
        os.close(lock)


def ports_of_router(settings: AgentSettings) -> list[str]:
    """The agent's port settings that this host's router or controller has taken, because it started first."""
    host = bind_address(settings.bind)
    if why_taken(host, settings.mesh_port, socket.SOCK_STREAM) is None:
        return []

    try:
        with ControllerClient(reachable_address(host, settings.mesh_port), settings.key_file) as client:
            node = client.nodes()["nodes"][0]
    except KVMeshError:  # the agent's own error names the port
        return []

    if node["role"] == "agent":
        raise SettingsError(
            f"this host's agent {node['name']} has another socket than {settings.socket}: set KVMESH_SOCKET to that"
        )
    ports = {"mesh_port": settings.mesh_port, "gossip_port": settings.gossip_port, "http_port": HTTP_PORT_DEFAULT}
    return [name for name, port in ports.items() if why_taken(host, port, socket.SOCK_STREAM)]


def start_agent(flags: Sequence[str], log: Path) -> dict[str, Any]:
    """Start ``kvmesh agent``, and return the facts that it prints when it is ready. Raises `SettingsError`."""
    command = [*DETACH, sys.executable, "-P", "-m", "kvmesh.cli", "agent", "--json", *flags]
    try:
        with contextlib.suppress(FileNotFoundError):
            log.replace(f"{log}.1")
        log_file = os.open(log, os.O_CREAT | os.O_EXCL | os.O_WRONLY | os.O_APPEND, 0o600)
    except OSError as error:
        raise SettingsError(f"cannot write {log}: {error.strerror}; set --state-dir") from None

    with (
        open(log_file, "wb") as errors,
        subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=errors, start_new_session=True
        ) as starter,
    ):
        assert starter.stdout is not None
        line = next((line for line in starter.stdout if line.startswith(b"{")), None)  # UCX logs to stdout

    facts: dict[str, Any] = json.loads(line) if line else {"error": f"see {log}"}
    if "error" in facts:
        raise SettingsError(f"the agent did not start: {facts['error']}")
    return facts


def agent_process(path: Path) -> int:
    """The process id of the agent that listens at `path`. 0 if none does. It works with any release of the agent."""
    credentials = struct.Struct("iII")  # pid, uid, gid
    with socket.socket(socket.AF_UNIX) as connection:
        try:
            connection.connect(str(path))
        except (FileNotFoundError, ConnectionRefusedError):
            return 0
        except OSError as error:
            raise AgentUnavailableError(f"cannot connect to {path}: {error.strerror or error}") from None
        pid, _, _ = credentials.unpack(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, credentials.size))

    if not pid:
        raise AgentUnavailableError(f"the agent at {path} runs in another container: stop that, or `kvmesh drain`")
    return int(pid)


def stop_process(pid: int) -> None:
    """Send SIGTERM, and wait for the process to end."""
    with contextlib.suppress(psutil.NoSuchProcess):
        process = psutil.Process(pid)
        try:
            process.terminate()
        except psutil.AccessDenied:
            raise AgentUnavailableError(f"the agent (process {pid}) belongs to another user") from None

        while is_alive(process):
            time.sleep(STOP_POLL_S)


def is_alive(process: psutil.Process) -> bool:
    """Whether a process still runs. In a container, nothing may ever reap it. Raises `psutil.NoSuchProcess`."""
    return bool(process.is_running() and process.status() != psutil.STATUS_ZOMBIE)
