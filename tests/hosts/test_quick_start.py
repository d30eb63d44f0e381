"""The README's quick start, and that of the last release, run as pasted on several hosts with real vLLM."""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import textwrap
from contextlib import ExitStack
from pathlib import Path

import pytest

from benchmarks.support.package_path import LINKS
from tests.compat import old
from tests.hosts.cables import Cables
from tests.support.model import real_model
from tests.support.waiting import wait_until
from tests.vllm.servers import PYTHON

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900), pytest.mark.skipif(not PYTHON, reason="needs KVMESH_VLLM")]

HOSTS = {"node1": 2, "node2": 3, "node3": 4, "laptop": 5}
ISOLATED = ("unshare", "--uts", "--pid", "--kill-child", "--mount-proc")
"""A command's background processes end with its PID namespace."""
PROMPT = " ".join(map(str, range(300)))


class Fleet:
    """Hosts with their own names, addresses and home folders."""

    def __init__(self, stack):
        self._stack = stack
        self._folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))  # short enough for sockets
        self._cables = stack.enter_context(Cables(HOSTS.values()))
        self._started = []

        names = [f"{self._cables.address(number)} {name}\n" for name, number in HOSTS.items()]
        (self._folder / "hosts").write_text("".join(["127.0.0.1 localhost\n", *names]))
        for name in HOSTS:
            self.home(name).mkdir()

    def home(self, host):
        return self._folder / host

    def run(self, host, script, *, check=True):
        """The output of a script."""
        ran = subprocess.run(**self._shell(host, script), capture_output=True, text=True, timeout=300)
        assert not (check and ran.returncode), f"{script}\n{ran.stdout}{ran.stderr}{self._logs()}"
        return ran.stdout

    def start(self, host, script):
        with (self._folder / f"{host}.log").open("a") as log:
            process = self._stack.enter_context(subprocess.Popen(**self._shell(host, script), stdout=log, stderr=log))
        self._stack.callback(process.kill)
        self._started.append(process)

    def wait_for(self, host, text):
        def has_logged():
            assert all(process.poll() is None for process in self._started), self._logs()
            return text in (self._folder / f"{host}.log").read_text()

        try:
            wait_until(has_logged, 400, f"{host} logs {text!r}", every_s=0.5)
        except AssertionError as error:
            raise AssertionError(f"{error}{self._logs()}") from None

    def complete(self, address, request_id="none", prompt=PROMPT):
        """The cached tokens of a request from the laptop."""
        body = json.dumps({"prompt": prompt, "max_tokens": 1})
        headers = f"-H 'Content-Type: application/json' -H 'X-Request-Id: {request_id}'"
        response = self.run("laptop", f"curl -sS --fail-with-body {address}/v1/completions {headers} -d '{body}'")
        return (json.loads(response)["usage"]["prompt_tokens_details"] or {}).get("cached_tokens", 0)

    def _logs(self):
        return "".join(f"\n{log.name}:\n{log.read_text()[-4000:]}" for log in self._folder.glob("*.log"))

    def _shell(self, host, script):
        # /dev/shm is private, because the namespace ends before vLLM's children have removed their files there.
        preamble = f"set -e; hostname {host}; mount --bind ../hosts /etc/hosts; mount -t tmpfs tmpfs /dev/shm\n"
        programs = (Path(PYTHON).absolute().parent, Path(sys.executable).parent, os.environ["PATH"])
        environment = {
            "PATH": os.pathsep.join(map(str, programs)),
            "PYTHONPATH": str(LINKS),
            "HOME": str(self.home(host)),
            "XDG_RUNTIME_DIR": str(self.home(host)),
            "VLLM_CPU_KVCACHE_SPACE": "1",
            "VLLM_CPU_OMP_THREADS_BIND": "nobind",
            "OMP_NUM_THREADS": "1",
            "VLLM_HOST_IP": "127.0.0.1",
            "GLOO_SOCKET_IFNAME": "lo",
            "HF_HUB_OFFLINE": "1",
            "VLLM_NO_USAGE_STATS": "1",
            "DO_NOT_TRACK": "1",
        }
        command = [*self._cables.prefix(HOSTS[host]), *ISOLATED, "bash", "-c", f"{preamble}{script}\nexit"]
        return {"args": command, "cwd": self.home(host), "env": environment, "stdin": subprocess.DEVNULL}


