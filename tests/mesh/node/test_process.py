"""The warnings and errors that a node reports about its ``--join`` addresses."""

import asyncio
import socket

import pytest

from kvmesh.base.errors import PeerError
from kvmesh.node import process


def test_loopback_node_warns_once_about_each_remote_join_address(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    known = {"127.0.0.1": "127.0.0.1", "own": "127.0.1.1", "10.0.0.5": "10.0.0.5", "n2": "10.0.0.6"}

    def look_up(host: str, port: int, *_: object, **__: object) -> list[tuple[object, ...]]:
        if host not in known:
            raise socket.gaierror
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (known[host], port))]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    asyncio.run(process._warn_of_other_machines(["127.0.0.1:1", "own:2", "10.0.0.5:3", "n2:4", "nobody:5"]))
    assert [record.getMessage().partition(":")[0] for record in caplog.records] == ["--join 10.0.0.5", "--join n2"]
    assert "this node listens on loopback only" in caplog.text


def test_join_timeout_on_one_seed_does_not_mask_a_wrong_key_error_from_another(agents):
    discovery = agents.start("a", join=("b", "c")).node.discovery

    def refusal():
        discovery._count_failed_join("b:1", PeerError("wrong cluster key"))
        discovery._count_failed_join("c:1", PeerError("timed out"))
        return discovery.join_refusal

    assert "b:1: wrong cluster key" in agents.do(refusal)
