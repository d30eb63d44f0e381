"""Agents without stores: real journals, and answers about engines that they do not have. Whoever joins them sees a
large mesh, and follows it as any other.

``python -m tests.support.stub_agents NODES CHUNKS`` runs them until its stdin ends, and first prints their addresses.
"""

from __future__ import annotations

import asyncio
import itertools
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from random import Random
from typing import Any, Final

import msgspec

from kvmesh.discovery import Identity, Journal
from kvmesh.discovery.journal.publisher import Publisher
from kvmesh.discovery.limits import LONG_POLL_S
from kvmesh.discovery.messages import Leave, LeaveAck, MeshPing, MeshPong, decode_request
from kvmesh.fetch.events import FetchRequest
from kvmesh.keys import descriptions
from kvmesh.keys.namespace import Namespace
from kvmesh.node.controller import open_controller
from kvmesh.node.process import MeshProcess
from kvmesh.protocol import queries
from kvmesh.protocol.reasons import Reason
from kvmesh.queries.misses import Miss
from kvmesh.queries.usage import PREFIXES_TOLD_MAX, GetRecord, NodeUsage, Usage
from kvmesh.routing.node_load import NodeLoad
from kvmesh.settings import ControllerSettings
from kvmesh.transport import CallHandler, ChunkSource, MemoryNetwork, Transport, open_zmq
from kvmesh.transport.codec import encode
from tests.support.waiting import wait_until_async

MODELS: Final = ("meta-llama/Llama-3.3-70B-Instruct", "Qwen/Qwen3-32B", "mistralai/Ministral-8B-Instruct-2410")
SPACES: Final = [Namespace(model, "main", "bfloat16", 32, 8, 128) for model in MODELS]
LOAD: Final = msgspec.json.encode(
    NodeLoad(serves={space.model: descriptions.namespace_to_json(space).decode() for space in SPACES})
)
ARENA_BYTES: Final = 512 << 30


class StubAgent:
    """One of them."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.address = ""
        self.journal = Journal(name, 1)
        self.usage = Usage()
        self.received: Counter[str] = Counter()
        self.told = b""
        """What it said of itself. Kept until that changes: the work of other machines should not slow this one."""
        self.is_broken = False
        """Its responses to queries are invalid."""
        self._publisher = Publisher(self.journal)

    async def answer(self, request: bytes) -> bytes:
        """As an agent does."""
        if request.startswith(queries.CALL_PREFIX):
            if self.is_broken:
                return b"no answer"
            if isinstance(queries.decode(request[1:]), queries.LoadQuery):
                return LOAD
            if isinstance(queries.decode(request[1:]), queries.StatsQuery):
                return b"{}"
            self.told = self.told or msgspec.json.encode(self._usage())
            return self.told
        question = decode_request(request[1:])
        if isinstance(question, MeshPing):
            return encode(MeshPong(Identity(self.name, "agent", 1, self.address), self.journal.head.to_bytes(), []))
        if isinstance(question, Leave):
            return encode(LeaveAck())
        answer = self._publisher.answer(question, time.monotonic())
        if answer is None:
            await asyncio.sleep(LONG_POLL_S)
            answer = self._publisher.nothing_new()
        return encode(answer)

    def _usage(self) -> NodeUsage:
        gets = self.usage.stats()
        told = {name: gets[name] for name in NodeUsage.__struct_fields__ if name in gets}
        held_bytes = self.journal.holdings.tally.total[1]
        return NodeUsage(
            **told, bytes_in=self.received.total(), bytes_out=0, received=self.received, held_bytes=held_bytes,
            memory_bytes=ARENA_BYTES, prefixes=self.usage.prefixes(PREFIXES_TOLD_MAX),
        )  # fmt: skip


class StubAgents:
    """All of them. They hold `chunks` together."""

    def __init__(self, names: Iterable[str], chunks: int = 0) -> None:
        self.nodes = {name: StubAgent(name) for name in names}
        self._random = Random(1)
        while sum(node.journal.holdings.count for node in self.nodes.values()) < chunks:
            self._add_prompt()

    async def open(self, open_transport: Any) -> list[str]:
        """Let them listen: their addresses. `open_transport` as `kvmesh.transport.open_zmq`."""
        for node in self.nodes.values():
            node.address = (await open_transport("127.0.0.1", 0, None, node.answer)).address
        return [node.address for node in self.nodes.values()]

    def hold(self, space: Namespace, keys: Sequence[bytes], held: Mapping[str, int], gets: int = 1) -> None:
        """These nodes hold so many chunks of the prompt, and their engines got them so often."""
        wanted = FetchRequest.of(space, 0.0, 8000.0)
        for name, found in held.items():
            node, missed = self.nodes[name], len(keys) - found
            node.told = b""
            node.journal.describe(wanted.space_id, msgspec.json.encode(descriptions.describe(space)))
            for key in keys[:found]:
                node.journal.admit(key, wanted.space_id, space.chunk_bytes, "ram")
            misses = [Miss(self._random.choice(list(Reason)), missed)] if missed else []
            got = GetRecord(
                "get", 1, space.model, 0.0, 0.01, len(keys), found, found // 2, 0, misses, space.chunk_tokens
            )
            for _ in range(gets):
                node.usage.count_get(got, keys, wanted, 1, wanted.prefill_tokens_per_s)

    def move(self, moves: int, size_bytes: int) -> None:
        """So many nodes get something from another one."""
        for _ in range(moves):
            source, target = self._random.sample(list(self.nodes), 2)
            self.nodes[target].received[source] += self._random.randint(1, size_bytes)
            self.nodes[target].told = b""

    def _add_prompt(self) -> None:
        """Of 1 to 64 chunks, held by a few nodes, by some of them in part."""
        random, names = self._random, list(self.nodes)
        keys = [random.randbytes(32) for _ in range(random.randint(1, 64))]
        ends = (len(keys), len(keys), random.randint(1, len(keys)))
        holders = random.sample(names, min(len(names), random.choice((1, 1, 2, 3, 9))))
        self.hold(random.choice(SPACES), keys, {name: random.choice(ends) for name in holders}, random.randint(1, 9))


@asynccontextmanager
async def controller_of(crowd: StubAgents) -> AsyncIterator[MeshProcess]:
    """A real controller that knows all that they hold, over a network in memory."""
    network, hosts = MemoryNetwork(), itertools.count()

    async def opens(_host: str, _port: int, source: ChunkSource | None, handler: CallHandler) -> Transport:
        return network.open(f"host{next(hosts)}", source, handler)

    join = tuple(await crowd.open(opens))
    settings = ControllerSettings(name="controller", mesh_port=0, http_port=0, membership="static", join=join)
    async with open_controller(settings, opens) as node:
        held = sum(one.journal.holdings.count for one in crowd.nodes.values())
        await wait_until_async(lambda: node.discovery.map.entries == held, 30, "the controller knows what they hold")
        yield node


async def _run(nodes: int, chunks: int) -> None:
    addresses = await StubAgents([f"gpu-{number:02}" for number in range(nodes)], chunks).open(open_zmq)
    print(*addresses, flush=True)
    await asyncio.to_thread(sys.stdin.read)


if __name__ == "__main__":
    asyncio.run(_run(int(sys.argv[1]), int(sys.argv[2])))
