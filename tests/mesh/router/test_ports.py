"""A router that shares a host with another node moves off busy ports, unless they were set explicitly."""

import asyncio
import socket

import pytest

from kvmesh.base.errors import SettingsError
from kvmesh.config.settings import RouterSettings
from kvmesh.node import process
from kvmesh.router.process import open_router
from tests.support.ports import free_port

pytestmark = pytest.mark.slow  # real routers
FLAGS = frozenset(("--mesh-port", "--gossip-port", "--http-port"))


@pytest.fixture
def taken():
    with socket.create_server(("127.0.0.1", 0)) as listening:
        yield listening.getsockname()[1]


def ports_of(folder, **settings):
    async def run():
        ports = {"port": 0, "mesh_port": 0, "gossip_port": 0, "http_port": 0}
        async with open_router(RouterSettings("r", state_dir=folder, **ports | settings)) as (node, _):
            return [int(node.facts()[f"{name}_address"].rpartition(":")[2]) for name in ("mesh", "gossip", "http")]

    return asyncio.run(run())


@pytest.mark.parametrize("is_taken", [False, True])
def test_default_ports_are_replaced_and_logged_only_if_taken(tmp_path, taken, monkeypatch, caplog, is_taken):
    defaults = [taken if is_taken else free_port() for _ in FLAGS]
    monkeypatch.setattr(process, "HTTP_PORT_DEFAULT", defaults[2])
    ports = ports_of(tmp_path, mesh_port=defaults[0], gossip_port=defaults[1], http_port=None, movable_ports=FLAGS)

    assert [port not in defaults for port in ports] == [flag in caplog.text for flag in FLAGS] == [is_taken] * 3


@pytest.mark.parametrize("flag", [*sorted(FLAGS), "--port"])
def test_chosen_port_and_the_proxys_are_never_replaced(tmp_path, taken, monkeypatch, flag):
    monkeypatch.setattr(process, "HTTP_PORT_DEFAULT", 0)
    with pytest.raises(SettingsError, match=flag):
        ports_of(tmp_path, movable_ports=FLAGS - {flag}, **{flag[2:].replace("-", "_"): taken})


def test_endpoint_picker_runs_without_a_proxy_port(tmp_path):
    async def run():
        ports = {"port": "off", "gateway_port": 0, "mesh_port": 0, "gossip_port": 0, "http_port": "off"}
        async with open_router(RouterSettings("r", state_dir=tmp_path, **ports)) as (_, addresses):
            return list(addresses)

    assert asyncio.run(run()) == ["gateway_address"]


def test_router_without_any_port_for_requests_is_refused(cli):
    ran = cli("router", "--port", "off")
    assert (ran.code, "give --gateway-port" in ran.err) == (2, True)
