"""Reads and edits the command line of vLLM or SGLang, without importing either, which takes many seconds.

Both take ``--name value``, ``--name=value`` and a YAML file of ``--config``, over which the flags win. vLLM also takes
underscores for dashes, and ``--name.key value`` for a part of a JSON value (``vllm/utils/argparse_utils.py``).
"""

from __future__ import annotations

import functools
import json
import re
import shlex
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec

from kvmesh.base.errors import SettingsError
from kvmesh.cli.inputs.files import read_text
from kvmesh.transport.redaction import HIDDEN, redacted

_SECRET_FLAG: Final = re.compile(r"--[\w-]*(key|token|password|secret)$")
_SECRET_VARIABLE: Final = re.compile(r"^(\w*(?:KEY|TOKEN|PASSWORD|SECRET)=).*", re.DOTALL)


class _Flag(NamedTuple):
    """One use of a flag, in the words from `start` up to `end`."""

    start: int
    end: int
    keys: list[str]
    """The parts of its name after the first dot."""
    value: str


class CommandLine:
    """A command, whose words from the index `start` on are the engine's own. A wrapper's flags may come before."""

    def __init__(self, words: Sequence[str], start: int) -> None:
        self.words = list(words)
        self._start = start

    def value(self, name: str) -> Any:
        """The value of a flag, or else of the YAML file's setting; "" for a switch, and None if it is not given."""
        given = [flag.value for flag in self._flags(name) if not flag.keys]
        return given[-1] if given else self._file_settings.get(name.lstrip("-"))

    def is_on(self, name: str) -> bool:
        """Whether a switch is set."""
        return self.value(name) not in (None, False)

    def number(self, *names: str, default: int) -> int:
        """The value of a flag, which may have several names, as an integer."""
        for name in names:
            value = self.value(name)
            if value is None:
                continue
            if not str(value).isdecimal():
                raise SettingsError(f"the engine's {name} {value!r} is not a number")
            return int(value)
        return default

    def add_default(self, name: str, *values: str) -> None:
        """Add a flag, unless the user has set it, or switched it off."""
        if self.value(name) is None and self.value(f"--no-{name[2:]}") is None:
            self.words += [name, *values]

    def json_object(self, name: str) -> dict[str, Any]:
        """The value of a flag that takes a JSON object. Empty if it is not given."""
        value = self.value(name)
        try:
            document = json.loads(value) if isinstance(value, str) else value or {}
            for flag in self._flags(name):
                if flag.keys:
                    *parents, last = flag.keys
                    functools.reduce(_child, parents, document)[last] = _json_or_text(flag.value)
            return msgspec.convert(document, dict[str, Any])
        except (ValueError, TypeError, AttributeError, RecursionError) as error:
            raise SettingsError(f"the engine's {name} is not a JSON object: {error}") from None

    def replace(self, name: str, value: str) -> None:
        """Set a flag, in place of all its earlier values."""
        for flag in reversed(list(self._flags(name))):
            del self.words[flag.start : flag.end]
        self.words += [name, value]

    def _flags(self, name: str) -> Iterator[_Flag]:
        for index in range(self._start, len(self.words)):
            written, has_value, value = self.words[index].partition("=")
            base, *keys = written.split(".")
            if base.replace("_", "-") != name:
                continue

            following = self.words[index + 1 : index + 2]
            if has_value or not following or following[0].startswith("--"):
                yield _Flag(index, index + 1, keys, value)
            else:
                yield _Flag(index, index + 2, keys, following[0])

    @functools.cached_property
    def _file_settings(self) -> dict[str, Any]:
        paths = [Path(flag.value) for flag in self._flags("--config")]
        settings = read_settings(paths[-1], "the engine's --config") if paths else {}
        return {name.replace("_", "-"): value for name, value in settings.items()}


def read_settings(path: Path, flag: str) -> dict[str, Any]:
    """The settings in an engine's file, which is YAML unless its name says otherwise. Both engines install PyYAML."""
    decoders: dict[str, Any] = {".json": msgspec.json.decode, ".toml": msgspec.toml.decode}
    decode = decoders.get(path.suffix.lower(), msgspec.yaml.decode)
    try:
        return decode(read_text(path, flag), type=dict[str, Any] | None) or {}
    except (msgspec.DecodeError, RecursionError) as error:
        raise SettingsError(f"{flag} {path}: {error}") from None
    except ImportError:
        raise SettingsError(f"{flag} {path} needs PyYAML: install kvmesh into the engine's environment") from None


def without_secrets(words: Sequence[str]) -> list[str]:
    """A command without its API keys and tokens, for a log."""
    shown = []
    is_secret = False
    for word in words:
        name, has_value, _ = word.partition("=")
        if not word.startswith("--"):
            shown.append(HIDDEN if is_secret else redacted(_SECRET_VARIABLE.sub(rf"\1{HIDDEN}", word)))
            continue

        is_secret = _SECRET_FLAG.match(name) is not None  # vLLM's --api-key takes several values
        shown.append(f"{name}={HIDDEN}" if is_secret and has_value else redacted(word))
    return shown


def shell_line(words: Sequence[str], variables: dict[str, str]) -> str:
    """A command with its variables, as a shell would take it."""
    return " ".join([*(f"{name}={shlex.quote(value)}" for name, value in variables.items()), shlex.join(words)])


def _child(parent: dict[str, Any], key: str) -> Any:
    return parent.setdefault(key, {})


def _json_or_text(text: str) -> Any:
    try:
        return json.loads(text)
    except ValueError:
        return text
