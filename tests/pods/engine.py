"""Stands in for vLLM in a pod of the agent's image, with the real client. It takes vLLM's arguments.

GET /put/SEED, /get/SEED   store or load a prompt; the response is the number of chunks, all with the right bytes
GET /fill/COUNT            store that many other prompts
GET /digests               hash a file twice as an engine hashes its weights; the response is how often it was read
POST /forward              send the body's ``request`` to its ``url``, as a client in the cluster does
"""

import argparse
import contextlib
import functools
import http.server
import json
import os
import signal
import threading
import time
import urllib.request
from pathlib import Path
from types import SimpleNamespace

import kvmesh
from kvmesh.engines.digest_cache import cached_digest
from kvmesh.protocol.engine_report import EngineReport
from kvmesh.transport.checksum import checksum

SPACE = kvmesh.Namespace("m", "r", "float32", 256, kv_heads=2, head_dim=16, chunk_tokens=16, tenant="acme")
"""A chunk has 1 MiB."""
PROMPT_CHUNKS = 4
FILLER_CHUNKS = 32
PREFILL_TOKENS_PER_S = 2
"""Even the emulated network beats this."""
WEIGHTS = Path("/tmp/weights")


def content(key):
    return bytes(key) * (SPACE.chunk_bytes // len(key))


def chain(seed, chunks=PROMPT_CHUNKS):
    return SPACE.chain([seed] * SPACE.chunk_tokens * chunks)


class Engine:
    def __init__(self, url):
        self.url = url
        self.mesh = None
        while self.mesh is None:
            try:
                self.mesh = kvmesh.connect(timeout_s=60)
            except kvmesh.AgentUnavailableError:
                time.sleep(2)

    def put(self, seed, chunks=PROMPT_CHUNKS):
        """`Mesh.put` needs torch."""
        keys = chain(seed, chunks)
        borrow = getattr(self.mesh, "_connection", None) or self.mesh._pool.borrow  # the first is the last release's
        with borrow(SPACE) as connection:
            offsets = self.mesh._reserve(connection, SPACE, keys, pin=False, ttl_s=None, label="", beside=())
            checksums = []
            for key, offset in zip(keys, offsets, strict=True):
                assert offset >= 0, "the agent refuses a chunk"
                view = connection.arenas[0].view(offset, SPACE.chunk_bytes)
                view[:] = content(key)
                checksums.append(functools.partial(int, checksum(view)))

            reservation = SimpleNamespace(written_keys=lambda: keys, unwritten_keys=list, checksums=checksums)
            self.mesh._commit(connection, reservation)
        return len(keys)

    def get(self, seed):
        keys = chain(seed)
        with self.mesh.get(SPACE, keys, deadline_s=60) as hit:
            for key, offset in zip(keys[: hit.count], hit._offsets, strict=False):
                assert bytes(hit._stored(offset)) == content(key), "wrong bytes"
            return hit.count

    def fill(self, count):
        return sum(self.put(1_000_000 + seed, FILLER_CHUNKS) for seed in range(count))

    def digests(self):
        reads = []
        with WEIGHTS.open("rb") as file:
            for _ in range(2):
                cached_digest(file.fileno(), lambda: reads.append(1) or "0" * 32)
        return len(reads)

    def report(self):
        with contextlib.suppress(kvmesh.KVMeshError):
            self.mesh.tell_load(
                0, PREFILL_TOKENS_PER_S, serves={"m": SPACE}, url=self.url, report=EngineReport(model="m", port=8000)
            )


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        _, verb, *numbers = self.path.split("/")
        if verb in ("put", "get", "fill", "digests"):
            self.respond(getattr(self.server.engine, verb)(*map(int, numbers)))
        elif self.path in ("/v1/models", "/health"):
            self.respond({"data": [{"id": "m"}]})
        else:
            self.send_error(404)

    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if self.path == "/forward":
            request = urllib.request.Request(
                body["url"], json.dumps(body["request"]).encode(), {"Content-Type": "application/json"}
            )
            with urllib.request.urlopen(request, timeout=60) as response:
                self.respond(json.load(response))
        elif self.path == "/v1/completions":
            self.respond({"choices": [{"text": self.server.engine.url, "finish_reason": "length"}]})
        else:
            self.send_error(404)

    def respond(self, document):
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(document).encode())

    def log_request(self, *_):
        pass


def main():
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    parser = argparse.ArgumentParser()
    parser.add_argument("--kv-transfer-config", type=json.loads, required=True)
    options, _ = parser.parse_known_args()

    WEIGHTS.write_bytes(bytes(2 << 20))
    engine = Engine(options.kv_transfer_config["kv_connector_extra_config"]["engine_url"])
    server = http.server.ThreadingHTTPServer(("", 8000), Handler)
    server.engine = engine
    threading.Thread(target=server.serve_forever, daemon=True).start()
    while True:
        engine.report()
        time.sleep(2)


if __name__ == "__main__":
    main()
