"""A whole cluster in one process that runs in lockstep, so that days pass by jumps of its clock.

Agents, routers and controllers are real, and gossip on an in-memory network. `engines` has the engines.
"""

import asyncio
import contextlib
import ipaddress
import itertools
import time
from collections import Counter
from unittest import mock

import aiohttp
from prometheus_client.parser import text_string_to_metric_families

import kvmesh
from kvmesh.agent.agent import open_agent
from kvmesh.client import connection
from kvmesh.config.settings import AgentSettings, ControllerSettings, RouterSettings
from kvmesh.node import process
from kvmesh.node.controller import open_controller
from kvmesh.node.scoring.loads import AgentLoads
from kvmesh.node.web.metrics import exposition_text
from kvmesh.router.process import open_router
from tests.days.engines import engine_environment
from tests.mesh.engines.sglang import support as sglang
from tests.support import lockstep
from tests.support.agents import LocalAgents
from tests.support.lan import PORT, Lan

SETTLE_S = 7.0
"""After a jump, each engine has reported again within this time, and each router has checked it."""


class AgingFleet(LocalAgents):
    """All nodes join the first one. Each host has one engine at most."""

    def __init__(self, directory):
        super().__init__(directory)
        self.lan = Lan()
        self.model = sglang.save_model(directory / "model")
        self.nodes = {}
        self.engines = {}
        self.proxies = {}
        self._numbers = itertools.count()

    def run(self, work):
        return asyncio.run_coroutine_threadsafe(work, self._loop).result()

    def add_agent(self, name, memory_bytes, disk_bytes=0, **more):
        if disk_bytes:
            (self.directory / f"{name}.disk").mkdir(exist_ok=True)
            more["disks"] = (f"{self.directory}/{name}.disk:{disk_bytes}",)

        defaults = self._common(name) | {"socket": self.directory / f"{name}.sock"}
        settings = AgentSettings(**defaults | more, memory_bytes=memory_bytes)
        self.nodes[name] = self._enter(name, open_agent(settings, self._opens(self._ip(name)))).node

    def add_router(self, name):
        settings = RouterSettings(**self._common(name), port=0)
        self.nodes[name], addresses = self._enter(name, open_router(settings, self._opens(self._ip(name))))
        self.proxies[name] = f"http://{addresses['proxy_address']}"

    def add_controller(self, name):
        settings = ControllerSettings(**self._common(name))
        self.nodes[name] = self._enter(name, open_controller(settings, self._opens(self._ip(name))))

    def remove(self, name):
        """Stop a node in order."""
        del self.nodes[name], self.entered[name]
        self.proxies.pop(name, None)
        self.stop(name)

    def leave(self, name):
        """Stop an agent as SIGTERM does: with ephemeral disks, it drains first."""
        self.run(self.entered[name].leave())
        self.remove(name)

    def freeze(self, name):
        """Hold a node's traffic from and to other nodes. Its engine and its timers go on."""
        self.do(lambda: (self.lan.stall(name), self.network.stall(self._ip(name))))

    def resume(self, name):
        self.do(lambda: (self.lan.resume(name), self.network.resume(self._ip(name))))

    def seeds(self, names):
        """For ``--join``."""
        return tuple(f"{self._ip(name)}:{PORT}" for name in names)

    def start_engine(self, kind, name, port=None, *, listens=True, **settings):
        engine = self.engines[name] = kind(self, name, port)
        engine.connect(**settings)
        if listens:
            engine.listen()
        return engine

    def end_engine(self, name, *, is_crash=False):
        self.engines.pop(name).end(is_crash=is_crash)

    def own_socket(self, name):
        """A new path to an agent's socket. Its clients count as a process of their own."""
        link = self.directory / f"{next(self._numbers)}.link"
        link.symlink_to(f"{name}.sock")
        return str(link)

    def client(self, name):
        return kvmesh.connect(self.directory / f"{name}.sock")

    def pass_time(self, seconds):
        """Jump ahead while no call is in flight: it would time out."""

        async def jump():
            while _is_calling():  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            lockstep.scheduler.now += max(seconds - SETTLE_S - 1, 0)

        time.sleep(1)
        self.run(jump())
        time.sleep(SETTLE_S)

    def ask(self, router, model, prompt, **more):
        """The status of a streamed completion, or 0 if it breaks, and its headers."""

        async def post():
            body = {"model": model, "prompt": prompt, "stream": True, **more}
            with contextlib.suppress(aiohttp.ClientError):
                async with aiohttp.request("POST", f"{self.proxies[router]}/v1/completions", json=body) as response:
                    await response.read()
                    return response.status, response.headers
            return 0, {}

        return self.run(post())

    def problems(self):
        return self.run(next(iter(self.nodes.values())).health.problems(0))

    def metrics(self, name, problems=()):
        """The samples of a node's ``/metrics``."""
        node = self.nodes[name]
        states = Counter(member.state for member in node.discovery.members())
        text, _ = exposition_text(self.do(node.stats), states, "", problems)
        return [sample for family in text_string_to_metric_families(text.decode()) for sample in family.samples]

    def _ip(self, name):
        return str(ipaddress.ip_address(self.lan.ip(name)))

    def _common(self, name):
        join = self.seeds(list(self.nodes)[:1])
        state_dir = self.directory / f"{name}.state"
        return {"name": name, "mesh_port": 0, "http_port": "off", "join": join, "state_dir": state_dir}


def _is_calling():
    for task in asyncio.all_tasks():
        waiting = task.get_coro()
        while hasattr(waiting, "cr_code"):
            if waiting.cr_code.co_name in ("ask_peer", "_probe", "_check"):
                return True
            waiting = waiting.cr_await
    return False


@contextlib.contextmanager
def open_fleet(directory):
    """The test must have the fixture `connector`."""

    async def open_network(*_, name, members_file, **__):
        return fleet.lan.open(name, members_file=members_file)

    def greet(self, *arguments, real=connection.AgentSocket._greet):
        connection._process_id = str(self.path)[-32:]
        return real(self, *arguments)

    with (
        mock.patch.object(process, "open_network", open_network),
        mock.patch.object(connection.AgentSocket, "_greet", greet),
        mock.patch.object(AgentLoads, "_is_local", return_value=True),  # all engines listen on loopback
        engine_environment(directory),
        AgingFleet(directory) as fleet,
    ):
        try:
            yield fleet
        finally:
            for name in list(fleet.engines):
                fleet.end_engine(name)
