"""The latency, CPU and memory overhead of `kvmesh router`: ``python -m benchmarks.router.overhead [--json]``.

The router and nginx proxy the same requests to a stub engine. The router does all its usual work: it has the prompt
tokenized, computes the chunk keys, and chooses between two nodes. Client, engine, router and nginx share this machine's
cores. `large_fleet` has the sections for large fleets.
"""

from __future__ import annotations

import asyncio
import gc
import json
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from random import Random
from typing import Any, Final

import psutil  # type: ignore[import-untyped]

from benchmarks.router import large_fleet
from benchmarks.router.stub_engine import END
from benchmarks.support.agents import Agent, agents, node_flags, space
from benchmarks.support.figures import Figure, Skip, main, percentile
from benchmarks.transfer.wire_baselines import FOLDER
from kvmesh.base.units import MIB
from tests.support.ports import free_port

TITLE: Final = "router: requests through kvmesh router and through nginx, to an engine that responds at once"
SPACE: Final = replace(space(64 << 10), chunk_tokens=256, tensors={})
TOKENS: Final = 1024
"""The length of each prompt."""
REQUESTS_PER_S: Final = 200
STREAMS: Final = 1000
PAUSE_S: Final = 0.5
"""The stub engine's pause between two server-sent events, in the benchmark of concurrent streams."""
MANY: Final = 100_000
WARM: Final = 30_000
"""Requests before memory growth is measured. They fill the router's bounded table for prefix breaks."""
AT_ONCE: Final = 16
GROWTH_MIB: Final = 5.0
START_TIMEOUT_S: Final = 20.0
NGINX_CONF = """
worker_processes 1; daemon off; pid {folder}/pid; error_log stderr crit; user root;
events {{ worker_connections 8192; }}
http {{
  access_log off; keepalive_requests 1000000;
  proxy_buffering off; proxy_http_version 1.1; proxy_set_header Connection "";
  client_body_temp_path {folder}; proxy_temp_path {folder}; fastcgi_temp_path {folder};
  uwsgi_temp_path {folder}; scgi_temp_path {folder};
  upstream engine {{ server 127.0.0.1:{engine}; keepalive 64; }}
  server {{ listen 127.0.0.1:{port} backlog=4096; location / {{ proxy_pass http://engine; }} }}
}}
"""


