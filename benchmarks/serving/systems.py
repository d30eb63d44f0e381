"""The systems under test: two vLLM servers, a core each, and the processes of their shared cache.

A `Deployment` serves many runs, and `prepare` empties its caches before each. It knows no workload.
"""

from __future__ import annotations

import json
import os
import random
import subprocess
import sys
import urllib.request
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import kvmesh
from benchmarks.serving.processes import HOST, Processes, child_environment, free_port

ENGINE_CACHE_MIB = 80
"""10,000 tokens: less than the prefixes of a workload."""
REQUEST_TIMEOUT_S = 90.0
WARM_UP_TIMEOUT_S = 120.0
WARM_UP_TOKENS = 520
NODES = (0, 1)
TRANSFERRED = "vllm:external_prefix_cache_hits_total"
KVMESH = (sys.executable, "-m", "kvmesh.cli")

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

    def missing(self, system: str) -> str | None:
        """Why a system cannot run, if it cannot. LMCache's peers use Mooncake's transfer engine."""
        if not self.python.is_file():
            return "vLLM is not installed: make bench-serving"
        needs = {"lmcache": ("lmcache", "mooncake"), "mooncake": ("mooncake",), "nixl-pd": ("nixl",)}
        for package in needs.get(system, ()):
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
    """Two engines without a connector. Subclasses add a shared cache of `pool_mib` to each node."""

    has_fixed_pool = False
    """Whether another size of the pool needs another deployment."""

    def __init__(self, installation: Installation, pool_mib: int, scratch: Path, logs: Path) -> None:
        self.processes = Processes(logs)
        self._installation, self._pool_mib, self._scratch = installation, pool_mib, scratch
        self._ports = [free_port() for _ in NODES]
        self.engines = [f"http://{HOST}:{port}" for port in self._ports]

    def start(self) -> None:
        """Start all processes, and wait for the engines."""
        cores = sorted(os.sched_getaffinity(0))
        for node, (connector, environment) in zip(NODES, self._start_cache(), strict=True):
            command = ["taskset", "-c", cores[node % len(cores)], self._installation.python]
            command += ["-m", "vllm.entrypoints.openai.api_server", "--model", self._installation.model]
            command += ["--served-model-name=m", "--host", HOST, "--port", self._ports[node], "--dtype=float32"]
            command += ["--enforce-eager", "--enable-prompt-tokens-details", "--disable-uvicorn-access-log"]
            command += ["--max-model-len=6144", "--kv-cache-memory-bytes", ENGINE_CACHE_MIB << 20]
            if connector:
                command += ["--kv-transfer-config", json.dumps(connector | {"kv_role": "kv_both"})]
            # Scheduler and model share a process, as on one GPU. On a CPU the default is two, which spin.
            self.processes.start(
                f"engine{node}", command, VLLM_ENABLE_V1_MULTIPROCESSING="0", VLLM_CPU_OMP_THREADS_BIND="nobind",
                VLLM_SERVER_DEV_MODE="1", **environment,
            )  # fmt: skip
        self.processes.wait_until(lambda: [fetch(f"{url}/health") for url in self.engines], "the engines respond")

    def prepare(self, pool_mib: int, *, has_router: bool) -> list[str]:
        """Empty the caches and warm up. Returns the URLs that get the requests in turn."""
        self._reset_engines(reset_external=False)
        for url in self.engines:
            _complete(url, _new_prompt())
        return self.engines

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

    def _start_cache(self) -> list[tuple[dict[str, Any], dict[str, str]]]:
        """Start the shared cache. Returns each engine's connector and environment."""
        return [({}, {}) for _ in NODES]

    def _reset_engines(self, *, reset_external: bool) -> None:
        urls = [f"{url}/reset_prefix_cache?reset_external={reset_external}" for url in self.engines]
        self.processes.wait_until(
            lambda: all(json.loads(fetch(url, {})[0])["success"] for url in urls), "caches are empty", WARM_UP_TIMEOUT_S
        )

    def _wait_until_sharing(self) -> None:
        """Warm up until each engine has loaded what the other one computed: a cache that is not connected yet would
        look like a slow one."""
        for first, second in (self.engines, self.engines[::-1]):

            def shares(first: str = first, second: str = second) -> bool:
                _complete(first, prompt := _new_prompt())
                return _complete(second, prompt)[0] > 0

            self.processes.wait_until(shares, "the engines share a prefix", WARM_UP_TIMEOUT_S)