@pytest.fixture
def fleet():
    with ExitStack() as stack:
        yield Fleet(stack)


def commands_of(readme):
    """The commands of the quick start, with the replacement that it gives for vllm-cpu, and a model for a CPU."""
    section = readme.read_text().partition("## Quick start")[2].partition("\n## ")[0]
    on_cpu = re.search(r"replace `vllm serve` by\s+`(.*?)`", section)[1]
    model = f"{real_model()} --served-model-name smol --dtype float32 --enforce-eager"

    text = "".join(re.findall(r"^```\n(.*?)^```", section, re.MULTILINE | re.DOTALL)).replace("\\\n", "")
    text = text.replace("vllm serve MODEL", f"{on_cpu} {model}")
    return [command for command in re.split(r"\n(?=\w)", text) if not command.startswith("pip")]


def assert_hit_between_hosts(fleet):
    for host in ("node1", "node2"):
        fleet.wait_for(host, "kvmesh has read the weights")
        fleet.wait_for(host, "Application startup complete")

    assert fleet.complete("node1:8000", "first") == 0
    fleet.run("laptop", "sleep 3")  # for node2 to learn of the chunks: a second try would hit its own cache
    cached = fleet.complete("node2:8000", "second")
    assert cached >= 1024

    wait_until(lambda: "smol" in fleet.run("laptop", "curl -s node3:8080/v1/models", check=False), 60, "it routes")
    assert fleet.complete("node3:8080", "routed") >= 1024
    return cached


def test_quick_start_gives_a_hit_between_hosts(fleet):
    init, run, router, _ = commands = commands_of(old.ROOT / "README.md")
    typed = re.findall(r" --[a-z]\S*|:\d+|\"\w+\":", re.sub(r"python .*|#.*", "", "\n".join(commands[:3])))
    assert typed == [" --join"]

    fleet.run("node1", init)
    for host in HOSTS.keys() - {"node1"}:
        shutil.copytree(fleet.home("node1") / ".config", fleet.home(host) / ".config")
    fleet.start("node3", router)
    fleet.start("node1", run)
    fleet.start("node2", run)

    cached = assert_hit_between_hosts(fleet)
    fleet.wait_for("node2", "this engine serves smol at http://10.77.0.3:8000")
    print(f"  the README's quick start: node2 loads {cached} tokens that node1 has prefilled", flush=True)

    explained = fleet.run("laptop", "kvmesh explain --id second")
    assert re.search(rf"ago on node2, with smol\n.* {cached:,} from a peer", explained), explained
    print(textwrap.indent(explained, "    "), end="", flush=True)

    assert "on 3 nodes" in fleet.run("laptop", "kvmesh keys rotate")
    assert "node2 is drained" in fleet.run("laptop", "kvmesh drain node2")
    assert fleet.complete("node3:8080") >= 1024


def test_quick_start_of_the_last_release_gives_a_hit_between_hosts(fleet, tmp_path):
    keygen, agent, engine, router, _ = commands_of(old.extract(tmp_path, "README.md") / "README.md")

    fleet.run("node1", keygen)
    for host in ("node2", "node3"):
        shutil.copy(fleet.home("node1") / "cluster.key", fleet.home(host))
    for host in ("node1", "node2"):
        fleet.start(host, f"{agent.replace('128GiB', '1GiB')} &\n{engine}")
    fleet.start("node3", router)

    cached = assert_hit_between_hosts(fleet)
    print(f"  the quick start of {old.LAST_VERSION}: node2 loads {cached} tokens that node1 has prefilled", flush=True)
