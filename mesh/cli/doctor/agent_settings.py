"""The checks of ``kvmesh doctor`` that validate an agent's flags: its key file, HTTP port, disks and seeds."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from kvmesh.base.errors import CallerError, SettingsError, UnreachableError
from kvmesh.cli.doctor import probe
from kvmesh.cli.doctor.disks import check_file_system, check_folder
from kvmesh.cli.doctor.endpoints import why_taken
from kvmesh.cli.doctor.finding import Finding
from kvmesh.client.engine_api import Engine
from kvmesh.config.addresses import bind_address
from kvmesh.config.settings import GOSSIP_PORT_DEFAULT, AgentSettings, has_slots, parse_address, parse_disk
from kvmesh.config.user_key import user_key_for
from kvmesh.discovery.gossip.visitor import TIMEOUT_S
from kvmesh.discovery.gossip.wire.keyring import Keyring, key_fingerprint

SEEDS_PROBED_MAX: Final = 3


def check_settings(settings: AgentSettings, *, agent_runs: bool) -> Iterator[Finding]:
    """Check `settings`. The HTTP port, disks and seeds are skipped if an agent runs: it reports on them itself."""
    keyring = None
    host = bind_address(settings.bind)
    try:
        settings.check_bind(host)
        if settings.key_file is not None and agent_runs and _is_forbidden(settings.key_file):
            yield Finding("cluster key", "note", f"not checked: this user may not read {settings.key_file}")
        elif settings.key_file is not None:
            keyring = Keyring.load(settings.key_file)
            yield Finding("cluster key", "ok", f"{settings.key_file}: {key_fingerprint(keyring.primary)}")
        elif not settings.insecure:
            keyring = user_key_for(host)
    except SettingsError as error:
        yield Finding("cluster key", "problem", str(error))
        return

    yield from map(_check_engine, settings.engines)
    if agent_runs:
        return

    port = settings.http_port
    if isinstance(port, int) and (why := why_taken(host, port, socket.SOCK_STREAM)):
        yield Finding("http port", "problem", f"{host}:{port} cannot be used: {why}", "use another --http-port, or off")

    for path, size_bytes in map(parse_disk, settings.disks):
        yield check_folder(path, size_bytes)
        yield from filter(None, [check_file_system(str(path), is_slot=has_slots(path))])

    if settings.membership == "gossip":
        for seed in settings.join[:SEEDS_PROBED_MAX]:
            address = parse_address(seed, flag="--join", port=GOSSIP_PORT_DEFAULT)
            finding = probe.probe_seed(*address, keyring, settings.label)
            yield Finding("join", finding.status, finding.what, finding.advice)


def _is_forbidden(path: Path) -> bool:
    """As for an engine's user, if the agent is a service with a user of its own."""
    try:
        path.open("rb").close()
    except OSError as error:
        return isinstance(error, PermissionError)
    return False


def _check_engine(url: str) -> Finding:
    try:
        Engine(url).ask("/health", timeout_s=TIMEOUT_S)
    except UnreachableError as error:
        return Finding("--engine", "warning", str(error), "start the engine, or correct the URL")
    except CallerError as error:
        return Finding("--engine", "problem", f"{url}/health: {error}", "check the URL and the engine's log")
    return Finding("--engine", "ok", f"{url} responds")
