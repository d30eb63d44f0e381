"""Measures how well many agents act as one pooled KV cache. Each result is from a single run.

python -m benchmarks.cluster.pooling [--json] [--only SECTION]

The section ``replay`` needs the environment variable ``KVMESH_TRACE``: the path of a request trace with one hash id per
1,024 tokens. ``KVMESH_BASELINE`` is the Python interpreter of another kvmesh installation, whose agent is the baseline
of the sections ``join`` and ``journals``.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import psutil  # type: ignore[import-untyped]

import kvmesh
from benchmarks.cluster import light_peers
from benchmarks.cluster.tenants import tenant_hits, tenants
from benchmarks.support.agents import ZMQ_ONLY, Agent, agents, chunks, node_flags, space, wait_until_known
from benchmarks.support.figures import Figure, Skip, main
from benchmarks.support.throttled_link import throttled
from kvmesh.cli.bench import GBIT_BYTES, MODELS
from kvmesh.cli.traces import read_trace
from kvmesh.replay import defaults
from kvmesh.replay.baselines import POLICIES
from kvmesh.replay.model import Machine
from kvmesh.replay.replay import Replay
from tests.support.ports import free_port

TITLE = "cluster: pooled memory, hot prefixes, drains and large meshes"
BASELINE = "the agent of KVMESH_BASELINE"
LINK_BYTES_PER_S = 25e6


def replayed(_rounds: int) -> list[Figure]:
    """The miss rate and mean TTFT of a request trace, replayed on 8 simulated nodes that cache 3,000 chunks each.

    The miss rate is compared with a single cache of 24,000 chunks. TTFT is compared with the same 8 nodes under plain
    LRU, which does not evict a chunk early when a peer has a copy.
    """
    if not (trace := os.environ.get("KVMESH_TRACE")):
        raise Skip("set KVMESH_TRACE")
    requests = read_trace(Path(trace))
    tokens = 1024

    def run(policy: str, gbit: int, nodes: int = 8, *, evicts_duplicates: bool = True) -> tuple[float, float]:
        machine = Machine(
            defaults.PREFILL_TOKENS_PER_S * 8 / nodes, defaults.OUTPUT_TOKEN_MS / 1000, gbit * GBIT_BYTES,
            tokens, tokens * MODELS[defaults.MODEL].kv_bytes_per_token, evicts_duplicates=evicts_duplicates,
        )  # fmt: skip
        replay = Replay(nodes, 24_000 // nodes, machine, POLICIES[policy], Random(1))
        replay.run(requests)
        document = replay.document()
        return 100 * (1 - document["hit_rate"]), document["ttft_s"]["mean"]

    rows = []
    pooled, _ = run("kvmesh", 100, nodes=1)
    for policy, gbit, goal in (("round-robin", 400, 1 / 1.5), ("round-robin", 100, None), ("kvmesh", 100, 1 / 1.22)):
        missed, ttft_s = run(policy, gbit)
        _, by_age_s = run(policy, gbit, evicts_duplicates=False)
        name = f"{policy}, {gbit} Gbit/s"
        rows.append(Figure(f"{name}: recomputed", missed, "% missed", "one pooled cache", pooled, goal_ratio=goal))
        rows.append(Figure(f"{name}: mean TTFT", ttft_s, "s", "plain LRU", by_age_s, goal_ratio=1 / 1.1))
    return rows


def hot(_rounds: int, readers: int = 8) -> list[Figure]:
    """The fetch time and the source node's traffic when `readers` nodes fetch the same 64-chunk prefix at once.

    Each node can send 25 MB/s. A last run counts missed chunks when a node that relays the prefix is killed.
    """
    names = [f"n{number}" for number in range(readers + 1)]
    namespace = space(256 << 10)
    with ExitStack() as stack:
        ports = {name: (port := free_port(), stack.enter_context(throttled(port, LINK_BYTES_PER_S))) for name in names}
        holder, *others = stack.enter_context(agents(names, memory="64MiB", transports=ZMQ_ONLY, mesh_ports=ports))
        pool = stack.enter_context(ThreadPoolExecutor(readers))

        def read(number: int, reading: Sequence[Agent], *, kills: bool = False) -> tuple[float, float, int]:
            """Store a new prefix on the source node, and fetch it from all `reading` agents at once.

            Returns how many copies of the prefix the source sent, the slowest fetch in seconds, and the number of
            missed chunks. With `kills`, an agent that relays chunks to other readers is killed midway.
            """
            holder.mesh.put(namespace, held := chunks(namespace, 64, first=number << 20))
            for agent in reading:
                wait_until_known(agent.mesh, list(held))
            before = _served(holder)
            began = time.monotonic()

            def get(agent: Agent) -> tuple[float, int]:
                with agent.mesh.get(namespace, list(held), deadline_s=60, verify=False) as hit:
                    missed = len(held) - len(hit)
                    return time.monotonic() - began, missed

            sent = {agent.name: _served(agent) for agent in reading} if kills else {}
            gets = {agent.name: pool.submit(get, agent) for agent in reading}
            while kills and not all(future.done() for future in gets.values()):
                if relays := [
                    agent for agent in reading if _served(agent) - sent[agent.name] > 16 * namespace.chunk_bytes
                ]:
                    os.kill(relays[0].pid, signal.SIGKILL)
                    del gets[relays[0].name]
                    break
            if kills and len(gets) == len(reading):
                raise RuntimeError("no reader was a relay")

            times, missed = zip(*(future.result() for future in gets.values()), strict=True)
            return (_served(holder) - before) / namespace.chunk_bytes / len(held), max(times), sum(missed)

        _, alone_s, _ = read(1, others[:1])
        copies, slowest_s, _ = read(2, others)
        return [
            Figure(f"{readers} readers: sent by the holder", copies, "copies", goal=2),
            Figure(f"{readers} readers: the slowest", slowest_s, "s", "a lone reader", alone_s, goal_ratio=0.5),
            Figure("chunks missed if a relay is killed midway", read(3, others, kills=True)[2], "lost", goal=0),
        ]


def rolling(_rounds: int, nodes: int = 4) -> list[Figure]:
    """The percentages of cached prompts and pinned chunks that survive a rolling restart of all agents.

    The agents' RAM caches are half full, and there is no disk tier.
    """
    namespace = space(256 << 10)
    with ExitStack() as stack:
        running: list[AgentProcess] = []

        def start(name: str) -> None:
            joins = [word for agent in running[-1:] for word in ("--join", agent.ready["gossip_address"])]
            running.append(stack.enter_context(_agent(name, "--memory", "64MiB", *joins)))
            for agent in running:
                with kvmesh.connect(agent.ready["socket"]) as mesh:
                    while sum(node["state"] == "alive" for node in mesh.nodes()["nodes"]) < len(running):
                        time.sleep(0.05)

        prompts = []
        for node in range(nodes):
            start(f"n{node}")
            with kvmesh.connect(running[-1].ready["socket"]) as mesh:
                for number in range(8):
                    mesh.put(namespace, held := chunks(namespace, 16, first=(8 * node + number) << 20), pin=not number)
                    prompts.append(list(held))

        for node in range(nodes):
            old = running.pop(0)
            old.process.terminate()
            old.process.wait()
            start(f"n{node}")

        meshes = [stack.enter_context(kvmesh.connect(agent.ready["socket"])) for agent in running]
        rows = [row for mesh in meshes for keys in prompts for row in mesh.inspect(keys)["chunks"] if row["tier"]]
        held_keys = {row["key"] for row in rows}
        pins = {row["key"] for row in rows if row["pinned"]}

    complete_prompts = sum(all(key.hex() in held_keys for key in keys) for keys in prompts)
    return [
        Figure("prompts left after a rolling restart", 100 * complete_prompts / len(prompts), "%", goal=90),
        Figure("pinned chunks left", 100 * len(pins) / (16 * nodes), "%", goal=100),
    ]


def drain(_rounds: int, count: int = 200, chunk_bytes: int = 10 << 20) -> list[Figure]:
    """The throughput of a drain to a peer's free memory, beside that of a fetch of the same chunks."""
    namespace = space(chunk_bytes)
    with agents(["host", "peer"], memory=str(count * chunk_bytes), transports=ZMQ_ONLY) as (host, peer):
        host.mesh.put(namespace, held := chunks(namespace, count))
        keys = list(held)
        wait_until_known(peer.mesh, keys)

        def fetch() -> int:
            with peer.mesh.get(namespace, keys, deadline_s=60, verify=False) as hit:
                return len(hit)  # waits for the last chunk

        def throughput(move: Callable[[], object]) -> float:
            peer.mesh.delete(keys)
            time.sleep(1)  # until the host's index knows that

            began = time.monotonic()
            move()
            seconds = time.monotonic() - began
            if peer.mesh.lookup(namespace, keys).local != count:
                raise RuntimeError("not all chunks have moved")
            return count * chunk_bytes / seconds / 1e9

        fetch()  # touches the peer's memory
        fetched = throughput(fetch)
        drained = throughput(host.mesh.drain)
    return [Figure("a drain to free memory", drained, "GB/s", "a fetch", fetched, goal_ratio=0.8)]


