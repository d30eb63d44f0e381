"""Stub agents that simulate a large cluster for a real node that joins them. They publish real journals (logs of cached
chunks) and synthetic usage statistics, but store no KV data and have no engines.

``python -m tests.support.stub_agents NODES CHUNKS`` prints the stubs' addresses and runs them until stdin closes.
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

from kvmesh.agent.usage.counters import GetRecord, Usage
from kvmesh.agent.usage.hot_prefixes import PREFIXES_TOLD_MAX
from kvmesh.config.settings import ControllerSettings
from kvmesh.cost.estimates import FetchRequest
from kvmesh.discovery.journal.journal import Journal
from kvmesh.discovery.journal.publisher import Publisher
from kvmesh.discovery.limits import LONG_POLL_S
from kvmesh.discovery.messages import Identity, Leave, LeaveAck, MeshPing, MeshPong, decode_request
from kvmesh.keys import descriptions
from kvmesh.keys.namespace import Namespace
from kvmesh.node.controller import open_controller
from kvmesh.node.process import MeshProcess
from kvmesh.node.scoring.node_load import NodeLoad
from kvmesh.node.views.misses import Miss
from kvmesh.protocol.queries import calls
from kvmesh.protocol.queries.views import LoadQuery, PrefixKeysQuery, StatsQuery
from kvmesh.protocol.reasons import Reason
from kvmesh.protocol.responses.usage import NodeUsage
from kvmesh.transport.codec import encode
from kvmesh.transport.interface import CallHandler, ChunkSource, Transport
from kvmesh.transport.memory import MemoryNetwork
from kvmesh.transport.zmq.transport import open_zmq
from tests.support.queries import decode_any
from tests.support.waiting import wait_until_async

MODELS: Final = ("meta-llama/Llama-3.3-70B-Instruct", "Qwen/Qwen3-32B", "mistralai/Ministral-8B-Instruct-2410")
SPACES: Final = [Namespace(model, "main", "bfloat16", 32, 8, 128) for model in MODELS]
LOAD: Final = msgspec.json.encode(
    NodeLoad(serves={space.model: descriptions.namespace_to_json(space).decode() for space in SPACES})
)
ARENA_BYTES: Final = 512 << 30


class StubAgent:
    """A stub agent that responds to pings, statistics queries, and requests for its journal (log of cached chunks)."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.address = ""
        self.journal = Journal(name, 1)
        self.usage = Usage()
        self.received: Counter[str] = Counter()
        self.usage_report = b""
        """The encoded usage report. It is cached so that the stubs take little CPU from the process under test."""
        self.is_broken = False
        """Whether to send invalid responses to queries."""
        self._publisher = Publisher(self.journal)

    async def answer(self, request: bytes) -> bytes:
        """Handle an encoded RPC request from a peer, and return the encoded response."""
        if request.startswith(calls.CALL_PREFIX):
            if self.is_broken:
                return b"no answer"
            query = decode_any(request[1:])
            if isinstance(query, LoadQuery):
                return LOAD
            if isinstance(query, StatsQuery):
                return b"{}"
            if isinstance(query, PrefixKeysQuery):
                return msgspec.json.encode(self.usage.prefixes.keys_of(query.key))
            self.usage_report = self.usage_report or msgspec.json.encode(self._usage())
            return self.usage_report

        message = decode_request(request[1:])
        if isinstance(message, MeshPing):
            identity = Identity(self.name, "agent", 1, self.address)
            return encode(MeshPong(identity, self.journal.head.to_bytes(), []))
        if isinstance(message, Leave):
            return encode(LeaveAck())

        response = self._publisher.answer(message, time.monotonic())
        if response is None:
            await asyncio.sleep(LONG_POLL_S)
            response = self._publisher.nothing_new()
        return encode(response)

    def _usage(self) -> NodeUsage:
        gets = self.usage.stats()
        counters = {name: gets[name] for name in NodeUsage.__struct_fields__ if name in gets}
        held_bytes = self.journal.holdings.tally.total[1]
        return NodeUsage(
            **counters, bytes_in=self.received.total(), bytes_out=0, received=self.received, held_bytes=held_bytes,
            memory_bytes=ARENA_BYTES, prefixes=self.usage.prefixes.best(PREFIXES_TOLD_MAX),
        )  # fmt: skip


