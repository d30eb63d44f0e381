"""The router's CPU and memory use for long conversations: ``python -m benchmarks.router.conversations [--json]``.

Real routers and agents serve 2 hosts of 4 fake engines (`reporting_engine`) with tensor parallelism 8. Each
conversation imitates a coding agent: it has 20 tools, and grows by a tool call of 1,000 tokens in each turn. Requests
are sent one at a time, round robin over the conversations. The section ``new`` has short first turns instead.
"""

from __future__ import annotations

import asyncio
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from itertools import pairwise
from pathlib import Path
from random import Random
from typing import Any, Final, NamedTuple

import aiohttp
import msgspec
import psutil  # type: ignore[import-untyped]

import kvmesh
from benchmarks.support.agents import agents, node_flags
from benchmarks.support.figures import Figure, Section, Skip, main
from kvmesh.base.units import MIB
from tests.support.ports import free_port

TITLE: Final = "conversations: turns of 100,000 tokens through kvmesh router, to engines that respond at once"
TOKENS: Final = 100_000
MANY: Final = 2000
NEW_CHAT_TOKENS: Final = 1100
NEW_CHATS: Final = 96
"""In one round."""
NEW_CHATS_AT_ONCE: Final = 16
ENGINES_PER_HOST: Final = 4
START_TIMEOUT_S: Final = 60.0
IDLE_S: Final = 10.0
PAUSE_S: Final = 0.7
"""The pause between two requests of a conversation, which simulates the time that a tool call takes."""
VLLM_PYTHON: Final = Path(sys.prefix, "vllm/bin/python")

_random: Final = Random(0)
_WORDS: Final = ["".join(_random.choices("etaoinshrdlucmfw", k=_random.randint(2, 8))) for _ in range(3000)]
_CODE: Final = " ".join(_random.choices([*_WORDS, *["\n   "] * 350, *['"name"'] * 60], k=60_000))
_SCHEMA: Final = {"type": "object", "properties": {name: {"type": "string"} for name in "abcde"}}


def _text(tokens: int) -> str:
    """Random text of about `tokens` tokens, with line breaks and quotes as in source code."""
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
"""Pregenerated tool calls with their results. Each conversation's initial history is a random sample of them."""