class KVMeshDeployment(Deployment):
    """An agent for each engine, with a key and over TCP, as on two hosts. Each run has new agents and a new router."""

    def prepare(self, pool_mib: int, *, has_router: bool) -> list[str]:
        self.processes.stop("router", "agent0", "agent1")
        self._start_agents(pool_mib)
        port = free_port()
        if has_router:
            self._start_router(port)
        self._reset_engines(reset_external=False)  # a reset of the connector would stop the sharing for good
        self._wait_for_agents()
        self._wait_until_sharing()
        if not has_router:
            return self.engines
        router, nodes = f"http://{HOST}:{port}", Counter[str]()

        def reaches_both() -> bool:
            with ThreadPoolExecutor() as pool:
                nodes.update(node for _, node in pool.map(_complete, [router] * 3, [_new_prompt() for _ in range(3)]))
            return len(nodes) == len(NODES)

        self.processes.wait_until(reaches_both, "the router uses both engines", WARM_UP_TIMEOUT_S)
        return [router]

    def top(self) -> dict[str, Any] | None:
        with kvmesh.connect(self._scratch / "agent1.sock") as mesh:  # agent0 may have been killed
            return mesh.top()

    def explain(self, rows: int) -> dict[str, Any]:
        found = {}
        for name in sorted({"agent0", "agent1"} & set(self.processes.running)):
            with kvmesh.connect(self._scratch / f"{name}.sock") as mesh:
                found[name] = mesh.last_gets(rows)
        return found

    def _start_cache(self) -> list[tuple[dict[str, Any], dict[str, str]]]:
        keygen = [*KVMESH, "keygen", str(self._scratch / "key")]
        subprocess.run(keygen, check=True, capture_output=True, env=child_environment())
        self._start_agents(self._pool_mib)
        connector = {"kv_connector": "MeshConnector", "kv_connector_module_path": "kvmesh.engines.vllm"}
        environment = {"PYTHONPATH": str(Path(kvmesh.__path__[0]).parent)}  # the links of the editable install
        sockets = [str(self._scratch / f"agent{node}.sock") for node in NODES]
        return [(connector | {"kv_connector_extra_config": {"socket": path}}, environment) for path in sockets]

    def _start_router(self, port: int) -> None:
        self.processes.start("router", [*KVMESH, "router", "--port", port, *self._node_flags("router", 0)])

    def _start_agents(self, pool_mib: int) -> None:
        self._gossip_ports = [free_port() for _ in NODES]
        for node in NODES:
            command = [*KVMESH, "agent", *self._node_flags(f"n{node}", self._gossip_ports[node]), "--transports=zmq"]
            command += [f"--memory={pool_mib}MiB", f"--socket={self._scratch}/agent{node}.sock"]
            self.processes.start(f"agent{node}", [*command, "--engine", self.engines[node]])

    def _node_flags(self, name: str, gossip_port: int) -> list[str]:
        flags = [f"--name={name}", f"--bind={HOST}", "--mesh-port=0", f"--gossip-port={gossip_port}", "--http-port=off"]
        flags += [f"--key-file={self._scratch}/key", f"--state-dir={self._scratch}/{name}-{self._gossip_ports[0]}"]
        return flags + [f"--join={HOST}:{port}" for port in self._gossip_ports if port != gossip_port]

    def _wait_for_agents(self) -> None:
        def have_met() -> bool:
            try:
                return len((self.top() or {})["nodes"]) >= len(NODES)
            except kvmesh.AgentUnavailableError:
                return False

        self.processes.wait_until(have_met, "the agents have met", WARM_UP_TIMEOUT_S)


class DisaggregatedDeployment(KVMeshDeployment):
    """The first engine prefills and the second one decodes, behind ``kvmesh router``."""

    def prepare(self, pool_mib: int, *, has_router: bool) -> list[str]:
        super().prepare(pool_mib, has_router=False)
        self._start_router(port := free_port())
        router = f"http://{HOST}:{port}"
        self.processes.wait_until(lambda: _complete(router, _new_prompt())[0], "it disaggregates", WARM_UP_TIMEOUT_S)
        return [router]

    def _start_cache(self) -> list[tuple[dict[str, Any], dict[str, str]]]:
        connectors = super()._start_cache()
        for (connector, _), role in zip(connectors, ("prefill", "decode"), strict=True):
            connector["kv_connector_extra_config"]["role"] = role
        return connectors


class NixlDeployment(Deployment):
    """The same with vLLM's NixlConnector (UCX over TCP), behind vllm-router."""

    def prepare(self, pool_mib: int, *, has_router: bool) -> list[str]:
        self.processes.stop("router")
        self._reset_engines(reset_external=False)
        port = free_port()
        command = [self._installation.python, "-m", "vllm_router.launch_router", "--vllm-pd-disaggregation"]
        command += ["--prefill", self.engines[0], "--decode", self.engines[1], "--host", HOST, "--port", port]
        self.processes.start("router", [*command, "--prometheus-host", HOST, "--prometheus-port", free_port()])

        def transfers() -> bool:
            before = self.counters().get(TRANSFERRED, 0.0)
            _complete(f"http://{HOST}:{port}", _new_prompt())
            return self.counters().get(TRANSFERRED, 0.0) > before

        self.processes.wait_until(transfers, "it disaggregates", WARM_UP_TIMEOUT_S)
        return [f"http://{HOST}:{port}"]

    def _start_cache(self) -> list[tuple[dict[str, Any], dict[str, str]]]:
        environment = self._installation.rival_environment()
        environment |= {"UCX_TLS": "tcp", "UCX_NET_DEVICES": "lo", "VLLM_NIXL_SIDE_CHANNEL_HOST": HOST}
        connector: dict[str, Any] = {"kv_connector": "NixlConnector", "kv_buffer_device": "cpu"}
        connector["kv_connector_extra_config"] = {"num_threads": 0}  # no thread pool beside its progress thread
        return [(connector, environment | {"VLLM_NIXL_SIDE_CHANNEL_PORT": str(free_port())}) for _ in NODES]


