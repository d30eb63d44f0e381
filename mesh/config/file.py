"""Finds and reads the TOML file of settings, and extracts what a client needs to reach its cluster.

The file is the one that ``KVMESH_CONFIG`` names, or else the user's, or else the host's. The current folder is never
searched: a file that came with a download could send a command to another cluster. `kvmesh.cli.flags.config` checks all
settings against the flags of the nodes.
"""

from __future__ import annotations

import os
import tomllib
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any, Final

from kvmesh.base.errors import SettingsError
from kvmesh.base.text import decode_text
from kvmesh.config.settings import BIND_DEFAULT, MEMBERSHIPS, MESH_PORT_DEFAULT, parse_port, parse_seeds
from kvmesh.transport.redaction import redacted_value

HOST_CONFIG: Final = Path("/etc/kvmesh.toml")
NO_CONFIG: Final = Path(os.devnull)
"""As the configuration file, it stands for none."""
NODE_COMMANDS: Final = ("agent", "controller", "router")
"""Each may have a table of its own."""
PATH_SETTINGS: Final = ("key_file", "socket")
"""These are relative to the file's folder, since commands run in any folder."""


@dataclass(frozen=True)
class ClientSettings:
    """Where the nodes of this host listen, and how they join their cluster."""

    socket: str = ""
    key_file: str = ""
    bind: str = BIND_DEFAULT
    mesh_port: int | str = MESH_PORT_DEFAULT
    join: list[str] | str = ""
    membership: str = MEMBERSHIPS[0]
    label: str = ""

    @property
    def port(self) -> int:
        """The mesh port of this host's node, and presumably of the others."""
        return parse_port(str(self.mesh_port)) or MESH_PORT_DEFAULT

    @property
    def seeds(self) -> tuple[str, ...]:
        """The addresses of `join`, each with its port."""
        return parse_seeds([self.join] if isinstance(self.join, str) else self.join, self.membership)


def user_config() -> Path | None:
    """Where this user's file is, if there is one. None for a user without a home folder."""
    folders = (os.environ.get("XDG_CONFIG_HOME", ""), os.path.expanduser("~/.config"))
    return next((Path(folder, "kvmesh", "kvmesh.toml") for folder in folders if os.path.isabs(folder)), None)


def find_config() -> Path | None:
    """The file that applies if no flag names one. A file that this user may not read is not meant for them."""
    if given := os.environ.get("KVMESH_CONFIG"):
        return Path(given)
    return next((path for path in (user_config(), HOST_CONFIG) if path and os.access(path, os.R_OK)), None)


def read_config(path: Path) -> dict[str, Any]:
    """The file's TOML document, with absolute `PATH_SETTINGS`. Raises `SettingsError`."""
    try:
        document = tomllib.loads(decode_text(path.read_bytes()))
    except OSError as error:
        raise SettingsError(f"cannot read --config {redacted_value(str(path))}: {error.strerror or error}") from None
    except ValueError as error:
        raise SettingsError(f"--config {path} is not TOML: {error}") from None
    except RecursionError:
        raise SettingsError(f"--config {path}: its lists are nested too deeply") from None

    for table in (document, *_tables(document)):
        for name, value in table.items():
            is_path = name.replace("-", "_") in PATH_SETTINGS and isinstance(value, str) and value
            if is_path and redacted_value(value) == value:  # a key in place of its file gets an error of its own
                table[name] = str(path.absolute().parent / os.path.expanduser(value))
    return document


def client_settings(path: Path | None = None) -> ClientSettings:
    """The settings from the environment, or else from the file: `path`, by default the one that `find_config` finds.

    An agent's settings come first. Those of the other tables serve a host that has only a router or a controller.
    """
    import msgspec  # imported here because `kvmesh --help` does not need it

    path = path or find_config()
    document = {} if path is None else read_config(path)
    agent, controller, router = _tables(document)

    settings: dict[str, Any] = {}
    for table in (router, controller, document, agent):
        settings |= {name.replace("-", "_"): value for name, value in table.items()}
    for field in fields(ClientSettings):
        if value := os.environ.get(f"KVMESH_{field.name.upper()}"):
            settings[field.name] = value

    try:
        return msgspec.convert(settings, ClientSettings)
    except msgspec.ValidationError as error:
        raise SettingsError(f"--config {path}: {error}") from None


def _tables(document: dict[str, Any]) -> list[dict[str, Any]]:
    """The table of each of `NODE_COMMANDS`, or an empty one."""
    return [document[name] if isinstance(document.get(name), dict) else {} for name in NODE_COMMANDS]
