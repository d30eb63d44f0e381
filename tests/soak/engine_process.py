"""An engine of `tests.days.engines` as a process, for the soak under churn.

    python -m tests.soak.engine_process FOLDER KIND SOCKET SETTINGS

It prints its URL as JSON, and exits in order at SIGTERM. ``POST /update`` gives it new weights and a LoRA adapter.
"""

import asyncio
import importlib
import json
import math
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
from aiohttp import web

from tests.days import engines
from tests.mesh.engines.vllm.interface import CONNECTOR, install_stubs
from tests.soak import small_tables
from tests.soak.traffic import TOKENS_MAX

ADAPTERS_KEPT = 2
"""Requests for the previous adapter may still be on their way."""


class Host:
    """What an engine needs of an `AgingFleet`."""

    def __init__(self, folder, socket):
        self.model = folder / "model"
        self._socket = socket
        self._loop = asyncio.new_event_loop()
        threading.Thread(target=self._loop.run_forever, daemon=True).start()

    def own_socket(self, _node):
        return self._socket

    def run(self, work):
        return asyncio.run_coroutine_threadsafe(work, self._loop).result()


class Served:
    """Queues concurrent requests for the engine's one thread, and tells the client how many tokens were loaded."""

    core = ThreadPoolExecutor(1)

    async def _handle(self, request):
        if request.path not in ("/update", "/v1/completions"):
            return await super()._handle(request)

        body = await request.json()
        work = self._update if request.path == "/update" else self._abort if body.get("abort") else self.serve
        loaded_tokens = await asyncio.wrap_future(self.core.submit(work, body, request.headers))

        event = json.dumps({"choices": [{"text": "a"}], "loaded_tokens": loaded_tokens})
        return web.Response(text=f"data: {event}\n\ndata: [DONE]\n\n", content_type="text/event-stream")

    def _abort(self, body, headers):
        self.end_request(self.open_request(body, headers))

    def _update(self, body, _headers):
        self.update_weights(body["version"])
        adapters = [*self.adapters.items(), (body["adapter"], body["adapter_path"])]
        self.adapters = dict(adapters[-ADAPTERS_KEPT:])

    def _shut_down(self, is_crash):
        self.core.submit(super()._shut_down, is_crash).result()


class Vllm(Served, engines.Vllm):
    step_s = 0.002
    prefill_tokens_per_s = math.inf

    def connect(self, **settings):
        super().connect(tokens_max=TOKENS_MAX, **settings)


class Sglang(Served, engines.Sglang):
    pass


def main(folder, kind, socket, settings):
    is_stopping = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: is_stopping.set())

    torch.set_num_threads(1)
    install_stubs(pytest.MonkeyPatch())
    importlib.import_module(CONNECTOR)
    small_tables.lower(small_tables.CONNECTOR_BOUNDS)

    with engines.engine_environment(Path(folder)):
        engine = {"vllm": Vllm, "sglang": Sglang}[kind](Host(Path(folder), socket), kind)
        engine.connect(**json.loads(settings))
        engine.listen()
        print(json.dumps({"url": engine.url}), flush=True)

        while not is_stopping.wait(1):  # the signal may go to another thread, and not end this wait
            pass
        engine.end()


if __name__ == "__main__":
    main(*sys.argv[1:])
