"""``kvmesh keygen`` and ``kvmesh keys``."""

import io
import json
import stat
from pathlib import Path
from typing import Any

import pytest

from kvmesh.discovery.gossip.keys import KeysResult, NodeKeys
from kvmesh.discovery.gossip.wire.keyring import Keyring, key_fingerprint, key_from_text, key_to_text
from kvmesh.node.views.node_commands import keys_document
from kvmesh.node.web.guard import token, write_token
from tests.mesh.cli.fakes import Cli, FakeClusterClient

OLD, NEW = b"o" * 32, b"n" * 32
BOTH = (key_fingerprint(OLD), key_fingerprint(NEW))
NODES: dict[str, Any] = {"nodes": [{"name": "a", "state": "alive", "epoch": 1}]}


def result(operation: Any, *nodes: NodeKeys, error: str = "") -> dict[str, Any]:
    return keys_document(KeysResult(operation, "" if operation == "list" else key_fingerprint(NEW), nodes, error))


def ok(name: str, *fingerprints: str) -> NodeKeys:
    return NodeKeys(name, "ok", "", fingerprints or BOTH)


def test_keygen_prints_a_new_key_each_time(cli: Cli):
    first, second = cli("keygen"), cli("keygen")
    assert (first.code, len(key_from_text(first.out)), first.out.count("\n")) == (0, 32, 1)
    assert first.out != second.out
    document = json.loads(cli("keygen", "--json").out)
    assert document["fingerprint"] == key_fingerprint(key_from_text(document["key"]))


def test_keygen_writes_owner_only_file_and_refuses_to_overwrite(cli: Cli, tmp_path: Path):
    path = tmp_path / "gossip.keys"
    ran = cli("keygen", path)
    assert ran.code == 0
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    (key,) = Keyring.load(path).keys
    assert ran.out == f"wrote cluster key {key_fingerprint(key)} to {path}\n"
    ran = cli("keygen", path)
    assert (ran.code, ran.out) == (2, "")
    assert "already exists" in ran.err
    assert Keyring.load(path).keys == (key,)
    document = json.loads(cli("keygen", tmp_path / "two", "--json").out)
    assert document == {
        "file": str(tmp_path / "two"),
        "fingerprint": key_fingerprint(Keyring.load(tmp_path / "two").primary),
    }


def test_keygen_token_flag_outputs_the_token_derived_from_the_primary_key(cli: Cli, tmp_path: Path):
    path, other = tmp_path / "cluster.key", tmp_path / "token"
    path.write_text(f"{key_to_text(OLD)}\n{key_to_text(NEW)}\n")
    path.chmod(0o600)
    assert cli("keygen", "--token", path).out == f"{token(OLD)}\n"
    assert json.loads(cli("keygen", "--token", path, "--json").out) == {"token": token(OLD)}
    assert cli("keygen", "--token", path, other).out == f"wrote the token to {other}\n"
    assert other.read_text() == f"{token(OLD)}\n"
    assert cli("keygen", "--write-token", path).out == f"{write_token(OLD)}\n" != f"{token(OLD)}\n"
    assert "one at a time" in cli("keygen", "--token", path, "--reader", path).err


def test_keygen_refuses_symlinks_and_reports_unwritable_paths(cli: Cli, tmp_path: Path):
    (tmp_path / "link").symlink_to(tmp_path / "elsewhere")
    assert cli("keygen", tmp_path / "link").code == 2
    assert not (tmp_path / "elsewhere").exists()
    ran = cli("keygen", tmp_path / "none" / "k")
    assert (ran.code, ran.err) == (2, f"kvmesh: cannot write {tmp_path}/none/k: No such file or directory\n")


def test_keys_list_shows_fingerprints_and_node_counts(cli: Cli):
    document = result("list", ok("a"), ok("b"), ok("c", key_fingerprint(NEW)))
    client = FakeClusterClient({"nodes": NODES, "keys": document})
    cli.answer(client)
    for columns in ("80", "120"):
        ran = cli("keys", "list", env={"COLUMNS": columns})
        assert (ran.code, ran.err) == (0, "")
        rows = [line.split() for line in ran.out.splitlines()]
        assert rows[1:] == [[key_fingerprint(NEW), "3", "1"], [key_fingerprint(OLD), "2", "2"]]
    assert json.loads(cli("keys", "list", "--json").out) == document
    assert cli("keys").out == cli("keys", "list").out
    assert client.asked[1] == ("list", b"")


@pytest.mark.parametrize(
    ("operation", "verb"), [("install", "installed on"), ("use", "used by"), ("remove", "removed from")]
)
def test_keys_command_reports_how_many_nodes_applied_the_change(cli: Cli, operation: str, verb: str):
    client = FakeClusterClient({"nodes": NODES, "keys": result(operation, ok("a"), ok("b"))})
    cli.answer(client)
    ran = cli("keys", operation, key_to_text(NEW), "--controller", "127.0.0.1:1")
    assert (ran.code, ran.out) == (0, f"key {key_fingerprint(NEW)} {verb} 2 of 2 nodes\n")
    assert "Prometheus" in ran.err if operation == "remove" else not ran.err
    assert client.asked[:2] == [(None, "127.0.0.1:1"), (operation, NEW)]


