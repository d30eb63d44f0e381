"""Reads namespaces, prompts and keys from files and flags. Each error is one sentence with the name of the file."""

from __future__ import annotations

import gzip
import io
import json
import sys
import zlib
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from kvmesh.base.errors import NamespaceError, SettingsError
from kvmesh.base.text import decode_text
from kvmesh.cli.output.printing import counted
from kvmesh.transport.limits import KEY_BYTES
from kvmesh.transport.redaction import redacted_value

if TYPE_CHECKING:
    from kvmesh.keys.namespace import Namespace

STDIN = Path("-")
UNPACKED_BYTES_MAX = 1 << 30
"""The limit on the decompressed size of a gzip file: a few MiB can expand to more than the host's memory."""
JSON_DEPTH_MAX = 1000
"""The limit on nested lists and objects. The parser's own depends on the Python release and on the stack's size."""


def read_bytes(path: Path, *, flag: str) -> bytes:
    """The bytes of a file. Raises `SettingsError` with the system's reason."""
    try:
        return path.read_bytes()
    except OSError as error:
        raise SettingsError(f"cannot read {flag} {redacted_value(str(path))}: {error.strerror or error}") from None


def read_text(path: Path, flag: str) -> str:
    """The text of a file, or of stdin for ``-``: in any usual encoding, and perhaps compressed with gzip."""
    data = sys.stdin.buffer.read() if path == STDIN else read_bytes(path, flag=flag)
    return text_of(data, f"{flag} {path}")


def text_of(data: bytes, source: str) -> str:
    """The text in the bytes of a file, as for `read_text`. `source` names the file in an error."""
    try:
        return _decoded(data)
    except ValueError as error:
        raise SettingsError(f"{source}: {error}") from None


def parse_json(text: str | bytes, **hooks: Any) -> Any:
    """Decode a user's JSON, with the `hooks` of `json.loads`. Raises `ValueError`, also beyond `JSON_DEPTH_MAX`."""
    if _is_too_deep(text.encode(errors="replace") if isinstance(text, str) else text):
        raise ValueError(f"it is nested too deeply: over {JSON_DEPTH_MAX:,} levels")
    return json.loads(text, **hooks)


def _is_too_deep(data: bytes) -> bool:
    if data.count(b"[") + data.count(b"{") <= JSON_DEPTH_MAX:
        return False

    from kvmesh.prompts.json_shape import BLOCK_BYTES, JsonShape

    shape = JsonShape()
    for offset in range(0, len(data), BLOCK_BYTES):
        shape.add(data[offset : offset + BLOCK_BYTES])
    return shape.depth_max > JSON_DEPTH_MAX


def json_items(text: str, source: str) -> list[tuple[str, Any]]:
    """Parse JSON lines, a JSON list or a single JSON value into (location for error messages, value) pairs."""
    try:
        whole = parse_json(text)
    except ValueError as error:
        if text.lstrip().partition("\n")[0].strip() in ("[", "{"):  # pretty-printed JSON, not JSON lines
            raise SettingsError(f"{source}: invalid JSON: {error}") from None
        return _json_lines(text, source)

    if isinstance(whole, list):
        return [(f"{source}, item {number}", item) for number, item in enumerate(whole, 1)]
    line = text[: len(text) - len(text.lstrip())].count("\n") + 1
    return [(f"{source}, line {line}", whole)]


def _json_lines(text: str, source: str) -> list[tuple[str, Any]]:
    items = []
    for number, line in enumerate(text.split("\n"), 1):
        if not line.strip():
            continue
        try:
            items.append((f"{source}, line {number}", parse_json(line)))
        except ValueError as error:
            raise SettingsError(f"{source}, line {number}: invalid JSON: {error}") from None
    return items


def _decoded(data: bytes) -> str:
    if data.startswith(b"\x1f\x8b"):
        try:
            with gzip.GzipFile(fileobj=io.BytesIO(data)) as file:
                data = file.read(UNPACKED_BYTES_MAX + 1)
        except (OSError, EOFError, zlib.error) as error:
            raise ValueError(f"its gzip data is damaged or incomplete ({error})") from None
        if len(data) > UNPACKED_BYTES_MAX:
            raise ValueError(f"it unpacks to more than {UNPACKED_BYTES_MAX:,} bytes: unpack it yourself, or split it")
    return decode_text(data)


