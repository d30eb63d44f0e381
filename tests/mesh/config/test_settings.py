"""Parsing and validation of settings: each invalid value gives a one-sentence error that names the flag."""

import os
import stat
from pathlib import Path

import pytest

from kvmesh.base.errors import SettingsError
from kvmesh.config.settings import (
    PROFILES,
    TEMPORARY_DIR,
    AgentSettings,
    ControllerSettings,
    NodeSettings,
    is_loopback,
    listening_socket_default,
    name_default,
    name_of_host,
    parse_address,
    parse_advertise,
    parse_backend,
    parse_engine_events,
    parse_port,
    parse_size,
    parse_transports,
    parse_url,
    socket_default,
    state_dir_default,
)
from kvmesh.discovery.gossip.swim import profile


def test_agent_settings_have_the_expected_defaults():
    settings = AgentSettings()
    assert settings.name == name_default()
    assert (settings.bind, settings.mesh_port, settings.join) == ("127.0.0.1", 7950, ())
    assert (settings.membership, settings.gossip_port, settings.profile) == ("gossip", 7951, "lan")
    assert (settings.advertise, settings.label, settings.key_file) == ("", "", None)
    assert settings.members_file == state_dir_default() / f"{name_default()}.members"
    assert settings.memory_bytes == 4 << 30
    assert settings.advertise_mesh_port == 0
    assert settings.socket == socket_default()


@pytest.mark.parametrize(
    ("text", "size"),
    [("8GiB", 8 << 30), ("512MB", 512_000_000), ("1.5 gib", 3 << 29), ("4096", 4096), ("64KiB", 65536), ("10b", 10)],
)
def test_parse_size_accepts_binary_and_decimal_units(text: str, size: int):
    assert parse_size(text) == size


@pytest.mark.parametrize("text", ["", "GiB", "-1GiB", "8X", "8 GiB x", "1e9", "8,5GiB"])
def test_invalid_size_error_shows_example(text: str):
    with pytest.raises(SettingsError, match=r"--memory .* is not a size: write for example 8GiB"):
        parse_size(text)


@pytest.mark.parametrize(
    ("text", "address"),
    [("127.0.0.1:7950", ("127.0.0.1", 7950)), ("n1:1", ("n1", 1)), ("[::1]:65535", ("::1", 65535))],
)
def test_parse_address_splits_host_and_port(text: str, address: tuple[str, int]):
    assert parse_address(text, flag="--join") == address


@pytest.mark.parametrize("text", ["", "n1", "n1:", ":7950", "n1:0", "n1:65536", "::1:7950", "tcp://n1:7950", "n1:79x"])
def test_invalid_address_error_shows_format(text: str):
    with pytest.raises(SettingsError, match=r"--join .* is not an address: write HOST:PORT"):
        parse_address(text, flag="--join")


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("10.0.0.5", ("10.0.0.5", None)),
        ("10.0.0.5:7951", ("10.0.0.5", 7951)),
        ("[fd00::5]:1", ("fd00::5", 1)),
        ("[fd00::5]", ("fd00::5", None)),
        ("fd00:0::5", ("fd00::5", None)),
    ],
)
def test_parse_advertise_splits_ip_and_port(text: str, address: tuple[str, int | None]):
    assert parse_advertise(text) == address


@pytest.mark.parametrize(
    "text", ["n1", "10.0.0.5:0", "10.0.0.5:65536", "10.0.0.5:", "0.0.0.0:1", "[::]:1", "[10.0.0.5", "[]:1", "1.2.3:4"]
)
def test_invalid_advertise_address_error_shows_format(text: str):
    with pytest.raises(SettingsError, match=r"--advertise .* is not an address: write IP or IP:PORT"):
        parse_advertise(text)


@pytest.mark.parametrize(
    "host", ["n1", "node1.rack1.example", "node1.rack2.example", "10.20.30.41", "ip-10-0-0-1.ec2.internal", "x" * 64]
)
def test_default_node_name_is_the_host_name(host: str):
    assert name_of_host(host) == host


def test_unusual_host_names_map_to_valid_and_distinct_node_names():
    hosts = ["my host", "my-host", "my_host", "_x", "-", "büro", "b\udcfcro", "y" * 200, "y" * 201, ""]
    names = [name_of_host(host) for host in hosts]
    assert len(set(names)) == len(hosts)
    for name in names:
        ControllerSettings(name=f"{name}-controller")
    assert names[0].startswith("my-host-")


@pytest.mark.parametrize("host", ["127.0.0.1", "127.0.0.2", "127.255.255.254", "::1", "0:0::1", "localhost"])
def test_loopback_hosts_are_recognized_and_accepted(host: str):
    assert is_loopback(host)
    assert NodeSettings(bind=host).bind == host


