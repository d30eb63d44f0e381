"""The CLI entry point: exit codes, help, version, error messages, and exiting silently on a broken pipe."""

import json
import os
import subprocess
import sys

import pytest
import typer

from kvmesh.base.errors import AgentUnavailableError
from kvmesh.cli import entry, main
from kvmesh.cli.app import COMMAND_GROUPS, app
from tests.mesh.cli.fakes import Cli, FakeClusterClient

COMMANDS = [
    "agent", "controller", "router", "nodes", "map", "locate", "route", "explain", "inspect", "top", "replay", "keys",
    "put", "get", "pin", "unpin", "evict", "purge", "drain", "warm", "check", "keygen", "doctor",
    "demo", "bench", "breaks", "init", "run", "stop",
]  # fmt: skip


@pytest.mark.long  # starts an interpreter
def test_help_does_not_import_heavy_dependencies():
    heavy = ("numpy", "torch", "zmq", "transformers", "asyncio", "msgspec", "psutil", "safetensors", "rich")
    program = (
        "import sys; from kvmesh.cli import main\n"
        f"code = [main(['--help']), *(main([name, '--help']) for name in {COMMANDS})]\n"
        f"sys.exit(','.join(name for name in {heavy} if name in sys.modules) or max(code))"
    )
    ran = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60)
    assert (ran.returncode, ran.stderr) == (0, "")


@pytest.mark.slow  # starts an interpreter
def test_cli_module_exits_141_silently_on_broken_pipe():
    read, write = os.pipe()
    os.close(read)
    command = [sys.executable, "-m", "kvmesh.cli", "--help"]
    ran = subprocess.run(command, stdout=write, stderr=subprocess.PIPE, text=True, timeout=60)
    os.close(write)
    assert (ran.returncode, ran.stderr) == (141, "")


def test_every_command_is_in_exactly_one_help_group():
    grouped = [name for names in COMMAND_GROUPS.values() for name in names]
    assert sorted(grouped) == sorted(COMMANDS) == sorted(typer.main.get_command(app).commands)


def test_help_fits_each_command_summary_on_one_line_at_80_columns(cli: Cli):
    ran = cli("--help", env={"COLUMNS": "80"})
    assert ran.code == 0
    listed = ran.out.split("\nCommands:\n")[1].split("Exit codes")[0].strip()
    groups = {heading.strip(): rows for heading, *rows in map(str.splitlines, listed.split("\n\n"))}
    names = [(heading, tuple(row.split()[0] for row in rows)) for heading, rows in groups.items()]
    assert names == [(f"{heading}:", commands) for heading, commands in COMMAND_GROUPS.items()]
    assert all(row.endswith(".") and len(row) <= 80 for rows in groups.values() for row in rows)
    assert "..." not in listed


def test_help_wraps_command_summaries_in_a_narrow_terminal(cli: Cli):
    narrow, wide = (cli("--help", env={"COLUMNS": width}).out.split("Commands:")[1] for width in ("55", "120"))
    assert narrow != wide
    assert "".join(narrow.split()) == "".join(wide.split())


@pytest.mark.parametrize("command", ["warm", "check", "put"])
def test_help_does_not_show_python_types_for_arguments(cli: Cli, command: str):
    arguments = cli(command, "--help").out.split("Arguments:")[1].split("Options:")[0]
    assert "FILE  " in arguments
    assert not [kind for kind in ("list[", "<path>", "<str>") if kind in arguments]


def test_help_is_as_wide_as_the_terminal_up_to_120_columns(cli: Cli):
    for columns, least in ((80, 72), (120, 110), (200, 110)):
        lines = cli("agent", "--help", env={"COLUMNS": str(columns)}).out.splitlines()
        assert least <= max(map(len, lines)) <= min(columns, 120)


def test_version_flag_prints_version(cli: Cli):
    ran = cli("--version")
    assert (ran.code, ran.out.split()[0]) == (0, "kvmesh")


@pytest.mark.parametrize("command", COMMANDS)
def test_every_command_offers_a_json_flag(cli: Cli, command: str):
    ran = cli(command, "--help")
    assert ran.code == 0
    assert "--json" in ran.out


