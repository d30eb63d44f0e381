"""Derives the URL at which routers reach an engine, and checks it once the engine serves.

``kvmesh run`` has become the engine by then, so the check runs in a process of its own, and writes to the same stderr.
It ends with its verdict, or with the engine.
"""

from __future__ import annotations

import contextlib
import os
import socket
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

import msgspec
import psutil  # type: ignore[import-untyped]

from kvmesh.base.errors import AgentUnavailableError, CallerError, KVMeshError, UnreachableError
from kvmesh.cli.launch.engines import EngineCommand
from kvmesh.cli.launch.host_agent import DETACH, is_alive
from kvmesh.cli.output.printing import print_note
from kvmesh.client.engine_api import Engine, RejectedError
from kvmesh.client.mesh import connect
from kvmesh.config.addresses import join_host_port
from kvmesh.node.scoring.node_load import EngineStatus
from kvmesh.protocol.queries.views import LoadQuery

WILDCARDS: Final = ("", "0.0.0.0", "::")  # noqa: S104
CHECK_INTERVAL_S: Final = 1.0
SILENT_S_MAX: Final = 60.0
"""An engine may be up for its agent a little earlier than its API server listens."""
REMEDY: Final = "name the right URL with `kvmesh run --engine URL`"


def derive_url(engine: EngineCommand, address: str, named: Sequence[str]) -> str:
    """The engine's URL. `address`: that of its host in the cluster. `named`: the URLs that its agent has."""
    same_port = [url for url in named if urlsplit(url).port == engine.port]
    if len(same_port) == 1:
        return same_port[0]

    host = engine.host
    if host in WILDCARDS:
        host = socket.getfqdn() if engine.has_tls else address  # certificates are for names
    return f"{'https' if engine.has_tls else 'http'}://{join_host_port(host, engine.port)}"


def start_check(url: str, agent: Path) -> None:
    """Check `url` in the background, for as long as this process lives."""
    command = [sys.executable, "-P", "-m", __name__, url, str(agent), str(os.getpid())]
    subprocess.run([*DETACH, *command], stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, check=False)


def check(url: str, agent: Path, pid: int) -> str:
    """Wait until the engine with the process id `pid` serves, and return the verdict. Empty if it ends before."""
    process = psutil.Process(pid)
    up_at = None
    while is_alive(process):
        time.sleep(CHECK_INTERVAL_S)
        model = _model_if_up(url, agent)
        if model is None:
            continue

        up_at = up_at or time.monotonic()
        try:
            return _verdict(url, model)
        except UnreachableError as error:
            if time.monotonic() - up_at >= SILENT_S_MAX:
                return f"routers cannot use this engine: {error}; {REMEDY}"
    return ""


def _model_if_up(url: str, agent: Path) -> str | None:
    """The model that the engine with this URL has reported to its agent; None until that has started."""
    with contextlib.suppress(AgentUnavailableError), connect(agent) as mesh:
        engines = msgspec.convert(mesh._ask(LoadQuery()).get("statuses", ()), list[EngineStatus])  # noqa: SLF001
        return next((engine.model for engine in engines if engine.url == url and engine.state == "up"), None)
    return None


def _verdict(url: str, model: str) -> str:
    try:
        models = Engine(url).models()
    except RejectedError as error:
        if error.status in (401, 403):
            return f"this engine responds at {url}, and wants an API key"
        raise UnreachableError(f"{url} responds with status {error.status}") from None
    except CallerError:
        return f"routers cannot use this engine: another server responds at {url}; {REMEDY}"

    if model and model not in models:
        return f"routers cannot use this engine: {url} serves {models[0]}, not {model}; {REMEDY}"
    return f"this engine serves {model or models[0]} at {url}"


if __name__ == "__main__":
    with contextlib.suppress(psutil.NoSuchProcess, KVMeshError, BrokenPipeError):  # the engine logs an agent's refusal
        if verdict := check(sys.argv[1], Path(sys.argv[2]), int(sys.argv[3])):
            print_note(verdict)
