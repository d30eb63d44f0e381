"""The systems under test: vLLM servers, and the processes of their shared cache. `rivals` has those of others.

A `Deployment` serves many runs, and `prepare` empties its caches before each. It knows no workload.
"""

from __future__ import annotations

import json
import os
import random
import re
import subprocess
import sys
import urllib.request
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import kvmesh
from benchmarks.serving.hosts import Hosts
from benchmarks.serving.processes import Processes, child_environment, free_port
from benchmarks.serving.testbed import Scale, Testbed

ENGINE_CACHE_TOKENS = 10_240
"""Less than the prefixes of a workload."""
AGENTS_CACHE_TOKENS = 13_312
POOL_TOKENS = 65_536
"""The shared cache of each node."""
ENGINE_MODULES = Path(__file__).with_name("engine").absolute()
REQUEST_TIMEOUT_S = 90.0
WARM_UP_TIMEOUT_S = 120.0
WARM_UP_TOKENS = 520
KVMESH = (sys.executable, "-m", "kvmesh.cli")

Connector = tuple[dict[str, Any], dict[str, str]]
"""An engine's ``--kv-transfer-config``, and its environment variables."""

_opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
_warm_up_tokens = random.Random(0)


@dataclass(frozen=True, slots=True)
class Installation:
    """Where things are on this machine."""

    python: Path
    """The interpreter that has vLLM."""
    rivals: Path
    """The folder to which ``make bench-serving`` installs."""
    model: Path
    testbed: Testbed = field(default_factory=Testbed)
    hosts: Hosts = field(default_factory=Hosts)

    def missing(self, system: str) -> str | None:
        """Why a system cannot run, if it cannot. LMCache's peers use Mooncake's transfer engine."""
        if not self.python.is_file():
            return "vLLM is not installed: make bench-serving"
        needs = {"lmcache": ("lmcache", "mooncake"), "mooncake": ("mooncake",), "nixl": ("nixl",)}
        if system.startswith("oracle") and self.testbed.pace is None:
            return "it needs --pace"
        for package in needs.get(system.partition("-")[0], ()):
            if not (self.rivals / package).is_dir():
                return f"{package} is not installed: make bench-serving"
        return None

    def rival_environment(self) -> dict[str, str]:
        """Lets vLLM's interpreter find the rivals and their libraries."""
        libraries = sorted({str(path.parent) for path in self.rivals.glob("debian/**/lib*.so.*")})
        return {"PYTHONPATH": str(self.rivals), "LD_LIBRARY_PATH": ":".join(libraries)}


def fetch(url: str, document: object = None) -> tuple[str, Any]:
    """GET, or POST `document`: the body and the headers of the response."""
    body = None if document is None else json.dumps(document).encode()
    request = urllib.request.Request(url, body, {"Content-Type": "application/json"})
    with _opener.open(request, timeout=REQUEST_TIMEOUT_S) as response:
        return response.read().decode(), response.headers


