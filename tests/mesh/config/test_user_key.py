"""The defaults of a node without ``--key-file``, which another user of the host must not be able to supply or use."""

import asyncio
import os
import socket
import stat

import pytest

import kvmesh
from kvmesh.config.settings import ControllerSettings, temporary_socket, transports_default
from kvmesh.config.user_key import ensure_user_key, user_key_for, user_key_path
from kvmesh.discovery.gossip.wire.keyring import Keyring, generate_key
from kvmesh.node.controller import open_controller
from tests.support.other_user import NOBODY, as_nobody


@pytest.fixture(autouse=True)
def _new_state_folder(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))


def key_of_a_node(folder):
    async def start():
        settings = ControllerSettings("c", mesh_port=0, gossip_port=0, http_port="off", state_dir=folder)
        async with open_controller(settings) as node:
            return node.keyring.primary

    return asyncio.run(start())


def test_key_is_made_once_is_private_and_serves_only_loopback(tmp_path):
    assert user_key_for("127.0.0.1") is None
    key = key_of_a_node(tmp_path)

    assert ensure_user_key().keys == user_key_for("localhost").keys == (key,)
    assert stat.S_IMODE(user_key_path().stat().st_mode) == 0o600
    assert user_key_for("192.0.2.1") is None


@pytest.mark.parametrize(
    "flaw", ["readable", "link", pytest.param("foreign", marks=pytest.mark.needs_root("give a file away"))]
)
def test_key_that_another_user_may_know_is_not_used(tmp_path, caplog, flaw):
    known = generate_key()
    path = user_key_path()
    path.parent.mkdir()
    Keyring([known]).save(path)
    if flaw == "readable":
        path.chmod(0o644)
    elif flaw == "link":
        path.symlink_to(path.rename(tmp_path / "elsewhere"))
    else:
        os.chown(path, NOBODY, NOBODY)

    assert key_of_a_node(tmp_path) != known
    assert "no other node can join" in caplog.text


def test_node_without_a_state_folder_runs_and_is_closed(tmp_path, caplog):
    (tmp_path / "kvmesh").touch()

    assert key_of_a_node(tmp_path) != key_of_a_node(tmp_path)
    assert "XDG_STATE_HOME" in caplog.text


def test_host_with_rdma_opens_no_port_of_ucx_on_loopback(monkeypatch):
    monkeypatch.setattr("kvmesh.config.settings.has_rdma", lambda: True)

    assert [bind for bind in ("127.0.0.1", "::1", "lo", "0.0.0.0", "ib0") if "nixl" in transports_default(bind)] == [
        "0.0.0.0",
        "ib0",
    ]


@pytest.mark.needs_root("act as another user")
def test_client_refuses_another_users_socket_at_the_default_path(tmp_path, monkeypatch):
    monkeypatch.delenv("KVMESH_SOCKET")
    monkeypatch.delenv("XDG_RUNTIME_DIR")
    monkeypatch.setattr("kvmesh.config.settings.TEMPORARY_DIR", tmp_path)
    temporary_socket().parent.mkdir()

    with socket.socket(socket.AF_UNIX) as planted:
        planted.bind(str(temporary_socket()))
        with as_nobody():
            planted.listen()

        with pytest.raises(kvmesh.AgentUnavailableError, match="another user listens"):
            kvmesh.connect(timeout_s=1)
