"""Expected responses from a reference vLLM server without kvmesh, cached on disk so that the server rarely starts.

Responses are cached in ``.cache/vllm-reference``. They depend on the model's files, the server's flags, the installed
packages, the CPU and, through vLLM's prefix cache, all earlier requests, so the cache key covers all of these. At the
first request without a cached response, the server is started and the earlier requests are replayed.
"""

from __future__ import annotations

import hashlib
import json
import re
import threading
from collections.abc import Callable, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

from kvmesh.tools.demo.model import cache_folder
from tests.vllm import servers
from tests.vllm.servers import Answer, Server

RESET = {"reset": True}
SERVER_CODE = ("servers.py", "forking_server.py", "cpu_kernels.py", "batch_invariant.py")


class Reference:
    """A reference vLLM server whose responses are cached on disk. `start` is called only if the server is needed.

    `flags` are the server's flags. `folder` contains the model, and any draft model that the flags name.
    """

    def __init__(self, start: Callable[[], Server], folder: Path, flags: Sequence[str]) -> None:
        self._start = start
        self._server: Server | None = None
        self._unsent: list[dict[str, Any]] = []
        self._history = hashlib.sha256()
        self._turn = threading.Lock()

        self._folder = cache_folder() / "vllm-reference" / _setup_digest(folder, flags)
        if not self._folder.exists():  # no response is cached, so start in parallel with the other servers
            self._server = start()

    def wait_ready(self) -> None:
        if self._server is not None:
            self._server.wait_ready()

    def ask(self, prompt: Sequence[int], max_tokens: int = 48, **more: Any) -> Answer:
        """The greedy completion of a prompt of token IDs: from the response cache, or else from the server."""
        with self._turn:
            request = {"prompt": list(prompt), "max_tokens": max_tokens, **more}
            self._add(request)
            file = self._folder / f"{self._history.hexdigest()}.json"
            if file.exists():
                return Answer(**json.loads(file.read_text()))

            answer = self._send_unsent()
            self._folder.mkdir(parents=True, exist_ok=True)
            unfinished = file.with_suffix(".new")
            unfinished.write_text(json.dumps(asdict(answer)))
            unfinished.replace(file)
            return answer

    def reset_prefix_cache(self) -> None:
        with self._turn:
            self._add(RESET)

    def _add(self, request: dict[str, Any]) -> None:
        self._unsent.append(request)
        self._history.update(json.dumps(request, sort_keys=True).encode())

    def _send_unsent(self) -> Answer:
        """Start the server if needed, send it all requests that it has not seen, and return the last response."""
        self._server = self._server or self._start()
        self._server.wait_ready()

        for request in self._unsent:
            if request is RESET:
                self._server.post("/reset_prefix_cache").close()
            else:
                answer = self._server.ask(**request)
        self._unsent.clear()
        return answer


def _setup_digest(folder: Path, flags: Sequence[str]) -> str:
    packages = sorted(path.name for path in Path(servers.PYTHON).parents[1].glob("lib/*/site-packages/*.dist-info"))
    cpu = sorted(
        set(re.findall(r"^(?:model name|flags|Features)\s*:.*", Path("/proc/cpuinfo").read_text(), re.MULTILINE))
    )
    setup = [packages, cpu, [flag.replace(str(folder), "") for flag in flags]]

    digest = hashlib.sha256(json.dumps(setup).encode())
    code = [Path(__file__).with_name(name) for name in SERVER_CODE]
    models = [path for name in ("model", "draft") for path in sorted((folder / name).rglob("*")) if path.is_file()]
    for path in (*code, *models):
        digest.update(path.read_bytes().replace(str(folder).encode(), b""))
    return digest.hexdigest()[:32]