class Deployment:
    """Engines without a connector. Subclasses add a shared cache to each node."""

    engine_flags: tuple[str, ...] = ()

    def __init__(self, installation: Installation, units: Scale, scratch: Path, logs: Path) -> None:
        self._units, testbed = units, installation.testbed
        self._pace = {"PACE": json.dumps(testbed.timing(units))} if testbed.pace else {}
        self.processes = Processes(logs)
        self._installation, self._scratch, self._hosts = installation, scratch, installation.hosts
        self._pool_bytes = POOL_TOKENS * testbed.token_bytes
        self._nodes = range(installation.testbed.engines)
        self._ports = [free_port() for _ in self._nodes]
        self.engines = [f"http://{self._hosts.address(node)}:{self._ports[node]}" for node in self._nodes]

    def start(self) -> None:
        """Start all processes, and wait for the engines."""
        for node, connector in zip(self._nodes, self._start_cache(), strict=True):
            self._start_engine(node, *connector)
        self.processes.wait_until(lambda: [fetch(f"{url}/health") for url in self.engines], "the engines respond")

    def pace(self, phase: str, link_times: float) -> None:
        """Tell paced engines that the "set-up", the "warm-up" or the "run" begins, and set the links' bandwidth."""
        self._hosts.scale_links(link_times * self._units.seconds / self._units.tokens)
        long_prefill = self._installation.testbed.long_prefill_tokens // self._units.tokens * (phase == "run")
        call = {"method": "pace", "args": [phase, str(long_prefill)]}
        if self._pace:
            self._on_each_engine(lambda url, _: fetch(f"{url}/collective_rpc", call))

    def prepare(self, system: str) -> list[str]:
        """Empty the caches and warm up. Returns the URLs that get the requests in turn."""
        self._reset_engines(reset_external=False)
        self._on_each_engine(lambda url, _: complete(url, new_prompt()))
        return self.engines

    def block_tokens(self) -> int:
        """The size of vLLM's blocks."""
        found = re.search(
            r'^vllm:cache_config_info.*[{,]block_size="(\d+)"', fetch(f"{self.engines[0]}/metrics")[0], re.MULTILINE
        )
        return int(found[1]) if found else 1

    def counters(self) -> dict[str, float]:
        """vLLM's counters, with those of its connector, summed over the engines."""
        sums: dict[str, float] = {}
        for url in self.engines:
            for line in fetch(f"{url}/metrics")[0].splitlines():
                name, _, labels = line.partition("{")
                if name.startswith("vllm:") and name.endswith("_total"):
                    source = labels.partition('source="')[2].partition('"')[0]
                    name += f"/{source}" if source else ""
                    sums[name] = sums.get(name, 0.0) + float(line.split()[-1])
        return sums

    def top(self) -> dict[str, Any] | None:
        """What ``kvmesh top --json`` prints, if there are agents."""
        return None

    def explain(self, rows: int) -> dict[str, Any]:
        """By agent: what ``kvmesh explain --last`` prints as JSON."""
        return {}

    def close(self) -> None:
        """End all processes."""
        self.processes.stop(*self.processes.running)

    def _start_cache(self) -> list[Connector]:
        """Start the shared cache. Returns each engine's connector."""
        return [({}, {}) for _ in self._nodes]

    def _start_on(self, node: int, name: str, command: list[Any], **environment: str) -> None:
        """Start a process on the host of an engine."""
        own = dict.fromkeys(("VLLM_HOST_IP", "MC_TCP_BIND_ADDRESS"), self._hosts.address(node))
        self.processes.start(f"{name}{node}", [*self._hosts.enter(node), *command], **own, **environment)

    def _start_engine(self, node: int, connector: dict[str, Any], environment: dict[str, str]) -> None:
        testbed = self._installation.testbed
        command: list[Any] = [self._installation.python, "-m", "vllm.entrypoints.openai.api_server"]
        command += ["--model", self._installation.model, "--served-model-name=m", "--max-model-len=7168"]
        command += ["--host", self._hosts.address(node), "--port", self._ports[node], "--disable-uvicorn-access-log"]
        is_scaled = self._units.tokens > 1
        cache_bytes = (AGENTS_CACHE_TOKENS if is_scaled else ENGINE_CACHE_TOKENS) * testbed.token_bytes
        command += ["--kv-cache-memory-bytes", cache_bytes, "--enable-prompt-tokens-details", *self.engine_flags]
        if is_scaled:
            command += ["--block-size=32", "--disable-log-stats", "--max-num-seqs=64"]
            command += ["--max-num-batched-tokens", 8192 // self._units.tokens]
        if connector:
            command += ["--kv-transfer-config", json.dumps(connector | {"kv_role": "kv_both"})]
        environment = environment | {"VLLM_SERVER_DEV_MODE": "1"}
        if testbed.model:
            gpus = os.environ.get("CUDA_VISIBLE_DEVICES", "").split(",")
            environment["CUDA_VISIBLE_DEVICES"] = gpus[node] if len(gpus) >= testbed.engines else str(node)
        else:
            command += ["--dtype=float32", "--enforce-eager"]
            # Scheduler and model share a process, as on one GPU. On a CPU the default is two, which spin.
            environment |= {"VLLM_ENABLE_V1_MULTIPROCESSING": "0", "VLLM_CPU_OMP_THREADS_BIND": "nobind"}
        if testbed.pace is not None:
            command += ["--worker-cls=paced_worker.PacedWorker"]
            environment |= self._pace
            environment["PYTHONPATH"] = ":".join(filter(None, [str(ENGINE_MODULES), environment.get("PYTHONPATH")]))
        elif not testbed.model:
            cores = sorted(os.sched_getaffinity(0))
            command = ["taskset", "-c", cores[node % len(cores)], *command]
        self._start_on(node, "engine", command, **environment)

    def _on_each_engine(self, work: Callable[[str, str], object]) -> None:
        """Call `work` with each engine's URL and that of the next one, all at once."""
        with ThreadPoolExecutor(len(self.engines)) as pool:
            list(pool.map(work, self.engines, [*self.engines[1:], self.engines[0]]))

    def _reset_engines(self, *, reset_external: bool) -> None:
        urls = [f"{url}/reset_prefix_cache?reset_external={reset_external}" for url in self.engines]
        self.processes.wait_until(
            lambda: all(json.loads(fetch(url, {})[0])["success"] for url in urls), "caches are empty", WARM_UP_TIMEOUT_S
        )

    def _wait_until_sharing(self) -> None:
        """Warm up until each engine has loaded what another one computed: a cache that is not connected yet would look
        like a slow one."""

        def shares(first: str, second: str) -> bool:
            complete(first, prompt := new_prompt())
            return complete(second, prompt)[0] > 0

        what = "the engines share a prefix"
        self._on_each_engine(lambda *pair: self.processes.wait_until(lambda: shares(*pair), what, WARM_UP_TIMEOUT_S))


class OracleDeployment(Deployment):
    """See `engine.oracle`."""

    def prepare(self, system: str) -> list[str]:
        self._empty_table()
        return super().prepare(system)

    def _empty_table(self) -> None:
        with (self._scratch / "table").open("wb") as file:
            file.truncate(1 << 28)  # sparse

    def _start_cache(self) -> list[Connector]:
        self._empty_table()
        connector: dict[str, Any] = {"kv_connector": "OracleConnector", "kv_connector_module_path": "oracle"}
        connector["kv_connector_extra_config"] = {"table": str(self._scratch / "table")}
        return [(connector, {}) for _ in self._nodes]


class KVMeshDeployment(Deployment):
    """An agent for each engine, with a key and over TCP, as on several hosts. Each run has new agents and a new router.
    For the system ``local`` the agents do not join each other: each host only offloads to its own memory."""

    def prepare(self, system: str) -> list[str]:
        self.processes.stop("router", "router2", *self._agents())
        self._start_agents(joins=not system.startswith("local"))
        names = {"kvmesh-router": ["router"], "kvmesh-routers": ["router", "router2"]}.get(system, [])
        routers = [*map(self._start_router, names)]
        self._reset_engines(reset_external=False)  # a reset of the connector would stop the sharing for good
        if system.startswith("local"):
            self._on_each_engine(lambda url, _: self._wait_until_offloading(url))
            return self.engines
        self._wait_for_agents()
        self._wait_until_sharing()
        for router in routers:
            self._wait_for_router(router)
        return routers or self.engines

    def _wait_for_router(self, router: str) -> None:
        nodes: set[str] = set()

        def reaches_all() -> bool:
            self._on_each_engine(lambda *_: nodes.add(complete(router, new_prompt())[1]))
            return len(nodes) == len(self.engines)

        self.processes.wait_until(reaches_all, "the router uses all engines", WARM_UP_TIMEOUT_S)

    def top(self) -> dict[str, Any] | None:
        with kvmesh.connect(self._scratch / "agent1.sock") as mesh:  # agent0 may have been killed
            return mesh.top()

    def explain(self, rows: int) -> dict[str, Any]:
        found = {}
        for name in self._agents():
            with kvmesh.connect(self._scratch / f"{name}.sock") as mesh:
                found[name] = mesh.last_gets(rows)
        return found

    def _agents(self) -> list[str]:
        return [name for name in self.processes.running if name.startswith("agent")]

    def _start_cache(self) -> list[Connector]:
        keygen = [*KVMESH, "keygen", str(self._scratch / "key")]
        subprocess.run(keygen, check=True, capture_output=True, env=child_environment())
        connector = {"kv_connector": "MeshConnector", "kv_connector_module_path": "kvmesh.engines.vllm"}
        environment = {"PYTHONPATH": str(Path(kvmesh.__path__[0]).parent)}  # the links of the editable install
        sockets = [str(self._scratch / f"agent{node}.sock") for node in self._nodes]
        more = {"chunk_tokens": 128} if self._units.tokens > 1 else {}
        return [(connector | {"kv_connector_extra_config": {"socket": path, **more}}, environment) for path in sockets]

    def _start_router(self, name: str = "router") -> str:
        hub, port = self._hosts.hub, free_port()
        flags = self._node_flags(name, f"{hub}:0", self._seeds)
        program = (sys.executable, ENGINE_MODULES / "scaled.py") if self._pace else KVMESH
        self.processes.start(name, [*program, "router", "--port", port, *flags], **self._pace)
        return f"http://{hub}:{port}"

    def _start_agents(self, *, joins: bool) -> None:
        self._seeds = [f"{self._hosts.address(node)}:{free_port()}" for node in self._nodes]
        for node in self._nodes:
            self._start_agent(node, self._seeds * joins)

    def _start_agent(self, node: int, seeds: list[str]) -> None:
        command = [*KVMESH, "agent", *self._node_flags(f"n{node}", self._seeds[node], seeds), "--transports=zmq"]
        command += [f"--memory={self._pool_bytes}", f"--socket={self._scratch}/agent{node}.sock", "--shutdown-s=0"]
        self._start_on(node, "agent", [*command, "--engine", self.engines[node]])

    def _node_flags(self, name: str, gossip: str, seeds: list[str]) -> list[str]:
        host, _, port = gossip.partition(":")
        flags = [f"--name={name}", f"--bind={host}", "--mesh-port=0", f"--gossip-port={port}", "--http-port=off"]
        flags += [f"--key-file={self._scratch}/key", f"--state-dir={self._scratch}/{name}-{self._seeds[0]}"]
        return flags + [f"--join={seed}" for seed in seeds if seed != gossip]

    def _wait_until_offloading(self, url: str) -> None:
        """Warm up until an engine has loaded from its agent what its own cache has lost."""

        def loads() -> bool:
            complete(url, prompt := new_prompt())
            fetch(f"{url}/reset_prefix_cache", {})
            return complete(url, prompt)[0] > 0

        self.processes.wait_until(loads, "an engine loads from its agent", WARM_UP_TIMEOUT_S)

    def _wait_for_agents(self) -> None:
        def have_met() -> bool:
            try:
                return len((self.top() or {})["nodes"]) >= len(self.engines)
            except kvmesh.AgentUnavailableError:
                return False

        self.processes.wait_until(have_met, "the agents have met", WARM_UP_TIMEOUT_S)


class DisaggregatedDeployment(KVMeshDeployment):
    """Every other engine prefills and the others decode, behind ``kvmesh router``."""

    def prepare(self, system: str) -> list[str]:
        super().prepare(system)
        router = self._start_router()

        def disaggregates() -> bool:
            _, headers = fetch(f"{router}/v1/completions", {"model": "m", "prompt": new_prompt(), "max_tokens": 8})
            return "x-kvmesh-prefill-node" in headers

        self.processes.wait_until(disaggregates, "it disaggregates", WARM_UP_TIMEOUT_S)
        return [router]

    def drain_and_restart(self, node: int) -> None:
        """Drain an agent, and start it again, as an upgrade does. Its engine runs on."""
        with kvmesh.connect(self._scratch / f"agent{node}.sock") as mesh:
            mesh.drain()
        self.processes.running[f"agent{node}"].wait(WARM_UP_TIMEOUT_S)
        self._start_agent(node, self._seeds)
        self._wait_for_agents()

    def _start_cache(self) -> list[Connector]:
        connectors = super()._start_cache()
        for node, (connector, _) in enumerate(connectors):
            connector["kv_connector_extra_config"]["role"] = ("prefill", "decode")[node % 2]
        return connectors


def new_prompt() -> list[int]:
    """One for a warm-up, which no engine has seen."""
    return _warm_up_tokens.choices(range(1000, 40_000), k=WARM_UP_TOKENS)


def complete(url: str, prompt: list[int] | str) -> tuple[int, str]:
    """The cached tokens of one request, and the node that the router chose."""
    body, headers = fetch(
        f"{url}/v1/completions", {"model": "m", "prompt": prompt, "max_tokens": 8, "ignore_eos": True}
    )
    details = json.loads(body)["usage"].get("prompt_tokens_details") or {}
    return details.get("cached_tokens") or 0, headers.get("x-kvmesh-node", "")