@dataclass
class Client:
    """Sends requests to one port, over keep-alive connections."""

    port: int
    times: list[float] = field(default_factory=list)
    _idle: list[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = field(default_factory=list)

    async def ask(self, query: str = "", body: str = "") -> bytes:
        """Send a request, read its whole stream, and append its duration to `times`."""
        body = body or json.dumps({"model": "m", "messages": [{"role": "user", "content": "word " * TOKENS}]})
        head = f"POST /v1/chat/completions{query} HTTP/1.1\r\nHost: a\r\nContent-Type: application/json\r\n"
        request = f"{head}Content-Length: {len(body)}\r\n\r\n{body}".encode()

        started = asyncio.get_running_loop().time()
        reader, writer = self._idle.pop() if self._idle else await asyncio.open_connection("127.0.0.1", self.port)
        writer.write(request)
        answer = await reader.readuntil(b"\r\n" + END)
        if not answer.startswith(b"HTTP/1.1 200"):
            raise RuntimeError(answer[:200].decode())

        self.times.append(asyncio.get_running_loop().time() - started)
        self._idle.append((reader, writer))
        return answer

    def close(self) -> None:
        """Close the connections. Call this before their event loop ends."""
        for _, writer in self._idle:
            writer.close()
        self._idle = []


@dataclass(frozen=True)
class Deployment:
    """The running servers: the ports of the router and of nginx, the router's process, and the agents."""

    router: int
    nginx: int
    process: psutil.Process
    nodes: list[Agent]

    def report_load(self) -> None:
        """Send each agent a load report, as vLLM's connector does twice a second."""
        for node in self.nodes:
            node.mesh.tell_load(0, 10_000.0, serves={"m": SPACE})


@contextmanager
def deployed(*router_flags: str, tokens: int = TOKENS) -> Iterator[Deployment]:
    """Start a stub engine, two agents that share it, the router and nginx."""
    nginx = shutil.which("nginx") or shutil.which("nginx", path=FOLDER / "debian" / "usr" / "sbin")
    if nginx is None:
        raise Skip("there is no nginx: make bench unpacks one where apt has it")

    folder = Path(tempfile.mkdtemp(prefix="kvmesh-bench-"))
    libraries = ":".join(map(str, (FOLDER / "debian").glob("**/*-linux-gnu")))
    processes: list[subprocess.Popen[bytes]] = []

    def start(*command: str) -> subprocess.Popen[bytes]:
        environment = os.environ | {"LD_LIBRARY_PATH": libraries} if command[0] == nginx else None
        pipe = subprocess.PIPE
        processes.append(subprocess.Popen(command, stdin=pipe, stdout=pipe, env=environment))
        return processes[-1]

    def ready(process: subprocess.Popen[bytes]) -> dict[str, Any]:
        assert process.stdout is not None
        return dict(json.loads(process.stdout.readline()))

    try:
        engine = ready(start(sys.executable, "-m", "benchmarks.router.stub_engine", str(tokens)))["port"]
        with agents("ab", memory="64MiB") as nodes:
            flags = [*node_flags("r", folder), "--port", "0"]
            flags += ["--join", str(nodes[0].mesh.nodes()["nodes"][0]["gossip_address"])]
            flags += [word for name in "ab" for word in ("--backend", f"{name}=http://127.0.0.1:{engine}")]
            router = start(sys.executable, "-m", "kvmesh.cli", "router", "--json", *flags, *router_flags)
            port = int(ready(router)["proxy_address"].rpartition(":")[2])

            nginx_port = free_port()
            (folder / "nginx.conf").write_text(NGINX_CONF.format(folder=folder, engine=engine, port=nginx_port))
            start(nginx, "-c", str(folder / "nginx.conf"))

            deployment = Deployment(port, nginx_port, psutil.Process(router.pid), nodes)
            deployment.report_load()
            asyncio.run(_wait_until_ready(deployment))
            yield deployment
    finally:
        for process in reversed(processes):
            process.terminate()
            process.communicate()
        shutil.rmtree(folder)


async def _wait_until_ready(deployment: Deployment) -> None:
    """Wait until nginx responds and the router has its agents' load reports."""
    router = Client(deployment.router)
    nginx = Client(deployment.nginx)
    until = time.monotonic() + START_TIMEOUT_S
    while True:
        try:
            await nginx.ask()
            if b"by load" not in await router.ask():
                break
        except ConnectionRefusedError:
            pass
        if time.monotonic() > until:
            raise TimeoutError("the router gets no load reports from its agents")
        await asyncio.sleep(0.1)

    router.close()
    nginx.close()


def breaks(rounds: int) -> list[Figure]:
    """The router's CPU time per request, with and without its detection of prompt changes that break prefix caching.

    The request is a coding agent's turn: about 200 messages of 2,000 bytes, and 20 tools. The router knows its tokens
    from the previous request.
    """
    random = Random(0)
    messages = [
        {"role": ("user", "assistant")[index % 2], "content": random.randbytes(1000).hex()} for index in range(199)
    ]
    schema = {"type": "object", "properties": {name: {"type": "string"} for name in "abcde"}}
    tools = [{"type": "function", "function": {"name": f"tool{index}", "parameters": schema}} for index in range(20)]
    body = json.dumps({"model": "m", "messages": messages, "tools": tools})

    async def cpu_ms(deployment: Deployment) -> float:
        deployment.report_load()
        client = Client(deployment.router)
        await client.ask(body=body)

        before_s = sum(deployment.process.cpu_times()[:2])
        for _ in range(50):
            await client.ask(body=body)
        client.close()
        return float(sum(deployment.process.cpu_times()[:2]) - before_s) * 1000 / 50

    with deployed(tokens=100_000) as on, deployed("--no-breaks", tokens=100_000) as off:
        times = [[asyncio.run(cpu_ms(deployment)) for deployment in (on, off)] for _ in range(rounds)]
    ours, without = map(statistics.median, zip(*times, strict=True))
    return [Figure("CPU time for a request of 400 KB", ours, "ms", "with --no-breaks", without, goal_ratio=0.8)]


def latency(rounds: int) -> list[Figure]:
    """Latency at a steady request rate, through the router and through nginx in alternate seconds."""

    async def measure(deployment: Deployment) -> list[Client]:
        clients = [Client(deployment.router), Client(deployment.nginx)]
        for turn in range(rounds + 1):
            for client in clients:
                deployment.report_load()
                if turn == 1:
                    client.times.clear()  # the first round warms up

                loop = asyncio.get_running_loop()
                begin = loop.time()
                requests = []
                for number in range(REQUESTS_PER_S):
                    await asyncio.sleep(begin + number / REQUESTS_PER_S - loop.time())
                    requests.append(asyncio.ensure_future(client.ask()))
                await asyncio.gather(*requests)
        for client in clients:
            client.close()
        return clients

    with deployed() as deployment:
        gc.freeze()  # a full collection stalls this client for 0.1 s, which would count as the proxy's latency
        ours, theirs = asyncio.run(measure(deployment))

    rows = []
    for name, share, more_ms in (("median", 0.5, 2.0), ("p99", 0.99, 10.0)):
        value, base = (1e3 * percentile(client.times, share) for client in (ours, theirs))
        label = f"a short stream at {REQUESTS_PER_S} requests/s, {name}"
        rows.append(Figure(label, value, "ms", "through nginx", base, goal=base + more_ms))
    return rows


def streams(_rounds: int) -> list[Figure]:
    """How many of `STREAMS` concurrent, slowly streamed responses complete, through the router and through nginx."""

    async def measure(port: int) -> int:
        client = Client(port)
        outcomes = await asyncio.gather(
            *(client.ask(f"?pause={PAUSE_S}") for _ in range(STREAMS)), return_exceptions=True
        )
        client.close()
        return sum(isinstance(outcome, bytes) for outcome in outcomes)

    with deployed() as deployment:
        completed = [asyncio.run(measure(port)) for port in (deployment.router, deployment.nginx)]
    name = f"{STREAMS:,} concurrent streams that complete"
    return [Figure(name, completed[0], "streams", "through nginx", completed[1], goal=STREAMS)]


def memory(_rounds: int) -> list[Figure]:
    """The growth of the router's resident memory over `MANY` requests, in one run."""

    async def ask(deployment: Deployment, count: int) -> None:
        client = Client(deployment.router)
        left = iter(range(count))

        async def work() -> None:
            for number in left:
                if number % 1000 == 0:
                    deployment.report_load()
                await client.ask()

        await asyncio.gather(*(work() for _ in range(AT_ONCE)))
        client.close()

    with deployed() as deployment:
        asyncio.run(ask(deployment, WARM))
        before = deployment.process.memory_info().rss
        asyncio.run(ask(deployment, MANY))
        grown = (deployment.process.memory_info().rss - before) / MIB
    return [Figure(f"memory growth after {MANY:,} requests", max(grown, 0.0), "MiB", goal=GROWTH_MIB)]


if __name__ == "__main__":
    sections = {"latency": latency, "breaks": breaks, "streams": streams, "memory": memory}
    main(sections | large_fleet.SECTIONS, TITLE)
