"""Two real agents, which get well-typed messages at the edges of their ranges, and changed JSON.

read_only_query   a caller with a read-only key
member_call       a peer's queries and journal requests
client_requests   a client of the agent's socket
http_request      the HTTP API, and the selection service for Dynamo
kv_events         an engine's KV events

The agents raise only kvmesh's own errors, and never respond with status 500. Their views and metrics keep working.
They last for the whole run, so a finding may need the inputs before it: repeat
the run with its seed. They are on an in-memory network, where no address leads anywhere else.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import socket
from collections.abc import Iterator
from pathlib import Path

import aiohttp
import msgspec

import kvmesh.node.web.api
import kvmesh.node.web.dynamo.selection  # noqa: F401 - agents import these late, and a guided run must see them imported
from kvmesh.agent.kv_events.gpu_cache import AllBlocksCleared, BlockRemoved, BlockStored, EngineCache
from kvmesh.base.errors import KVMeshError
from kvmesh.base.limits import AGENT_PROTOCOL_VERSION
from kvmesh.discovery.driver import CALL_PREFIX as DISCOVERY_PREFIX
from kvmesh.discovery.messages import JournalRequest
from kvmesh.keys.descriptions import describe, namespace_to_json
from kvmesh.keys.namespace import Namespace
from kvmesh.node.process import CALL_PREFIX
from kvmesh.protocol import messages
from kvmesh.protocol.engine_report import EngineReport
from kvmesh.protocol.frames import framed
from kvmesh.protocol.queries.migration import DrainNodeQuery, DrainQuery
from kvmesh.protocol.queries.purge_log import PurgeLogQuery
from kvmesh.protocol.queries.purges import CensusQuery, PurgeQuery, PurgeStepQuery
from kvmesh.protocol.queries.table import Access
from kvmesh.transport.codec import encode
from kvmesh.transport.interface import CallHandler
from tests.support.agents import LocalAgents
from tests.support.queries import ALL_QUERIES, decode_any
from tests.transport.ends import LONG_S

from .choices import Case, Choices
from .values import changed_json, typed

SPACE = Namespace("m", "r", "uint8", 1, 1, 4, chunk_tokens=8)
SPACE_JSON = namespace_to_json(SPACE)
TOKENS = list(range(40))
CHAINS = [b"".join(SPACE.chain(tokens)) for tokens in (TOKENS, TOKENS[:8], TOKENS[:16], TOKENS[::-1])]
KNOWN = {
    **dict.fromkeys(("keys", "parents", "chains[]"), CHAINS),
    **dict.fromkeys(("space", "serves[]"), (SPACE_JSON,)),
    **dict.fromkeys(("node", "nodes[]", "name", "follower"), ("a", "b", "c")),
    **dict.fromkeys(("id", "get", "seq"), (1, 2, 0)),
    "key": [bytes(key) for key in SPACE.chain(TOKENS[:16])],
    "space_id": [SPACE.id_bytes],
    "description": [msgspec.json.encode(describe(SPACE))],
    "address": ["b:1"],
    "deadline_s": [0.0, 0.001],
    "wait_s": [0.0],
    "part": [None],
    "checkpoints": [None, []],
    "buckets": [b"\0", b"\1\2"],
}
LASTING_QUERIES = (
    DrainQuery,
    DrainNodeQuery,
    PurgeQuery,
    PurgeStepQuery,
    PurgeLogQuery,
    CensusQuery,
)
"""They would leave the agents without chunks for the rest of the run."""
MEMBER_QUERIES = [kind for kind in ALL_QUERIES.values() if kind not in LASTING_QUERIES]
LONG_POLL_S = 0.02
"""When a call that still waits is cancelled."""

PROMPT = {"model": "m", "token_ids": TOKENS, "space": json.loads(SPACE_JSON), "cache_salt": "s"}
SELECTION = {"model_name": "m", "token_ids": TOKENS, "selection_id": "s", "pinned_worker": {"worker_id": 1}}
WORKER = {"worker_id": 1, "endpoint": "http://worker.invalid", "model_name": "m", "node": "a", "data_parallel_size": 2}
POSTS = [
    *((f"/api/v1/{name}", PROMPT) for name in ("locate", "explain", "inspect")),
    ("/api/v1/explain", {"model": "m", "prompt": TOKENS}),
    ("/api/v1/locate", {"model": "m", "messages": [{"role": "user", "content": [{"type": "image"}]}]}),
    ("/workers", WORKER),
    *((path, SELECTION) for path in ("/select", "/select_and_reserve", "/reservations")),
    ("/reservations", SELECTION | {"worker_id": 1, "effective_prefill_tokens": 3}),
]
WORDS = sorted({*PROMPT, *PROMPT["space"], *SELECTION, *WORKER, "label", "isl_tokens", "dp_rank", "shape", "lora_name"})
VIEWS = ["/api/v1/nodes", "/api/v1/top", "/api/v1/map", "/api/v1/overview", "/metrics"]


@contextlib.contextmanager
def open_cases(folder: Path) -> Iterator[list[Case]]:
    with LocalAgents(folder) as agents, contextlib.closing(Nodes(agents)) as nodes:
        yield [nodes.read_only_query, nodes.member_call, nodes.client_requests, nodes.http_request, kv_events]


class Nodes:
    """The agent a, which gets the inputs, and its peer b. Each holds a prefix of `TOKENS`."""

    def __init__(self, agents: LocalAgents) -> None:
        self._agents = agents
        self._node = agents.start("a", http_port=0).node
        agents.wait_alive(agents.start("b", join=("a",)), "a")

        for name, tokens in (("a", TOKENS[:16]), ("b", TOKENS)):
            mesh = agents.mesh(name)
            mesh.tell_load(0, 100.0, serves={"m": SPACE})
            mesh.put(SPACE, dict.fromkeys(SPACE.chain(tokens), lambda _: None))

        port = self._node.http_address.rpartition(":")[2]
        self._session = agents.do(lambda: aiohttp.ClientSession(f"http://127.0.0.1:{port}"))

    def close(self) -> None:
        self._agents.run(self._session.close())

    def read_only_query(self, choices: Choices) -> str:
        allowed = [kind for kind, levels in self._node.queries.levels().items() if Access.READER in levels]
        kind = choices.of(allowed if choices.below(8) else MEMBER_QUERIES)
        query = msgspec.msgpack.encode(typed(choices, kind, KNOWN | {"tokens": [40, bytes(160)]}))
        query = choices.maybe_damaged(query, 8)

        outcome = self._call(self._node.handle_reader, CALL_PREFIX + query)
        if outcome != "refused":
            assert type(decode_any(query)) in allowed, "it needs the key"
        return outcome

    def member_call(self, choices: Choices) -> str:
        if choices.one_in(4):
            request = typed(choices, JournalRequest, KNOWN | {"epoch": [self._node.epoch]})
            data = DISCOVERY_PREFIX + encode(request)
        else:
            data = CALL_PREFIX + msgspec.msgpack.encode(typed(choices, choices.of(MEMBER_QUERIES), KNOWN))

        outcome = self._call(self._node.handle, data)
        self._check_views(choices)
        return outcome

    def client_requests(self, choices: Choices) -> str:
        known = KNOWN | {"report": [msgspec.json.encode(typed(choices, EngineReport, {}))]}
        requests = choices.some(lambda: _without_url(typed(choices, messages.Request, known)), fewest=1, most=3)
        opening = [messages.Hello(0, AGENT_PROTOCOL_VERSION, 7), messages.OpenSpaceRequest(0, SPACE_JSON)]

        with socket.socket(socket.AF_UNIX) as connection, contextlib.suppress(ConnectionError):
            connection.settimeout(LONG_S)
            connection.connect(str(self._agents.directory / "a.sock"))
            connection.sendall(b"".join(framed(msgspec.msgpack.encode(request)) for request in opening + requests))
            connection.recv(1)
            self._check_views(choices)  # while the agent still has what this client has reported

            connection.shutdown(socket.SHUT_WR)
            while connection.recv(1 << 16):
                pass
        return "sent"

    def http_request(self, choices: Choices) -> str:
        path, document = choices.of(POSTS)
        for _ in range(choices.below(3)):
            document = changed_json(choices, document, WORDS)

        status, text = self._agents.run(self._request("POST", path, document))
        assert status != 500, f"{path} with {document}: {text}"
        self._check_views(choices)
        return "answered" if status < 400 else "refused"

    def _call(self, handle: CallHandler, request: bytes) -> str:
        try:
            self._agents.run(asyncio.wait_for(handle(request), LONG_POLL_S))
        except KVMeshError:
            return "refused"
        except TimeoutError:
            pass
        return "accepted"

    def _check_views(self, choices: Choices) -> None:
        if choices.one_in(4):
            path = choices.of(VIEWS)
            status, text = self._agents.run(self._request("GET", path))
            assert status == 200, f"{path}: {text}"

    async def _request(self, method: str, path: str, document: object = None) -> tuple[int, str]:
        async with self._session.request(method, path, json=document) as response:
            return response.status, await response.text()


def kv_events(choices: Choices) -> str:
    cache = EngineCache(lambda *_: SPACE)
    stored = set()

    for number in range(choices.below(20)):
        event = typed(choices, BlockStored | BlockRemoved | AllBlocksCleared, _blocks(choices))
        payload = choices.maybe_damaged(msgspec.msgpack.encode([0.0, [event]]), 16)
        for change in cache.handle(number, payload):
            assert change.is_here or change.key in stored, "a chunk was removed that had never been stored"
            stored.add(change.key)
    return "stored" if stored else "nothing stored"


def _blocks(choices: Choices) -> dict[str, list]:
    """The fields of an event about some consecutive blocks of `TOKENS`."""
    block_tokens = 4
    first = choices.below(4)
    end = first + 1 + choices.below(3)
    return {
        "block_hashes": [list(range(first + 1, end + 1))],
        "parent_block_hash": [first or None],
        "token_ids": [TOKENS[block_tokens * first : block_tokens * end]],
        "block_size": [block_tokens],
        **{name: [None] for name in ("medium", "group_idx", "extra_keys", "cache_salt", "lora_id", "lora_name")},
    }


def _without_url(request: messages.Request) -> messages.Request:
    """Agents connect to the URL that an engine reports, so no input may choose it."""
    return msgspec.structs.replace(request, url="") if hasattr(request, "url") else request
