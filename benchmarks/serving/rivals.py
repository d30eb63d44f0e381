"""The deployments of other projects' connectors: LMCache, Mooncake Store and NixlConnector.

They are unchanged, except that LMCache waits for its peer reads (`engine.whole_reads`). It uses Mooncake's transfer
engine, because with NIXL, its default, each idle server spins on a core.
"""

from __future__ import annotations

import json
import re
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from benchmarks.serving.processes import RunError, free_port
from benchmarks.serving.systems import (
    ENGINE_MODULES,
    LEAVING_NODE,
    WARM_UP_TIMEOUT_S,
    Connector,
    Deployment,
    Prompt,
    call_worker,
    complete,
    fetch,
    new_prompt,
)
from benchmarks.serving.testbed import DISK_TOKENS, REFERENCE_DISK_BYTES_PER_S

TRANSFERRED = "vllm:external_prefix_cache_hits_total"
DRAIN_S = 20.0
"""The time that Mooncake gets to move a leaving host's KV cache to other hosts: kvmesh's default ``--shutdown-s``."""
DRAIN_CONCURRENCY = 4096
"""How many blocks Mooncake may move at a time when it drains a host. Its default is only four."""
LEASE_MS = 60_000
"""Mooncake's read lease. A read fails if its lease expires, and loading a long prompt outlasts the default lease."""
LMCACHE_FLAGS = ("--eviction-trigger-watermark=0.85", "--eviction-ratio=0.05", "--l2-prefetch-policy=retain")
"""Make LMCache keep more of its cache: by default it evicts a fifth at 80 % full, and drops chunks fetched from peers.

The watermark must leave free space for a whole prompt, since LMCache evicts only once a second, and a fetch into a full
cache is a miss.
"""


class BehindVllmRouter(Deployment):
    """A deployment whose engines can run behind vllm-router."""

    def _start_router(self, *flags: str) -> str:
        self.processes.stop("router")
        hub = self._hosts.hub
        port = free_port()
        command = [self._installation.python, "-m", "vllm_router.launch_router", *flags, "--host", hub, "--port", port]
        self.processes.start("router", [*command, "--prometheus-host", hub, "--prometheus-port", free_port()])
        return f"http://{hub}:{port}"


class NixlDeployment(BehindVllmRouter):
    """Disaggregation with vLLM's NixlConnector (UCX over TCP): even-numbered engines prefill, the others decode."""

    def prepare(self, system: str) -> list[str]:
        self._reset_engines(reset_external=False)
        roles = [word for node, url in enumerate(self.engines) for word in (("--prefill", "--decode")[node % 2], url)]
        router = self._start_router("--vllm-pd-disaggregation", *roles)

        def transfers() -> bool:
            before = self.counters().get(TRANSFERRED, 0.0)
            complete(router, new_prompt())
            return self.counters().get(TRANSFERRED, 0.0) > before

        self.processes.wait_until(transfers, "the router disaggregates", WARM_UP_TIMEOUT_S)
        return [router]

    def _start_cache(self, node: int) -> Connector:
        connector: dict[str, Any] = {"kv_connector": "NixlConnector", "kv_buffer_device": "cpu"}
        connector["kv_connector_extra_config"] = {"num_threads": 0}  # NIXL runs only its progress thread, no pool

        return connector, self._installation.rival_environment() | {
            "UCX_TLS": "tcp",
            "UCX_NET_DEVICES": "eth0" if self._hosts.enter(node) else "lo",
            "VLLM_NIXL_SIDE_CHANNEL_HOST": self._hosts.address(node),
            "VLLM_NIXL_SIDE_CHANNEL_PORT": str(free_port()),
        }


