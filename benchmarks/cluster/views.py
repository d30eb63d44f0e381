"""What it costs to look at a mesh: ``python -m benchmarks.cluster.views [--json]``.

An agent follows 50 others (`tests.support.stub_agents`). It is asked for its metrics, for the page's document and for an
explanation, and at last for all three in each second, while its engine gets chunks.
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
from benchmarks.support.agents import chunks, range_of, space
from benchmarks.support.figures import Figure, Prepared, in_turns, main
from kvmesh.keys import descriptions
from kvmesh.web.overview import FRESH_S

NODES: Final = 50
ENTRIES: Final = 100_000
CHUNKS: Final = 100
GETS: Final = 12_000
"""In a turn: some two seconds, so that each has its share of what is asked each second."""
TURNS: Final = 4
"""In a round: the difference is smaller than what other tenants of a machine take now and then."""
START_TIMEOUT_S: Final = 60.0
OVERVIEW, METRICS, EXPLAIN = "/api/v1/overview", "/metrics", "/api/v1/explain"
TITLE: Final = f"watching: monitoring an agent with {NODES} peers and {ENTRIES:,} chunks"


def costs(rounds: int) -> list[Figure]:
    """The time of each answer, and what all of them take from gets."""
    of = space(4096)
    values = chunks(of, CHUNKS)
    prompt = {
        "space": json.loads(descriptions.namespace_to_json(of)),
        "token_ids": range_of(0, CHUNKS * of.chunk_tokens),
    }
    with _agent() as (mesh, address):
        assert mesh.put(of, values, pin=True).stored == CHUNKS

        def get() -> None:
            for _ in range(GETS):
                with mesh.get(of, list(values)) as hit:
                    assert hit.count == CHUNKS

        def wait() -> None:
            time.sleep(FRESH_S + 0.1)  # the document is not made more often, whoever looks

        size = len(ask(address, OVERVIEW))
        took = in_turns(
            Prepared(partial(ask, address, METRICS), wait),
            Prepared(partial(ask, address, OVERVIEW), wait),
            partial(ask, address, EXPLAIN, prompt),
            rounds=rounds,
        )
        asked = multiprocessing.get_context("spawn").Event()
        asker = multiprocessing.get_context("spawn").Process(target=_ask_all, args=(address, prompt, asked))
        asker.start()
        alone, beside = in_turns(Prepared(get, asked.clear), Prepared(get, asked.set), rounds=TURNS * rounds)
        asker.terminate()
        asker.join()
    scrape, document, explain = (1000 * seconds for seconds in took)
    return [
        Figure("a scrape of the metrics", scrape, "ms", goal=20),
        Figure("the web UI's overview", document, "ms", goal=100),
        Figure("size of the web UI's overview", size, "bytes", goal=200_000),
        Figure(f"explanation of {CHUNKS} chunks", explain, "ms", goal=20),
        Figure(
            "gets while all three are polled every second", GETS / beside, "gets/s", "gets alone", GETS / alone,
            goal_ratio=0.97,
        ),
    ]  # fmt: skip


def ask(address: str, path: str, fields: Any = None) -> bytes:
    """The answer to one request."""
    connection = http.client.HTTPConnection(address, timeout=10)
    connection.request("POST" if fields else "GET", path, json.dumps(fields) if fields else None)
    answer = connection.getresponse()
    body = answer.read()
    connection.close()
    if answer.status != 200:
        raise RuntimeError(f"{path}: {body.decode()}")
    return body


def _ask_all(address: str, prompt: Any, asked: Any) -> None:
    """In the middle of each second, as long as `asked` is set."""
    while asked.wait():
        time.sleep(0.5)
        for path, fields in ((METRICS, None), (OVERVIEW, None), (EXPLAIN, prompt)) if asked.is_set() else ():
            ask(address, path, fields)
        time.sleep(0.5)


@contextmanager
def _agent() -> Iterator[tuple[kvmesh.Mesh, str]]:
    """A client of an agent that has read all journals, and the agent's address for HTTP."""
    folder = Path(tempfile.mkdtemp(prefix="kvmesh-bench-"))
    command = [sys.executable, "-m", "tests.support.stub_agents", str(NODES), str(ENTRIES)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as crowd:
        assert crowd.stdout is not None
        joins = [word for address in crowd.stdout.readline().split() for word in ("--join", address)]
        command = [sys.executable, "-m", "kvmesh.cli", "agent", "--json", "--name", "a", "--mesh-port", "0"]
        command += ["--http-port", "0", "--membership", "static", "--socket", str(folder / "a.sock"), *joins]
        command += ["--state-dir", str(folder), "--memory", "64MiB", "--log-level", "error"]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as agent:
            try:
                assert agent.stdout is not None
                ready = json.loads(agent.stdout.readline())
                with kvmesh.connect(folder / "a.sock") as mesh:
                    ends = time.monotonic() + START_TIMEOUT_S
                    while mesh.map()["entries"] < ENTRIES:
                        if time.monotonic() > ends:
                            raise TimeoutError("the agent did not read the journals")
                        time.sleep(0.1)
                    yield mesh, ready["http_address"]
            finally:
                agent.terminate()
                crowd.terminate()
    shutil.rmtree(folder)


if __name__ == "__main__":
    main({"costs": costs}, TITLE)
