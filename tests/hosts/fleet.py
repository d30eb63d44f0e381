"""Hosts on which the manual's commands run as pasted, with real vLLM."""

import json
import os
import re
import select
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from benchmarks.support.package_path import LINKS
from tests.hosts.cables import Cables
from tests.support.waiting import wait_until
from tests.vllm.servers import PYTHON

HOSTS = {"node1": 2, "node2": 3, "router": 4, "laptop": 5}
ISOLATED = ("unshare", "--uts", "--pid", "--kill-child", "--mount-proc")
"""A host's background processes end with its PID namespace."""
COMMAND_S_MAX = 300
PROMPT = " ".join(map(str, range(300)))


class Fleet:
    """Hosts with their own names, addresses and home folders. Each has one shell."""

    def __init__(self, stack):
        self._stack = stack
        self._folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))  # short enough for sockets
        self._cables = stack.enter_context(Cables(HOSTS.values()))

        names = [f"{self._cables.address(number)} {name}\n" for name, number in HOSTS.items()]
        (self._folder / "hosts").write_text("".join(["127.0.0.1 localhost\n", *names]))
        self._running = set()
        self._shells = {name: self._open_shell(name) for name in HOSTS}

    def home(self, host):
        return self._folder / host

    def copy_configuration(self, source, *hosts):
        for host in hosts:
            shutil.copytree(self.home(source) / ".config", self.home(host) / ".config", dirs_exist_ok=True)

    def run(self, host, script, *, check=True):
        """The output of a script. With `check`, each of its commands must succeed."""
        status = self._type(host, f"({'set -e' if check else ''}\n{script}\n) </dev/null >out 2>errors; echo $?")
        output = (self.home(host) / "out").read_text()
        assert status == "0" or not check, f"{script}\n{output}{(self.home(host) / 'errors').read_text()}{self.logs()}"
        return output

    def start(self, host, command):
        """Run a command in the background, with a new log. Returns its pid on that host."""
        (self._folder / f"{host}.log").write_text("")
        pid = self._type(host, f"{command.strip()} </dev/null >>../{host}.log 2>&1 & echo $!")
        self._running.add((host, pid))
        return pid

    def wait_for_exit(self, host, pid):
        self._type(host, f"wait {pid}; echo $?")
        self._running.remove((host, pid))

    def wait_for(self, host, text):
        def has_logged():
            for owner, pid in self._running:
                assert self._type(owner, f"kill -0 {pid}; echo $?") == "0", self.logs()
            return text in (self._folder / f"{host}.log").read_text()

        try:
            wait_until(has_logged, 400, f"{host} logs {text!r}", every_s=0.5)
        except AssertionError as error:
            raise AssertionError(f"{error}{self.logs()}") from None

    def wait_for_engine(self, host):
        self.wait_for(host, "kvmesh has read the weights")
        self.wait_for(host, "Application startup complete")

    def post(self, address, path, request_id="none", **body):
        """The cached tokens of a request from the laptop."""
        headers = f"-H 'Content-Type: application/json' -H 'X-Request-Id: {request_id}'"
        data = json.dumps({"max_tokens": 1, **body})
        response = self.run("laptop", f"curl -sS --fail-with-body {address}{path} {headers} -d '{data}'")
        return (json.loads(response)["usage"]["prompt_tokens_details"] or {}).get("cached_tokens", 0)

    def complete(self, address, request_id="none", prompt=PROMPT, **body):
        return self.post(address, "/v1/completions", request_id, prompt=prompt, **body)

    def logs(self):
        return "".join(f"\n{log.name}:\n{log.read_text()[-4000:]}" for log in self._folder.glob("*.log"))

    def _type(self, host, line):
        """Give the host's shell a command that prints one line, and return that."""
        shell = self._shells[host]
        print(line, file=shell.stdin, flush=True)

        has_ended, _, _ = select.select([shell.stdout], [], [], COMMAND_S_MAX)
        assert has_ended, f"{line}\ndid not end on {host}{self.logs()}"
        return shell.stdout.readline().strip()

    def _open_shell(self, host):
        self.home(host).mkdir()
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

        # /dev/shm is private, because the namespace ends before vLLM's children have removed their files there.
        start = f"hostname {host} && mount --bind ../hosts /etc/hosts && mount -t tmpfs tmpfs /dev/shm && exec bash"
        command = [*self._cables.prefix(HOSTS[host]), *ISOLATED, "bash", "-c", start]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        shell = self._stack.enter_context(subprocess.Popen(command, cwd=self.home(host), env=environment, **pipes))
        self._stack.callback(shell.kill)
        return shell


def vllm_on_cpu(readme):
    """What the quick start puts in the place of ``vllm serve`` for vllm-cpu, with the flags for a CPU."""
    command = re.search(r"replace `vllm serve` by\s+`(.*?) --model`", readme.read_text())[1]
    return f"{command} --dtype float32 --enforce-eager --model"
