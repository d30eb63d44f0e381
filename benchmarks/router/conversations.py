"""What long conversations cost `kvmesh router`: ``python -m benchmarks.router.conversations [--json]``.

Real routers and agents stand before 2 hosts of 4 engines with tensor parallelism 8, which compute nothing
(`reporting_engine`). A conversation is a coding agent's: 20 tools, and a tool call of 1,000 tokens in each turn.
Conversations take turns, one request at a time.
"""

from __future__ import annotations

import asyncio
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from itertools import pairwise
from pathlib import Path
from random import Random
from typing import Any, Final, NamedTuple

import aiohttp
import msgspec
import psutil  # type: ignore[import-untyped]

import kvmesh
from benchmarks.support.agents import agents
from benchmarks.support.figures import Figure, Section, Skip, main
from kvmesh.transport.limits import MIB
from tests.support.ports import free_port

TITLE: Final = "conversations: turns of 100,000 tokens through kvmesh router, to engines that respond at once"
TOKENS: Final = 100_000
MANY: Final = 2000
ENGINES_PER_HOST: Final = 4
START_TIMEOUT_S: Final = 60.0
IDLE_S: Final = 10.0
PAUSE_S: Final = 0.7
"""Between two turns of a conversation, as for its tool call."""
VLLM_PYTHON: Final = Path(sys.prefix, "vllm/bin/python")

_random: Final = Random(0)
_WORDS: Final = ["".join(_random.choices("etaoinshrdlucmfw", k=_random.randint(2, 8))) for _ in range(3000)]
_CODE: Final = " ".join(_random.choices([*_WORDS, *["\n   "] * 350, *['"name"'] * 60], k=60_000))
_SCHEMA: Final = {"type": "object", "properties": {name: {"type": "string"} for name in "abcde"}}


def _text(tokens: int) -> str:
    """With line breaks and quotes, as source code has."""
    first = _random.randrange(len(_CODE) - 4 * tokens)
    return f"{_random.getrandbits(64):x}{_CODE[first : first + 4 * tokens]}"


def _encoded(*messages: object) -> list[msgspec.Raw]:
    return [msgspec.Raw(msgspec.json.encode(message)) for message in messages]


def _tool_call() -> list[msgspec.Raw]:
    call = {"id": "c", "type": "function", "function": {"name": "t1", "arguments": '{"a":"b"}'}}
    answer = {"role": "assistant", "content": _text(100), "tool_calls": [call]}
    return _encoded(answer, {"role": "tool", "tool_call_id": "c", "content": _text(830)})


_TOOLS: Final = [
    {"type": "function", "function": {"name": f"t{number}", "description": _text(100), "parameters": _SCHEMA}}
    for number in range(20)
]
_SYSTEM: Final = _encoded({"role": "system", "content": _text(3000)})
_CALLS: Final = [_tool_call() for _ in range(1000)]
"""Conversations share these objects, but not their order."""


