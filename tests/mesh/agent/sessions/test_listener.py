"""The agent's Unix socket: one agent per path, access control by user and group, and cleanup after a killed agent."""

import asyncio
import itertools
import os
import shutil
import socket
import stat
from collections import Counter
from pathlib import Path
from unittest.mock import Mock

import pytest

from kvmesh.agent.sessions import listener as listening
from kvmesh.agent.sessions import socket_file as places
from kvmesh.agent.sessions.listener import Listener
from kvmesh.agent.sessions.socket_file import SocketFile, listens
from kvmesh.base.errors import AgentUnavailableError, SettingsError
from kvmesh.client.connection import AgentSocket
from tests.support.next_protocol import refused_engines
from tests.support.waiting import wait_until


def test_unusable_socket_path_is_rejected_with_the_reason(tmp_path: Path) -> None:
    with pytest.raises(SettingsError, match="shorter"):
        Listener(tmp_path / ("x" * 120), Mock())
    (tmp_path / "file").write_text("")
    with pytest.raises(SettingsError, match=r"directory .* cannot be used"):
        Listener(tmp_path / "file" / "agent.sock", Mock())
    (tmp_path / "agent.sock").mkdir()
    with pytest.raises(SettingsError, match="exists and is not a socket"):
        Listener(tmp_path / "agent.sock", Mock())
    (tmp_path / "link.sock.lock").symlink_to(tmp_path / "elsewhere")
    with pytest.raises(SettingsError, match="cannot be used"):
        Listener(tmp_path / "link.sock", Mock())
    assert not (tmp_path / "elsewhere").exists()


@pytest.mark.needs_root("give a folder to another user")
def test_socket_directory_owned_by_another_user_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    directory = tmp_path / "theirs"
    directory.mkdir()
    os.chown(directory, 12345, 12345)
    with pytest.raises(SettingsError, match="belongs to another user"):
        Listener(directory / "agent.sock", Mock())
    monkeypatch.setattr(places.os, "getuid", lambda: 12345)
    asyncio.run(close(Listener(directory / "agent.sock", Mock())))


async def close(listener: Listener) -> None:
    await listener.close()


def test_stale_socket_is_replaced_but_a_live_one_is_not(tmp_path: Path) -> None:
    path = tmp_path / "agent.sock"
    with socket.socket(socket.AF_UNIX) as left:
        left.bind(str(path))

    async def use() -> None:
        first = Listener(path, Mock())
        with pytest.raises(SettingsError, match="another agent serves"):
            Listener(path, Mock())
        assert path.is_socket()
        assert path.stat().st_mode & 0o777 == 0o600
        await first.close()
        assert not path.exists()
        await Listener(path, Mock()).close()

    asyncio.run(use())


def test_a_client_of_another_user_is_told_why_it_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(listening, "_other_user", lambda _connection: 4321)

    async def use() -> None:
        context = Mock(node="n1", numbers=itertools.count(), refused_clients=Counter())
        listener = Listener(tmp_path / "agent.sock", context)
        listener.start()
        for _ in range(2):
            with pytest.raises(
                AgentUnavailableError, match=r"'n1' runs as user \d+, .* as user 4321: .*--socket-group"
            ):
                await asyncio.to_thread(AgentSocket, tmp_path / "agent.sock", timeout_s=5)
        await listener.close()

    asyncio.run(use())
    assert [record.getMessage() for record in caplog.records if "user 4321" in record.getMessage()] == [
        f"a process of user 4321 was refused, since this agent runs as user {os.getuid()}: to allow other users, "
        "start the agent with --socket-group GROUP"
    ]


def test_client_user_comes_from_peer_credentials(monkeypatch: pytest.MonkeyPatch) -> None:
    near, far = socket.socketpair()
    with near, far:
        assert listening._other_user(near) is None
        own = os.getuid()
        monkeypatch.setattr(listening.os, "getuid", lambda: 4321)
        assert listening._other_user(near) == (own or None)


