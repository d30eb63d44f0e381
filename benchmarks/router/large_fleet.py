"""Router benchmarks for large fleets: CPU time per streamed token and per routing decision, and event loop stalls.

`benchmarks.router.overhead` runs them.
"""

from __future__ import annotations

import asyncio
import os
import statistics
import tempfile
import time
import uuid
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from random import Random
from typing import Any, Final
from unittest import mock

import msgspec
from yarl import URL

import kvmesh
from benchmarks.router.conversations import RouterProcess, Site
from benchmarks.router.reporting_engine import EVENT, REPORT_INTERVAL_S, SPACES
from benchmarks.router.stub_engine import PIECE, STREAM, whole_response
from benchmarks.support import stall_probe
from benchmarks.support.agents import agents
from benchmarks.support.figures import Figure, Section
from kvmesh.agent.usage.engine_loads import EngineLoads, ProcessId
from kvmesh.config.settings import RouterSettings
from kvmesh.discovery.journal.map import ClusterMap
from kvmesh.discovery.packing import TIER_BITS
from kvmesh.keys.descriptions import namespace_to_json
from kvmesh.node.scoring.node_load import NodeLoad
from kvmesh.node.scoring.prompt import InferenceRequest
from kvmesh.node.scoring.prompt_router import PromptRouter
from kvmesh.protocol.engine_report import EngineReport
from kvmesh.router.engines.engine import Attempt
from kvmesh.router.engines.pool import EnginePool
from kvmesh.router.proxy.server import Proxy

ENGINES: Final = 512
SPACE: Final = SPACES[0]
STREAMS: Final = 400
STEPS: Final = 10
"""The number of server-sent events that each response stream gets in one benchmark round."""
TOKENS: Final = 100_000
OPEN_REQUESTS: Final = 16
"""The number of in-flight requests at each engine while routing decisions are timed."""
DECISIONS_PER_REPORT: Final = 10
IDLE_S: Final = 20.0
"""How long the idle router is observed: four rounds of health checks."""


class HeldStreams:
    """Fake engines in this process, whose streamed responses stay open after their first server-sent event."""

    def __init__(self, stack: AsyncExitStack) -> None:
        self.streams: list[asyncio.StreamWriter] = []
        self.checked: set[int] = set()
        """The ports of the engines whose ``/v1/models`` a router has requested, as it does in a health check."""
        self._stack = stack

    async def listen(self) -> str:
        """Start one more engine, and return its URL."""
        server = await asyncio.start_server(self._serve, "127.0.0.1", 0, backlog=STREAMS)
        self._stack.callback(server.close)
        return f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        models = whole_response({"object": "list", "data": [{"id": "m"}]})
        with suppress(asyncio.IncompleteReadError, ConnectionError):
            while True:
                head = (await reader.readuntil(b"\r\n\r\n")).lower()
                await reader.readexactly(int(head.partition(b"content-length: ")[2].partition(b"\r\n")[0] or 0))

                path = head.split(b" ")[1]
                if path == b"/v1/models":
                    self.checked.add(writer.get_extra_info("sockname")[1])

                if path == b"/v1/chat/completions":
                    writer.write(STREAM + PIECE)
                    self.streams.append(writer)
                else:
                    is_known = path in (b"/health", b"/v1/models")
                    writer.write(models if is_known else models.replace(b"200 OK", b"404 Not Found"))
        writer.close()


async def _open_stream(stack: AsyncExitStack, router: RouterProcess) -> asyncio.StreamReader:
    body = msgspec.json.encode({"model": "m", "stream": True, "messages": [{"role": "user", "content": "word"}]})
    head = b"POST /v1/chat/completions HTTP/1.1\r\nHost: a\r\nContent-Type: application/json\r\nContent-Length: %d"
    reader, writer = await asyncio.open_connection("127.0.0.1", URL(router.url).port)
    stack.callback(writer.close)

    writer.write(head % len(body) + b"\r\n\r\n" + body)
    await reader.readuntil(EVENT)
    return reader


async def _events(rounds: int) -> list[Figure]:
    """The CPU time in µs that kvmesh's router and vllm-router take to forward one server-sent event.

    Streams advance in lockstep: each gets its next event when all clients have read the previous one. Otherwise a
    router that falls behind would forward several events per read, and seem to need less CPU time per event.
    """
    async with AsyncExitStack() as stack:
        engine = HeldStreams(stack)
        url = await engine.listen()
        site = Site(stack, stack.enter_context(agents("a", memory="64MiB"))[0].mesh)
        site.engines.append(url)

        routers = []
        for router in (await site.router("--backend", f"a={url}"), await site.vllm_router()):
            readers = [await _open_stream(stack, router) for _ in range(STREAMS)]
            routers.append((router, readers, engine.streams[-STREAMS:]))

        times_us: list[list[float]] = [[], []]
        for _ in range(rounds + 1):
            for (router, readers, writers), times in zip(routers, times_us, strict=True):
                before_s = router.cpu_s()
                for _ in range(STEPS):
                    for writer in writers:
                        writer.write(PIECE)
                    for reader in readers:
                        await reader.readuntil(EVENT)
                times.append(1e6 * (router.cpu_s() - before_s) / STEPS / STREAMS)

    ours, theirs = (statistics.median(times[1:]) for times in times_us)
    return [Figure("CPU time for a streamed event", ours, "µs", "vllm-router", theirs, goal_ratio=round(1 / 1.3, 2))]


