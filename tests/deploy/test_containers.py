"""The Containerfile and the compose file, as far as they can be checked without containers."""

from __future__ import annotations

import json
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from kvmesh.config.settings import AgentSettings, RouterSettings
from kvmesh.config.user_key import user_key_path
from tests.deploy.support import DEPLOY, ROOT, environment_of, settings_of, stages

METADATA = "from setuptools import build_meta; build_meta.prepare_metadata_for_build_wheel('.')"


@pytest.mark.long  # fresh interpreters
def test_sources_copied_into_image_build_a_package(tmp_path: Path) -> None:
    for instruction, rest in stages()["build"]:
        *sources, target = rest.split()
        for source in sources if instruction == "COPY" else ():
            if (ROOT / source).is_dir():
                shutil.copytree(ROOT / source, tmp_path / target)
            else:
                shutil.copy(ROOT / source, tmp_path / target)
    subprocess.run([sys.executable, "-c", METADATA], check=True, cwd=tmp_path, capture_output=True)
    assert list(tmp_path.glob("kvmesh-*.dist-info"))


def test_the_image_and_hosted_ci_have_the_projects_python() -> None:
    files = [DEPLOY / "Containerfile", *(ROOT / ".github/workflows").iterdir()]
    for file in files:
        assert set(re.findall(r"python:([\d.]+)", file.read_text())) == {(ROOT / ".python-version").read_text().strip()}


def test_the_image_has_no_compiler_and_runs_as_a_user_who_owns_its_folders(monkeypatch: pytest.MonkeyPatch) -> None:
    steps = stages()["image"]
    assert "apt-get" in str(stages()["build"])
    assert "apt-get" not in str(steps)
    (command,) = (shlex.split(rest) for instruction, rest in steps if instruction == "RUN")
    user, _, group = dict(steps)["USER"].partition(":")
    assert command[command.index("--owner") + 1] == user != "0"
    settings = settings_of(monkeypatch, ["agent"], environment_of("image"))
    assert isinstance(settings, AgentSettings)
    assert settings.socket_group == group
    assert command[-2:] == [str(settings.socket.parent), str(settings.state_dir)]
    assert environment_of("vllm")["KVMESH_SOCKET"] == str(settings.socket)


@pytest.mark.long
def test_compose_file_is_valid_and_consistent(monkeypatch: pytest.MonkeyPatch) -> None:
    yaml = pytest.importorskip("yaml", reason="PyYAML is not installed: run `make setup`")
    schemas = pytest.importorskip("check_jsonschema.builtin_schemas", reason="check-jsonschema is not installed")
    from jsonschema import validate

    file = yaml.safe_load((DEPLOY / "compose.yaml").read_text())
    validate(file, schemas.get_builtin_schema("vendor.compose-spec"))
    services = file["services"]
    assert all(service["build"].get("target", "image") in stages() for service in services.values())
    agent, router = (
        settings_of(monkeypatch, shlex.split(services[name]["command"]), environment_of("image"))
        for name in ("agent", "router")
    )
    assert isinstance(agent, AgentSettings)
    assert isinstance(router, RouterSettings)
    with monkeypatch.context() as patch:  # both find the user's own key in one volume
        patch.setenv("XDG_STATE_HOME", environment_of("image")["XDG_STATE_HOME"])
        shared = set(services["agent"]["volumes"]) & set(services["router"]["volumes"])
        assert [volume.partition(":")[2] for volume in shared] == [str(user_key_path().parent)]
    assert router.join == (f"{agent.bind}:{agent.gossip_port}",)
    assert (router.mesh_port, router.gossip_port, router.http_port) == (0, 0, "off")  # the agent uses the default ports
    engines = [service for name, service in services.items() if name.startswith("engine")]
    assert len({str(engine["deploy"]) for engine in engines}) == len(engines) == 2
    for url, engine in zip(agent.engines, engines, strict=True):
        port, _, transfer = engine["command"]
        assert url == f"http://127.0.0.1:{port.removeprefix('--port=')}"
        assert json.loads(transfer)["kv_connector_extra_config"] == {"engine_url": url}
    for service in (services["agent"], *engines):
        assert f"socket:{agent.socket.parent}" in service["volumes"]
