"""The systemd unit file is valid, and its directories and user match the agent's settings."""

from __future__ import annotations

import shlex
import shutil
import subprocess
from configparser import RawConfigParser
from pathlib import Path

import pytest

from kvmesh.config.settings import AgentSettings
from tests.deploy.support import DEPLOY, settings_of

UNIT = DEPLOY / "kvmesh-agent.service"


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="systemd-analyze is not installed")
def test_unit_file_passes_systemd_analyze_verify(tmp_path: Path) -> None:
    unit = tmp_path / UNIT.name
    unit.write_text(UNIT.read_text().replace("/opt/kvmesh/bin/kvmesh", "/bin/true"))  # the executable must exist
    ran = subprocess.run(["systemd-analyze", "verify", "--man=no", unit], capture_output=True, text=True)
    assert (ran.returncode, ran.stderr) == (0, "")


def test_systemd_unit_lets_agent_write_to_its_directories(monkeypatch: pytest.MonkeyPatch) -> None:
    parser = RawConfigParser()
    parser.optionxform = str
    parser.read(UNIT)
    unit = parser["Service"]
    command = unit["ExecStart"].replace("/etc/kvmesh.toml", shlex.quote(str(DEPLOY / "kvmesh.toml")))
    environment = dict(pair.split("=") for pair in shlex.split(unit["Environment"]))
    settings = settings_of(monkeypatch, shlex.split(command)[1:], environment)
    assert isinstance(settings, AgentSettings)
    assert settings.socket.parent == Path("/run", unit["RuntimeDirectory"])
    assert settings.state_dir == settings.key_file.parent == Path("/var/lib", unit["StateDirectory"])
    assert (unit["ProtectSystem"], "ProtectHome" in unit) == ("full", False), "a --disk may be anywhere else"
    assert settings.socket_group == unit["User"]
