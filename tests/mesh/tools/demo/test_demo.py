"""End-to-end tests of the demo with a tiny random model and real agents, controller and engines.

They check the demo's output, and that it leaves nothing behind when it exits.
"""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import urllib.request
from collections.abc import Iterator
from itertools import takewhile
from pathlib import Path

import psutil
import pytest

import kvmesh.tools.demo.main
from kvmesh.tools.demo import document as texts
from tests.mesh.engines.support import save_tiny_model
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.model, pytest.mark.cluster, pytest.mark.slow]  # six processes, two of which import torch


@pytest.fixture(scope="module")
def tiny(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return save_tiny_model(tmp_path_factory.mktemp("models") / "tiny-llama", texts.DOCUMENT + texts.NOTICE)


@pytest.fixture
def nothing_left(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[None]:
    """The demo's folder and children must be gone after the test."""
    earlier = set(psutil.Process().children(recursive=True))  # multiprocessing's resource tracker
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:  # short enough for Unix socket paths
        monkeypatch.setenv("TMPDIR", folder)
        monkeypatch.setattr(tempfile, "tempdir", folder)
        yield
        assert not list(Path(folder).glob("kvmesh-demo-*"))
    assert set(psutil.Process().children(recursive=True)) <= earlier


@pytest.mark.usefixtures("nothing_left")
def test_demo_json_is_complete_and_reports_success(tiny: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert kvmesh.tools.demo.main.run(json=True, model=str(tiny)) == 0
    figures = json.loads(capsys.readouterr().out)
    assert figures["model"] == "tiny-llama"
    assert figures["prompt_tokens"] > 1500
    assert figures["answers_equal"] is True
    assert figures["survived_kill"] is True
    assert figures["mesh_errors"] == []
    assert figures["after_restart"]["answers_equal"] is True
    assert figures["after_restart"]["tokens_reused"] == figures["tokens_reused"]
    assert {node["name"] for node in figures["map"]["nodes"]} >= {"A", "B", "C"}


def command(tiny: Path, *flags: str) -> list[str]:
    return [sys.executable, "-m", "kvmesh.cli", "demo", "--model", str(tiny), *flags]


def listen() -> None:
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # a shell's background jobs inherit an ignored SIGINT


@pytest.mark.usefixtures("nothing_left")
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_signal_stops_demo_and_all_children(tiny: Path, number: signal.Signals) -> None:
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen(command(tiny), **pipes, preexec_fn=listen) as demo:
        family = wait_until(lambda: _family(demo.pid, at_least=6), 30.0, "the demo's processes run")
        commands = [process.cmdline() for process in family]
        assert all("--key-file" in command for command in commands if "kvmesh.cli" in command)
        demo.send_signal(number)
        out, errors = demo.communicate(timeout=30)
    assert demo.returncode == 128 + number, errors
    assert "Traceback" not in out + errors
    assert not any(process.is_running() for process in family)


@pytest.mark.usefixtures("nothing_left")
def test_live_cluster_has_hits_from_peers_and_each_printed_command_works(tiny: Path) -> None:
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen(command(tiny, "--stay", "--json"), **pipes, preexec_fn=listen) as demo:
        try:
            live = json.loads("".join(takewhile(lambda line: line != "}\n", demo.stdout)) + "}")["live"]
            family = psutil.Process(demo.pid).children()
            _explore(live)
            sockets = [socket for child in psutil.Process(demo.pid).children() for socket in child.net_connections()]
        finally:
            demo.send_signal(signal.SIGINT)
            _, errors = demo.communicate(timeout=60)

    assert (demo.returncode, errors) == (0, "")
    assert {socket.laddr.ip for socket in sockets} == {"127.0.0.1"}
    assert not any(process.is_running() for process in family)


def _explore(live: dict) -> None:
    def overview() -> dict:
        with urllib.request.urlopen(live["web_ui"] + "api/v1/overview", timeout=30) as response:
            return json.load(response)

    def paste(name: str) -> str:
        return subprocess.run(live["commands"][name], shell=True, check=True, capture_output=True, text=True).stdout

    def states() -> dict[str, str]:
        return {node["name"]: node["state"] for node in overview()["nodes"]}

    wait_until(lambda: (overview()["routing"] or {}).get("requests", 0) >= 12, 120.0, "the router checks its requests")
    wait_until(lambda: overview()["savings"]["tokens"]["peer"], 120.0, "a conversation has a hit from a peer")
    assert overview()["problems"] == []

    assert list(live["commands"]) == ["map", "top", "explain", "chat", "drain"]
    assert "prefix" in paste("map")
    assert "from kvmesh" in " ".join(paste("top").split())  # where its lines wrap depends on the figures
    assert "a get at B would return 14 of 14 chunks" in paste("explain")
    assert re.search(r'200 OK.*x-kvmesh-node: [AB].*"cached_tokens": [1-9]', paste("chat"), re.DOTALL)

    paste("drain")
    wait_until(lambda: states().get("A") != "alive", 30.0, "node A has left")
    wait_until(lambda: states().get("A") == "alive", 60.0, "node A is back")


def test_children_exit_when_demo_is_killed(tiny: Path, tmp_path: Path) -> None:
    # A killed demo cannot remove its temporary directory, so give it one that the test removes.
    with subprocess.Popen(
        command(tiny), stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, env=os.environ | {"TMPDIR": str(tmp_path)}
    ) as demo:
        family = wait_until(lambda: _family(demo.pid, at_least=6), 30.0, "the demo's processes run")
        demo.kill()
    wait_until(lambda: not any(process.is_running() for process in family), 30.0, "all of them have ended")


def _family(pid: int, *, at_least: int) -> list[psutil.Process]:
    """The demo's children that have exec'd their programs, or [] while there are fewer than `at_least`."""
    children = psutil.Process(pid).children()
    tied = [child for child in children if "kvmesh.tools.demo.child" not in child.cmdline()]
    return tied if len(tied) >= at_least else []
