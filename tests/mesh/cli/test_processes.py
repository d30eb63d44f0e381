"""``kvmesh agent``, ``controller`` and ``router``: their flags, env vars, config files and ready message."""

import json
import logging
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
import typer
from typer.core import TyperGroup, TyperOption

from kvmesh.cli.app import app
from kvmesh.cli.flags.node_flags import print_ready
from kvmesh.config.settings import AgentSettings, ControllerSettings, NodeSettings, RouterSettings
from tests.mesh.cli.fakes import Cli

Given = list[NodeSettings]


@pytest.fixture
def given(monkeypatch: pytest.MonkeyPatch) -> Iterator[Given]:
    """Records the settings that nodes are started with. Each node only prints its ready line and returns."""
    found: Given = []

    def run(settings: NodeSettings, on_ready: Callable[[dict[str, Any]], None]) -> None:
        found.append(settings)
        facts = {"name": settings.name, "pid": 1, "epoch": 2, "mesh_address": "127.0.0.1:41235", "version": "7"}
        if isinstance(settings, AgentSettings):
            facts |= {"role": "agent", "socket": str(settings.socket), "memory_bytes": settings.memory_bytes}
        else:
            facts |= {"role": "controller"}
        on_ready(facts)

    for name in ("kvmesh.agent.process", "kvmesh.node.controller", "kvmesh.router.process"):
        module = ModuleType(name)
        module.run = run  # type: ignore[attr-defined]
        monkeypatch.setitem(sys.modules, name, module)
    root = logging.getLogger()
    before = (root.handlers[:], root.level)
    yield found
    root.handlers[:], root.level = before


def test_flags_become_settings(cli: Cli, given: Given):
    ran = cli(
        "agent", "--name", "n1", "--bind", "localhost", "--mesh-port", "0", "--join", "n2:1", "--join", "n3:2,n4:3",
        "--memory", "1GiB", "--socket", "/tmp/n1.sock", "--log-level", "debug",
    )  # fmt: skip
    assert ran.code == 0
    assert given == [
        AgentSettings(
            name="n1", bind="localhost", mesh_port=0, join=("n2:1", "n3:2", "n4:3"), log_level="debug",
            memory_bytes=1 << 30, socket=Path("/tmp/n1.sock"),
        )
    ]  # fmt: skip
    assert cli("controller", "--name", "c1").code == 0
    assert given[1] == ControllerSettings("c1")


def test_flag_defaults_match_settings_defaults(cli: Cli, given: Given):
    cli("agent")
    assert given == [AgentSettings()]
    cli("controller")
    assert given[1] == ControllerSettings(name=f"{AgentSettings().name}-controller")


def test_router_flags_and_config_become_settings(cli: Cli, given: Given, tmp_path: Path):
    file = tmp_path / "kvmesh.toml"
    file.write_text('name = "n1"\n[router]\nname = "r"\nport = 80\nbackend = "a=http://x:1"\n')
    assert cli("router", "--config", file).code == 0
    flags = ("--port", "0", "--http-port", "off", "--backend", "a=http://x:1", "--backend", "b=https://y/z")
    assert cli("router", *flags).code == 0
    file.write_text('name = "r"\n[router]\nmax-wait = 2.5\ngateway-port = 9002\n')
    assert cli("router", "--config", file, "--gateway-tls").code == 0
    assert given == [
        RouterSettings("r", port=80, backends=("a=http://x:1",)),
        RouterSettings(
            f"{AgentSettings().name}-router", port=0, http_port="off", backends=("a=http://x:1", "b=https://y/z")
        ),
        RouterSettings("r", max_wait_s=2.5, gateway_port=9002, gateway_tls=True),
    ]


def test_kubernetes_service_variables_are_ignored(cli: Cli, given: Given):
    ports = [parameter.envvar for command in ("agent", "controller", "router") for parameter in flags_of(command)]
    ports = [name for name in ports if str(name).endswith("_PORT")]
    assert len(set(ports)) == 6
    for protocol in ("tcp", "udp", "sctp"):  # Kubernetes sets such variables for a Service like kvmesh-http
        env = dict.fromkeys(ports, f"{protocol}://10.0.0.1:80")
        for command in ("agent", "controller", "router"):
            assert cli(command, env=env).code == 0
    name = AgentSettings().name
    assert given[:3] == [AgentSettings(), ControllerSettings(f"{name}-controller"), RouterSettings(f"{name}-router")]


