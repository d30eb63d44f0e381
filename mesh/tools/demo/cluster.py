"""The demo's mesh: a controller, three agents and two engines on loopback, as child processes. It has its own key.

The engines load their model while the agents start. They need the agents only for the first question.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import kvmesh
from kvmesh.client.cluster import ClusterClient
from kvmesh.client.controller_client import ControllerClient
from kvmesh.discovery.gossip.wire.keyring import Keyring, generate_key
from kvmesh.tools.demo.account import UnderWay
from kvmesh.tools.demo.children import POLL_S, Child, Children, DemoError, wait_for

CHUNK_TOKENS = 128
"""Half the default chunk size. Tokens after the last full chunk are recomputed, which matters in a short document."""
MEMORY = "512MiB"
DEADLINE_S = 5.0
"""A fixed deadline for each KV cache load, so that the demo always shows a fetch. By default an engine would prefill
instead if that were faster."""
READY_S = 60.0
LOAD_SILENCE_S = 300.0
ANSWER_SILENCE_S = 300.0
"""The timeout in seconds for an engine's next event while it answers. A prefill emits one event per layer."""


class Cluster:
    """The demo's running processes. `agents` and `engines` are keyed by node name."""

    def __init__(self, children: Children, model: Path, model_name: str) -> None:
        self.model_name = model_name
        self.controller_address = ""
        """The controller's mesh address."""
        self.http_address = ""
        """The address of the controller's web UI, if it has one."""
        self.router_address = ""
        self.key_file = children.folder / "cluster.key"
        """The file with the cluster key."""
        self.agents: dict[str, Child] = {}
        self.engines: dict[str, Child] = {}

        self._children = children
        self._model = model
        self._services: list[Child] = []
        """The controller, and the router once there is one."""
        self._join = ""

    def start(self, under_way: UnderWay, *, has_web_ui: bool) -> None:
        """Start all processes but the router, and wait until they are ready."""
        Keyring([generate_key()]).save(self.key_file)
        controller = self._start("controller", "--name", "controller", http_port="0" if has_web_ui else "off")
        self._services.append(controller)
        for node in ("A", "B"):
            self._start_engine(node)

        ready = controller.expect(READY_S)
        self.controller_address = str(ready["mesh_address"])
        self.http_address = str(ready["http_address"]) if has_web_ui else ""
        self._join = str(ready["gossip_address"])

        for node in ("A", "B", "C"):
            self._start_agent(node)
        for agent in self.agents.values():
            agent.expect(READY_S)
        self._load(self.engines, under_way)

    def serve(self, under_way: UnderWay) -> None:
        """Start node A again after its `kill`, and a router. Returns when the router can use both engines."""
        self._start_engine("A")
        self._start_agent("A")
        router = self._start("router", "--name", "router", "--port", "0", "--join", self._join)
        self._services.append(router)

        self.agents["A"].expect(READY_S)
        ready = router.expect(READY_S)
        self.router_address = str(ready["proxy_address"])
        self._load({"A": self.engines["A"]}, under_way)

        for engine in self.engines.values():
            engine.send({"do": "serve"})
            engine.expect(READY_S)

        with ControllerClient(str(ready["mesh_address"]), key_file=self.key_file) as client:
            if wait_for(lambda: _engines_up(client) == len(self.engines), READY_S) is None:
                raise DemoError(f"the router has not found both engines within {READY_S:g} s")

    def stopped_agents(self) -> list[str]:
        """The nodes whose agents have exited, as after a drain. Raises `DemoError` if any other process has."""
        for child in (*self._services, *self.engines.values()):
            child.check()
        return [node for node, agent in self.agents.items() if agent.has_exited]

    def replace_agent(self, node: str) -> None:
        """Kill a node's agent with SIGKILL if it still runs, and start it again."""
        self._children.kill(self.agents.pop(node))
        self._start_agent(node)
        self.agents[node].expect(READY_S)

    def socket(self, node: str) -> Path:
        """The socket of the agent of `node`."""
        return self._children.folder / f"{node}.sock"

    def ask(
        self, node: str, document: str, question: str, *, mesh: bool, new_tokens: int, under_way: UnderWay
    ) -> dict[str, Any]:
        """Ask the engine of `node`, and return its answer event."""
        engine = self.engines[node]
        engine.send({"do": "ask", "document": document, "question": question, "mesh": mesh, "new_tokens": new_tokens})
        while True:
            event = engine.expect(ANSWER_SILENCE_S)
            if event["event"] == "answer":
                return event
            if event["event"] == "layer":
                under_way.step(
                    event["done"], event["of"], f"node {node} prefill: layer {event['done']} of {event['of']}"
                )
            else:
                under_way.text(event["text"])

    def prefetch(self, node: str, document: str, question: str, *, by: str) -> int:
        """Have the engine on node `by` tell the agent of `node` to prefetch a prompt. Returns the chunk count."""
        self.engines[by].send(
            {"do": "prefetch", "socket": str(self.socket(node)), "document": document, "question": question}
        )
        return int(self.engines[by].expect(ANSWER_SILENCE_S)["chunks"])

    def kill(self, node: str) -> None:
        """Kill a node's agent and engine with SIGKILL."""
        self._children.kill(self.agents.pop(node))
        self._children.kill(self.engines.pop(node))

    def restart_agent(self, node: str) -> None:
        """Kill a node's agent with SIGKILL once all its chunks are on disk, and start it again."""
        socket = self.socket(node)
        with kvmesh.connect(socket) as mesh:
            wait_for(lambda: not mesh.stats()["disk"]["unwritten_chunks"], READY_S)

        self.replace_agent(node)
        with kvmesh.connect(socket) as mesh:
            wait_for(lambda: mesh.stats()["disk"]["disks"][0]["loaded"] > 0, READY_S)

    def _start_engine(self, node: str) -> None:
        arguments = (self._model, self.model_name, self.socket(node), CHUNK_TOKENS, DEADLINE_S)
        self.engines[node] = self._children.start(
            f"engine {node}", "-m", "kvmesh.tools.demo.engine", *map(str, arguments)
        )

    def _start_agent(self, node: str) -> None:
        """Start a node's agent. Node B's agent also gets a disk tier."""
        flags = ["--memory", MEMORY, "--socket", str(self.socket(node)), "--join", self._join]
        if node == "B":
            flags += ["--disk", f"{self._children.folder}:{MEMORY}", "--disk-write", "all"]
        self.agents[node] = self._start("agent", "--name", node, *flags)

    def _start(self, role: str, *flags: str, http_port: str = "off") -> Child:
        name = f"agent {flags[1]}" if role == "agent" else role
        ports = ("--mesh-port", "0", "--gossip-port", "0", "--http-port", http_port)
        files = ("--state-dir", str(self._children.folder), "--key-file", str(self.key_file))
        return self._children.start(name, "-m", "kvmesh.cli", role, "--json", *ports, *files, *flags)

    def _load(self, engines: Mapping[str, Child], under_way: UnderWay) -> None:
        """Wait until these engines are ready."""
        done = dict.fromkeys(engines, 0)
        steps = 1
        last_event_at = time.monotonic()

        while any(done[node] < steps for node in done):
            for node, engine in engines.items():
                event = engine.receive(POLL_S)
                if event is None:
                    continue
                last_event_at = time.monotonic()
                steps = event.get("of", steps)
                done[node] = steps if event["event"] == "ready" else event["done"]
                under_way.step(sum(done.values()), steps * len(done), f"engine {node}: {event.get('what', 'ready')}")

            if time.monotonic() - last_event_at > LOAD_SILENCE_S:
                raise DemoError(f"the engines did not load their model within {LOAD_SILENCE_S:g} s")


def _engines_up(router: ClusterClient) -> int:
    return sum(engine["state"] == "up" for engine in router.stats()["router"]["engines"])
