"""Authentication on a real agent that has a cluster key. Hostile peers use raw sockets, not kvmesh's client code."""

from __future__ import annotations

import contextlib
import random
import socket
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import kvmesh
from kvmesh.discovery.gossip.wire.keyring import Keyring, generate_key, key_from_text, key_to_text
from kvmesh.transport.access import ClusterKeys
from kvmesh.transport.zmq.secure import CurveClient
from kvmesh.transport.zmq.zmtp import ZmtpConnection
from tests.support.chunks import chain_of, tensor
from tests.support.cluster import Cluster, Process
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster]  # real agent processes
GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x01" + b"CURVE".ljust(20, b"\0") + bytes(32)
SPACE = kvmesh.Namespace(model="m", revision="r", dtype="float32", layers=8, kv_heads=16, head_dim=64, chunk_tokens=16)
MEMORY_GROWTH_MAX_BYTES = 64 << 20
IDLE_CONNECTIONS = 2000


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with Cluster(tmp_path) as made:
        yield made


@pytest.fixture
def key_file(tmp_path: Path) -> Path:
    Keyring([generate_key()]).save(tmp_path / "cluster.key")
    return tmp_path / "cluster.key"


def agent(cluster: Cluster, name: str, key_file: Path, **more: Any) -> Process:
    return cluster.agent(name, flags=["--key-file", str(key_file)], **more)


def counts(mesh: kvmesh.Mesh) -> dict[str, int]:
    found: dict[str, int] = mesh.stats()["transport"]
    return found


def knock(address: str) -> socket.socket:
    host, _, port = address.rpartition(":")
    return socket.create_connection((host, int(port)), timeout=10)


def anonymous_bytes(pid: int) -> int:
    """A process's anonymous resident memory, which excludes its arena."""
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return sum(int(line.split()[1]) << 10 for line in lines if line.startswith(("RssAnon", "RssFile")))


def ended(opened: socket.socket) -> bytes:
    """Receive until the node closes the connection."""
    heard = b""
    with contextlib.suppress(ConnectionError):
        while data := opened.recv(65536):
            heard += data
    return heard


def hello(key: bytes) -> tuple[CurveClient, bytes]:
    client = CurveClient(ClusterKeys(lambda: (key,)))
    (command,) = client.begin()
    return client, b"\x04" + bytes((len(command),)) + command


def say(address: str, *parts: bytes) -> bytes:
    """Connect and send `parts` after the greeting. Return the bytes received until the node disconnects."""
    with knock(address) as opened:
        opened.sendall(GREETING + b"".join(parts))
        opened.shutdown(socket.SHUT_WR)
        return ended(opened)


def test_unauthenticated_connections_are_refused_and_counted(cluster: Cluster, key_file: Path) -> None:
    node = agent(cluster, "a", key_file)
    right = Keyring.load(key_file).primary
    with kvmesh.connect(node.socket) as mesh:
        before = counts(mesh)
        plain = GREETING.replace(b"CURVE", b"NULL\0")
        with knock(node.address) as opened:
            opened.sendall(plain)
            assert b"\x05ERROR" in ended(opened)
        assert b"\x05ERROR\x03400" in say(node.address, hello(generate_key())[1])
        _, good = hello(right)
        for wrong in (
            good[:100],  # truncated
            good + good,  # repeated
            good + b"\x04\x0a\x08INITIATEx",  # skips a handshake step
            b"\x06" + (1 << 40).to_bytes(8, "big"),  # an oversized frame
            b"\x00\x05hello",  # a message before the handshake
            b"\x04\x05\x04PING",
            random.Random(7).randbytes(3000),
        ):
            heard = say(node.address, wrong)
            assert b"READY" not in heard
        after = counts(mesh)
        assert after["no_key"] == before["no_key"] + 1
        assert after["wrong_key"] == before["wrong_key"] + 1
        assert after["malformed"] >= before["malformed"] + 4
        assert node.log.count("is refused") == 1, "once a minute for each host"
        assert mesh.nodes()["nodes"][0]["state"] == "alive"