@pytest.mark.parametrize("host", ["0.0.0.0", "::", "10.0.0.1", "128.0.0.1", "::ffff:127.0.0.1"])
def test_non_loopback_bind_needs_key_file_or_insecure(host: str):
    assert not is_loopback(host)
    with pytest.raises(SettingsError, match=r"no cluster key: .* create one with `kvmesh keygen cluster.key`"):
        NodeSettings(bind=host)
    assert NodeSettings(bind=host, key_file=Path("k")).bind == host
    assert NodeSettings(bind=host, insecure=True).bind == host


def test_profile_names_match_the_gossip_profiles():
    assert tuple(profile.PROFILES) == PROFILES


@pytest.mark.parametrize("text", ["-1", "65536", "abc", "", "7950 ", "1e3"])
def test_invalid_port_error_shows_range(text: str):
    with pytest.raises(SettingsError, match=r"--mesh-port .*use a port from 1 to 65535, or 0"):
        parse_port(text)


@pytest.mark.parametrize(
    ("fields", "sentence"),
    [
        ({"name": ""}, "--name ''"),
        ({"name": "two words"}, "--name 'two words'"),
        ({"name": "-n"}, "--name '-n'"),
        ({"name": "n" * 129}, "at most 128"),
        ({"bind": "0.0.0.0"}, "--bind 0.0.0.0 is open to other hosts"),
        ({"mesh_port": 70000}, "--mesh-port 70000"),
        ({"join": ("n1",)}, "--join 'n1' is not an address: write HOST:PORT, for example 127.0.0.1:7951"),
        ({"log_level": "loud"}, "--log-level 'loud': use one of debug, info, warning, error"),
        ({"membership": "magic"}, "--membership 'magic': use one of gossip, static"),
        ({"gossip_port": 70000}, "--gossip-port 70000: use a port"),
        ({"advertise": "n1:7951"}, "--advertise 'n1:7951' is not an address: write IP or IP:PORT"),
        (
            {"advertise_mesh_port": 70000},
            "--advertise-mesh-port 70000: use a port from 1 to 65535, or 0 for the listening port",
        ),
        ({"profile": "moon"}, "--profile 'moon': use one of lan, wan, local"),
        ({"label": "\N{EURO SIGN}" * 86}, "--label: use at most 255 bytes"),
        ({"bulk": "clear", "insecure": True}, "--bulk clear needs --key-file"),
        ({"bulk": "open"}, "--bulk 'open': use one of sealed, clear"),
        ({"label": "a", "membership": "static"}, "--label needs gossip, which --membership static turns off"),
        ({"advertise": "10.0.0.5", "membership": "static"}, "--advertise needs gossip"),
        ({"join": ("n1",), "membership": "static"}, "for example 127.0.0.1:7950"),
    ],
)
@pytest.mark.parametrize("kind", [NodeSettings, AgentSettings, ControllerSettings])
def test_invalid_node_settings_are_rejected(kind: type[NodeSettings], fields: dict, sentence: str):
    with pytest.raises(SettingsError) as caught:
        kind(**fields)
    assert sentence in str(caught.value)


def test_agent_rejects_tiny_memory_and_overlong_socket_path():
    with pytest.raises(SettingsError, match="--memory 100: too small"):
        AgentSettings(memory_bytes=100)
    with pytest.raises(SettingsError, match="at most 107 bytes"):
        AgentSettings(socket=Path("/tmp") / ("x" * 103))
    assert AgentSettings(socket=Path("/tmp") / ("x" * 102)).name == name_default()


@pytest.mark.parametrize(
    ("text", "names"),
    [
        ("shm,nixl,zmq", ("shm", "nixl", "zmq")),
        ("nixl, shm", ("nixl", "shm", "zmq")),
        ("zmq,shm", ("shm", "zmq")),
        ("zmq", ("zmq",)),
        ("shm,shm,", ("shm", "zmq")),
        ("", ("zmq",)),
    ],
)
def test_transports_keep_their_order_with_zmq_last(text: str, names: tuple[str, ...]):
    assert parse_transports(text) == names
    assert AgentSettings(transports=names).transports == names


def test_unknown_transport_error_lists_the_valid_ones():
    with pytest.raises(SettingsError, match="--transports 'rdma': use one of shm, nixl, zmq"):
        parse_transports("shm,rdma")
    with pytest.raises(SettingsError, match="--transports 'rdma': use one of"):
        AgentSettings(transports=("rdma", "zmq"))
    for given in (("shm",), (), ("shm", "shm", "zmq"), ("zmq", "shm")):
        with pytest.raises(SettingsError, match="name each once, and zmq last"):
            AgentSettings(transports=given)