def test_missing_command_shows_help_and_fails(cli: Cli):
    ran = cli()
    assert (ran.code, ran.err) == (2, "")
    assert "Commands:" in ran.out


@pytest.mark.parametrize(
    ("arguments", "sentence"),
    [
        (["nope"], "No such command 'nope'"),
        (["node"], "Did you mean 'nodes'? See 'kvmesh --help'."),
        (["nodes", "--nope"], "No such option: --nope"),
        (["put"], "Missing argument 'FILE'. See 'kvmesh put --help'."),
        (["nodes", "extra"], "extra"),
    ],
)
def test_usage_errors_are_one_sentence(cli: Cli, arguments: list[str], sentence: str):
    ran = cli(*arguments)
    assert (ran.code, ran.out) == (2, "")
    assert ran.err.startswith("kvmesh: ")
    assert ran.err.count("\n") == 1
    assert sentence in ran.err


def test_kvmesh_error_prints_only_its_message(cli: Cli):
    cli.answer(FakeClusterClient({"nodes": AgentUnavailableError("no agent at /x: start one with\n 'kvmesh agent'")}))
    ran = cli("nodes")
    assert (ran.code, ran.out) == (2, "")
    assert ran.err == "kvmesh: no agent at /x: start one with 'kvmesh agent'\n"


@pytest.mark.parametrize(
    "arguments", [["nodes"], ["nodes", "--no-such-flag"], ["drain"], ["agent", "--memory", "lots"], ["nope"], ["put"]]
)
def test_failure_with_json_is_one_document(cli: Cli, arguments: list[str]):
    ran = cli(*arguments, "--json")
    assert ran.code == 2
    assert ran.err == f"kvmesh: {json.loads(ran.out)['error']}\n"


def test_json_flag_of_an_engine_is_not_ours(cli: Cli):
    assert cli("run", "--", "no-such-engine", "--json").out == ""


def test_internal_error_is_one_line_unless_debug_is_set(cli: Cli):
    cli.answer(FakeClusterClient({"nodes": KeyError("nodes")}))
    ran = cli("nodes")
    assert (ran.code, ran.out) == (2, "")
    assert ran.err == (
        "kvmesh: internal error: KeyError: 'nodes'. This is a bug in kvmesh; KVMESH_DEBUG=1 shows the traceback.\n"
    )
    ran = cli("nodes", env={"KVMESH_DEBUG": "1"})
    assert ran.code == 2
    assert "Traceback" in ran.err


def test_interrupts_and_closed_pipes_are_silent(cli: Cli):
    cli.answer(FakeClusterClient({"nodes": KeyboardInterrupt(), "map": BrokenPipeError()}))
    for command, code in (("nodes", 130), ("map", 141)):
        ran = cli(command)
        assert (ran.code, ran.out, ran.err) == (code, "", "")


def test_an_error_is_reported_even_when_stderr_is_closed(monkeypatch: pytest.MonkeyPatch):
    def closed(*_: object, **__: object) -> None:
        raise BrokenPipeError

    monkeypatch.setattr(entry.typer, "echo", closed)
    assert entry.main(["nope"]) == 2


def test_json_flag_prints_a_single_json_document(cli: Cli):
    cli.answer(FakeClusterClient({"nodes": {"nodes": []}}))
    ran = cli("nodes", "--json")
    assert (ran.code, json.loads(ran.out)) == (1, {"nodes": [], "problems": []})


def test_shell_completion_suggests_matching_flags(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch):
    """Typer handles the shell's completion request itself and then exits, hence `SystemExit`."""
    monkeypatch.setattr("shellingham.detect_shell", lambda: ("bash", "/bin/bash"))
    with pytest.raises(SystemExit):
        main(["--show-completion"])
    assert "_KVMESH_COMPLETE=complete_bash" in capsys.readouterr().out
    asked = {"_KVMESH_COMPLETE": "complete_bash", "COMP_WORDS": "kvmesh nodes --w", "COMP_CWORD": "2"}
    for name, value in asked.items():
        monkeypatch.setenv(name, value)
    with pytest.raises(SystemExit):
        main([])
    assert capsys.readouterr().out.split() == ["--watch"]
