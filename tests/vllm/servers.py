"""Real vLLM servers for tests: starts them, sends them requests over HTTP, and stops them.

    with Servers(tmp_path, model) as servers:
        a = servers.start("a", agent.socket)
        answer = a.ask("Once upon a time", max_tokens=48)

The servers use the Python interpreter in the environment variable ``KVMESH_VLLM``, and this checkout's kvmesh.
"""

from __future__ import annotations

import contextlib
import functools
import json
import os
import re
import signal
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from types import TracebackType
from typing import Any

from benchmarks.support.package_path import LINKS
from kvmesh.tools.demo.model import cache_folder
from tests.support.http_errors import ignoring_failure
from tests.support.ports import free_port
from tests.support.waiting import wait_until

PYTHON = os.environ.get("KVMESH_VLLM", "")
"""The path of a Python interpreter with vLLM installed, or "" if there is none."""
START_TIMEOUT_S = 240.0
REQUEST_TIMEOUT_S = 180.0
STOP_TIMEOUT_S = 20.0


@dataclass(frozen=True)
class Answer:
    """A server's response to one prompt."""

    tokens: list[int]
    first_s: float
    """The TTFT in seconds."""
    cached: int
    """The number of prompt tokens served from a cache: ``cached_tokens`` in the response's ``usage``."""
    finish: str
    logprobs: list[float] = field(default_factory=list)
    """The log probabilities of `tokens`, if they were requested."""


class Server:
    """One vLLM server. Any thread may send it requests."""

    def __init__(self, name: str, command: Sequence[str], port: int, environment: dict[str, str], log: Path) -> None:
        self.name = name
        self.url = f"http://127.0.0.1:{port}"
        self._log = log
        with log.open("wb") as out:
            # A separate process group lets `stop` signal the server's children too.
            self._process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=out, stderr=out, env=environment, start_new_session=True
            )

    @property
    def log(self) -> str:
        """The server's stdout and stderr so far."""
        return self._log.read_text(errors="replace")

    def wait_ready(self) -> None:
        """Wait until the server responds to ``/health``."""

        def ready() -> bool:
            assert self._process.poll() is None, f"{self.name} has ended:\n{self.log[-8000:]}"
            response = None
            with ignoring_failure():
                response = self.get("/health", timeout_s=5.0)
            return response is not None

        wait_until(ready, START_TIMEOUT_S, f"{self.name} answers", every_s=0.2)

    def get(self, path: str, timeout_s: float = 30.0) -> str:
        """The body of the response to a GET."""
        with urllib.request.urlopen(self.url + path, timeout=timeout_s) as response:
            return str(response.read().decode())

    def post(self, path: str, document: dict[str, Any] | None = None, timeout_s: float = REQUEST_TIMEOUT_S) -> Any:
        """POST `document` as JSON, and return the open response."""
        request = urllib.request.Request(
            self.url + path,
            json.dumps(document or {}).encode(),
            {"Content-Type": "application/json"},
        )
        return urllib.request.urlopen(request, timeout=timeout_s)

    def ask(self, prompt: Sequence[int], max_tokens: int = 48, **more: Any) -> Answer:
        """Request the greedy completion of a prompt of token IDs. `more` has extra fields for the request body."""
        return self.begin(prompt, max_tokens, **more)()

    def begin(self, prompt: Sequence[int], max_tokens: int = 48, **more: Any) -> Callable[[], Answer]:
        """Like `ask`, but returns when the server has accepted the request. The result waits for the answer."""
        document = {
            "prompt": list(prompt),
            "max_tokens": max_tokens,
            "temperature": 0,
            "ignore_eos": True,
            "return_token_ids": True,
            "stream": True,
            "stream_options": {"include_usage": True},
            **more,
        }
        start = time.monotonic()
        return functools.partial(self._read_answer, self.post("/v1/completions", document), start)

    def _read_answer(self, response: Any, start: float) -> Answer:
        tokens: list[int] = []
        logprobs: list[float] = []
        first_s, cached, finish = 0.0, 0, ""
        with response:
            for line in response:
                if not line.startswith(b"data: {"):
                    continue
                part = json.loads(line[6:])
                for choice in part.get("choices", ()):
                    first_s = first_s or time.monotonic() - start
                    tokens += choice.get("token_ids") or ()
                    logprobs += (choice.get("logprobs") or {}).get("token_logprobs") or ()
                    finish = choice.get("finish_reason") or finish
                if usage := part.get("usage"):
                    cached = (usage.get("prompt_tokens_details") or {}).get("cached_tokens") or 0
        return Answer(tokens, first_s, cached, finish, logprobs)

    def metric(self, name: str, **labels: str) -> float:
        """The sum of a Prometheus counter or gauge over all its series that match `labels`."""
        total = 0.0
        for line in self.get("/metrics").splitlines():
            if line.split("{")[0].split(" ")[0] == name and all(
                f'{key}="{value}"' in line for key, value in labels.items()
            ):
                total += float(line.rsplit(" ", 1)[1])
        return total

    def idle(self) -> bool:
        """Whether the server has no running or waiting request, and no KV cache chunk waiting to be saved."""
        chunks = {
            what: self.metric(f"vllm:kvmesh_{what}_chunks_total") for what in ("computed", "saved", "known", "dropped")
        }
        waiting = self.metric("vllm:num_requests_running") + self.metric("vllm:num_requests_waiting")
        return not waiting and chunks.pop("computed") == sum(chunks.values())

    def kill(self) -> None:
        """Kill the server and its children, as in a crash."""
        os.killpg(self._process.pid, signal.SIGSTOP)
        for command in Path("/proc").glob("[0-9]*/cmdline"):
            with contextlib.suppress(OSError):
                if os.getpgid(pid := int(command.parent.name)) == self._process.pid:
                    # Spare Python's resource tracker, so that it removes the killed processes' files in /dev/shm.
                    os.kill(pid, signal.SIGCONT if b"resource_tracker" in command.read_bytes() else signal.SIGKILL)
        self._process.wait()

    def stop(self) -> None:
        """Stop the server and its children: SIGTERM, and SIGKILL after a timeout."""
        segments = self._shared_memory()
        if self._process.poll() is None:
            self._process.send_signal(signal.SIGTERM)
        with contextlib.suppress(ProcessLookupError):
            until = time.monotonic() + STOP_TIMEOUT_S
            while time.monotonic() < until:  # wait for the server's children to free their shared memory and exit
                self._process.poll()
                os.killpg(self._process.pid, 0)
                time.sleep(0.1)
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()

        # vLLM kills workers that are slow to exit, and those leave their message queues behind.
        for segment in segments:
            Path(segment).unlink(missing_ok=True)

    def _shared_memory(self) -> set[str]:
        segments = set()
        for maps in Path("/proc").glob("[0-9]*/maps"):
            with contextlib.suppress(OSError):
                if os.getpgid(int(maps.parent.name)) == self._process.pid:
                    segments.update(re.findall(r"/dev/shm/psm_\w+", maps.read_text()))
        return segments


