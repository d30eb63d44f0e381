"""``kvmesh keygen`` and ``kvmesh keys``: generate and rotate the cluster keys, which encrypt gossip.

A rotation has three steps: install the new key, use it, remove the old one. `kvmesh.cli.rotation` runs them all.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvmesh.base.errors import SettingsError
from kvmesh.base.text import decode_text
from kvmesh.cli.flags.options import AsJson, ClusterFlags
from kvmesh.cli.output.printing import (
    Column,
    counted,
    human_count,
    print_json,
    print_line,
    print_note,
    print_table,
    printable,
)
from kvmesh.transport.redaction import redacted_value

if TYPE_CHECKING:
    from kvmesh.client.cluster import ClusterClient
    from kvmesh.discovery.gossip.keys import Operation

DONE = {"use": "used by", "install": "installed on", "remove": "removed from"}
NODES_NAMED_MAX = 20
"""The maximum number of node names listed in a message. The JSON output lists all of them."""


def keygen(
    file: Annotated[Path | None, typer.Argument(metavar="FILE", help="The file to create, with mode 0600.")] = None,
    reader: Annotated[
        Path | None,
        typer.Option(metavar="CLUSTER.key", help="Derive a read-only key from this cluster key file instead."),
    ] = None,
    token: Annotated[
        Path | None,
        typer.Option(metavar="CLUSTER.key", help="Derive the read-only HTTP token from this cluster key file instead."),
    ] = None,
    write_token: Annotated[
        Path | None,
        typer.Option(metavar="CLUSTER.key", help="Derive the HTTP token that also registers and selects workers."),
    ] = None,
    as_json: AsJson = False,
) -> int:
    """Generate a cluster key. Without FILE, it is printed. Copy the key file to every host."""
    if sum(source is not None for source in (reader, token, write_token)) > 1:
        raise SettingsError("--reader, --token and --write-token exclude each other: pass one at a time")

    if reader is not None:
        from kvmesh.transport.access import ReadOnlyKey

        return _derived(reader, file, "a read-only key", lambda key: ReadOnlyKey.of(key).to_text(), as_json=as_json)
    if token is not None:
        from kvmesh.node.web import guard

        return _derived(token, file, "the token", guard.token, as_json=as_json)
    if write_token is not None:
        from kvmesh.node.web import guard

        return _derived(write_token, file, "the write token", guard.write_token, as_json=as_json)

    from kvmesh.discovery.gossip.wire.keyring import generate_key, key_fingerprint, key_to_text

    key = generate_key()
    text = key_to_text(key)
    fingerprint = key_fingerprint(key)
    if file is None:
        document = {"key": text}
        sentence = text
    else:
        write_new(file, f"{text}\n")
        document = {"file": str(file)}
        sentence = f"wrote cluster key {fingerprint} to {file}"

    if as_json:
        print_json(document | {"fingerprint": fingerprint})
    else:
        print_line(sentence)
    return 0


def _derived(cluster: Path, file: Path | None, what: str, derive: Callable[[bytes], str], *, as_json: bool) -> int:
    """Print or write the secret that `derive` computes from the primary key in the key file `cluster`."""
    from kvmesh.discovery.gossip.wire.keyring import Keyring

    text = derive(Keyring.load(cluster).primary)
    if file is None:
        document = {what.split()[-1]: text}
        sentence = text
    else:
        write_new(file, f"{text}\n")
        document = {"file": str(file)}
        sentence = f"wrote {what} to {file}"

    if as_json:
        print_json(document)
    else:
        print_line(sentence)
    return 0


def write_new(path: Path, text: str) -> None:
    """Write a new file that only its owner can read."""
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW, 0o600)
    except FileExistsError:
        raise SettingsError(f"{path} already exists, and a key is never overwritten: give another FILE") from None
    except OSError as error:
        raise SettingsError(f"cannot write {path}: {error.strerror or error}") from None

    try:
        with open(descriptor, "w") as out:
            out.write(text)
            out.flush()
            os.fsync(descriptor)
    except OSError as error:
        with suppress(OSError):
            path.unlink()
        raise SettingsError(f"cannot write {path}: {error.strerror or error}") from None


def keys(
    *,
    operation: Annotated[str, typer.Argument(metavar="list|rotate|install|use|remove", help="The operation.")] = "list",
    key: Annotated[
        str | None,
        typer.Argument(
            metavar="KEY",
            help="The key in base64, or '-' to read it from stdin. For use and remove also its fingerprint.",
        ),
    ] = None,
    ignore_down: Annotated[
        bool, typer.Option("--ignore-down", help="Rotate without the nodes that are down, which locks them out.")
    ] = False,
    cluster: ClusterFlags,
) -> int:
    """List or rotate the cluster keys on all nodes.

    rotate makes a new key, and replaces the old one on all nodes and in this host's key file, without a restart. It
    stops while the old key is still valid if a node is down or cannot save the new one.

    Its steps are install, use and remove, which you can also run one by one. Each runs on all live nodes; use and
    remove change nothing if a node would be cut off. list shows fingerprints, never the keys.
    """
    if operation == "rotate":
        if key is not None:
            raise SettingsError("kvmesh keys rotate makes the new key itself: give no KEY")
        from kvmesh.cli.rotation import rotate

        return rotate(cluster, ignore_down=ignore_down)

    wanted = _operation(operation)
    given = _key(wanted, key)
    with cluster.open() as client:
        document = client.keys(wanted, given)
        failed = _failed_nodes(client) if document["nodes"] else []
    if document["error"] and not document["nodes"]:
        raise SettingsError(document["error"])

    if cluster.as_json:
        print_json(document)
    elif wanted == "list":
        _show_keys(document)
    elif not document["error"]:
        done = sum(node["status"] == "ok" for node in document["nodes"])
        print_line(
            f"key {document['fingerprint']} {DONE[wanted]} {done:,} of {counted(len(document['nodes']), 'node')}"
        )

    _note_failures(document)
    if wanted == "remove" and document["done"] and not cluster.as_json:
        print_note("HTTP tokens and read-only keys of that key no longer work, such as Prometheus's")
    if failed:
        print_note(
            printable(
                f"skipped unreachable nodes: {_named(failed)}. A node that misses a key rotation needs the "
                "key file of another node before it restarts"
            )
        )
    return 0 if document["done"] else 1


def _failed_nodes(client: ClusterClient) -> list[str]:
    """The names of the failed kvmesh nodes. They miss a key rotation, and may come back with their old keys."""
    return sorted(node["name"] for node in client.nodes()["nodes"] if node["state"] == "failed" and node["epoch"])


def _named(names: Sequence[str]) -> str:
    shown = ", ".join(names[:NODES_NAMED_MAX])
    if len(names) <= NODES_NAMED_MAX:
        return shown
    return f"{shown} and {len(names) - NODES_NAMED_MAX:,} more"


def _operation(text: str) -> Operation:
    from kvmesh.discovery.gossip.keys import OPERATIONS

    for operation in OPERATIONS:
        if text == operation:
            return operation
    raise SettingsError(f"kvmesh keys {redacted_value(text)!r}: use one of rotate, {', '.join(OPERATIONS)}")


def _key(operation: str, text: str | None) -> bytes:
    from kvmesh.discovery.gossip.wire.keyring import key_from_text

    if operation == "list":
        if text is not None:
            raise SettingsError("kvmesh keys list shows all keys: give no KEY")
        return b""
    if text is None:
        raise SettingsError(f"kvmesh keys {operation} needs the KEY, or '-' to read it from stdin")

    if re.fullmatch("[0-9a-fA-F]{16}", text):
        if operation == "install":
            raise SettingsError("kvmesh keys install needs the key itself, not its fingerprint")
        return bytes.fromhex(text)
    if text == "-":
        return _key_from_stdin(operation)
    return key_from_text(text)


def _key_from_stdin(operation: str) -> bytes:
    """Read exactly one key from stdin. Comment lines are skipped, so the input may be a key file."""
    from kvmesh.discovery.gossip.wire.keyring import key_fingerprint, key_from_text

    try:
        lines = [line.strip() for line in decode_text(sys.stdin.buffer.read()).splitlines()]
        texts = [line for line in lines if line and not line.startswith("#")]
        given = [key_from_text(text) for text in texts or [""]]  # empty input raises like an empty key
    except ValueError as error:
        raise SettingsError(f"the key on stdin: {error}") from None

    if len(given) > 1:
        fingerprints = ", ".join(map(key_fingerprint, given))
        message = f"stdin has {len(given)} keys ({fingerprints}): pass only the line of the key to {operation}"
        if operation != "install":
            message += ", or its fingerprint as KEY"
        raise SettingsError(message)
    return given[0]


def _show_keys(document: Mapping[str, Any]) -> None:
    columns: tuple[Column[Any], ...] = (
        Column("key", lambda key: key["fingerprint"]),
        Column("nodes", lambda key: human_count(key["nodes"]), number=True),
        Column("primary on", lambda key: human_count(key["primary_nodes"]), number=True),
    )
    print_table(columns, document["keys"])


def _note_failures(document: Mapping[str, Any]) -> None:
    """Print on which nodes the operation failed, why, and what to do."""
    failures = [node for node in document["nodes"] if node["status"] != "ok"]
    for node in failures[:NODES_NAMED_MAX]:
        print_note(printable(f"{node['name']}: {node['error']}"))
    if len(failures) > NODES_NAMED_MAX:
        print_note(f"and {counted(len(failures) - NODES_NAMED_MAX, 'more node')}: --json lists them all")

    unsaved = [node for node in document["nodes"] if node["status"] == "ok" and node["error"]]
    if unsaved:
        print_note(
            f"{counted(len(unsaved), 'node')} cannot write a read-only key file, so a restart would undo this: give "
            f"that file or Secret these keys, in this order: {', '.join(unsaved[0]['fingerprints'])}"
        )

    if document["error"]:
        print_note(document["error"])
    elif failures:
        print_note("fix these nodes and repeat the command; it changes nothing on the others")
