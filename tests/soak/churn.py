"""Real processes under the churn of months: agents with full memory and disks, a router, a controller and engines.

A *day* takes 90 s. Each has new autoscaled hosts, weights, adapters, tenants, salts and labels, an engine's
restart, and purges. All links are encrypted. The engines have no model and no cache of their own (`engine_process`).
Caches and bounded tables are small (`small_tables`), so that they are full after the first quarter.
"""

import json
import shutil
import sys
import time
import urllib.request

import kvmesh
from kvmesh.discovery.gossip.wire.keyring import Keyring, generate_key
from tests.soak import account
from tests.soak.small_tables import CENSUS_FOLDER
from tests.soak.table_trends import TableTrends
from tests.soak.traffic import CLIENTS, Traffic
from tests.soak.trends import Trends
from tests.support.cluster import Cluster, Process

DAY_S = 90.0
MEMORY = "4MiB"
DISK = "12MiB"
LASTING_ENGINES = {"vllm0": "vllm", "vllm1": "vllm", "sglang0": "sglang"}
ROLLING = "rolling"
"""This host lasts, but has a new engine and tenant each day."""
PURGE_TRIES = 5
WITH_SMALL_TABLES = (sys.executable, "-m", "tests.soak.small_tables")


class Hosts:
    """The processes of the run."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.agents = {}
        self.engines = {}
        self.controller = cluster.controller("controller")
        self.router = cluster.router("router", join=[self.controller.gossip_address], flags=("--port", "0"))

    def add_agent(self, name, *flags):
        disk = self.cluster.folder / f"{name}.disk"
        disk.mkdir()

        flags = ("--transports", "zmq", "--disk", f"{disk}:{DISK}", "--disk-write", "all", *flags)
        self.agents[name] = self.cluster.agent(name, memory=MEMORY, join=[self.controller.gossip_address], flags=flags)

    def start_engine(self, name, kind, **settings):
        if kind == "vllm":
            settings["training_run"] = "run"

        arguments = self.cluster.folder, kind, self.agents[name].socket, json.dumps(settings)
        command = [*WITH_SMALL_TABLES, "tests.soak.engine_process", *map(str, arguments)]
        engine = Process(f"{name}-engine", command, self.cluster.folder, {})
        self.cluster.processes.append(engine)

        engine.wait_ready(120)
        self.engines[name] = engine, kind

    def remove(self, name):
        self.engines.pop(name)[0].stop(60)
        self.agents.pop(name).stop(60)
        shutil.rmtree(self.cluster.folder / f"{name}.disk")

    def update_vllm(self, **fields):
        for engine, kind in self.engines.values():
            if kind == "vllm":
                urllib.request.urlopen(f"{engine.ready['url']}/update", json.dumps(fields).encode(), 60).close()

    def node_pids(self):
        return {process.name: process.pid for process in (self.controller, self.router, *self.agents.values())}

    def lasting_pids(self):
        return self.node_pids() | {engine.name: engine.pid for engine, _ in self.engines.values()}


def churn(folder, seconds, seed, *, report):
    """Returns the run's `Trends`, and its faults."""
    from tests.mesh.engines.sglang.support import save_model  # it imports torch, which the other soaks do without

    save_model(folder / "model")
    Keyring([generate_key()]).save(folder / "cluster.key")
    quarter_days = max(round(seconds / 4 / DAY_S), 1)
    findings = []

    environment = {"KVMESH_KEY_FILE": str(folder / "cluster.key"), CENSUS_FOLDER: str(folder)}
    with Cluster(folder, environment, program=(*WITH_SMALL_TABLES, "kvmesh.cli")) as cluster:
        hosts = Hosts(cluster)
        for name in (*LASTING_ENGINES, ROLLING):
            hosts.add_agent(name)
        for name, kind in LASTING_ENGINES.items():
            hosts.start_engine(name, kind)

        traffic = Traffic(f"http://{hosts.router.ready['proxy_address']}", seed)
        trends = Trends(hosts.lasting_pids(), traffic.counts)
        tables = TableTrends(folder, hosts.node_pids())
        began = time.monotonic()
        traffic.start()
        trends.start()

        try:
            for day in range(4 * quarter_days):
                adapter = save_model(folder / f"adapter-{day}", str(day).encode())
                findings += _play_day(hosts, traffic, day, adapter)
                time.sleep(max(began + (day + 1) * seconds / (4 * quarter_days) - time.monotonic(), 0))

                if (day + 1) % quarter_days == 0:
                    trends.end_quarter()
                    tables.end_quarter()
                report(f"{time.monotonic() - began:6.0f} s  day {day}: {traffic.counts['requests']} requests")
        finally:
            traffic.is_ending = True
            trends.is_ending.set()
            traffic.join()
            trends.join()

        findings += _missing_evidence(hosts)
        findings += account.logs(cluster.processes)

    report(tables.table())
    report(f"failed requests: {dict(traffic.failures)}")
    if traffic.failures.total() > CLIENTS * 2 * quarter_days:
        findings.append("more requests have failed than the engines' crashes explain")
    return trends, findings


def _play_day(hosts, traffic, day, adapter):
    departed = [name for name in hosts.agents if name.startswith("spot")]
    for name in departed:
        hosts.remove(name)
    findings = _purge(hosts, traffic, departed)

    if ROLLING in hosts.engines:
        engine, _ = hosts.engines.pop(ROLLING)
        engine.kill() if day % 2 else engine.stop(60)
    hosts.start_engine(ROLLING, "vllm", tenant=f"tenant-{day}")

    for kind in ("vllm", "sglang"):
        hosts.add_agent(f"spot-{day}-{kind}", "--ephemeral-disks")
        hosts.start_engine(f"spot-{day}-{kind}", kind)

    hosts.update_vllm(version=f"step-{day}", adapter=adapter.name, adapter_path=str(adapter))
    traffic.adapter = adapter.name
    return findings


def _purge(hosts, traffic, departed):
    """``--gone-ephemeral`` would wait for an hour, so this names the hosts. It also reads the views."""
    selections = [{by: ended[0]} for by, ended in traffic.ended.items() if ended]
    findings = []

    with kvmesh.connect(hosts.agents[ROLLING].socket) as mesh:
        mesh.top()
        mesh.map()

        for selection in selections:
            for _ in range(PURGE_TRIES):
                result = mesh.purge(**selection, gone=departed, unattributed=True)
                if result["complete"]:
                    break
                time.sleep(1)
            else:
                findings.append(f"the purge of {selection} fails: {result['nodes']}")
    return findings


def _missing_evidence(hosts):
    """What the run was meant to exercise, and has not."""
    findings = []
    for name in LASTING_ENGINES:
        with kvmesh.connect(hosts.agents[name].socket) as mesh:
            stats = mesh.stats()

        counts = {
            "evicted from memory": stats["store"]["evicted"],
            "evicted from its disk": stats["disk"]["disks"][0]["evicted"],
            "read its disk": stats["disk"]["read"],
            "fetched from a peer": stats["gets"]["fetched_chunks"],
        }
        findings += [f"{name} has never {what}: the soak proves nothing" for what, count in counts.items() if not count]
    return findings