def join(_rounds: int, peers: int = 100, stock: int = 250_000) -> list[Figure]:
    """An agent's longest stall while it joins `peers` peers with `stock` chunks each, and its lookup hit rate
    afterwards. Its index of the peers' chunks has capacity for only 40 % of them."""

    def run(python: str | None) -> tuple[float, float]:
        """Start an agent that joins the cluster; `python` selects the baseline installation.

        Returns the longest stall (the agent's CPU seconds while one stats request was pending), and the percentage of
        the peers' prompts that its lookups find (0 for the baseline, which is not queried).
        """
        with (
            light_peers.running(peers, stock, is_old=bool(python)) as send_command,
            _agent("seed", "--map-entries", "1") as seed,
        ):
            send_command(seed.ready["gossip_address"])
            flags = ("--join", seed.ready["gossip_address"], "--map-entries", str(int(0.4 * peers * stock)))
            with _agent("agent", *flags, python=python) as agent:
                longest_s = 0.0
                entries = 0
                changed_at = time.monotonic()
                while time.monotonic() - changed_at < 5:
                    before_s = agent.cpu_s()
                    received = agent.query("stats")["discovery"]["following"]["snapshot_chunks"]
                    longest_s = max(longest_s, agent.cpu_s() - before_s)
                    if received != entries:
                        entries = received
                        changed_at = time.monotonic()
                    time.sleep(0.02)

                if python:
                    return longest_s, 0.0
                with kvmesh.connect(agent.ready["socket"]) as mesh:
                    found = [
                        mesh.lookup(light_peers.SPACE, light_peers.prompt_of(peer), deadline_s=5)
                        for peer in range(peers)
                    ]
                return longest_s, 100 * sum(lookup.chunks == len(light_peers.prompt_of(0)) for lookup in found) / peers

    stall_s, found = run(None)
    python = os.environ.get("KVMESH_BASELINE")
    name = f"longest stall, joining {peers} x {stock:,} chunks"
    return [
        Figure(name, stall_s, "s", BASELINE, run(python)[0] if python else None, goal_ratio=20),
        Figure("prompts found with a map for 40 % of them", found, "%", goal=28),
    ]


