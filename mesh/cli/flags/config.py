"""Checks the TOML file's settings (`kvmesh.config.file`), which have the names of a node's flags.

    name = "n1"                      # for each command that has the flag
    join = ["10.0.0.1:7951"]
    memory = "64GiB"

    [controller]                     # only for this command; it wins over the settings above
    mesh-port = 7960

A name may have '-' or '_'. An unknown name is an error, so that a typo does not go unnoticed.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import fields
from difflib import get_close_matches
from pathlib import Path
from typing import Any

import typer
from typer.core import TyperGroup, TyperOption

from kvmesh.base.errors import SettingsError
from kvmesh.config.file import NODE_COMMANDS, find_config, read_config
from kvmesh.config.settings import NodeSettings

type Types = dict[str, tuple[type, ...]]
"""The types that each setting may have in the file."""
SPECIAL_TYPES: Types = {
    "http_port": (int, str),
    "memory": (str, int),
    "trace_size": (str, int),
    "socket_group": (str, int),
    "engine_events": (str, list),
    "keep_share": (float, int, str),
    "shutdown_s": (float, int, str),
    "max_wait": (float, int, str),
    "stall_timeout": (float, int, str),
}
"""The settings whose types cannot be derived from their flags."""
WORDS = {str: "a string", bool: "true or false", int: "an integer", float: "a number", list: "a list of strings"}


def load(context: typer.Context, path: Path | None) -> Path | None:
    """The callback of ``--config``: the file's values become the defaults of the command's other flags."""
    path = path or find_config()
    if path is not None and not context.resilient_parsing:
        assert context.parent is not None
        assert isinstance(context.parent.command, TyperGroup)
        types = {name: _types(context.parent.command.commands[name].params) for name in NODE_COMMANDS}
        command = context.info_name if context.info_name in NODE_COMMANDS else "agent"  # doctor and run
        context.default_map = _read(path, command, types)
    return path


def _types(flags: Sequence[Any]) -> Types:
    """The settings of a command: its flags that have an environment variable. `NodeSettings` fields come first."""
    types: Types = {}
    for flag in flags:
        if isinstance(flag, TyperOption) and flag.envvar and flag.name != "config":
            types[flag.name] = SPECIAL_TYPES.get(flag.name, _flag_types(flag))
    return {name: types[name] for name in (*(field.name for field in fields(NodeSettings)), *types)}


def _flag_types(flag: TyperOption) -> tuple[type, ...]:
    if flag.multiple:
        return list, str
    if flag.is_flag:
        return (bool,)
    if flag.metavar == "N":
        return (int,)
    return (str,)


def _read(path: Path, command: str, types: dict[str, Types]) -> dict[str, Any]:
    """The settings for `command` in the file, by the names of its parameters. Raises `SettingsError`."""
    document = read_config(path)
    tables = {name: document.pop(name) for name in NODE_COMMANDS if isinstance(document.get(name), dict)}
    # One file may serve all commands, so the top level may have settings that only some of them take.
    settings = _checked(path, "", document, types["agent"] | types["router"])
    for name, table in tables.items():
        overrides = _checked(path, f"[{name}] ", table, types[name])
        if name == command:
            settings |= overrides
    return {name: value for name, value in settings.items() if name in types[command]}


def _checked(path: Path, where: str, table: dict[str, Any], types: Types) -> dict[str, Any]:
    """Validate the settings of one TOML table, and convert them to the form that typer expects for defaults.

    `where` is the table's heading, for error messages; it is empty for the top level.
    """
    settings: dict[str, Any] = {}
    unknown: dict[str, Any] = {}
    for written, value in table.items():
        name = written.replace("-", "_")
        if name not in types:
            unknown[written] = value
            continue

        if name in settings:
            raise SettingsError(f"--config {path}: {where}{written} is given twice, with '-' and with '_'")
        if not _has_type(value, types[name]):
            expected = " or ".join(WORDS[kind] for kind in types[name])
            shown = _kind_of(value)  # the value may be a secret, such as a quota's salt
            raise SettingsError(f"--config {path}: {where}{written} must be {expected}, not {shown}")

        if isinstance(value, int):
            settings[name] = str(value)
        elif isinstance(value, str) and list in types[name]:
            settings[name] = [value]
        else:
            settings[name] = value

    if unknown:
        raise SettingsError(f"--config {path}: {where}{_describe_unknown(unknown, types, is_top_level=not where)}")
    return settings


def _kind_of(value: Any) -> str:
    if isinstance(value, list):
        return "a list" if all(isinstance(item, str) for item in value) else "a list of other values"
    if isinstance(value, dict):
        return "a table"
    return WORDS.get(type(value), "a date or time")


def _has_type(value: Any, allowed: tuple[type, ...]) -> bool:
    if isinstance(value, list) and not all(isinstance(item, str) for item in value):
        return False
    return type(value) in allowed


def _describe_unknown(unknown: dict[str, Any], types: Types, *, is_top_level: bool) -> str:
    """The error message for unknown settings: a "did you mean" for each if possible, else a list of all valid names."""
    corrections = [_closest(name, types, is_table=isinstance(value, dict)) for name, value in unknown.items()]
    if all(corrections):
        return f"{', '.join(unknown)}: did you mean {', '.join(corrections)}?"

    known = ", ".join(name.replace("_", "-") for name in types)
    if is_top_level:
        known += f", and the tables {' and '.join(f'[{name}]' for name in NODE_COMMANDS)}"
    verdict = "is not a setting" if len(unknown) == 1 else "are not settings"
    return f"{', '.join(unknown)} {verdict}; the settings are {known}"


def _closest(written: str, types: Types, *, is_table: bool) -> str:
    """The valid name that is closest to a misspelt one; empty if none is close."""
    candidates = NODE_COMMANDS if is_table else types
    matches = get_close_matches(written.replace("-", "_"), candidates, 1)
    if not matches:
        return ""
    return f"[{matches[0]}]" if is_table else matches[0].replace("_", "-")
