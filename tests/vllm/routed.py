"""An agent, a real vLLM server and a router, behind a proxy that records each request's cache hits."""

import json
import re
import time
import urllib.request
from contextlib import contextmanager
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread
from typing import NamedTuple

from kvmesh.client.controller_client import ControllerClient
from kvmesh.prompts.body import PATHS
from tests.support.cluster import Cluster
from tests.support.ports import free_port
from tests.support.waiting import wait_until
from tests.vllm.images import wait_sharing
from tests.vllm.servers import REQUEST_TIMEOUT_S, Servers

CHUNK_TOKENS = 256
PAUSE_S = 1.0
"""The delay before each request, like a tool call's, so that the previous turn's chunks reach the router's index."""


class Turn(NamedTuple):
    body: dict
    status: int
    reason: str
    cached_tokens: int
    """The number of cached prompt tokens in the response's ``usage``."""

    @property
    def is_later(self):
        """Whether this request is a follow-up turn: its conversation already contains assistant output."""
        items = self.body.get("messages") or self.body.get("input") or ()
        return any(item.get("role", "assistant") == "assistant" for item in items)

    @property
    def found_chunks(self):
        found = re.match(r"(\d+) of \d+ chunks cached(?:, (\d+) to fetch)?", self.reason)
        return sum(map(int, found.groups("0"))) if found else 0


def found_share(turns, chunk_tokens=CHUNK_TOKENS):
    """The fraction of the engine's cache hits, in chunks, that the router predicted, over all follow-up turns."""
    later = [(turn.found_chunks, turn.cached_tokens // chunk_tokens) for turn in turns if turn.is_later]
    assert {turn.status for turn in turns} == {200}, [turn.status for turn in turns]
    assert len(later) >= 3
    print(f"\nfound and cached chunks: {later}")
    return sum(map(min, later)) / sum(cached for _, cached in later)


class Recorder(ThreadingHTTPServer):
    """An HTTP proxy in front of `router` (HOST:PORT) that records each request's routing reason and cached tokens."""

    def __init__(self, router):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.router, self.url, self.turns = router, f"http://127.0.0.1:{self.server_port}", []

    def __enter__(self):
        Thread(target=self.serve_forever, daemon=True).start()
        return self

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()

    def send(self, path, bodies):
        """Send a conversation's request bodies in order, and return a `Turn` record for each request."""
        self.turns.clear()
        for body in bodies:
            headers = {"Content-Type": "application/json"}
            request = urllib.request.Request(self.url + path, json.dumps(body).encode(), headers)
            with urllib.request.urlopen(request, timeout=REQUEST_TIMEOUT_S) as response:
                response.read()
        return list(self.turns)


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        time.sleep(PAUSE_S)
        connection = HTTPConnection(self.server.router, timeout=REQUEST_TIMEOUT_S)
        connection.request(self.command, self.path, body, dict(self.headers))
        response = connection.getresponse()
        data = response.read()
        connection.close()

        if self.path.partition("?")[0] in PATHS and body:
            cached = re.findall(rb'"(?:cached_tokens|cache_read_input_tokens)": ?(\d+)', data)
            reason = response.getheader("x-kvmesh-reason", "")
            self.server.turns.append(Turn(json.loads(body), response.status, reason, max(map(int, cached), default=0)))

        self.send_response(response.status)
        self.send_header("Content-Type", response.getheader("Content-Type", ""))
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    do_GET = do_POST  # noqa: N815

    def log_message(self, *_):
        pass


class Routed(NamedTuple):
    front: Recorder
    server: object
    cluster: Cluster
    agent: object
    router: object

    def stats(self):
        with ControllerClient(self.router.address) as client:
            return client.stats()["router"]

    def kvmesh(self, *words):
        done = self.cluster.command(*map(str, words), "--agent", str(self.agent.socket), "--json")
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)


@contextmanager
def routed(folder, model, *flags):
    with Cluster(folder) as cluster, Servers(folder, model) as servers:
        agent, port = cluster.agent("a", memory="1GiB"), free_port()
        extra = {"engine_url": f"http://127.0.0.1:{port}"}
        wait_sharing(server := servers.start("a", agent.socket, port=port, flags=flags, extra=extra, wait=False))

        router = cluster.router("r", join=[agent.gossip_address], flags=["--port", "0"])
        with Recorder(router.ready["proxy_address"]) as front:
            made = Routed(front, server, cluster, agent, router)
            wait_until(
                lambda: [engine["state"] for engine in made.stats()["engines"]] == ["up"], 60, "the engine is up"
            )
            yield made