def journals(_rounds: int, peers: int = 256, seconds: float = 30) -> list[Figure]:
    """An agent's CPU usage, in percent of a core, for tracking the cache contents of `peers` peers: while they are
    idle, and while each adds or evicts 160 chunks a second."""

    def run(python: str | None) -> list[float]:
        with (
            light_peers.running(peers, 0, is_old=bool(python)) as send_command,
            _agent("agent", python=python) as agent,
        ):
            used = []
            for line in (agent.ready["gossip_address"], "busy"):
                send_command(line)
                time.sleep(seconds / 2)
                before_s = agent.cpu_s()
                time.sleep(seconds)
                used.append(100 * (agent.cpu_s() - before_s) / seconds)
                if (followers := agent.query("stats")["discovery"]["followers"]) < 0.95 * peers:
                    raise RuntimeError(f"the agent follows only {followers} peers: this machine is too slow")
            return used

    ours = run(None)
    python = os.environ.get("KVMESH_BASELINE")
    base: Sequence[float | None] = run(python) if python else (None, None)
    return [
        Figure(f"CPU at {peers} nodes, {what}", value, "% time", BASELINE, theirs, goal_ratio=goal)
        for what, value, theirs, goal in zip(("idle", "busy"), ours, base, (5, 2), strict=True)
    ]


class AgentProcess(NamedTuple):
    """A running agent process of this or another kvmesh version. `ready` is the JSON that it printed at startup."""

    process: subprocess.Popen[str]
    ready: dict[str, Any]

    def cpu_s(self) -> float:
        """The CPU time of all the agent's threads."""
        return float(sum(psutil.Process(self.process.pid).cpu_times()[:2]))

    def query(self, path: str) -> Any:
        """GET a JSON document from the agent's HTTP API, which works across kvmesh versions."""
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"http://{self.ready['http_address']}/api/v1/{path}", timeout=300) as response:
            return json.load(response)


@contextmanager
def _agent(name: str, *flags: str, python: str | None = None) -> Iterator[AgentProcess]:
    with tempfile.TemporaryDirectory(prefix="kvmesh-bench-") as folder:
        command = [python or sys.executable, "-P", "-m", "kvmesh.cli", "agent", "--json", *node_flags(name, folder)]
        command += ["--http-port", "0", "--socket", f"{folder}/a.sock", "--memory", "1MiB", *flags]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
            assert process.stdout is not None
            try:
                yield AgentProcess(process, json.loads(process.stdout.readline()))
            finally:
                process.kill()


def _served(agent: Agent) -> int:
    return int(agent.mesh.stats()["transport"]["bytes_served"])


SECTIONS = {
    "replay": replayed,
    "hot": hot,
    "rolling": rolling,
    "drain": drain,
    "join": join,
    "journals": journals,
    "tenants": tenants,
    "tenant-hits": tenant_hits,
}

if __name__ == "__main__":
    main(SECTIONS, TITLE)