def test_keys_command_reads_key_from_stdin(cli: Cli, monkeypatch: pytest.MonkeyPatch):
    client = FakeClusterClient({"nodes": NODES, "keys": result("use", ok("a"))})
    cli.answer(client)
    for encoding in ("utf-8", "utf-16"):  # PowerShell writes UTF-16
        client.asked.clear()
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(f"{key_to_text(NEW)}\n".encode(encoding))))
        assert cli("keys", "use", "-").code == 0
        assert client.asked[1] == ("use", NEW)


def test_keys_command_lists_nodes_where_the_operation_failed(cli: Cli):
    silent = NodeKeys("b", "silent", "it did not respond within 2 s")
    cli.answer(
        FakeClusterClient(
            {"nodes": NODES, "keys": result("install", ok("a"), silent, NodeKeys("c\x1b", "failed", "it is full"))}
        )
    )
    ran = cli("keys", "install", key_to_text(NEW))
    assert (ran.code, ran.out) == (1, f"key {key_fingerprint(NEW)} installed on 1 of 3 nodes\n")
    assert ran.err.splitlines() == [
        "kvmesh: b: it did not respond within 2 s",
        "kvmesh: c\N{REPLACEMENT CHARACTER}: it is full",
        "kvmesh: fix these nodes and repeat the command; it changes nothing on the others",
    ]
    assert cli("keys", "install", key_to_text(NEW), "--json").code == 1
    many = [NodeKeys(f"n{number}", "silent", "no") for number in range(30)]
    cli.answer(FakeClusterClient({"nodes": NODES, "keys": result("install", *many)}))
    assert "kvmesh: and 10 more nodes: --json lists them all" in cli("keys", "install", key_to_text(NEW)).err


def test_keys_use_fails_if_a_node_lacks_the_key(cli: Cli):
    lacks = NodeKeys("b", "failed", "it does not have this key")
    cli.answer(FakeClusterClient({"nodes": NODES, "keys": result("use", ok("a"), lacks, error="nothing was changed")}))
    ran = cli("keys", "use", key_to_text(NEW))
    assert (ran.code, ran.out) == (1, "")
    assert ran.err == "kvmesh: b: it does not have this key\nkvmesh: nothing was changed\n"


def test_keys_command_lists_the_unreachable_nodes_it_skipped(cli: Cli):
    found = [("a", "alive", 1), ("c\x1b", "failed", 3), ("b", "failed", 2), ("s", "failed", 0), ("l", "left", 4)]
    nodes = {"nodes": [{"name": name, "state": state, "epoch": epoch} for name, state, epoch in found]}
    cli.answer(FakeClusterClient({"nodes": nodes, "keys": result("use", ok("a"))}))
    ran = cli("keys", "use", key_to_text(NEW))
    assert (ran.code, ran.out) == (0, f"key {key_fingerprint(NEW)} used by 1 of 1 node\n")
    assert ran.err.startswith("kvmesh: skipped unreachable nodes: b, c\N{REPLACEMENT CHARACTER}. A node that")
    many = {"nodes": [{"name": f"n{number:02}", "state": "failed", "epoch": 1} for number in range(30)]}
    cli.answer(FakeClusterClient({"nodes": many, "keys": result("use", ok("a"))}))
    assert "n19 and 10 more. A node" in cli("keys", "use", key_to_text(NEW)).err


def test_keys_command_suggests_key_file_if_node_has_no_cluster_key(cli: Cli):
    cli.answer(
        FakeClusterClient(
            {"nodes": NODES, "keys": result("list", error="a: it has no cluster key: start it with --key-file")}
        )
    )
    for flags in ([], ["--json"]):
        ran = cli("keys", "list", *flags)
        assert (ran.code, bool(ran.out)) == (2, bool(flags))
        assert ran.err == "kvmesh: a: it has no cluster key: start it with --key-file\n"


@pytest.mark.parametrize(
    ("arguments", "sentence"),
    [
        (["lst"], "kvmesh keys 'lst': use one of rotate, list, use, install, remove"),
        (["list", key_to_text(NEW)], "give no KEY"),
        (["use"], "kvmesh keys use needs the KEY"),
        (["use", "short"], "base64"),
        (["use", "c2hvcnQ="], "16, 24 or 32 bytes, not 5"),
    ],
)
def test_keys_reports_usage_errors(cli: Cli, arguments: list[str], sentence: str):
    client = FakeClusterClient({})
    cli.answer(client)
    ran = cli("keys", *arguments)
    assert (ran.code, ran.out, client.asked) == (2, "", [])
    assert sentence in ran.err
    assert key_to_text(NEW) not in ran.err