class RivalDeployment(BehindVllmRouter):
    """Engines with a competing shared KV cache (LMCache or Mooncake), which vLLM's ``/reset_prefix_cache`` can empty.

    A system whose name ends with ``-router`` runs behind vllm-router with its cache-aware policy.
    """

    shares_between_hosts = True
    engine_flags = ("--enable-scale-out",)
    """Without this vLLM flag, vllm-router cannot get a prompt's token ids, and silently routes by load alone."""

    def prepare(self, system: str) -> list[str]:
        self.processes.stop("router")
        self._router = ""
        self._reset_engines(reset_external=True)
        self._wait_until_sharing()
        if not system.endswith("-router"):
            return self.engines

        router = self._start_router("--policy=cache_aware", "--worker-urls", *self.engines)
        self.processes.wait_until(lambda: complete(router, new_prompt()), "the router responds", WARM_UP_TIMEOUT_S)
        check_routes_by_cache(lambda prompt: complete(router, prompt), self._served)
        self._router = router
        return [router]

    def shut_down_host(self) -> None:
        if self._router:
            fetch(f"{self._router}/remove_worker?url={self.url_of(LEAVING_NODE)}", {})
        self._drain()
        super().shut_down_host()

    def add_spare_host(self) -> None:
        if self._router:
            fetch(f"{self._router}/add_worker?url={self.url_of(self.spare_node)}", {})

    def _drain(self) -> None:
        """Move the cache of `LEAVING_NODE` to the other hosts, if the system can."""

    def _served(self) -> Counter[str]:
        pattern = r'http_requests_total{handler="/v1/completions".*} (\d+)'
        return Counter({url: sum(map(int, re.findall(pattern, fetch(f"{url}/metrics")[0]))) for url in self.engines})


def check_routes_by_cache(send: Callable[[str], object], served: Callable[[], Counter[str]]) -> None:
    """Check that routing is cache-aware: raise `RunError` unless the repeats of each prompt all reach one engine.

    The prompts must also spread over several engines. `served` returns each engine's request count so far.
    """
    prompts = [" ".join(map(str, new_prompt()[:100])) for _ in range(8)]
    with ThreadPoolExecutor(len(prompts)) as pool:  # concurrently, so that the prompts spread over the engines
        list(pool.map(send, prompts))

    homes = set()
    for prompt in prompts:
        before = served()
        for _ in range(2):
            send(prompt)
        homes.add(tuple(served() - before))

    if len(homes) < 2 or any(len(engines) != 1 for engines in homes):
        raise RunError("the router does not route by cache: repeated prompts did not return to their engines")


class LMCacheDeployment(RivalDeployment):
    """An LMCache server for each engine. They find each other through a coordinator, and transfer peer-to-peer."""

    launcher = "whole_reads.py"
    key_flags: tuple[str, ...] = ()
    """The flags that determine a chunk's key, on which the coordinator and the servers must agree."""

    def shut_down_host(self) -> None:
        """Stop the leaving host's engine, then its LMCache server, which deregisters and moves no chunks to peers."""
        super().shut_down_host()
        self.processes.terminate_after(f"lmcache{LEAVING_NODE}", f"engine{LEAVING_NODE}")

    def close(self) -> None:
        super().close()
        # A killed LMCache server leaves its shared memory file behind.
        for path in Path("/dev/shm").glob(f"*{self._scratch.name}*"):
            path.unlink(missing_ok=True)

    def _start_services(self) -> None:
        self._lmcache: list[Any] = [self._installation.python, "-P", ENGINE_MODULES / self.launcher]
        self._coordinator_port = free_port()
        command = [*self._lmcache, "coordinator", "--host", self._hosts.hub, "--port", self._coordinator_port]
        self.processes.start("coordinator", [*command, *self.key_flags], **self._installation.rival_environment())

    def _start_cache(self, node: int) -> Connector:
        environment = self._installation.rival_environment()
        host = self._hosts.address(node)
        port = free_port()
        coordinator = f"http://{self._hosts.hub}:{self._coordinator_port}"

        command = [*self._lmcache, "server", "--host", host, "--port", port, "--http-host", host]
        command += ["--http-port", free_port(), "--prometheus-port", free_port(), "--eviction-policy", "LRU"]
        command += ["--l1-size-gb", self._pool_bytes / (1 << 30), "--no-l1-use-lazy"]
        command += ["--supported-transfer-mode", "engine_driven", "--shm-name", f"{self._scratch.name}_{port}"]
        command += ["--coordinator-url", coordinator, "--coordinator-advertise-ip", host]
        command += ["--p2p-advertise-url", f"{host}:{free_port()}", "--p2p-transfer-engine", "mooncake_te"]
        self._start_on(node, "lmcache", [*command, *self._cache_flags()], **environment)

        settings = {"host": f"tcp://{host}", "port": port, "mp_transfer_mode": "engine_driven"}
        connector = {
            "kv_connector": "LMCacheMPConnector",
            "kv_connector_module_path": "lmcache.integration.vllm.lmcache_mp_connector",
            "kv_connector_extra_config": {f"lmcache.mp.{name}": value for name, value in settings.items()},
        }
        return connector, environment

    def _cache_flags(self) -> list[str]:
        return [*LMCACHE_FLAGS, *self.key_flags]


