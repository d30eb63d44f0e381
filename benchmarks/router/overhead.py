"""What `kvmesh router` adds to a request: ``python -m benchmarks.router.overhead [--json]``.

It stands in front of an engine that costs next to nothing, beside nginx, which passes the same requests on. The router
does all that it does for a real engine: it asks for the prompt's tokens, names its chunks, and chooses between two
nodes. Client, engine, router and nginx share this machine's cores. `router_fleet` has the sections for large fleets.
"""

from __future__ import annotations

import asyncio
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
from benchmarks.support.agents import Agent, agents, space
from benchmarks.support.figures import Figure, Skip, in_turns, main, percentile
from benchmarks.transfer.wire_baselines import FOLDER
from kvmesh.discovery import ClusterMap
from kvmesh.discovery.packing import TIER_BITS
from kvmesh.keys import descriptions
from kvmesh.router.engine import Attempt
from kvmesh.router.pool import EnginePool
from kvmesh.router.server import Proxy
from kvmesh.routing.node_load import NodeLoad
from kvmesh.routing.prompt import InferenceRequest
from kvmesh.routing.prompt_router import PromptRouter
from kvmesh.settings import RouterSettings
from kvmesh.transport.limits import MIB
from tests.support.ports import free_port

TITLE: Final = "router: requests through kvmesh router and through nginx, to an engine that responds at once"
SPACE: Final = replace(space(64 << 10), chunk_tokens=256, tensors={})
TOKENS: Final = 1024
"""Of each prompt."""
REQUESTS_PER_S: Final = 200
STREAMS: Final = 1000
PAUSE_S: Final = 0.5
"""Between two pieces of a long stream."""
MANY: Final = 100_000
WARM: Final = 10_000
AT_ONCE: Final = 16
GROWTH_MIB: Final = 5.0
NODES: Final = 64
CHUNKS: Final = 100
GOAL_US: Final = 300.0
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
    """Sends requests to one port. A connection is used again."""

    port: int
    times: list[float] = field(default_factory=list)
    _idle: list[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = field(default_factory=list)

    async def ask(self, query: str = "", body: str = "") -> bytes:
        """One stream, to its end; notes how long it took."""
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
        """End the connections, with the loop that they are of."""
        for _, writer in self._idle:
            writer.close()
        self._idle = []


@dataclass(frozen=True)
class Deployment:
    """What runs: the ports to send requests to, the router's process, and the agents."""

    router: int
    nginx: int
    process: psutil.Process
    nodes: list[Agent]

    def tell(self) -> None:
        """Each agent hears from its engine, as it does twice a second from vLLM."""
        for node in self.nodes:
            node.mesh.tell_load(0, 10_000.0, serves={"m": SPACE})


@contextmanager
def world(*router_flags: str, tokens: int = TOKENS) -> Iterator[Deployment]:
    """An engine, two agents that it belongs to, the router and nginx."""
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
            flags = ["--join", str(nodes[0].mesh.nodes()["nodes"][0]["gossip_address"]), "--state-dir", str(folder)]
            flags += [word for name in "ab" for word in ("--backend", f"{name}=http://127.0.0.1:{engine}")]
            flags += ["--port", "0", "--mesh-port", "0", "--gossip-port", "0", "--log-level", "error"]
            router = start(sys.executable, "-m", "kvmesh.cli", "router", "--json", "--name", "r", *flags, *router_flags)
            port = int(ready(router)["proxy_address"].rpartition(":")[2])
            other = free_port()
            (folder / "nginx.conf").write_text(NGINX_CONF.format(folder=folder, engine=engine, port=other))
            start(nginx, "-c", str(folder / "nginx.conf"))
            found = Deployment(port, other, psutil.Process(router.pid), nodes)
            found.tell()
            asyncio.run(_settle(found))
            yield found
    finally:
        for process in reversed(processes):
            process.terminate()
            process.communicate()
        shutil.rmtree(folder)


async def _settle(run: Deployment) -> None:
    """Until nginx answers, and the router knows what its agents say."""
    client, other = Client(run.router), Client(run.nginx)
    until = time.monotonic() + START_TIMEOUT_S
    while True:
        try:
            await other.ask()
            if b"by load" not in await client.ask():
                break
        except ConnectionRefusedError:
            pass
        if time.monotonic() > until:
            raise TimeoutError("the router gets no load reports from its agents")
        await asyncio.sleep(0.1)
    client.close()
    other.close()


def breaks(rounds: int) -> list[Figure]:
    """The turns of an agent: 200 messages of 2,000 bytes, and 20 tools. Its tokens are known from the turn before."""
    random = Random(0)
    messages = [{"role": ("user", "assistant")[at % 2], "content": random.randbytes(1000).hex()} for at in range(199)]
    schema = {"type": "object", "properties": {name: {"type": "string"} for name in "abcde"}}
    tools = [{"type": "function", "function": {"name": f"tool{at}", "parameters": schema}} for at in range(20)]
    body = json.dumps({"model": "m", "messages": messages, "tools": tools})

    async def cpu_ms(run: Deployment) -> float:
        run.tell()
        await (client := Client(run.router)).ask(body=body)
        before_s = sum(run.process.cpu_times()[:2])
        for _ in range(50):
            await client.ask(body=body)
        client.close()
        return float(sum(run.process.cpu_times()[:2]) - before_s) * 1000 / 50

    with world(tokens=100_000) as on, world("--no-breaks", tokens=100_000) as off:
        times = [[asyncio.run(cpu_ms(run)) for run in (on, off)] for _ in range(rounds)]
    ours, without = map(statistics.median, zip(*times, strict=True))
    return [Figure("CPU time for a request of 400 KB", ours, "ms", "with --no-breaks", without, goal_ratio=0.8)]


def latency(rounds: int) -> list[Figure]:
    """A steady stream of requests, a second through one and a second through the other."""

    async def measure(run: Deployment) -> list[Client]:
        clients = [Client(run.router), Client(run.nginx)]
        for turn in range(rounds + 1):
            for client in clients:
                run.tell()
                if turn == 1:
                    client.times.clear()  # the first round warms up
                loop = asyncio.get_running_loop()
                begin = loop.time()
                asking = []
                for number in range(REQUESTS_PER_S):
                    await asyncio.sleep(begin + number / REQUESTS_PER_S - loop.time())
                    asking.append(asyncio.ensure_future(client.ask()))
                await asyncio.gather(*asking)
        for client in clients:
            client.close()
        return clients

    with world() as run:
        ours, theirs = asyncio.run(measure(run))
    rows = []
    for name, share, more_ms in (("median", 0.5, 2.0), ("p99", 0.99, 10.0)):
        value, base = (1e3 * percentile(client.times, share) for client in (ours, theirs))
        what = f"a short stream at {REQUESTS_PER_S} requests/s, {name}"
        rows.append(Figure(what, value, "ms", "through nginx", base, goal=base + more_ms))
    return rows


def streams(_rounds: int) -> list[Figure]:
    """Many long streams at the same time, once."""

    async def measure(port: int) -> int:
        client = Client(port)
        done = await asyncio.gather(*(client.ask(f"?pause={PAUSE_S}") for _ in range(STREAMS)), return_exceptions=True)
        client.close()
        return sum(isinstance(one, bytes) for one in done)

    with world() as run:
        whole = [asyncio.run(measure(port)) for port in (run.router, run.nginx)]
    name = f"{STREAMS:,} concurrent streams that complete"
    return [Figure(name, whole[0], "streams", "through nginx", whole[1], goal=STREAMS)]


def memory(_rounds: int) -> list[Figure]:
    """What the router's process grows by, once."""

    async def ask(run: Deployment, count: int) -> None:
        client = Client(run.router)
        left = iter(range(count))

        async def work() -> None:
            for number in left:
                if number % 1000 == 0:
                    run.tell()
                await client.ask()

        await asyncio.gather(*(work() for _ in range(AT_ONCE)))
        client.close()

    with world() as run:
        asyncio.run(ask(run, WARM))
        before = run.process.memory_info().rss
        asyncio.run(ask(run, MANY))
        grown = (run.process.memory_info().rss - before) / MIB
    return [Figure(f"memory growth after {MANY:,} requests", max(grown, 0.0), "MiB", goal=GROWTH_MIB)]


def decisions(rounds: int) -> list[Figure]:
    """What the router computes for a prompt, beyond the keys of its chunks: others need these as well."""
    random = Random(0)
    tokens = [random.randrange(100_000) for _ in range(CHUNKS * SPACE.chunk_tokens)]
    keys, names = SPACE.chain(tokens), [f"n{number}" for number in range(NODES)]
    cluster = ClusterMap(random=random)
    for number, name in enumerate(names[::2]):
        cluster.open(name).admit(keys[: CHUNKS - number // 4], bytes(16), 1 << 20, TIER_BITS["ram"])
    paths = {name: random.uniform(1e9, 1e10) for name in names}
    serves = {"m": descriptions.namespace_to_json(SPACE).decode()}
    no_session: Any = None  # a decision does no I/O
    engines = EnginePool(no_session, [(name, f"http://{name}") for name in names])
    engines.loads = {name: NodeLoad(random.uniform(0, 50_000), 12_000.0, paths, serves) for name in names}
    for engine in engines.all():
        engine.models = {"m"}
        Attempt(engine, "m")
    proxy = Proxy(engines, PromptRouter(cluster), lambda *_: None, no_session, RouterSettings())
    request = InferenceRequest("m", "", tokens)
    whole, chain = in_turns(lambda: proxy.select(request, ()), lambda: SPACE.chain(tokens), rounds=20 * rounds)
    return [Figure(f"routing decision, {NODES} nodes, {CHUNKS} chunks", 1e6 * (whole - chain), "µs", goal=GOAL_US)]


if __name__ == "__main__":
    sections = {"latency": latency, "breaks": breaks, "streams": streams, "memory": memory, "decisions": decisions}
    main(sections | large_fleet.SECTIONS, TITLE)
