"""An in-process cluster of real routers and agents, with stub engines that cache prompts and report their chunk keys.

A stub's token IDs are the bytes of the prompt as rendered by its chat template. A test can replace that template with a
template that routers cannot predict.
"""

import asyncio
import json
from contextlib import ExitStack
from dataclasses import replace
from typing import NamedTuple

import aiohttp
import msgspec
from aiohttp import web

from kvmesh.config.settings import RouterSettings
from kvmesh.keys.namespace import Namespace, salted
from kvmesh.node.scoring import loads
from kvmesh.prompts.body import CHAT, PATHS, Body
from kvmesh.prompts.conversation import conversation_of
from kvmesh.protocol.engine_report import EngineReport
from kvmesh.protocol.prompt_tags import VLLM_HEADER, split_tag
from kvmesh.router import process
from kvmesh.router.proxy.server import Proxy
from tests.support.engine import StubEngine
from tests.support.waiting import wait_until

SPACE = Namespace(model="m", revision="r", layers=1, kv_heads=8, head_dim=1, dtype="float16", chunk_tokens=256)
CHUNK = SPACE.chunk_tokens


def plain_template(tools, messages):
    return json.dumps(tools) + "".join(f"<{json.dumps(message, sort_keys=True)}>" for message in messages)


def put(mesh, space, keys):
    mesh.put(space, dict.fromkeys(keys, lambda _: None))


class Served(NamedTuple):
    """An engine's record of a request that it has served."""

    tokens: int
    cached_chunks: int
    """The number of the prompt's chunks that this engine had cached before the request."""
    session_id: str | None
    """The request's session ID, after the connector has stripped any request hash (tag) that the router appended."""
    is_tagged: bool


class CachingEngine(StubEngine):
    """A stub engine that stores each prompt's chunks in its agent.

    `reports=False` simulates an old connector, which does not report each request's chunk keys for routers to learn.
    `tp` is the tensor-parallel size.
    """

    def __init__(self, name, mesh, *, reports=True, tp=1, role="both"):
        super().__init__(name)
        self.mesh = mesh
        self.reports = reports
        self.tp = tp
        self.role = role
        self.template = self.tokenize_template = plain_template
        self.refuses_to_tokenize = False
        self.queue_tokens = 0
        self.served = []
        self.tokenized = 0
        self.keys = set()

    def tell_load(self):
        report = EngineReport(tag_header=VLLM_HEADER if self.reports else "")
        serves = {"m": replace(SPACE, shard=(0, self.tp))}
        self.mesh.tell_load(self.queue_tokens, 100.0, serves=serves, url=self.url, role=self.role, report=report)

    def chains(self, path, document):
        """Return ({namespace of each tensor-parallel rank: the prompt's chunk keys}, the prompt's length in tokens)."""
        tokens = self._tokens(path, document, self.template)
        tenant = salted("", document.get("cache_salt", ""))
        spaces = [replace(SPACE, shard=(rank, self.tp), tenant=tenant) for rank in range(self.tp)]
        return {space: space.chain(tokens) for space in spaces}, len(tokens)

    def _tokens(self, path, document, template):
        if "prompt" in document:
            return list(document["prompt"].encode())
        messages, tools, *_ = conversation_of(path, msgspec.convert(document, Body))
        return list(template(tools, messages).encode())

    async def _handle(self, request):
        if request.path not in (*PATHS, "/tokenize"):
            return await super()._handle(request)

        document = await request.json()
        if request.path == "/tokenize":
            self.tokenized += 1
            if self.refuses_to_tokenize:
                return web.json_response({"error": {"message": "invalid"}}, status=400)
            return web.json_response({"tokens": self._tokens(CHAT, document, self.tokenize_template)})

        await asyncio.to_thread(self._prefill, request.path, document, request.headers.get(VLLM_HEADER))
        return await super()._handle(request)

    def _prefill(self, path, document, header):
        session_id = document.get("session_id") or header
        session_id, tag = split_tag(session_id) if self.reports else (session_id, None)
        chains, tokens = self.chains(path, document)
        first = next(iter(chains.values()))
        self.served.append(Served(tokens, sum(key in self.keys for key in first), session_id, tag is not None))
        self.keys.update(first)

        if self.mesh is None:
            return
        if tag is not None:
            by_id = {space.id_bytes: keys for space, keys in chains.items()}
            self.mesh.connector.report_prompt(tag, tokens, by_id, is_prefill=self.role == "prefill")

        space = next(iter(chains))
        engine_tokens = self.served[-1].cached_chunks * CHUNK
        self.mesh.report_request(space, [*chains.values()], prompt_tokens=tokens, engine_tokens=engine_tokens)
        for space, keys in chains.items():
            put(self.mesh, space, keys)