class LMCacheDiskDeployment(LMCacheDeployment):
    """LMCache with its mock L2 adapter as a disk tier, of the same size and bandwidth as kvmesh's disk tier.

    The adapter stores every chunk, and concurrent reads each get the whole bandwidth.
    """

    serves_one_run = True

    def _cache_flags(self) -> list[str]:
        testbed = self._installation.testbed
        disk = {
            "type": "mock",
            "max_size_gb": DISK_TOKENS * testbed.token_bytes_of(self._profile) / (1 << 30),
            "mock_bandwidth_gb": REFERENCE_DISK_BYTES_PER_S * testbed.bandwidth_share(self._profile) / (1 << 30),
        }
        return [*super()._cache_flags(), "--l2-adapter", json.dumps(disk)]


class MooncakeDeployment(RivalDeployment):
    """Mooncake Store over TCP: a master process, and a memory segment in each engine.

    With simulated GPUs, each engine prefers its own segment for saves.
    """

    def fill(self) -> dict[str, list[Prompt]]:
        """Fill the caches with filler conversations, and wait until Mooncake's leases on their blocks have expired.

        Otherwise Mooncake would evict the measured conversations instead of the filler.
        """
        filler = super().fill()
        time.sleep(LEASE_MS / 1000)
        return filler

    def _start_services(self) -> None:
        hub = self._hosts.hub
        port = free_port()
        http_port = free_port()
        self._master = f"http://{hub}:{http_port}"

        settings = {
            "metadata_server": "P2PHANDSHAKE", "master_server_address": f"{hub}:{port}", "protocol": "tcp",
            "device_name": "", "global_segment_size": self._pool_bytes, "local_buffer_size": 64 << 20,
        }  # fmt: skip
        (self._scratch / "mooncake.json").write_text(json.dumps(settings))

        command = [self._installation.rivals / "mooncake/mooncake_master", f"--rpc_address={hub}", f"--rpc_port={port}"]
        command += [f"--metrics_host={hub}", f"--metrics_port={http_port}", f"--default_kv_lease_ttl={LEASE_MS}"]
        self.processes.start("master", command, **self._installation.rival_environment())

    def _start_cache(self, node: int) -> Connector:
        return {"kv_connector": "MooncakeStoreConnector"}, self._installation.rival_environment() | {
            "MOONCAKE_CONFIG_PATH": str(self._scratch / "mooncake.json"),
            "VLLM_MOONCAKE_LOAD_RECV_THREADS": "4",
            "MC_STORE_MEMCPY": "1",
        }

    def _drain(self) -> None:
        """Have Mooncake's master move the leaving host's KV cache to the other hosts, and wait `DRAIN_S` for that.

        The spare host's segment is already mounted, but is left out because that host joins only later.
        """
        segments = [call_worker(url, "mooncake_segment") for url in self.engines]
        leaving = segments.pop(LEAVING_NODE)

        job = {"segments": [leaving], "target_segments": segments, "max_concurrency": DRAIN_CONCURRENCY}
        fetch(f"{self._master}/api/v1/drain_jobs", job)
        time.sleep(DRAIN_S)