def read_space(path: Path) -> Namespace:
    """The namespace in a SPACE.json. Raises `NamespaceError` with the unknown, missing or invalid field."""
    from kvmesh.keys.descriptions import namespace_from_json

    document = _json(read_bytes(path, flag="--space"), f"--space {path}")
    try:
        return namespace_from_json(json.dumps(document).encode())
    except NamespaceError as error:
        raise NamespaceError(f"--space {path}: {error}") from None


def read_tokens(path: Path) -> list[int]:
    """The token ids in a JSON file, or on stdin for ``-``. Their range is checked later, when the keys are computed."""
    import msgspec

    if path == STDIN:
        data = sys.stdin.buffer.read()
        source = "the tokens on stdin"
    else:
        data = read_bytes(path, flag="--tokens")
        source = f"--tokens {path}"

    try:
        return msgspec.convert(_json(data, source), list[int])
    except msgspec.ValidationError as error:
        raise SettingsError(f"{source} must be a JSON list of token ids, for example [1, 2, 3]: {error}") from None


def read_space_and_chain(tokens: Path, space: Path) -> tuple[Namespace, list[bytes]]:
    """The namespace, and the keys of the prompt's whole chunks."""
    namespace = read_space(space)
    return namespace, chain_of_tokens(namespace, read_tokens(tokens), f"--tokens {tokens}")


def chain_of_tokens(namespace: Namespace, token_ids: Sequence[int], source: str, salt: str = "") -> list[bytes]:
    """The keys of a prompt's whole chunks. Raises `SettingsError` if the prompt is shorter than one chunk."""
    from kvmesh.keys.prompts import prompt_chain

    try:
        _, chain = prompt_chain(namespace, token_ids, salt)
    except NamespaceError as error:
        raise NamespaceError(f"{source}: {error}") from None

    if not chain:
        raise SettingsError(
            f"{source} has {counted(len(token_ids), 'token')}, less than one chunk of {namespace.chunk_tokens}: "
            "only whole chunks are shared"
        )
    return chain


def read_chain(tokens: Path | None, space: Path | None, keys: Sequence[str] | None) -> list[bytes]:
    """The chunk keys that a command's flags select: computed from ``--tokens`` and ``--space``, or from ``--key``."""
    if keys and (tokens or space):
        raise SettingsError("--key excludes --tokens and --space: select the chunks in one way only")
    if keys:
        return [parse_key(key) for key in keys]
    if tokens is None or space is None:
        raise SettingsError("select the chunks: --tokens T.json with --space SPACE.json, or --key HEX")
    return read_space_and_chain(tokens, space)[1]


def parse_key(text: str) -> bytes:
    """Parse a 32-byte chunk key from 64 hex digits."""
    try:
        key = bytes.fromhex(text)
    except ValueError:
        key = b""
    if len(key) != KEY_BYTES:
        raise SettingsError(f"--key {text!r} is not a chunk key: write {2 * KEY_BYTES} hex digits")
    return key


def _json(data: bytes, source: str) -> Any:
    try:
        text = _decoded(data)
        if not text.strip():
            raise ValueError("it is empty")
        return parse_json(text, object_pairs_hook=_object, parse_constant=_no_number, parse_float=_number)
    except ValueError as error:
        raise SettingsError(f"{source} is not JSON: {error}") from None


def _number(text: str) -> float | int:
    """Parse a JSON float, but return an int for ``27.0``, as some exporters write whole numbers."""
    number = float(text)
    return int(number) if number.is_integer() else number


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Build a JSON object. Raises `ValueError` on a duplicate key, where `json` would silently keep the last value."""
    values = dict(pairs)
    if len(values) < len(pairs):
        names = [name for name, _ in pairs]
        twice = next(name for name in names if names.count(name) > 1)
        raise ValueError(f"field {twice!r} is given twice")
    return values


def _no_number(word: str) -> Any:
    raise ValueError(f"{word} is not a number")
