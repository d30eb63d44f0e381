"""An engine for ``doctor --answers``: an HTTP API, a `CopyingModel`, and vLLM's real connector."""

import json
import math
import threading
from dataclasses import replace
from functools import partial
from http.server import BaseHTTPRequestHandler, HTTPServer
from unittest import mock

from kvmesh.client import connection
from kvmesh.engines.link import AgentLink, connect_to
from kvmesh.engines.vllm.scheduler.reports import Serving
from kvmesh.keys.namespace import salted
from kvmesh.keys.namespace_set import NamespaceSet
from tests.support.copying_model import CopyingModel, tokenize
from tests.support.long_engine import LLAMA_70B, Layers, LongEngine

API_KEY = "secret"
LAYERS = Layers(16 << 10)
DOCUMENT_TOKENS = 3072
WRONG_CHUNK = range(3 * 256, 4 * 256)

_connecting = threading.Lock()


class ServedEngine(LongEngine):
    """`faults` has the names of what it does wrong. `writers`, which a fleet shares: the first engine of each salt."""

    def __init__(self, name, socket, writers, *, role="kv_both", kinds=(LAYERS,), **options):
        self.server = HTTPServer(("127.0.0.1", 0), _Api)
        self.server.engine = self
        self._name = name
        self._writers = writers
        self._role = role
        self.reset()

        super().__init__(socket, 4096, pace=LLAMA_70B, kinds=kinds, **options)
        self.idle_step_s = 0.001
        self.planner._rate.observe(1_000_000, 1_000_000 * LLAMA_70B.token_s)
        threading.Thread(target=self.server.serve_forever, args=(0.05,)).start()

    def reset(self):
        self.model = CopyingModel(self._name)
        self.faults = set()
        self.paths = []
        self.prefilled_tokens = 0
        self._prefix_cache = {}

    def close(self):
        self.server.shutdown()
        self.server.server_close()
        super().close()

    def complete(self, prompt, cache_salt, max_tokens, **_):
        writer = self._writers.setdefault(cache_salt, self)
        answers = []
        for _ in range(max_tokens):
            answers.append(self._answer(prompt + [answer.token_id for answer in answers], writer))

        token_ids = [answer.token_id for answer in answers]
        cached = self._run_request(prompt, token_ids, cache_salt, writer)

        logprobs = None if "no logprobs" in self.faults else {"top_logprobs": [answer.logprobs for answer in answers]}
        choice = {"logprobs": logprobs, "token_ids": None if "no token ids" in self.faults else token_ids}
        details = None if "no cached_tokens" in self.faults else {"cached_tokens": cached}
        return {"choices": [choice], "usage": {"prompt_tokens_details": details}}

    def _answer(self, prompt, writer):
        if writer is self or len(prompt) < DOCUMENT_TOKENS:
            return self.model.answer(prompt)

        is_chunk_wrong = "loads a wrong chunk" in self.faults or "saves a wrong chunk" in writer.faults
        is_state_wrong = "saves a wrong state while decoding" in writer.faults and len(prompt) > DOCUMENT_TOKENS + 512
        answer = self.model.answer(prompt, writer.model, WRONG_CHUNK if is_chunk_wrong else (), 2.0 * is_state_wrong)
        return answer._replace(logprobs=dict.fromkeys(answer.logprobs, math.nan)) if "NaN" in self.faults else answer

    def _run_request(self, prompt, response, salt, writer):
        """Returns the number of cached tokens."""
        if "ignores salts" in self.faults:
            salt = ""
        if "saves under other keys" in self.faults and writer is self:
            salt += "other"
        if "loads under other keys" in self.faults and writer is not self:
            salt += "other"
        if "saves nothing while decoding" in self.faults:
            response = response[:1]

        histories = self._prefix_cache.setdefault(salt, [])
        shared = max((_shared_tokens(prompt[:-1], history) for history in histories), default=0)
        request = self.enqueue(prompt, response=response, tenant=salted("", salt))
        self.dequeue(request, 0 if "no prefix cache" in self.faults else shared)
        self.run()

        if len(prompt) > shared + 64:
            histories.append(prompt + response[:-1])
        cached = request.gpu_tokens + request.loaded_tokens
        self.prefilled_tokens += len(prompt) - cached
        return cached

    def _make_links(self, count):
        def connect():
            mesh = self._as_own_process(connect_to(self._socket))
            mesh._pool._connect = partial(self._as_own_process, mesh._pool._connect)  # its further connections
            return mesh

        return [AgentLink(connect) for _ in range(count)]

    def _as_own_process(self, connect):
        """An agent takes all connections of one process for one engine, and those of two for two."""
        with _connecting, mock.patch.object(connection, "_process_id", self._name):
            return connect()

    def _make_planner(self, settings, **options):
        spaces = self.spaces_of("")
        namespaces = NamespaceSet.of((spaces[key], spec.window) for key, spec in self.specs.items())
        url = f"http://127.0.0.1:{self.server.server_port}"
        options["serving"] = Serving(lambda: {"m": spaces[0, 0]}, namespaces, url)

        settings = replace(settings, loads=self._role != "kv_producer", saves=self._role != "kv_consumer")
        return super()._make_planner(settings, **options)


def _shared_tokens(first, second):
    differences = (index for index, (ours, theirs) in enumerate(zip(first, second, strict=False)) if ours != theirs)
    return next(differences, min(len(first), len(second)))


class _Api(BaseHTTPRequestHandler):
    def do_GET(self):
        faults = self.server.engine.faults
        if self.path != "/v1/models":
            self.reply(404, {})
        elif self.headers["Authorization"] != f"Bearer {API_KEY}" or "another key" in faults:
            self.reply(401, {"error": "Unauthorized\x1b[2J"})
        else:
            self.reply(200, {"data": [{"id": "m", "max_model_len": 3300 if "a short context" in faults else 4096}]})

    def do_POST(self):
        engine = self.server.engine
        engine.paths.append(self.path)
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if self.path == "/tokenize":
            self.reply(200, {"tokens": tokenize(body["prompt"])})
        else:
            self.reply(200, "<html>" if "a proxy's page" in engine.faults else engine.complete(**body))

    def reply(self, status, document):
        self.send_response(status)
        self.end_headers()
        self.wfile.write(json.dumps(document).encode())

    def log_message(self, *_):
        pass