def test_thousands_of_idle_connections_are_cheap_and_time_out(cluster: Cluster, key_file: Path) -> None:
    holder = agent(cluster, "a", key_file)
    reader = agent(cluster, "b", key_file, join=[holder.gossip_address])
    chain = chain_of(SPACE, 8)
    with kvmesh.connect(holder.socket) as there, kvmesh.connect(reader.socket) as here:
        there.put(SPACE, {key: tensor(SPACE, number) for number, key in enumerate(chain)})
        wait_until(lambda: here.locate(chain)["holders"], 20, "b knows what a holds")
        before_bytes, late = anonymous_bytes(holder.pid), counts(there)["late_handshakes"]
        with contextlib.ExitStack() as stack:
            idle = [stack.enter_context(knock(holder.address)) for _ in range(IDLE_CONNECTIONS)]
            for opened in idle[::2]:
                opened.sendall(GREETING + b"\x04")  # half a handshake
            grown = anonymous_bytes(holder.pid) - before_bytes
            assert grown < MEMORY_GROWTH_MAX_BYTES, f"{IDLE_CONNECTIONS} strangers cost {grown >> 20} MiB"
            with here.get(SPACE, chain, deadline_s=20) as hit:
                assert hit.count == len(chain), "a member is served meanwhile"
            wait_until(
                lambda: counts(there)["late_handshakes"] >= late + IDLE_CONNECTIONS, 20, "all of them were closed"
            )


def test_removed_cluster_key_is_rejected(cluster: Cluster, key_file: Path) -> None:
    node = agent(cluster, "a", key_file)
    old, new = Keyring.load(key_file).primary, generate_key()

    def talks(key: bytes) -> bool:
        """Whether a handshake with `key` succeeds over a raw socket."""
        client = CurveClient(ClusterKeys(lambda: (key,)))
        connection = ZmtpConnection(client)
        connection.open(time.monotonic())
        with knock(node.address) as opened:
            while not connection.ready:
                opened.sendall(connection.take_outgoing()[0])
                data = opened.recv(4096)
                if not data or b"\x05ERROR" in data:
                    return False
                connection.room()[: len(data)] = data
                connection.received(len(data))
                connection.next()
        return True

    def keys(*arguments: str) -> None:
        ran = cluster.command("keys", *arguments, "--agent", str(node.socket))
        assert ran.returncode == 0, ran.stderr

    assert (talks(old), talks(new)) == (True, False)
    keys("install", key_to_text(new))
    assert (talks(old), talks(new)) == (True, True)
    keys("use", key_to_text(new))
    keys("remove", key_to_text(old))
    assert (talks(old), talks(new)) == (False, True)
    assert key_from_text(key_file.read_text().splitlines()[1]) == new


def test_read_only_key_allows_queries_but_no_changes(cluster: Cluster, key_file: Path, tmp_path: Path) -> None:
    node = agent(cluster, "a", key_file)
    reader = tmp_path / "reader.key"
    assert cluster.command("keygen", "--reader", str(key_file), str(reader)).returncode == 0

    def ask(*command: str, key: Path | None = reader) -> tuple[int, str]:
        with_key = ["--key-file", str(key)] if key else []
        ran = cluster.command(*command, "--controller", node.address, *with_key)
        return ran.returncode, ran.stdout + ran.stderr

    looks: list[Callable[[], tuple[int, str]]] = [lambda: ask("nodes"), lambda: ask("map")]
    assert [look()[0] for look in looks] == [0, 0]
    code, said = ask("keys", "list")
    assert code == 2
    assert "this needs the cluster key" in said
    assert ask("keys", "list", key=key_file)[0] == 0
    code, said = ask("nodes", key=None)
    assert code == 2
    assert "--key-file" in said