@pytest.mark.needs_root("give a socket to any group")
def test_socket_group_gets_permissions_on_the_socket_and_its_directory(tmp_path: Path) -> None:
    async def use() -> None:
        for group in ("4321", ""):
            path = tmp_path / f"of-{group}" / "agent.sock"
            listener = Listener(path, Mock(), group)
            modes = [(stat.S_IMODE(place.stat().st_mode), place.stat().st_gid) for place in (path.parent, path)]
            assert modes == ([(0o750, 4321), (0o660, 4321)] if group else [(0o700, os.getgid()), (0o600, os.getgid())])
            await listener.close()

    asyncio.run(use())


@pytest.mark.needs_root("give a socket to any group")
def test_invalid_socket_group_is_rejected_and_inaccessible_folder_is_logged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    with pytest.raises(SettingsError, match=r"--socket-group nobodys: there is no such group"):
        SocketFile(tmp_path / "agent.sock", "nobodys")
    (tmp_path / "closed").mkdir(mode=0o700)
    place = SocketFile(tmp_path / "closed" / "agent.sock", "4321")
    place.close()
    place.unlock()
    assert f"cannot enter {tmp_path / 'closed'}: run `chgrp 4321" in caplog.text

    def forbid(*_: object, **__: object) -> None:
        raise PermissionError

    monkeypatch.setattr(os, "chown", forbid)
    with pytest.raises(SettingsError, match=r"user \d+, .* is not in group 4321"):
        SocketFile(tmp_path / "agent.sock", "4321")
    assert not (tmp_path / "agent.sock").exists()


def test_removed_socket_is_recreated(tmp_path: Path) -> None:
    path = tmp_path / "run" / "kvmesh" / "agent.sock"
    place = SocketFile(path)
    for removed in (tmp_path / "run", path, path.with_name("agent.sock.lock")):
        assert place.is_there()
        shutil.rmtree(removed) if removed.is_dir() else removed.unlink()
        assert not place.is_there()
        place.restore()
        assert place.is_there()
        assert listens(path)
    place.close()
    place.unlock()
    assert not path.exists()


def test_no_agent_takes_or_removes_the_socket_of_another_one(tmp_path: Path) -> None:
    path = tmp_path / "run" / "agent.sock"
    first = SocketFile(path)
    path.with_name("agent.sock.lock").unlink()  # as a cleaner of temporary files would
    with pytest.raises(SettingsError, match="another agent serves"):
        SocketFile(path)
    shutil.rmtree(path.parent)
    second = SocketFile(path)
    with pytest.raises(SettingsError, match="another agent serves"):
        first.restore()
    first.close()
    first.unlock()
    assert listens(path)
    second.close()
    second.unlock()


@pytest.mark.slow  # the listener checks its socket once a second
def test_clients_can_reconnect_after_the_socket_directory_is_removed(tmp_path: Path) -> None:
    async def use() -> None:
        path = tmp_path / "run" / "agent.sock"
        listener = Listener(
            path, Mock(node="n1", numbers=itertools.count(), arena=Mock(size_bytes=1, fileno=lambda: 0))
        )
        listener.start()
        shutil.rmtree(path.parent)
        await asyncio.to_thread(wait_until, path.exists, 10, "the socket is there again")
        _, writer = await asyncio.open_unix_connection(path)
        await asyncio.to_thread(wait_until, lambda: listener.clients, 10, "a client is accepted")
        writer.close()
        await writer.wait_closed()
        await listener.close()

    asyncio.run(use())


def test_another_user_cannot_give_routers_a_url_by_a_wrong_protocol(agents, monkeypatch) -> None:
    agent = agents.start("a")
    monkeypatch.setattr("kvmesh.client.connection.AGENT_PROTOCOL_VERSION", 0)

    with pytest.raises(AgentUnavailableError, match="protocol version"):
        AgentSocket(agent.settings.socket, timeout_s=5, engine_url="http://own")

    monkeypatch.setattr(listening, "_other_user", lambda _connection: 4321)
    with pytest.raises(AgentUnavailableError, match="--socket-group"):
        AgentSocket(agent.settings.socket, timeout_s=5, engine_url="http://stranger")

    assert refused_engines(agents, agent) == ["http://own"]