class Conversation:
    """One client."""

    def __init__(self) -> None:
        self._messages = _SYSTEM + _encoded({"role": "user", "content": _text(1000)})
        for call in _random.sample(_CALLS, TOKENS // 1000 - 5):
            self._messages += call

    def turn(self) -> bytes:
        """The body of its next request."""
        self._messages += _tool_call()
        return msgspec.json.encode({"model": "m", "stream": True, "messages": self._messages, "tools": _TOOLS})


class Front(NamedTuple):
    """A router's process."""

    url: str
    process: psutil.Process

    def cpu_s(self) -> float:
        """Of all its threads."""
        return time.clock_gettime(~self.process.pid << 3 | 2)  # clock_getcpuclockid(3); /proc has only ticks


class Site:
    """The engines, and the routers that a section starts."""

    def __init__(self, stack: AsyncExitStack, mesh: kvmesh.Mesh) -> None:
        self.engines: list[str] = []
        """Their URLs."""
        self._stack = stack
        self._mesh = mesh
        self._folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="kvmesh-bench-"))
        self._client = aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0))
        stack.push_async_callback(self._client.close)

    async def add_engine(self, mesh: kvmesh.Mesh, *, stores: bool) -> None:
        """Start an engine at the agent of `mesh`."""
        url = f"http://127.0.0.1:{(port := free_port())}"
        arguments = [str(mesh.socket), str(port), "stores" if stores else "forgets"]
        await self._start([sys.executable, "-m", "benchmarks.router.reporting_engine", *arguments], f"{url}/health")
        self.engines.append(url)

    async def router(self, *more_flags: str, module: str = "kvmesh.cli") -> Front:
        """A new ``kvmesh router`` that is ready. `module` is started in place of the command."""
        port, http_port = free_port(), free_port()
        flags = ["--join", str(self._mesh.nodes()["nodes"][0]["gossip_address"]), "--state-dir", self._folder]
        flags += ["--port", str(port), "--http-port", str(http_port), "--mesh-port", "0", "--gossip-port", "0"]
        flags += ["--name", f"r{port}", "--log-level", "error", "--shutdown-s", "0"]
        process = await self._start(
            [sys.executable, "-m", module, "router", *flags, *more_flags], f"http://127.0.0.1:{http_port}/readyz"
        )
        return Front(f"http://127.0.0.1:{port}", process)

    async def vllm_router(self) -> Front:
        """A vllm-router with its cache-aware policy."""
        if not VLLM_PYTHON.exists():
            raise Skip("there is no vllm-router: make test-vllm installs it")

        url = f"http://127.0.0.1:{(port := free_port())}"
        flags = ["--host", "127.0.0.1", "--port", str(port), "--policy", "cache_aware", "--log-level", "error"]
        flags += ["--prometheus-host", "127.0.0.1", "--prometheus-port", str(free_port())]
        flags += ["--worker-urls", *self.engines]
        command = [str(VLLM_PYTHON), "-m", "vllm_router.launch_router", *flags]
        return Front(url, await self._start(command, f"{url}/v1/models"))

    async def ask(self, front: Front, body: bytes) -> str:
        """One request, to the end of its response. Returns its engine."""
        headers = {"Content-Type": "application/json"}
        async with self._client.post(f"{front.url}/v1/chat/completions", data=body, headers=headers) as response:
            if not (answer := await response.read()).endswith(b"[DONE]\n\n"):
                raise RuntimeError(f"status {response.status}: {answer[:200]!r}")
            return response.headers["X-Engine"]

    async def open_stream(self, front: Front, body: bytes) -> None:
        """One request, whose response begins and stays open."""
        headers = {"Content-Type": "application/json", "X-Hold": "1"}
        response = await self._client.post(f"{front.url}/v1/chat/completions", data=body, headers=headers)
        self._stack.callback(response.close)
        response.raise_for_status()

    async def tokenized(self) -> int:
        """The prompts that all engines have tokenized."""
        count = 0
        for url in self.engines:
            async with self._client.get(f"{url}/health") as response:
                count += (await response.json())["tokenized"]
        return count

    async def _start(self, command: list[str], ready_url: str) -> psutil.Process:
        process = await asyncio.create_subprocess_exec(*command, stdout=subprocess.DEVNULL)
        self._stack.push_async_callback(process.wait)
        self._stack.callback(process.kill)

        async with asyncio.timeout(START_TIMEOUT_S):
            while True:
                with suppress(aiohttp.ClientError):
                    async with self._client.get(ready_url) as response:
                        if response.ok:
                            return psutil.Process(process.pid)
                await asyncio.sleep(0.2)


@asynccontextmanager
async def site(*, stores: bool) -> AsyncIterator[Site]:
    """Two agents with their engines. `stores`: see `reporting_engine`."""
    async with AsyncExitStack() as stack:
        nodes = stack.enter_context(agents("ab", memory="1GiB"))
        run = Site(stack, nodes[0].mesh)
        for node in nodes * ENGINES_PER_HOST:
            await run.add_engine(node.mesh, stores=stores)
        yield run


