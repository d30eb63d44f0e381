"""The cost of monitoring a mesh: ``python -m benchmarks.cluster.views [--json]``.

One agent indexes the chunks of 50 stub peers (`tests.support.stub_agents`). The benchmark times three HTTP endpoints:
Prometheus metrics, the web UI's overview, and ``explain`` (a prompt's predicted cache hits). Then it measures a
client's cache read throughput while all three are polled every second.
"""

from __future__ import annotations

import http.client
import json
import multiprocessing
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final

import kvmesh
from benchmarks.support.agents import chunks, node_flags, range_of, space
from benchmarks.support.figures import Figure, Prepared, in_turns, main
from kvmesh.keys import descriptions
from kvmesh.node.web.overview import FRESH_S

NODES: Final = 50
ENTRIES: Final = 100_000
CHUNKS: Final = 100
GETS: Final = 12_000
"""`Mesh.get` calls per timed sample. They take about 2 s, so each sample overlaps the once-a-second HTTP polling."""
TURNS: Final = 4
"""Throughput samples per benchmark round. Several are needed, since the overhead of polling the monitoring endpoints is
smaller than the timing noise of a shared machine."""
START_TIMEOUT_S: Final = 60.0
OVERVIEW = "/api/v1/overview"
METRICS = "/metrics"
EXPLAIN = "/api/v1/explain"
TITLE: Final = f"watching: monitoring an agent with {NODES} peers and {ENTRIES:,} chunks"


def costs(rounds: int) -> list[Figure]:
    """The latency of the metrics, overview and explain endpoints, and cache read throughput while they are polled."""
    namespace = space(4096)
    values = chunks(namespace, CHUNKS)
    prompt = {
        "space": json.loads(descriptions.namespace_to_json(namespace)),
        "token_ids": range_of(0, CHUNKS * namespace.chunk_tokens),
    }
    with _agent() as (mesh, address):
        assert mesh.put(namespace, values, pin=True).stored == CHUNKS

        def get() -> None:
            for _ in range(GETS):
                with mesh.get(namespace, list(values)) as hit:
                    assert hit.count == CHUNKS

        def wait() -> None:
            time.sleep(FRESH_S + 0.1)  # wait until the agent's cached response for the web UI's overview expires

        size = len(ask(address, OVERVIEW))
        took = in_turns(
            Prepared(partial(ask, address, METRICS), wait),
            Prepared(partial(ask, address, OVERVIEW), wait),
            partial(ask, address, EXPLAIN, prompt),
            rounds=rounds,
        )

        polling = multiprocessing.get_context("spawn").Event()
        poller = multiprocessing.get_context("spawn").Process(target=_poll_all, args=(address, prompt, polling))
        poller.start()
        alone, polled = in_turns(Prepared(get, polling.clear), Prepared(get, polling.set), rounds=TURNS * rounds)
        poller.terminate()
        poller.join()

    scrape, document, explain = (1000 * seconds for seconds in took)
    return [
        Figure("a scrape of the metrics", scrape, "ms", goal=20),
        Figure("the web UI's overview", document, "ms", goal=100),
        Figure("size of the web UI's overview", size, "bytes", goal=200_000),
        Figure(f"explanation of {CHUNKS} chunks", explain, "ms", goal=20),
        Figure(
            "gets while all three are polled every second", GETS / polled, "gets/s", "gets alone", GETS / alone,
            goal_ratio=0.97,
        ),
    ]  # fmt: skip


def ask(address: str, path: str, fields: Any = None) -> bytes:
    """Send a GET, or a POST if there are `fields`. Returns the response body."""
    connection = http.client.HTTPConnection(address, timeout=10)
    connection.request("POST" if fields else "GET", path, json.dumps(fields) if fields else None)
    response = connection.getresponse()
    body = response.read()
    connection.close()
    if response.status != 200:
        raise RuntimeError(f"{path}: {body.decode()}")
    return body


def _poll_all(address: str, prompt: Any, polling: Any) -> None:
    """Request the metrics, overview and explain endpoints once a second while the event `polling` is set."""
    while polling.wait():
        time.sleep(0.5)
        for path, fields in ((METRICS, None), (OVERVIEW, None), (EXPLAIN, prompt)) if polling.is_set() else ():
            ask(address, path, fields)
        time.sleep(0.5)


@contextmanager
def _agent() -> Iterator[tuple[kvmesh.Mesh, str]]:
    """Start an agent and its stub peers, and wait until the agent has indexed all their chunks.

    Yields a client connected to the agent, and the agent's HTTP address.
    """
    folder = Path(tempfile.mkdtemp(prefix="kvmesh-bench-"))
    command = [sys.executable, "-m", "tests.support.stub_agents", str(NODES), str(ENTRIES)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as peers:
        assert peers.stdout is not None
        joins = [word for address in peers.stdout.readline().split() for word in ("--join", address)]
        command = [sys.executable, "-m", "kvmesh.cli", "agent", "--json", *node_flags("a", folder), "--memory", "64MiB"]
        command += ["--http-port", "0", "--membership", "static", "--socket", str(folder / "a.sock"), *joins]

        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as agent:
            try:
                assert agent.stdout is not None
                ready = json.loads(agent.stdout.readline())
                with kvmesh.connect(folder / "a.sock") as mesh:
                    deadline = time.monotonic() + START_TIMEOUT_S
                    while mesh.map()["entries"] < ENTRIES:
                        if time.monotonic() > deadline:
                            raise TimeoutError("the agent did not read the journals")
                        time.sleep(0.1)
                    yield mesh, ready["http_address"]
            finally:
                agent.terminate()
                peers.terminate()
    shutil.rmtree(folder)


if __name__ == "__main__":
    main({"costs": costs}, TITLE)
