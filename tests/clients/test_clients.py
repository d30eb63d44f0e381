"""Real coding agents and SDKs talk to a real vLLM through the router, which must find their cached earlier turns.

``make test-clients`` runs this in a network namespace with only loopback. Each client starts with an empty
environment and an empty home directory, apart from the settings in docs/coding-agents.md. Each client runs two tasks
of three tool calls each.
"""

import json
import os
import shutil
import socket
import subprocess
import sys
from pathlib import Path
from random import Random

import pytest

from tests.support.sessions import text
from tests.vllm import scripted_model
from tests.vllm.routed import found_share, routed
from tests.vllm.scripted_model import task

CLIENTS = Path(os.environ.get("KVMESH_CLIENTS", ""))
CALLS = 3
KEY = "test-key"

pytestmark = [
    pytest.mark.skipif(not CLIENTS.name, reason="the clients are not installed here: make test-clients"),
    pytest.mark.timeout(900),
]


@pytest.fixture(autouse=True)
def _nothing_leaks():
    """Disable the leak check, since the engine outlives each test."""


@pytest.fixture(scope="module", params=[(), ("--enable-scale-out",)], ids=["tokenize", "render"])
def lab(request, tmp_path_factory):
    assert [name for _, name in socket.if_nameindex() if _is_up(name)] == ["lo"], "clients could reach other hosts"
    folder = tmp_path_factory.mktemp("clients")
    flags = (*scripted_model.FLAGS, "--api-key", KEY, *request.param)
    with routed(folder, scripted_model.save_model(folder / "model"), *flags) as lab:
        yield lab


def _is_up(interface):
    return "UP" in subprocess.check_output(["ip", "-brief", "link", "show", interface], text=True)


class Client:
    """A client's home directory, and a project folder with some files."""

    def __init__(self, folder, url):
        self.home, self.project, self.url = folder / "home", folder / "project", url
        self.project.mkdir()
        for number in range(10):
            rng = Random(number)
            (self.project / f"file{number}.txt").write_text("".join(f"{text(rng, 12)}\n" for _ in range(80)))

    def configure(self, path, content):
        (self.home / path).parent.mkdir(parents=True)
        (self.home / path).write_text(content if isinstance(content, str) else json.dumps(content))

    def run(self, *command, **variables):
        path = f"{Path(shutil.which('node')).parent}:{os.defpath}"
        environment = {"HOME": str(self.home), "PATH": path, **variables}
        done = subprocess.run(
            command, cwd=self.project, env=environment, stdin=subprocess.DEVNULL, capture_output=True, timeout=400
        )
        assert done.returncode == 0, (done.stdout + done.stderr).decode(errors="replace")[-3000:]


def codex(client):
    client.configure(
        ".codex/config.toml",
        f"""
        model = "m"
        model_provider = "mesh"
        check_for_update_on_startup = false
        analytics.enabled = false

        [model_providers.mesh]
        name = "kvmesh"
        base_url = "{client.url}/v1"
        env_key = "MESH_API_KEY"
        wire_api = "responses"
        """,
    )
    # Codex's sandbox needs privileges, and the scripted tool calls only read files.
    command = (CLIENTS / "node_modules/.bin/codex", "exec", "--skip-git-repo-check", "--sandbox", "danger-full-access")
    for more in ((), ("resume", "--last")):
        client.run(*command, *more, task(CALLS, "exec_command", cmd="cat fileNUMBER.txt"), MESH_API_KEY=KEY)


def opencode(client):
    provider = {
        "npm": "@ai-sdk/openai-compatible",
        "options": {"baseURL": f"{client.url}/v1", "apiKey": "{env:MESH_API_KEY}"},
        "models": {"m": {"limit": {"context": 262_144, "output": 8192}}},
    }
    settings = {"model": "cluster/m", "autoupdate": False, "provider": {"cluster": provider}}
    client.configure(".config/opencode/opencode.json", settings)

    program = min(CLIENTS.glob("node_modules/opencode-linux-*/bin/opencode"), key=lambda path: len(str(path)))
    for more in ((), ("--continue",)):
        said = task(CALLS, "read", filePath=f"{client.project}/fileNUMBER.txt")
        client.run(program, "run", *more, said, MESH_API_KEY=KEY, OPENCODE_DISABLE_MODELS_FETCH="1")


def qwen_code(client):
    settings = {"security": {"auth": {"selectedType": "openai"}}, "privacy": {"usageStatisticsEnabled": False}}
    client.configure(".qwen/settings.json", settings)

    variables = {"OPENAI_BASE_URL": f"{client.url}/v1", "OPENAI_API_KEY": KEY, "OPENAI_MODEL": "m"}
    for more in ((), ("--continue",)):
        said = task(CALLS, "read_file", file_path=f"{client.project}/fileNUMBER.txt")
        client.run(CLIENTS / "node_modules/.bin/qwen", *more, said, **variables)


def sdk(api):
    def run(client):
        script, said = Path(__file__).with_name("sdk_sessions.py"), task(CALLS, "read", path="fileNUMBER.txt")
        client.run(sys.executable, "-S", script, api, client.url, KEY, said, said, PYTHONPATH=str(CLIENTS / "python"))

    return run


RUNS = {
    "Codex CLI": codex,
    "opencode": opencode,
    "Qwen Code": qwen_code,
    "openai, chat": sdk("chat"),
    "openai, responses": sdk("responses"),
    "anthropic": sdk("messages"),
}


@pytest.mark.parametrize("name", RUNS)
def test_router_finds_cached_chunks_of_a_real_clients_earlier_turns(lab, name, tmp_path):
    lab.front.turns.clear()
    RUNS[name](Client(tmp_path, lab.front.url))

    turns = lab.front.turns
    share = found_share(turns)
    print(f"{name}: the router finds {share:.1%} of the cached chunks in {len(turns)} requests")
    assert share >= 0.98
    assert sum(turn.is_later for turn in turns) >= 2 * CALLS + 1
    assert text(Random(CALLS - 1), 12) in json.dumps([turn.body for turn in turns]), "the tools have run"
    assert not [turn.reason for turn in turns if "load only" in turn.reason]