class BusyFleet:
    """The router's engine selection, run in this process against a simulated fleet of busy engines.

    All hosts have cached the system prompt, and two random hosts have cached most of each request's prompt.
    """

    def __init__(self, hosts: int, engines_per_host: int) -> None:
        self._random = Random(0)
        self._engines_per_host = engines_per_host
        cluster = ClusterMap(random=self._random)
        self._replicas = {f"n{host}": cluster.open(f"n{host}") for host in range(hosts)}

        no_session: Any = None  # no HTTP session is needed: choosing an engine does no I/O
        self._pool = EnginePool(no_session, [])
        self._proxy = Proxy(self._pool, PromptRouter(cluster), lambda *_: None, no_session, RouterSettings())
        self._report()
        for engine in self._pool.all():
            engine.models = engine.base_models = {"m"}
            for _ in range(OPEN_REQUESTS):
                attempt = Attempt(engine, "m")
                attempt.begin(200, {})
                attempt.feed(b"{}")

    def decision_s(self) -> float:
        """Update the engines' load reports, and return the mean CPU time of a routing decision, without key hashing."""
        self._report()
        total_s = 0.0
        for _ in range(DECISIONS_PER_REPORT):
            tokens = memoryview(bytes(4 * 6000) + self._random.randbytes(4 * (TOKENS - 6000))).cast("I")
            began_s = time.thread_time()
            keys = SPACE.chain(tokens)
            total_s -= time.thread_time() - began_s

            holders = self._random.choices(list(self._replicas), k=2)
            for name, replica in self._replicas.items():
                held = keys[:-4] if name in holders else keys[:23]
                replica.admit(held, SPACE.id_bytes, SPACE.chunk_bytes, TIER_BITS["ram"])

            began_s = time.thread_time()
            self._proxy.select(InferenceRequest("m", "", tokens), ())
            total_s += time.thread_time() - began_s
        return total_s / DECISIONS_PER_REPORT

    def _report(self) -> None:
        self._pool.update_from_agents({name: self._load_of(name) for name in self._replicas})

    def _load_of(self, host: str) -> NodeLoad:
        """A load report for `host`, in which about half of the engines are prefilling."""
        table = EngineLoads()
        serves = {"m": namespace_to_json(SPACE).decode()}
        for number in range(self._engines_per_host):
            url = f"http://{host}:{8000 + number}"
            queue = self._random.choice([0, self._random.randrange(30_000)])
            report = msgspec.json.encode(EngineReport(queue, OPEN_REQUESTS, 256, prefill_tokens_per_s=5000))
            process = ProcessId(number, url)
            table.tell(
                process, 0, queue_tokens=queue, open_requests=OPEN_REQUESTS, serves=serves, url=url, report=report
            )

        load = msgspec.json.decode(table.load(0, {}).encode(), type=NodeLoad)
        load.reported_at = time.monotonic()
        return load


def _decisions(rounds: int) -> list[Figure]:
    fleets = [BusyFleet(1, 8), BusyFleet(ENGINES // 8, 8)]
    times = [[fleet.decision_s() for fleet in fleets] for _ in range(rounds + 1)]
    few, many = (1e3 * statistics.median(samples) for samples in zip(*times[1:], strict=True))

    name = f"a decision among {ENGINES} engines, 8 a host"
    return [Figure(name, many, "ms", "among 8", few, goal_ratio=round(1 / 3, 2))]


async def _idle(_rounds: int) -> list[Figure]:
    """The longest event loop stall and the CPU utilization of a router that has `ENGINES` engines and no requests.

    The engines share eight agents, so that the benchmark fits a small machine.
    """
    async with AsyncExitStack() as stack:
        nodes = stack.enter_context(agents("abcdefgh", memory="64MiB"))
        engine = HeldStreams(stack)
        clients = {}
        for node in nodes * (ENGINES // len(nodes)):
            # Give each client its own process id, so that the agent counts it as a separate engine.
            with mock.patch("kvmesh.client.connection._process_id", uuid.uuid4().hex):
                mesh = stack.enter_context(kvmesh.connect(node.mesh.socket))
            clients[await engine.listen()] = mesh

        async def report() -> None:
            while True:
                for url, mesh in clients.items():
                    mesh.tell_load(0, 5000.0, serves={"m": SPACE}, url=url, report=EngineReport(slots=256))
                    await asyncio.sleep(0)
                await asyncio.sleep(REPORT_INTERVAL_S)

        stack.callback(asyncio.create_task(report()).cancel)
        stalls = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="kvmesh-bench-")), "stalls")
        os.environ[stall_probe.VARIABLE] = str(stalls)
        router = await Site(stack, nodes[0].mesh).router(module=stall_probe.__name__)
        await asyncio.sleep(IDLE_S / 4)

        await asyncio.to_thread(stalls.write_text, f"{stall_probe.STALL_S}\n")
        engine.checked.clear()
        before_s = router.cpu_s()
        await asyncio.sleep(IDLE_S)
        if len(engine.checked) < ENGINES:
            raise RuntimeError(f"the router has checked only {len(engine.checked)} engines")

        share = (router.cpu_s() - before_s) / IDLE_S
        longest_s = max(map(float, (await asyncio.to_thread(stalls.read_text)).split()))

    return [
        Figure(f"longest stall of an idle router with {ENGINES} engines", 1e3 * longest_s, "ms", goal=25.0),
        Figure("its CPU time", 100 * share, "% time"),
    ]


SECTIONS: Final[dict[str, Section]] = {
    "events": lambda rounds: asyncio.run(_events(rounds)),
    "fleet": _decisions,
    "idle": lambda rounds: asyncio.run(_idle(rounds)),
}
