"""``kvmesh init``: writes a cluster's configuration file and key, which are the same on all its hosts."""

from __future__ import annotations

import json
import os
import shlex
from pathlib import Path
from typing import Annotated, Final

import typer

from kvmesh.base.errors import SettingsError
from kvmesh.cli.flags.options import AsJson
from kvmesh.cli.gossipkeys import write_new
from kvmesh.cli.output.printing import print_json, print_line, print_note
from kvmesh.config.file import HOST_CONFIG, user_config
from kvmesh.config.settings import (
    GOSSIP_PORT_DEFAULT,
    MEMBERSHIPS,
    parse_address,
    parse_seeds,
    parse_size,
    split_addresses,
)

KEY_NAME: Final = "cluster.key"
HEADING: Final = "# The same file on every host. It takes the flags of `kvmesh agent` and `router` by name.\n"


def init(
    *,
    join: Annotated[
        list[str],
        typer.Option(
            metavar="HOST[:PORT]", help="A host through which nodes find the cluster. Repeatable: name two or three."
        ),
    ],
    bind: Annotated[
        str, typer.Option(metavar="HOST", help="The network interface for all nodes, such as ib0.", show_default="all")
    ] = "",
    memory: Annotated[
        str, typer.Option(metavar="SIZE", help="Each agent's memory.", show_default="`kvmesh run` sizes it")
    ] = "",
    config: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            envvar="KVMESH_CONFIG",
            help="The file to write. The key is written beside it.",
            show_default="~/.config/kvmesh/kvmesh.toml",
        ),
    ] = None,
    as_json: AsJson = False,
) -> int:
    """Write a new cluster's configuration file and key. Copy both to each host.

    A key that is already there is kept, and a different configuration file is never overwritten.
    """
    text = _config_text(join, bind, memory)
    path = config or user_config()
    if path is None:
        raise SettingsError("this user has no home folder: name the file with --config")

    path = path.absolute()
    key_file = path.with_name(KEY_NAME)
    try:
        is_new = not os.path.lexists(path)
        if not is_new and path.read_bytes() != text.encode():
            raise SettingsError(f"{path} already exists, with other settings: edit it, or remove it first")

        path.parent.mkdir(parents=True, exist_ok=True)
        is_new_key = not os.path.lexists(key_file)
        fingerprint = _ensure_key(key_file, is_new=is_new_key)
        if is_new:
            path.write_text(text, encoding="utf-8")
    except OSError as error:
        raise SettingsError(f"cannot write {path}: {error.strerror or error}") from None

    if as_json:
        print_json({"config": str(path), "key_file": str(key_file), "fingerprint": fingerprint, "new_key": is_new_key})
    else:
        print_line(f"{'wrote' if is_new else 'kept'} {path}")
        print_line(f"{'wrote' if is_new_key else 'kept'} {key_file}, with the key {fingerprint}")
        print_line(_next_steps(path, key_file))

    if path == user_config() and os.path.exists(HOST_CONFIG):
        print_note(f"this user's commands now read that file, and no longer {HOST_CONFIG}")
    return 0


def _config_text(join: list[str], bind: str, memory: str) -> str:
    """The content of the file. Raises `SettingsError` for a value that an agent would refuse on any host."""
    seeds = parse_seeds(join, MEMBERSHIPS[0])
    hosts = [parse_address(seed, flag="--join", port=GOSSIP_PORT_DEFAULT)[0] for seed in seeds or [""]]
    all_interfaces = "::" if any(":" in host for host in hosts) else "0.0.0.0"  # noqa: S104 - closed by the key

    settings = {"join": split_addresses(join), "bind": bind or all_interfaces, "key-file": KEY_NAME}
    if memory:
        parse_size(memory)
        settings["memory"] = memory

    # JSON's strings and lists are also TOML's.
    return HEADING + "".join(f"{name} = {json.dumps(value)}\n" for name, value in settings.items())


def _ensure_key(path: Path, *, is_new: bool) -> str:
    """The fingerprint of the key in the file."""
    from kvmesh.discovery.gossip.wire.keyring import Keyring, generate_key, key_fingerprint, key_to_text

    if is_new:
        write_new(path, f"{key_to_text(generate_key())}\n")
    return key_fingerprint(Keyring.load(path).primary)


def _next_steps(path: Path, key_file: Path) -> str:
    home = Path(os.path.expanduser("~"))
    folder = shlex.quote(str(path.parent.relative_to(home) if path.is_relative_to(home) else path.parent))
    files = shlex.join(map(str, (path, key_file)))
    lines = ["", "Copy both to each other host:", f"  ssh HOST mkdir -p {folder}", f"  scp -p {files} HOST:{folder}/"]

    if path not in (user_config(), HOST_CONFIG):
        lines += ["Name the file on each host:", f"  export KVMESH_CONFIG={shlex.quote(str(path))}"]
    lines += ["Then start an engine on each GPU host:", "  kvmesh run -- vllm serve MODEL"]
    return "\n".join(lines)
