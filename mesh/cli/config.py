"""Reads the TOML file of ``--config``. Its settings have the names of the flags.

    name = "n1"                      # for each command that has the flag
    join = ["10.0.0.1:7951"]
    memory = "64GiB"

    [controller]                     # only for this command; it wins over the settings above
    mesh-port = 7960

A name may have '-' or '_'. An unknown name is an error, so that a typo does not go unnoticed.
"""

from __future__ import annotations

import tomllib
from collections.abc import Sequence
from dataclasses import fields
from difflib import get_close_matches
from pathlib import Path
from typing import Any

import typer
from typer.core import TyperGroup, TyperOption

from kvmesh.cli.files import read_bytes
from kvmesh.discovery.text import decode_text
from kvmesh.settings import NodeSettings
from kvmesh.transport.errors import SettingsError

Types = dict[str, tuple[type, ...]]
"""The types that each setting may have in the file."""
COMMANDS = ("agent", "controller", "router")
SPECIAL_TYPES: Types = {
    "http_port": (int, str),
    "memory": (str, int),
    "socket_group": (str, int),
    "engine_events": (str, list),
    "keep_share": (float, int, str),
    "shutdown_s": (float, int, str),
    "max_wait": (float, int, str),
    "stall_timeout": (float, int, str),
}
"""The types that do not follow from the flag."""
WORDS = {str: "a string", bool: "true or false", int: "an integer", float: "a number", list: "a list of strings"}


def load(context: typer.Context, path: Path | None) -> Path | None:
    """The callback of ``--config``: the file's values become the defaults of the command's other flags."""
    if path is not None and not context.resilient_parsing:
        assert context.parent is not None
        assert isinstance(context.parent.command, TyperGroup)
        types = {name: _types(context.parent.command.commands[name].params) for name in COMMANDS}
        context.default_map = _read(path, "agent" if context.info_name == "doctor" else str(context.info_name), types)
    return path


def _types(flags: Sequence[Any]) -> Types:
    """The settings of a command: its flags that have a variable. Those of `NodeSettings` come first."""
    found: Types = {}
    for flag in flags:
        if isinstance(flag, TyperOption) and flag.envvar and flag.name != "config":
            one = bool if flag.is_flag else int if flag.metavar == "N" else str
            found[flag.name] = SPECIAL_TYPES.get(flag.name, (list, str) if flag.multiple else (one,))
    return {name: found[name] for name in (*(field.name for field in fields(NodeSettings)), *found)}


def _read(path: Path, command: str, types: dict[str, Types]) -> dict[str, Any]:
    """The settings for `command` in the file, by the names of its parameters. Raises `SettingsError`."""
    try:
        document = tomllib.loads(decode_text(read_bytes(path, flag="--config")))
    except ValueError as error:
        raise SettingsError(f"--config {path} is not TOML: {error}") from None
    except RecursionError:
        raise SettingsError(f"--config {path}: its lists are nested too deeply") from None
    tables = {name: document.pop(name) for name in COMMANDS if isinstance(document.get(name), dict)}
    # One file may serve all commands, so the top may have settings that only some of them take.
    found = _checked(path, "", document, types["agent"] | types["router"])
    for name, table in tables.items():
        settings = _checked(path, f"[{name}] ", table, types[name])
        if name == command:
            found |= settings
    return {name: value for name, value in found.items() if name in types[command]}


def _checked(path: Path, where: str, table: dict[str, Any], names: Types) -> dict[str, Any]:
    found: dict[str, Any] = {}
    unknown: list[str] = []
    for written, value in table.items():
        name = written.replace("-", "_")
        if name not in names:
            unknown.append(written)
            continue
        if name in found:
            raise SettingsError(f"--config {path}: {where}{written} is given twice, with '-' and with '_'")
        if type(value) not in names[name] or (
            isinstance(value, list) and not all(isinstance(one, str) for one in value)
        ):
            expected = " or ".join(WORDS[kind] for kind in names[name])
            raise SettingsError(f"--config {path}: {where}{written} must be {expected}, not {value!r}")
        found[name] = [value] if list in names[name] and isinstance(value, str) else value
        if isinstance(value, int):
            found[name] = str(value)
    if unknown:
        if all(close := [_closest(name, names, is_table=isinstance(table[name], dict)) for name in unknown]):
            raise SettingsError(f"--config {path}: {where}{', '.join(unknown)}: did you mean {', '.join(close)}?")
        known = ", ".join(name.replace("_", "-") for name in names)
        plural = "is not a setting" if len(unknown) == 1 else "are not settings"
        if not where:
            known += f", and the tables {' and '.join(f'[{name}]' for name in COMMANDS)}"
        raise SettingsError(f"--config {path}: {where}{', '.join(unknown)} {plural}; the settings are {known}")
    return found


def _closest(written: str, names: Types, *, is_table: bool) -> str:
    """What was meant by a misspelt name; empty if nobody knows."""
    [found] = get_close_matches(written.replace("-", "_"), COMMANDS if is_table else names, 1) or [""]
    return f"[{found}]" if found and is_table else found.replace("_", "-")