async def _cpu(rounds: int) -> list[Figure]:
    """With what follows a turn, such as the index's updates, but without what a router uses while it is idle."""
    async with site(stores=True) as run:
        fronts = [await run.router(), await run.vllm_router()]
        chats = [[Conversation() for _ in range(8)] for _ in fronts]
        before = [front.cpu_s() for front in fronts]
        await asyncio.sleep(IDLE_S)
        idle_shares = [(front.cpu_s() - cpu_s) / IDLE_S for front, cpu_s in zip(fronts, before, strict=True)]

        used_s = [0.0, 0.0]
        for turn in range(rounds + 1):
            for index, front in enumerate(fronts):
                before_s, began = front.cpu_s(), time.monotonic()
                for chat in chats[index]:
                    await run.ask(front, chat.turn())
                await asyncio.sleep(PAUSE_S)
                if turn > 0:
                    used_s[index] += front.cpu_s() - before_s - idle_shares[index] * (time.monotonic() - began)

    ours, theirs = (1000 * seconds / (8 * rounds) for seconds in used_s)
    idle = [100 * share for share in idle_shares]
    return [
        Figure("CPU time for a later turn", ours, "ms", "vllm-router, cache-aware", theirs, goal_ratio=1.0),
        Figure("CPU time while idle", idle[0], "% time", "vllm-router", idle[1]),
    ]


async def _many(_rounds: int) -> list[Figure]:
    """Once. Their chunks would not fit the agents, so none are stored."""
    async with site(stores=False) as run:
        front, chats = await run.router(), [Conversation() for _ in range(MANY)]
        empty_bytes = front.process.memory_info().rss
        for chat in chats:
            await run.ask(front, chat.turn())

        before = await run.tokenized()
        for chat in chats:
            await run.ask(front, chat.turn())
        share = 100 * (await run.tokenized() - before) / MANY
        grown_mib = (front.process.memory_info().rss - empty_bytes) / MIB

    return [
        Figure(f"later turns of {MANY:,} conversations that wait for a tokenizer", share, "% missed", goal=5.0),
        Figure(f"memory for {MANY:,} conversations", grown_mib, "MiB"),
    ]


async def _streams(_rounds: int) -> list[Figure]:
    """Once. All streams have one prompt, so that no table grows."""
    counts = (20, 220)
    async with site(stores=True) as run:
        front, body = await run.router(), Conversation().turn()
        sizes = []
        for opened in range(1, counts[-1] + 1):
            await run.open_stream(front, body)
            if opened in counts:
                await asyncio.sleep(PAUSE_S)
                sizes.append(front.process.memory_info().rss)

    each_mib = (sizes[1] - sizes[0]) / (counts[1] - counts[0]) / MIB
    return [Figure("memory for an open stream", each_mib, "MiB", goal=0.19)]


async def _replicas(rounds: int) -> list[Figure]:
    """16 conversations. Each request takes a random one of four routers; the last turn takes a new router."""
    async with site(stores=True) as run:
        fronts = [await run.router() for _ in range(4)]
        served: dict[Conversation, list[str]] = {Conversation(): [] for _ in range(16)}
        for turn in range(rounds + 2):
            fronts = [await run.router()] if turn > rounds else fronts
            for chat, engines in served.items():
                engines.append(await run.ask(_random.choice(fronts), chat.turn()))
            await asyncio.sleep(PAUSE_S)

    stays = [[one == other for one, other in pairwise(engines)] for engines in served.values()]
    shared = 100 * sum(sum(turns[:-1]) for turns in stays) / (rounds * len(stays))
    restarted = 100 * sum(turns[-1] for turns in stays) / len(stays)
    return [
        Figure("turns that keep their engine, with four routers", shared, "%", goal=95.0),
        Figure("the same after a router's restart", restarted, "%", goal=95.0),
    ]


def _section(measure: Callable[[int], Coroutine[Any, Any, list[Figure]]]) -> Section:
    return lambda rounds: asyncio.run(measure(rounds))


if __name__ == "__main__":
    measures = {"cpu": _cpu, "many": _many, "streams": _streams, "replicas": _replicas}
    main({name: _section(measure) for name, measure in measures.items()}, TITLE)