class Conversation:
    """One client's message history, which starts at about `TOKENS` tokens."""

    def __init__(self) -> None:
        self._messages = _SYSTEM + _encoded({"role": "user", "content": _text(1000)})
        for call in _random.sample(_CALLS, TOKENS // 1000 - 5):
            self._messages += call

    def turn(self) -> bytes:
        """Append a tool call, and return the body of the next request."""
        self._messages += _tool_call()
        return msgspec.json.encode({"model": "m", "stream": True, "messages": self._messages, "tools": _TOOLS})


class RouterProcess(NamedTuple):
    """A running router: the URL at which it accepts requests, and its process."""

    url: str
    process: psutil.Process

    def cpu_s(self) -> float:
        """The CPU time of all the router's threads."""
        # The clock id is computed as in clock_getcpuclockid(3). The CPU times in /proc are too coarse.
        return time.clock_gettime(~self.process.pid << 3 | 2)


class Site:
    """A benchmark deployment: starts fake engines and real routers, and sends requests through the routers."""

    def __init__(self, stack: AsyncExitStack, mesh: kvmesh.Mesh) -> None:
        self.engines: list[str] = []
        """The engines' URLs."""
        self._stack = stack
        self._mesh = mesh
        self._folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="kvmesh-bench-"))
        self._client = aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0))
        stack.push_async_callback(self._client.close)

    async def add_engine(self, mesh: kvmesh.Mesh, *, stores: bool) -> None:
        """Start a fake engine that reports to the agent of the client `mesh`. With `stores`, it also saves chunks."""
        port = free_port()
        url = f"http://127.0.0.1:{port}"
        arguments = [str(mesh.socket), str(port), "stores" if stores else "forgets"]
        await self._start([sys.executable, "-m", "benchmarks.router.reporting_engine", *arguments], f"{url}/health")
        self.engines.append(url)

    async def router(self, *more_flags: str, module: str = "kvmesh.cli") -> RouterProcess:
        """Start ``kvmesh router`` as ``python -m <module> router``, and wait until it is ready."""
        port = free_port()
        http_port = free_port()
        flags = node_flags(f"r{port}", self._folder)
        flags += ["--join", str(self._mesh.nodes()["nodes"][0]["gossip_address"])]
        flags += ["--port", str(port), "--http-port", str(http_port), "--shutdown-s", "0"]
        process = await self._start(
            [sys.executable, "-m", module, "router", *flags, *more_flags], f"http://127.0.0.1:{http_port}/readyz"
        )
        return RouterProcess(f"http://127.0.0.1:{port}", process)

    async def vllm_router(self) -> RouterProcess:
        """Start vllm-router with its cache-aware policy in front of the engines, as the baseline."""
        if not VLLM_PYTHON.exists():
            raise Skip("there is no vllm-router: make test-vllm installs it")

        port = free_port()
        url = f"http://127.0.0.1:{port}"
        flags = ["--host", "127.0.0.1", "--port", str(port), "--policy", "cache_aware", "--log-level", "error"]
        flags += ["--prometheus-host", "127.0.0.1", "--prometheus-port", str(free_port())]
        flags += ["--worker-urls", *self.engines]
        command = [str(VLLM_PYTHON), "-m", "vllm_router.launch_router", *flags]
        return RouterProcess(url, await self._start(command, f"{url}/v1/models"))

    async def ask(self, router: RouterProcess, body: bytes) -> str:
        """Send a request and read its whole response. Returns the port of the engine that served it."""
        headers = {"Content-Type": "application/json"}
        async with self._client.post(f"{router.url}/v1/chat/completions", data=body, headers=headers) as response:
            if not (answer := await response.read()).endswith(b"[DONE]\n\n"):
                raise RuntimeError(f"status {response.status}: {answer[:200]!r}")
            return response.headers["X-Engine"]

    async def open_stream(self, router: RouterProcess, body: bytes) -> None:
        """Send a request whose streamed response stays open."""
        headers = {"Content-Type": "application/json", "X-Hold": "1"}
        response = await self._client.post(f"{router.url}/v1/chat/completions", data=body, headers=headers)
        self._stack.callback(response.close)
        response.raise_for_status()

    async def tokenized(self) -> int:
        """The number of ``/tokenize`` requests that the engines have served."""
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
    """Start two agents with their fake engines. With `stores`, the engines save their prompts' chunks to the agents."""
    async with AsyncExitStack() as stack:
        nodes = stack.enter_context(agents("ab", memory="1GiB"))
        deployment = Site(stack, nodes[0].mesh)
        for node in nodes * ENGINES_PER_HOST:
            await deployment.add_engine(node.mesh, stores=stores)
        yield deployment


async def _idle_shares(routers: Sequence[RouterProcess]) -> list[float]:
    """The share of a core that each router uses without requests."""
    before = [router.cpu_s() for router in routers]
    await asyncio.sleep(IDLE_S)
    return [(router.cpu_s() - cpu_s) / IDLE_S for router, cpu_s in zip(routers, before, strict=True)]


async def _cpu_ms(
    routers: Sequence[RouterProcess],
    idle_shares: Sequence[float],
    rounds: int,
    send: Callable[[RouterProcess], Awaitable[None]],
) -> list[float]:
    """Each router's mean CPU time for the requests of one `send`. They take turns, and a first round warms them up.

    It includes deferred work such as index updates. The idle CPU time is subtracted from it.
    """
    used_s = [0.0 for _ in routers]
    for turn in range(rounds + 1):
        for index, router in enumerate(routers):
            before_s = router.cpu_s()
            began = time.monotonic()
            await send(router)
            await asyncio.sleep(PAUSE_S)
            if turn > 0:
                used_s[index] += router.cpu_s() - before_s - idle_shares[index] * (time.monotonic() - began)
    return [1000 * seconds / rounds for seconds in used_s]


async def _cpu(rounds: int) -> list[Figure]:
    """The CPU time of kvmesh's router and of vllm-router, per follow-up request of a conversation and while idle."""
    async with site(stores=True) as deployment:
        routers = [await deployment.router(), await deployment.vllm_router()]
        chats = {router: [Conversation() for _ in range(8)] for router in routers}

        async def send(router: RouterProcess) -> None:
            for chat in chats[router]:
                await deployment.ask(router, chat.turn())

        idle_shares = await _idle_shares(routers)
        ours, theirs = (used_ms / 8 for used_ms in await _cpu_ms(routers, idle_shares, rounds, send))

    idle = [100 * share for share in idle_shares]
    return [
        Figure("CPU time for a later turn", ours, "ms", "vllm-router, cache-aware", theirs, goal_ratio=1.0),
        Figure("CPU time while idle", idle[0], "% time", "vllm-router", idle[1]),
    ]


