"""End-to-end tests of the demo with a tiny random model and real agents, controller and engines.

They check the demo's output, and that it leaves nothing behind when it exits.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

import kvmesh.demo
from kvmesh.demo import document as texts
from tests.compat import commands, record
from tests.compat.fields import compare_fields, fields_of
from tests.mesh.engines.support import save_tiny_model
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.model, pytest.mark.cluster, pytest.mark.slow]  # six processes, two of which import torch


@pytest.fixture(scope="module")
def tiny(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return save_tiny_model(tmp_path_factory.mktemp("models") / "tiny-llama", texts.DOCUMENT + texts.NOTICE)


@pytest.fixture
def nothing_left(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[None]:
    """The demo's folder and children must be gone after the test."""
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:  # short enough for Unix socket paths
        monkeypatch.setenv("TMPDIR", folder)
        monkeypatch.setattr(tempfile, "tempdir", folder)
        yield
        assert not list(Path(folder).glob("kvmesh-demo-*"))
    assert not psutil.Process().children(recursive=True)


@pytest.mark.usefixtures("nothing_left")
def test_demo_json_is_complete_and_reports_success(tiny: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert kvmesh.demo.run(json=True, model=str(tiny)) == 0
    figures = json.loads(capsys.readouterr().out)
    compare_fields("kvmesh demo --json", record.load()["fields"]["demo"], fields_of(figures))
    assert not commands.failures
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


@pytest.mark.usefixtures("nothing_left")
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_signal_stops_demo_and_all_children(tiny: Path, number: signal.Signals) -> None:
    def listen() -> None:
        signal.signal(signal.SIGINT, signal.SIG_DFL)  # a shell's background jobs inherit an ignored SIGINT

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
    tied = [child for child in children if "kvmesh.demo.child" not in child.cmdline()]
    return tied if len(tied) >= at_least else []
