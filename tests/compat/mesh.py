"""The cluster for the compatibility checks: agents with a cached prompt, a controller, a router and a stub engine."""

import asyncio
import json
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from pathlib import Path

from aiohttp import web

import kvmesh
from tests.compat.commands import FOLDER, kvmesh_command, start
from tests.mesh.engines.support import save_tiny_model
from tests.support.engine import StubEngine
from tests.support.waiting import wait_until

SPACE = {
    "model": "shared",
    "revision": "1",
    "dtype": "float32",
    "layers": 2,
    "kv_heads": 2,
    "head_dim": 8,
    "chunk_tokens": 16,
}
TOKENS = list(range(96))
REQUEST = {"timestamp": 0, "input_length": 1024, "output_length": 9, "hash_ids": [1, 2]}
MEMBERS = {"one", "two", "controller", "router"}
TEXT = " ".join(f"word{number}" for number in range(100))
TURNS = [
    {"role": "user", "content": TEXT},
    {"role": "assistant", "content": "Yes."},
    {"role": "user", "content": "So?"},
]
CHAT_WITH_A_CLOCK = [
    {"messages": [{"role": "system", "content": "It is 09:00."}, *TURNS[:1]]},
    {"messages": [{"role": "system", "content": "It is 09:01."}, *TURNS]},
]


class JsonEngine(StubEngine):
    """A stub engine that returns one JSON response instead of a stream, as `kvmesh warm` expects."""

    async def _stream(self, request):
        return web.json_response({"usage": {"prompt_tokens": 9}})


def open_mesh():
    """Start a cluster of the nodes in `MEMBERS`, and two standalone agents.

    Returns {node name: the parsed JSON line that the node printed once it was ready}.
    """
    kvmesh_command("keygen", f"{FOLDER}/gossip.key")
    files = {"space.json": [SPACE], "tokens.json": [TOKENS], "trace": [REQUEST] * 9, "requests": CHAT_WITH_A_CLOCK}
    for name, content in files.items():
        Path(FOLDER, name).write_text("\n".join(map(json.dumps, content)))
    Path(FOLDER, "text.txt").write_text(TEXT)

    ready = {"one": start_node("agent", "one", "--engine", open_engine())}
    for name in ("two", "d", "f", "v"):  # d, f and v are the disks of agents that `shell.py` starts
        Path(FOLDER, f"{name}.disk").mkdir()

    disk = ("--disk", f"{FOLDER}/two.disk:16MiB")
    join = ("--join", ready["one"]["gossip_address"])
    events = ("--engine-events", f"ipc://{FOLDER}/events", "--engine-space", f"{FOLDER}/space.json")
    with ThreadPoolExecutor() as pool:
        starting = {
            "two": pool.submit(start_node, "agent", "two", *join, *events, *disk),
            "controller": pool.submit(start_node, "controller", "controller", *join),
            "router": pool.submit(start_node, "router", "router", *join, "--port", 0, "--gateway-port", 0),
            "sealed": pool.submit(start_node, "agent", "sealed", "--key-file", f"{FOLDER}/gossip.key", "--label", "l"),
            "static": pool.submit(start_node, "agent", "static", "--membership", "static"),
        }
        ready |= {name: future.result() for name, future in starting.items()}

    share_prompt(ready["one"]["socket"], ready["two"]["socket"])
    return ready


def start_node(kind, name, *flags):
    ports = ("--mesh-port", 0, "--gossip-port", 0, "--http-port", 0)
    if kind == "agent":
        flags = ("--memory", "64MiB", "--socket", f"{FOLDER}/{name}.sock", *flags)
    return start(kind, "--name", name, "--state-dir", FOLDER, "--log-level", "warning", *ports, *flags)[0]


def open_engine(kind=StubEngine):
    """Start a stub engine named "chat", and return its URL."""
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, daemon=True).start()
    engine = kind("chat")
    asyncio.run_coroutine_threadsafe(engine.__aenter__(), loop).result(10)
    return engine.url


@cache
def tiny_model():
    """The directory of a tiny model whose vocabulary has the words of `TEXT`."""
    return save_tiny_model(Path(FOLDER, "tiny"), TEXT)


def share_prompt(holder, reader):
    """Generate cache traffic between the agents at two sockets, so that their statistics are populated.

    The agent at `holder` stores five chunks and deletes the last. Both agents then read the remaining four.
    """
    import torch

    space = kvmesh.Namespace(**SPACE)
    chain = space.chain(TOKENS)
    with kvmesh.connect(holder) as source, kvmesh.connect(reader) as target:

        def held():
            return [holder["run_chunks"] for holder in target.locate(chain)["holders"]]

        source.tell_load(0, 10.0, serves={"chat": space})
        target.tell_load(0, 10.0, serves={"chat": space})
        source.put(space, {key: torch.zeros(space.tensors["kv"].shape) for key in chain[:5]})
        wait_until(lambda: {node["name"] for node in target.nodes()["nodes"]} == MEMBERS, 30, "all know each other")
        wait_until(lambda: held() == [5], 30, "the map has the prompt")

        source.delete(chain[4:5])
        wait_until(lambda: held() == [4], 30, "it knows what is gone")

        for mesh in (source, target, target):
            with mesh.get(space, chain, deadline_s=30.0, prefill_tokens_per_s=10.0) as hit:
                assert hit.count == 4, hit