async def _new_chats(rounds: int) -> list[Figure]:
    """The CPU time of both routers for a short first turn, which has nothing in common with earlier prompts."""
    async with site(stores=True) as deployment:
        routers = [await deployment.router(), await deployment.vllm_router()]

        async def client(router: RouterProcess) -> None:
            for _ in range(NEW_CHATS // NEW_CHATS_AT_ONCE):
                messages = [{"role": "user", "content": _text(NEW_CHAT_TOKENS)}]
                await deployment.ask(router, msgspec.json.encode({"model": "m", "stream": True, "messages": messages}))

        async def send(router: RouterProcess) -> None:
            await asyncio.gather(*(client(router) for _ in range(NEW_CHATS_AT_ONCE)))

        idle_shares = await _idle_shares(routers)
        ours, theirs = (used_ms / NEW_CHATS for used_ms in await _cpu_ms(routers, idle_shares, rounds, send))

    name = f"CPU time for a new chat of {NEW_CHAT_TOKENS:,} tokens"
    return [Figure(name, ours, "ms", "vllm-router, cache-aware", theirs, goal_ratio=round(1 / 1.5, 2))]


async def _many(_rounds: int) -> list[Figure]:
    """With `MANY` conversations: the share of second turns that need a ``/tokenize`` call, and the router's RSS growth.

    The engines save no chunks, which would not fit into the agents' memory.
    """
    async with site(stores=False) as deployment:
        router = await deployment.router()
        chats = [Conversation() for _ in range(MANY)]
        empty_bytes = router.process.memory_info().rss
        for chat in chats:
            await deployment.ask(router, chat.turn())

        before = await deployment.tokenized()
        for chat in chats:
            await deployment.ask(router, chat.turn())
        share = 100 * (await deployment.tokenized() - before) / MANY
        grown_mib = (router.process.memory_info().rss - empty_bytes) / MIB

    return [
        Figure(f"later turns of {MANY:,} conversations that wait for a tokenizer", share, "% missed", goal=5.0),
        Figure(f"memory for {MANY:,} conversations", grown_mib, "MiB"),
    ]


async def _streams(_rounds: int) -> list[Figure]:
    """The router's resident memory per open response stream, in MiB.

    All requests have the same prompt, so that the router's per-prompt state does not grow.
    """
    counts = (20, 220)
    async with site(stores=True) as deployment:
        router = await deployment.router()
        body = Conversation().turn()
        sizes = []
        for opened in range(1, counts[-1] + 1):
            await deployment.open_stream(router, body)
            if opened in counts:
                await asyncio.sleep(PAUSE_S)
                sizes.append(router.process.memory_info().rss)

    each_mib = (sizes[1] - sizes[0]) / (counts[1] - counts[0]) / MIB
    return [Figure("memory for an open stream", each_mib, "MiB", goal=0.19)]


async def _replicas(rounds: int) -> list[Figure]:
    """The share of requests that reach their conversation's previous engine, through a random one of four routers.

    A second result has the same share for one more turn, which goes to a newly started router.
    """
    async with site(stores=True) as deployment:
        routers = [await deployment.router() for _ in range(4)]
        served: dict[Conversation, list[str]] = {Conversation(): [] for _ in range(16)}
        for turn in range(rounds + 2):
            routers = [await deployment.router()] if turn > rounds else routers
            for chat, engines in served.items():
                engines.append(await deployment.ask(_random.choice(routers), chat.turn()))
            await asyncio.sleep(PAUSE_S)

    stays = [[previous == following for previous, following in pairwise(engines)] for engines in served.values()]
    shared = 100 * sum(sum(turns[:-1]) for turns in stays) / (rounds * len(stays))
    restarted = 100 * sum(turns[-1] for turns in stays) / len(stays)
    return [
        Figure("turns that keep their engine, with four routers", shared, "%", goal=95.0),
        Figure("the same after a router's restart", restarted, "%", goal=95.0),
    ]


def _section(measure: Callable[[int], Coroutine[Any, Any, list[Figure]]]) -> Section:
    return lambda rounds: asyncio.run(measure(rounds))


if __name__ == "__main__":
    measures = {"cpu": _cpu, "new": _new_chats, "many": _many, "streams": _streams, "replicas": _replicas}
    main({name: _section(measure) for name, measure in measures.items()}, TITLE)