def flags_of(command: str) -> list[Any]:
    group = typer.main.get_command(app)
    assert isinstance(group, TyperGroup)
    return [parameter for parameter in group.commands[command].params if isinstance(parameter, TyperOption)]


@pytest.mark.parametrize(
    ("arguments", "sentence"),
    [
        (("router", "--backend", "http://x:1"), "--backend 'http://x:1': write NAME=URL, for example n1=http://"),
        (("router", "--backend", "a"), "--backend 'a': write NAME=URL, for example n1=http://"),
        (("router", "--backend", "a=x:1"), "--backend 'x:1' is not the URL of an engine: write for example http://"),
        (("router", "--port", "x"), "--port x: use a port from 1 to 65535, or 0 for any free one"),
        (("router", "--gateway-port", "x"), "--gateway-port x: use a port from 1 to 65535, or 0 for any free one"),
        (("router", "--max-wait", "0"), "--max-wait 0.0: use a number of seconds above 0"),
        (("agent", "--engine", "http://"), "--engine 'http://' is not the URL of an engine"),
        (("agent", "--engine", "http://x:99999"), "--engine 'http://x:99999' is not the URL of an engine"),
        (("agent", "--engine", "http://x..y:1"), "--engine 'http://x..y:1' is not the URL of an engine"),
    ],
)
def test_invalid_engine_and_router_flags_are_rejected(
    cli: Cli, given: Given, arguments: tuple[str, ...], sentence: str
):
    ran = cli(*arguments)
    assert (ran.code, given) == (2, [])
    assert sentence in ran.err


def test_agent_prints_ready_line(cli: Cli, given: Given):
    ran = cli("agent", "--name", "n1", "--socket", "/tmp/n1.sock")
    assert ran.out == "agent n1 is ready: mesh 127.0.0.1:41235, socket /tmp/n1.sock, 4.0 GiB, version 7\n"
    assert cli("controller", "--name", "c1").out == "controller c1 is ready: mesh 127.0.0.1:41235, version 7\n"
    ran = cli("agent", "--name", "n1", "--json")
    assert ran.out.count("\n") == 1
    assert json.loads(ran.out)["mesh_address"] == "127.0.0.1:41235"


def test_ready_message_lists_mesh_gossip_and_http_addresses(capsys: pytest.CaptureFixture[str]):
    facts = {"role": "controller", "name": "c1", "mesh_address": "127.0.0.1:1", "gossip_address": "127.0.0.1:2"}
    print_ready(facts | {"http_address": "127.0.0.1:3", "version": "7"}, as_json=False)
    assert capsys.readouterr().out.endswith(
        "ready: mesh 127.0.0.1:1, gossip 127.0.0.1:2, http 127.0.0.1:3, version 7\n"
    )