class Servers:
    """The servers of one test; leaving the `with` block stops them."""

    def __init__(self, folder: Path, model: Path | str, *, is_on_cpu: bool = True) -> None:
        """`folder` receives the servers' logs. `model` is a checkpoint folder or a Hugging Face Hub ID."""
        self._is_on_cpu = is_on_cpu
        self._folder = folder
        self._model = model
        self._servers: list[Server] = []

    def __enter__(self) -> Servers:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for server in self._servers:
            server.stop()

    def start(
        self,
        name: str,
        agent: Path | None,
        *,
        core: int | None = None,
        flags: Sequence[str] = (),
        extra: dict[str, Any] | None = None,
        wait: bool = True,
        port: int | None = None,
        wrapper: Sequence[str] = (),
    ) -> Server:
        """Start a vLLM server.

        A benchmark names a `core`, and gets the server that users run, pinned to that core. Without one, a server on a
        CPU runs on any core, and forks its processes, which takes less than half the CPU time.

        If `agent`, a socket path, is given, the server uses the kvmesh connector with the settings in `extra`.
        ``tails`` (sharing the blocks after a prompt's last full chunk) is off by default, since most tests count whole
        chunks.
        """
        port = port or free_port()
        forks = self._is_on_cpu and core is None
        module = "tests.vllm.forking_server" if forks else "vllm.entrypoints.openai.api_server"
        command = [PYTHON, "-m", module, "--model", str(self._model), "--port", str(port)]
        command += ["--host", "127.0.0.1", "--enable-prompt-tokens-details", "--disable-uvicorn-access-log"]
        if self._is_on_cpu:
            # Force float32, which vLLM on a CPU would downcast to bfloat16, and skip compilation, which takes minutes.
            command += ["--dtype", "float32", "--enforce-eager"]
        if self._is_on_cpu and agent is None:
            # Without an explicit block size, vLLM 0.32 on a CPU caches recurrent states under the wrong tokens.
            # The kvmesh connector has its own workaround, `pin_block_size`.
            command += ["--block-size", "128"]
        command += flags
        if agent is not None:
            command += [
                "--kv-transfer-config",
                json.dumps(transfer_config({"socket": str(agent), "tails": False} | (extra or {}))),
            ]
        server = Server(name, [*wrapper, *command], port, environment_of(core), self._folder / f"{name}.vllm.log")
        self._servers.append(server)
        if wait:
            server.wait_ready()
        return server


def transfer_config(extra: dict[str, Any]) -> dict[str, Any]:
    """The value of ``--kv-transfer-config``, with the connector settings `extra`."""
    return {
        "kv_connector": "MeshConnector",
        "kv_connector_module_path": "kvmesh.engines.vllm",
        "kv_role": "kv_both",
        "kv_connector_extra_config": extra,
    }


def environment_of(core: int | None = None) -> dict[str, str]:
    """The environment of a server whose workers have one thread each, pinned to `core` if that is given."""
    threads = {"OMP_NUM_THREADS": "1"} if core is None else {}
    return {
        **{name: value for name, value in os.environ.items() if name not in ("PYTHONPATH", "VIRTUAL_ENV")},
        "PYTHONPATH": os.pathsep.join(map(str, (LINKS, Path(__file__).parents[2]))),
        "VLLM_ALLOW_CHUNKED_LOCAL_ATTN_WITH_HYBRID_KV_CACHE": "1",
        "VLLM_CPU_KVCACHE_SPACE": "1",
        "VLLM_CPU_OMP_THREADS_BIND": "nobind" if core is None else str(core),
        **threads,
        "VLLM_NO_USAGE_STATS": "1",
        "DO_NOT_TRACK": "1",
        "HF_HOME": str(cache_folder() / "huggingface"),
        "VLLM_SERVER_DEV_MODE": "1",  # enables /reset_prefix_cache
    }