def test_engine_events_endpoints_are_parsed_and_validated():
    assert parse_engine_events("tcp://127.0.0.1:5557") == ("tcp://127.0.0.1:5557", "")
    assert parse_engine_events("tcp://[::1]:1,ipc:///run/replay") == ("tcp://[::1]:1", "ipc:///run/replay")
    for wrong in ("127.0.0.1:5557", "tcp://*:5557", "tcp://127.0.0.1", "tcp://h:0", "tcp://h:65536", "tcp://h:1,", ""):
        with pytest.raises(SettingsError, match=r"--engine-events .*: give the engine's KV events endpoint"):
            AgentSettings(engine_events=(wrong,))
    with pytest.raises(SettingsError, match="give --engine-events, too"):
        AgentSettings(engine_space=Path("space.json"))


def test_default_socket_follows_environment_variables(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.delenv("KVMESH_SOCKET", raising=False)
    monkeypatch.delenv("XDG_RUNTIME_DIR", raising=False)
    monkeypatch.setattr(
        "kvmesh.config.settings.TEMPORARY_DIR", TEMPORARY_DIR
    )  # the product's own, in place of the tests'
    monkeypatch.setattr("os.getuid", lambda: 1234)
    assert socket_default() == Path("/tmp/kvmesh-1234/agent.sock")
    monkeypatch.setenv("XDG_RUNTIME_DIR", "/run/user/1234")
    assert socket_default() == Path("/run/user/1234/kvmesh/agent.sock")
    monkeypatch.setenv("KVMESH_SOCKET", "/srv/a.sock")
    assert socket_default() == Path("/srv/a.sock")


def test_default_state_dir_follows_environment_variables(monkeypatch: pytest.MonkeyPatch, tmp_path: Path):
    monkeypatch.setattr("os.getuid", lambda: 1234)
    monkeypatch.setenv("XDG_STATE_HOME", "/srv/state")
    assert state_dir_default() == Path("/srv/state/kvmesh")
    monkeypatch.delenv("XDG_STATE_HOME")
    monkeypatch.setenv("HOME", str(tmp_path))
    assert state_dir_default() == tmp_path / ".local" / "state" / "kvmesh"
    monkeypatch.setenv("HOME", str(tmp_path / "nobody"))
    assert state_dir_default() == Path("/tmp/kvmesh-1234")
    monkeypatch.setenv("HOME", ".")
    assert state_dir_default() == Path("/tmp/kvmesh-1234")


@pytest.mark.parametrize(
    ("copied", "url"),
    [("http://x:1/", "http://x:1"), ("http://x:1/v1", "http://x:1"), ("http://x:1/v1/", "http://x:1"),
     ("https://x/team/v1", "https://x/team"), ("https://x/v10", "https://x/v10"),
     ("http://[fd00::5]:8000/", "http://[fd00::5]:8000"), ("http://fd00::5:8000", "http://[fd00::5]:8000"),
     ("http://::1:8000/v1", "http://[::1]:8000")],
)  # fmt: skip
def test_parse_url_normalizes_engine_urls(copied: str, url: str) -> None:
    assert parse_url(copied, flag="--engine") == url
    assert parse_backend(f"n={copied}") == ("n", url)


@pytest.mark.parametrize("agent_has_session", [True, False])
def test_client_finds_own_agent_with_or_without_a_login_session(monkeypatch, tmp_path, agent_has_session):
    def enter(has_session):
        monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path / str(os.getuid())) if has_session else "")

    monkeypatch.delenv("KVMESH_SOCKET", raising=False)
    monkeypatch.setattr("kvmesh.config.settings.USER_RUNTIME_DIRS", tmp_path)
    monkeypatch.setattr("kvmesh.config.settings.TEMPORARY_DIR", tmp_path)
    enter(agent_has_session)
    path = listening_socket_default()
    path.parent.mkdir(0o700, parents=True)
    os.mknod(path, stat.S_IFSOCK)

    enter(not agent_has_session)
    assert socket_default() == path != listening_socket_default()

    path.parent.chmod(0o777)
    assert socket_default() == listening_socket_default(), "another user could have replaced it"

    path.parent.chmod(0o700)
    path.parent.symlink_to(path.parent.rename(tmp_path / "elsewhere"))
    assert socket_default() == listening_socket_default()


def test_client_ignores_a_socket_that_another_user_has_put_in_its_place(monkeypatch, tmp_path):
    uid = os.getuid() + 1
    (tmp_path / f"kvmesh-{uid}").mkdir(0o700)
    os.mknod(tmp_path / f"kvmesh-{uid}" / "agent.sock", stat.S_IFSOCK)
    monkeypatch.delenv("KVMESH_SOCKET", raising=False)
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    monkeypatch.setattr("kvmesh.config.settings.TEMPORARY_DIR", tmp_path)
    monkeypatch.setattr("os.getuid", lambda: uid)

    assert socket_default() == tmp_path / "kvmesh" / "agent.sock"