class RivalDeployment(Deployment):
    """A cache that vLLM empties through its connector."""

    has_fixed_pool = True

    def prepare(self, pool_mib: int, *, has_router: bool) -> list[str]:
        assert pool_mib == self._pool_mib
        self._reset_engines(reset_external=True)
        self._wait_until_sharing()
        return self.engines


class LMCacheDeployment(RivalDeployment):
    """An LMCache server for each engine. They find each other through a coordinator, and transfer peer-to-peer."""

    def close(self) -> None:
        super().close()
        for path in Path("/dev/shm").glob(f"*{self._scratch.name}*"):  # a server that was killed leaves its pool
            path.unlink(missing_ok=True)

    def _start_cache(self) -> list[tuple[dict[str, Any], dict[str, str]]]:
        environment, coordinator = self._installation.rival_environment(), free_port()
        lmcache = [self._installation.python, "-m", "lmcache.cli.main"]
        command = [*lmcache, "coordinator", "--host", HOST, "--port", coordinator]
        self.processes.start("coordinator", command, **environment)
        connectors = []
        for node in NODES:
            port = free_port()
            command = [*lmcache, "server", "--host", HOST, "--port", port, "--http-host", HOST]
            command += ["--http-port", free_port(), "--prometheus-port", free_port(), "--eviction-policy", "LRU"]
            command += ["--l1-size-gb", self._pool_mib / 1024, "--no-l1-use-lazy"]
            command += ["--supported-transfer-mode", "engine_driven", "--shm-name", f"{self._scratch.name}_{node}"]
            command += ["--coordinator-url", f"http://{HOST}:{coordinator}", "--coordinator-advertise-ip", HOST]
            command += ["--p2p-advertise-url", f"{HOST}:{free_port()}", "--p2p-transfer-engine", "mooncake_te"]
            self.processes.start(f"lmcache{node}", command, **environment)
            settings = {"host": f"tcp://{HOST}", "port": port, "mp_transfer_mode": "engine_driven"}
            connector = {
                "kv_connector": "LMCacheMPConnector",
                "kv_connector_module_path": "lmcache.integration.vllm.lmcache_mp_connector",
                "kv_connector_extra_config": {f"lmcache.mp.{name}": value for name, value in settings.items()},
            }
            connectors.append((connector, environment))
        return connectors


class MooncakeDeployment(RivalDeployment):
    """Mooncake Store over TCP: a master, and the pools inside the engines."""

    def _start_cache(self) -> list[tuple[dict[str, Any], dict[str, str]]]:
        port, file = free_port(), self._scratch / "mooncake.json"
        settings = {
            "metadata_server": "P2PHANDSHAKE", "master_server_address": f"{HOST}:{port}", "protocol": "tcp",
            "device_name": "", "global_segment_size": self._pool_mib << 20, "local_buffer_size": 64 << 20,
        }  # fmt: skip
        file.write_text(json.dumps(settings))
        environment = self._installation.rival_environment() | {"MOONCAKE_CONFIG_PATH": str(file)}
        command = [self._installation.rivals / "mooncake/mooncake_master", f"--rpc_address={HOST}"]
        command += [f"--rpc_port={port}", f"--metrics_host={HOST}", f"--metrics_port={free_port()}"]
        self.processes.start("master", command, **environment)
        return [({"kv_connector": "MooncakeStoreConnector"}, environment) for _ in NODES]


DEPLOYMENTS: dict[str, type[Deployment]] = {
    "none": Deployment,
    "kvmesh": KVMeshDeployment,
    "kvmesh-router": KVMeshDeployment,
    "lmcache": LMCacheDeployment,
    "mooncake": MooncakeDeployment,
    "kvmesh-pd": DisaggregatedDeployment,
    "nixl-pd": NixlDeployment,
}


def _new_prompt() -> list[int]:
    return _warm_up_tokens.choices(range(1000, 40_000), k=WARM_UP_TOKENS)


def _complete(url: str, prompt: list[int]) -> tuple[int, str]:
    """The cached tokens of one request, and the node that the router chose."""
    body, headers = fetch(
        f"{url}/v1/completions", {"model": "m", "prompt": prompt, "max_tokens": 8, "ignore_eos": True}
    )
    details = json.loads(body)["usage"].get("prompt_tokens_details") or {}
    return details.get("cached_tokens") or 0, headers.get("x-kvmesh-node", "")
