"""Resolving the value of `--peer`, which works the same way in `doctor`, `bench wire` and `bench crossover`."""

import socket

import pytest

from kvmesh.base.errors import SettingsError
from kvmesh.cli.flags.peers import find_peer

HOSTS = {"gpu1.example": "127.0.0.2", "gpu2": "127.0.1.3"}


def node(name, host, port=7950, role="agent", state="alive"):
    addresses = {"address": f"{host}:{port}", "gossip_address": f"{host}:{port + 1}"}
    return {"name": name, "role": role, "state": state, **addresses}


NODES = [
    node("self", "127.0.0.1"),
    node("a", "127.0.0.2"),
    node("controller", "127.0.0.2", 7960, role="controller"),
    node("gpu2", "127.0.0.3"),
    node("b", "[::1]"),
    node("c", "127.0.0.4"),
    node("d", "127.0.0.4", 8950),
    node("gone", "127.0.0.5", state="failed"),
]


@pytest.fixture(autouse=True)
def names(monkeypatch):
    def look_up(host, *_, **__):
        if host not in HOSTS:
            raise socket.gaierror
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (HOSTS[host], 0))]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)


@pytest.mark.parametrize(
    ("peer", "name"),
    [
        *((peer, "a") for peer in ("a", "127.0.0.2", "127.0.0.2:7950", "gpu1.example", "gpu1.example:7951")),
        *((peer, "b") for peer in ("::1", "[::1]", "[::1]:7951")),
        ("gpu2:7951", "gpu2"),
        ("127.0.0.4:8951", "d"),
    ],
)
def test_peer_flag_resolves_by_node_name_host_or_host_and_port(peer, name):
    assert find_peer(peer, NODES)["name"] == name


@pytest.mark.parametrize("peer", ["self", "controller", "gone", "nobody", "127.0.0.2:7961", "gpu2:1", "", "a:b:"])
def test_invalid_peer_error_lists_known_agents(peer):
    with pytest.raises(SettingsError, match=r"this agent knows a \(127.0.0.2:7950\), gpu2"):
        find_peer(peer, NODES)


def test_peer_host_with_two_agents_is_ambiguous():
    with pytest.raises(SettingsError, match=r"pass the name of one: c \(127.0.0.4:7950\), d \(127.0.0.4:8950\)$"):
        find_peer("127.0.0.4", NODES)
