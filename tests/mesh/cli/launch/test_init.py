"""``kvmesh init``, and how nodes and commands find the file that it writes."""

import json
import shutil
from pathlib import Path

import pytest

from kvmesh.config import file as config_file
from kvmesh.config.file import client_settings, find_config
from tests.deploy.support import settings_of


@pytest.fixture
def home(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    for name in ("KVMESH_CONFIG", "KVMESH_SOCKET", "XDG_CONFIG_HOME"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(config_file, "HOST_CONFIG", tmp_path / "etc.toml")
    return tmp_path / "home"


@pytest.mark.parametrize("role", ["agent", "router"])
def test_copied_files_configure_a_node_in_another_home(cli, home, tmp_path, monkeypatch, role):
    ran = cli("init", "--join", "node1,node2:9000")
    assert ran.code == 0
    assert "HOST:.config/kvmesh/" in ran.out

    copy = Path(shutil.move(home / ".config/kvmesh", tmp_path / "elsewhere"))
    settings = settings_of(monkeypatch, [role], {"KVMESH_CONFIG": str(copy / "kvmesh.toml")})
    assert (settings.join, settings.bind) == (("node1:7951", "node2:9000"), "0.0.0.0")
    assert settings.key_file == copy / "cluster.key"
    assert settings.key_file.stat().st_mode & 0o777 == 0o600


def test_init_overwrites_neither_key_nor_settings(cli, home):
    first = json.loads(cli("init", "--join", "node1", "--json").out)
    config, key = Path(first["config"]), Path(first["key_file"])
    before = config.read_text(), key.read_text()

    assert json.loads(cli("init", "--join", "node1", "--json").out) == first | {"new_key": False}
    assert "already exists" in cli("init", "--join", "node2").err
    assert (config.read_text(), key.read_text()) == before

    config.unlink()
    assert cli("init", "--join", "fd00::2").code == 0
    assert (client_settings().seeds, client_settings().bind) == (("[fd00::2]:7951",), "::")
    assert key.read_text() == before[1]


@pytest.mark.parametrize("flags", [("--join", "7951"), ("--join", ""), ("--join", "a/b"), ("--join=a", "--memory=x")])
def test_invalid_flag_writes_nothing(cli, home, flags):
    assert cli("init", *flags).code == 2
    assert not home.exists()


def test_variable_wins_over_the_users_file_and_that_over_the_hosts(cli, home, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", ".")
    for planted in ("kvmesh.toml", "kvmesh/kvmesh.toml"):
        Path(planted).parent.mkdir(exist_ok=True)
        Path(planted).write_text('join = "planted"')
    assert find_config() is None

    config_file.HOST_CONFIG.write_text('join = "host"')
    assert client_settings().seeds == ("host:7951",)
    cli("init", "--join", "user")
    assert client_settings().seeds == ("user:7951",)
    monkeypatch.setenv("KVMESH_CONFIG", "kvmesh.toml")
    assert client_settings().seeds == ("planted:7951",)
    monkeypatch.setenv("KVMESH_JOIN", "variable")
    assert client_settings().seeds == ("variable:7951",)


def test_commands_use_the_socket_of_the_file(cli, home, agents, monkeypatch):
    monkeypatch.setattr(config_file, "HOST_CONFIG", agents.directory / "kvmesh.toml")
    agents.start("a")
    agents.start("b")
    config_file.HOST_CONFIG.write_text('[agent]\nsocket = "a.sock"')

    def asked(*flags, **more):
        return json.loads(cli("nodes", "--json", *flags, **more).out)["nodes"][0]["name"]

    assert asked() == "a"
    assert json.loads(cli("drain", "--dry-run", "--json").out)["node"] == "a"
    assert json.loads(cli("unpin", "--key", "0" * 64, "--json").out)["node"] == "a"

    assert asked(env={"KVMESH_SOCKET": str(agents.directory / "b.sock")}) == "b"
    assert asked("--agent", agents.directory / "a.sock") == "a"


@pytest.mark.parametrize(("text", "sentence"), [("join = 3", "join"), ("join = ", "is not TOML")])
def test_command_names_a_fault_of_the_file(cli, home, text, sentence):
    config_file.HOST_CONFIG.write_text(text)
    ran = cli("nodes")
    assert ran.code == 2
    assert f"--config {config_file.HOST_CONFIG}" in ran.err
    assert sentence in ran.err