VALUES = [
    # Columns: setting, its field, its values in (flag, environment variable, file), and the parsed values.
    ("name", "name", ("f", "v", "t"), ("f", "v", "t")),
    ("bind", "bind", ("localhost", "::1", "127.0.0.1"), ("localhost", "::1", "127.0.0.1")),
    ("mesh-port", "mesh_port", (1, 2, 3), (1, 2, 3)),
    ("join", "join", ("f:1", "v:1 w:2", ["t:1", "u:2"]), (("f:1",), ("v:1", "w:2"), ("t:1", "u:2"))),
    ("log-level", "log_level", ("debug", "error", "warning"), ("debug", "error", "warning")),
    ("membership", "membership", ("gossip", "static", "gossip"), ("gossip", "static", "gossip")),
    ("gossip-port", "gossip_port", (0, 1, 2), (0, 1, 2)),
    ("http-port", "http_port", ("off", 1, 0), ("off", 1, 0)),
    ("advertise", "advertise", ("10.0.0.1", "10.0.0.2:2", "[fd00::3]:3"), ("10.0.0.1", "10.0.0.2:2", "[fd00::3]:3")),
    ("advertise-mesh-port", "advertise_mesh_port", (1, 2, 3), (1, 2, 3)),
    ("profile", "profile", ("wan", "local", "memberlist-lan"), ("wan", "local", "memberlist-lan")),
    ("label", "label", ("f", "v", "t"), ("f", "v", "t")),
    ("key-file", "key_file", ("/f", "/v", "/t"), (Path("/f"), Path("/v"), Path("/t"))),
    ("state-dir", "state_dir", ("/f", "/v", "/t"), (Path("/f"), Path("/v"), Path("/t"))),
    ("memory", "memory_bytes", ("1MiB", "2MiB", "3MiB"), (1 << 20, 2 << 20, 3 << 20)),
    ("socket", "socket", ("/f", "/v", "/t"), (Path("/f"), Path("/v"), Path("/t"))),
    ("socket-group", "socket_group", ("f", "v", 1000), ("f", "v", "1000")),
    (
        "engine-events",
        "engine_events",
        ("ipc://f", "ipc://v,ipc://w ipc://x", ["ipc://t"]),
        (("ipc://f",), ("ipc://v,ipc://w", "ipc://x"), ("ipc://t",)),
    ),
    (
        "engine",
        "engines",
        ("http://f", "http://v:1 https://w/x/", ["http://t"]),
        (("http://f",), ("http://v:1", "https://w/x/"), ("http://t",)),
    ),
    ("transports", "transports", ("zmq", "shm", "nixl, shm"), (("zmq",), ("shm", "zmq"), ("nixl", "shm", "zmq"))),
]


@pytest.mark.parametrize(("name", "field", "said", "meant"), VALUES, ids=[value[0] for value in VALUES])
def test_flag_overrides_environment_which_overrides_config_file(
    monkeypatch,
    cli: Cli,
    given: Given,
    tmp_path: Path,
    name: str,
    field: str,
    said: tuple[Any, ...],
    meant: tuple[Any, ...],
):
    monkeypatch.delenv("KVMESH_SOCKET")
    file = tmp_path / "kvmesh.toml"
    file.write_text(f"{name} = {json.dumps(said[2])}\n")
    cli("agent", "--config", file)
    variable = f"KVMESH_{name.replace('-', '_').upper()}"
    cli("agent", "--config", file, env={variable: str(said[1])})
    cli("agent", "--config", file, f"--{name}", said[0])
    assert [getattr(settings, field) for settings in given] == [meant[2], meant[1], meant[0]]


def test_agent_and_controller_share_one_config_file(cli: Cli, given: Given, tmp_path: Path):
    file = tmp_path / "kvmesh.toml"
    file.write_text(
        'mesh_port = 1\njoin = "n2:1"\nmemory = 1048576\n'
        '[agent]\nname = "n1"\nmesh-port = 2\n[controller]\nname = "c1"\nlog-level = "error"\n'
    )
    assert cli("agent", env={"KVMESH_CONFIG": str(file)}).code == 0
    assert cli("controller").code == 0
    agent, controller = given
    assert isinstance(agent, AgentSettings)
    assert (agent.name, agent.mesh_port, agent.join, agent.memory_bytes) == ("n1", 2, ("n2:1",), 1 << 20)
    assert (controller.name, controller.mesh_port, controller.join) == ("c1", 1, ("n2:1",))
    assert controller.log_level == "error"


def test_config_file_accepts_toml_numbers(cli: Cli, given: Given, tmp_path: Path):
    file = tmp_path / "kvmesh.toml"
    file.write_text("keep-share = 0.2\nshutdown-s = 5\nmax-wait = 3\nport = 81\n")
    assert cli("agent", "--config", file).code == cli("router", "--config", file).code == 0
    agent, router = given
    assert isinstance(agent, AgentSettings)
    assert isinstance(router, RouterSettings)
    assert (agent.keep_share, agent.shutdown_s, router.max_wait_s, router.port) == (0.2, 5.0, 3.0, 81)


