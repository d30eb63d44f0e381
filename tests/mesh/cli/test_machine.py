"""``kvmesh doctor`` and ``demo``: their text and JSON output, and their exit codes."""

import json
import sys
from types import ModuleType
from typing import Any

import pytest

from kvmesh.cli.doctor import checks
from kvmesh.cli.doctor.finding import Finding
from tests.mesh.cli.fakes import Cli

FINDINGS = [
    Finding("python", "ok", "3.11.7"),
    Finding("locked memory", "note", "8 MiB may be locked: enough for TCP, too little for RDMA on the arena", "ulimit"),
    Finding("agent", "warning", "none runs: nothing is at /tmp/kvmesh-0/agent.sock", "start it: kvmesh agent"),
]
PROBLEM = Finding("shared memory", "problem", "memfd_create fails: Operation not permitted", "allow it")
DOCTOR = ("doctor", "--mesh-port", "0", "--gossip-port", "0")
"""It would try to bind the default ports, which the user's own agent may need."""


def test_doctor_prints_findings_as_text_and_json(cli: Cli, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(checks, "examine", lambda *_: FINDINGS)
    for columns in (80, 120):
        ran = cli(*DOCTOR, env={"COLUMNS": str(columns)})
        assert (ran.code, ran.err) == (0, "")
        assert max(map(len, ran.out.splitlines())) <= columns
        assert "start it: kvmesh agent" in ran.out
        assert ran.out.endswith("0 problems, 1 warning\n")
    ran = cli(*DOCTOR, "--json")
    document = json.loads(ran.out)
    assert (document["problems"], document["warnings"]) == (0, 1)
    empty = {"advice": "", "figures": {}, "cause": "", "nodes": []}
    assert document["findings"][0] == {"name": "python", "status": "ok", "what": "3.11.7", **empty}


def test_doctor_exits_1_on_problem(cli: Cli, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(checks, "examine", lambda *_: [*FINDINGS, PROBLEM])
    assert cli(*DOCTOR).code == 1
    assert cli(*DOCTOR, "--json").code == 1
    monkeypatch.setattr(checks, "examine", lambda *_: FINDINGS[:1])
    assert "what to do" not in cli(*DOCTOR).out


def test_doctor_passes_agent_flags_and_environment_variables_to_its_checks(cli: Cli, monkeypatch: pytest.MonkeyPatch):
    told: list[Any] = []
    monkeypatch.setattr(checks, "examine", lambda *arguments: told.append(arguments) or [])
    cli("doctor", "--mesh-port", "0", "--gossip-port", "7", env={"KVMESH_SOCKET": "/a.sock", "KVMESH_MEMORY": "1MiB"})
    ((socket, host, port, gossip_port, arena_bytes, _, huge_pages),) = told
    assert not huge_pages
    assert (str(socket), host, port, gossip_port, arena_bytes) == ("/a.sock", "127.0.0.1", 0, 7, 1 << 20)


def test_demo_command_returns_exit_code_of_demo(cli: Cli, monkeypatch: pytest.MonkeyPatch):
    told: list[Any] = []
    demo = ModuleType("kvmesh.tools.demo.main")
    demo.run = lambda **given: told.append(given) or 1  # type: ignore[attr-defined]
    monkeypatch.setitem(sys.modules, "kvmesh.tools.demo.main", demo)
    assert cli("demo", "--json", "--model", "/m").code == 1
    assert told == [{"json": True, "model": "/m", "stay": False}]