class StubAgents:
    """A cluster of stub agents that together hold at least `chunks` chunks."""

    def __init__(self, names: Iterable[str], chunks: int = 0) -> None:
        self.nodes = {name: StubAgent(name) for name in names}
        self._random = Random(1)
        while sum(node.journal.holdings.count for node in self.nodes.values()) < chunks:
            self._add_prompt()

    async def open(self, open_transport: Any) -> list[str]:
        """Start listening, and return the agents' addresses. `open_transport` is like `open_zmq`."""
        for node in self.nodes.values():
            node.address = (await open_transport("127.0.0.1", 0, None, node.answer)).address
        return [node.address for node in self.nodes.values()]

    def hold(self, space: Namespace, keys: Sequence[bytes], held: Mapping[str, int], gets: int = 1) -> None:
        """Simulate a cached prompt with the chunk keys `keys`. `held` maps node names to the number of leading chunks
        cached there. Each of these nodes also counts `gets` requests for the prompt in its usage statistics."""
        wanted = FetchRequest.of(space, 0.0, 8000.0)
        for name, found in held.items():
            node = self.nodes[name]
            missed = len(keys) - found
            node.usage_report = b""
            node.journal.describe(wanted.space_id, msgspec.json.encode(descriptions.describe(space)))
            for key in keys[:found]:
                node.journal.admit(key, wanted.space_id, space.chunk_bytes, "ram")

            misses = [Miss(self._random.choice(list(Reason)), missed)] if missed else []
            record = GetRecord(
                "get", 1, space.model, 0.0, 0.01, len(keys), found, found // 2, 0, misses, space.chunk_tokens
            )
            for _ in range(gets):
                node.usage.count_get(record, keys, wanted, 1, wanted.prefill_tokens_per_s)

    def move(self, moves: int, size_bytes: int) -> None:
        """Record `moves` transfers of up to `size_bytes` between random pairs of nodes."""
        for _ in range(moves):
            source, target = self._random.sample(list(self.nodes), 2)
            self.nodes[target].received[source] += self._random.randint(1, size_bytes)
            self.nodes[target].usage_report = b""

    def _add_prompt(self) -> None:
        """Add a prompt of 1 to 64 chunks to a few nodes, some of which may hold only a prefix."""
        random = self._random
        names = list(self.nodes)
        keys = [random.randbytes(32) for _ in range(random.randint(1, 64))]
        ends = (len(keys), len(keys), random.randint(1, len(keys)))
        holders = random.sample(names, min(len(names), random.choice((1, 1, 2, 3, 9))))
        self.hold(random.choice(SPACES), keys, {name: random.choice(ends) for name in holders}, random.randint(1, 9))


@asynccontextmanager
async def controller_of(stubs: StubAgents) -> AsyncIterator[MeshProcess]:
    """A real controller on an in-memory network, once it has indexed all chunks of the stub agents."""
    network = MemoryNetwork()
    hosts = itertools.count()

    async def opens(_host: str, _port: int, source: ChunkSource | None, handler: CallHandler, **_: object) -> Transport:
        return network.open(f"host{next(hosts)}", source, handler)

    join = tuple(await stubs.open(opens))
    settings = ControllerSettings(name="controller", mesh_port=0, http_port=0, membership="static", join=join)
    async with open_controller(settings, opens) as node:
        held = sum(stub.journal.holdings.count for stub in stubs.nodes.values())
        await wait_until_async(lambda: node.discovery.map.entries == held, 30, "the controller knows what they hold")
        yield node


async def _run(nodes: int, chunks: int) -> None:
    addresses = await StubAgents([f"gpu-{number:02}" for number in range(nodes)], chunks).open(open_zmq)
    print(*addresses, flush=True)
    await asyncio.to_thread(sys.stdin.read)


if __name__ == "__main__":
    asyncio.run(_run(int(sys.argv[1]), int(sys.argv[2])))