@pytest.mark.parametrize(
    ("text", "sentence"),
    [
        ("memroy = '1GiB'\nfoo = 1", "memroy, foo are not settings; the settings are name, bind, mesh-port"),
        ("memroy = '1GiB'", "memroy: did you mean memory?"),
        ("[agent]\nmesh_prot = 1\njion = 'x'", "[agent] mesh_prot, jion: did you mean mesh-port, join?"),
        ("[agent]\nnope = 1", "[agent] nope is not a setting"),
        ("[routr]\nport = 1", "routr: did you mean [router]?"),
        ("[controller]\nmemory = '1GiB'", "[controller] memory is not a setting"),
        ("[proxy]\nname = 'r'", "proxy is not a setting"),
        (
            "[proxy]\nname = 'r'",
            "body-memory, control-all, access-log, trace, trace-size, "
            "sort-tools, no-breaks, "
            "gateway-port, gateway-tls, and the tables [agent] and "
            "[controller] and [router]",
        ),
        ("mesh-port = '80'", "mesh-port must be an integer, not a string"),
        ("mesh-port = true", "mesh-port must be an integer, not true or false"),
        ("join = [1]", "join must be a list of strings or a string, not a list of other values"),
        ("name = 3", "name must be a string, not an integer"),
        ("mesh-port = 1\nmesh_port = 2", "mesh_port is given twice"),
        ("name = ", "is not TOML"),
        ("mesh-port = 99999", "--mesh-port 99999: use a port from 1 to 65535"),
    ],
)
def test_config_file_errors_are_explained(cli: Cli, given: Given, tmp_path: Path, text: str, sentence: str):
    file = tmp_path / "kvmesh.toml"
    file.write_text(text)
    ran = cli("agent", "--config", file)
    assert (ran.code, ran.out, given) == (2, "", [])
    assert sentence in ran.err
    assert ran.err.count("\n") == 1


def test_config_file_may_have_byte_order_mark(cli: Cli, given: Given, tmp_path: Path):
    (tmp_path / "kvmesh.toml").write_text('name = "n7"\r\n', encoding="utf-8-sig")
    assert cli("agent", "--config", tmp_path / "kvmesh.toml").code == 0
    assert given[0].name == "n7"


def test_missing_config_file_is_reported(cli: Cli, given: Given, tmp_path: Path):
    ran = cli("agent", "--config", tmp_path / "none.toml")
    assert (ran.code, ran.err) == (2, f"kvmesh: cannot read --config {tmp_path}/none.toml: No such file or directory\n")


@pytest.mark.parametrize(
    ("arguments", "sentence"),
    [
        (["--mesh-port", "abc"], "--mesh-port abc: use a port"),
        (["--gossip-port", "abc"], "--gossip-port abc: use a port"),
        (["--http-port", "abc"], "--http-port abc: use a port from 1 to 65535, or 0 for any free one; off for none"),
        (["--memory", "lots"], "--memory 'lots' is not a size"),
        (["--bind", "0.0.0.0"], "has no cluster key"),
        (["--log-level", "loud"], "--log-level 'loud'"),
    ],
)
def test_invalid_agent_flag_exits_2_with_an_explanation(cli: Cli, given: Given, arguments: list[str], sentence: str):
    ran = cli("agent", *arguments)
    assert (ran.code, ran.out, given) == (2, "", [])
    assert sentence in ran.err


def test_logs_go_to_stderr_filtered_by_log_level(cli: Cli, given: Given, capsys: pytest.CaptureFixture[str]):
    cli("agent", "--log-level", "WARNING")  # many programs write log levels in capitals
    logging.getLogger("kvmesh.x").info("quiet")
    logging.getLogger("kvmesh.x").warning("loud")
    captured = capsys.readouterr()
    assert captured.out == ""
    assert captured.err.endswith(" WARNING kvmesh.x: loud\n")
    assert "quiet" not in captured.err


def test_router_may_move_only_ports_that_no_flag_variable_or_file_sets(cli: Cli, given: Given, tmp_path: Path):
    file = tmp_path / "kvmesh.toml"
    file.write_text("gossip-port = 7951\n")
    cli("router")
    cli("router", "--advertise=10.0.0.1:80", "--advertise-mesh-port=81")
    cli("router", "--mesh-port=7950", "--config", file, env={"KVMESH_HTTP_PORT": "7952"})

    movable = [settings.movable_ports for settings in given]
    assert movable == [{"--mesh-port", "--gossip-port", "--http-port"}, {"--http-port"}, set()]