class Answer(NamedTuple):
    node: str
    reason: str

    @property
    def found_chunks(self):
        """The number of chunks that the router found in the chosen node's cache."""
        count, _, rest = self.reason.partition(" of ")
        return int(count) if "chunks cached" in rest else 0


class Router:
    def __init__(self, site, name, **flags):
        agents = self._agents = site.agents
        self._site = site
        self.name = name

        join = tuple(f"{node}:1" for node in site.nodes)
        flags |= {"membership": "static", "join": join, "http_port": "off"}
        settings = RouterSettings(name, mesh_port=0, port=0, **flags)
        self.node, self.addresses = agents._enter(name, process.open_router(settings, agents._opens(name)))
        self.proxy = site.proxies[-1]
        agents.wait_for(lambda: len(self.node.discovery.agents()) == len(site.nodes) and self.node.is_prepared())

    def stats(self):
        return self._agents.do(self.node.stats)["router"]

    def send(self, path, body, **headers):
        """Send a request through this router, and wait until all routers have learned where its prompt is cached.

        The wait stands in for a client's pause between conversation turns.
        """

        async def post():
            async with (
                aiohttp.ClientSession(f"http://{self.addresses['proxy_address']}") as session,
                session.post(path, json=body, headers=headers) as response,
            ):
                assert (response.status, bool(await response.read())) == (200, True)
                return Answer(response.headers["x-kvmesh-node"], response.headers["x-kvmesh-reason"])

        for engine in self._site.engines.values():
            if engine.mesh is not None:
                engine.tell_load()
        answer = self._agents.run(post())
        self._site.settle(answer.node, path, body)
        return answer


class Site(ExitStack):
    """A cluster with an agent and an engine for each of `names`. `engine` has the options of `CachingEngine`."""

    def __init__(self, agents, monkeypatch, names="ab", **engine):
        super().__init__()
        monkeypatch.setattr(loads, "LOAD_FRESH_S", 0.0)
        monkeypatch.setattr(process, "LOAD_FRESH_S", 0.01)
        monkeypatch.setattr(loads, "LOAD_TIMEOUT_S", 5.0)  # a GC pause can delay in-process agents' load reports

        self.agents = agents
        self.nodes = []
        self.engines = {}
        self.routers = {}
        self.proxies = []
        monkeypatch.setattr(process, "Proxy", self._new_proxy)
        self._options = dict.fromkeys(names, engine)

    def __enter__(self):
        for name, options in self._options.items():
            self.add_node(name, **options)
        return self

    def _new_proxy(self, *arguments, **options):
        self.proxies.append(Proxy(*arguments, **options))
        return self.proxies[-1]

    def add_node(self, name, **options):
        self.agents.start(name, join=tuple(self.nodes), memory=64 << 20)
        self.nodes.append(name)
        self.add_engine(name, self.agents.mesh(name), **options).tell_load()

    def add_engine(self, name, mesh, **options):
        engine = self.engines[name] = CachingEngine(name, mesh, **options)
        self.agents.run(engine.__aenter__())
        self.callback(lambda: self.agents.run(engine.stop()))
        return engine

    def router(self, name="r", **flags):
        self.routers[name] = Router(self, name, **flags)
        self.callback(self.stop_router, name)
        return self.routers[name]

    def stop_router(self, name):
        if self.routers.pop(name, None) is not None:
            self.agents.stop(name)

    def stop_agent(self, name):
        self.engines[name].mesh = None
        self.nodes.remove(name)
        self.agents.stop(name)

    def settle(self, node, path, body):
        engine = self.engines[node]
        if engine.mesh is None:
            return

        last_keys = next(iter(engine.chains(path, body)[0].values()))[-1:]
        seq = self.agents.entered[node].prompts.seq

        def is_known(router):
            is_listed = router.proxy.learner._listed_seq.get(node, 0) >= seq
            is_indexed = all(router.node.discovery.map.has(node, key) for key in last_keys)
            return is_listed and is_indexed and not router.proxy.learner._tasks

        self.agents.wait_for(lambda: all(map(is_known, self.routers.values())))

    def tokenized(self):
        return sum(engine.tokenized for engine in self.engines.values())

    def wait_checked(self, router, requests):
        """Wait until the router has compared its predicted chunk keys with the engines' keys for `requests` requests.

        Returns {outcome of the comparison: number of requests}.
        """
        wait_until(lambda: sum(router.stats()["checks"].values()) >= requests, 10, "the requests are checked")
        return {outcome: count for outcome, count in router.stats()["checks"].items() if count}
