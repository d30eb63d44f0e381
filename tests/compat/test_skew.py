"""Version skew: real clients and agents from released commits run together with those of the current source tree."""

import asyncio
import itertools
import json
import os
import subprocess
import sys
import threading
import time
import urllib.request
from contextlib import ExitStack, closing

import aiohttp
import pytest

import kvmesh
from kvmesh.client import engine_client
from kvmesh.client.controller_client import open_cluster_client
from kvmesh.limits import CLIENT_REPLY_GRACE_S
from kvmesh.prompts.body import CHAT
from kvmesh.protocol.messages import PROMPTS_VERSION
from kvmesh.protocol.queries import RosterQuery
from tests.compat import old
from tests.mesh.engines.vllm.simulated_vllm import SimulatedVllm
from tests.mesh.node.salted_requests import loaded
from tests.mesh.router.site import CachingEngine
from tests.mesh.tiers.support import SPACE, chain
from tests.support import content, long_engine, long_prompts, sessions
from tests.support.cluster import Cluster
from tests.support.waiting import wait_until, wait_until_async

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

CLIENT = """
import json, sys, kvmesh, kvmesh.limits
from tests.support import content
space = content.space_of(8192)
keys = content.chain_of(space, 0, 4)
with kvmesh.connect(sys.argv[1]) as mesh:
    stored = mesh.put(space, {key: content.fill(key) for key in keys}, label="x").stored
    mesh.tell_load(0, serves={"m": space})
    mesh.report_request(space, [keys], prompt_tokens=17)
    got, found, kept = content.get(mesh, space, keys, 5)[0], mesh.lookup(space, keys).chunks, mesh.keep(keys, 60)
    purged = mesh.purge(label="x")
version = kvmesh.limits.AGENT_PROTOCOL_VERSION
print(json.dumps([version, stored, got, found, kept, purged["complete"], purged["chunks"]]))
"""


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    return old.environment(tmp_path_factory.mktemp("released"))


def put(mesh, keys, **terms):
    assert mesh.put(SPACE, {key: content.fill(key) for key in keys}, **terms).stored == len(keys)
    return keys


def fetch(mesh, keys):
    wait_until(lambda: mesh.lookup(SPACE, keys).chunks == len(keys), 20, "the index has the chunks")
    assert content.get(mesh, SPACE, keys, 10)[0] == len(keys)


@pytest.mark.parametrize("commit", old.PROTOCOLS)
def test_old_release_client_works_with_current_agent(tmp_path, commit):
    released = old.environment(tmp_path / "released", commit)
    with Cluster(tmp_path) as cluster:
        command = [sys.executable, "-c", CLIENT, cluster.agent("a").socket]
        printed = subprocess.check_output(command, env=os.environ | released, cwd=old.ROOT)
    assert json.loads(printed) == [old.PROTOCOLS[commit], 4, 4, 4, 4, True, 4]


def test_current_client_and_agent_work_with_old_release_agent(tmp_path, released, caplog):
    engine_client._warn_of_late_labels.cache_clear()
    with Cluster(tmp_path, released) as earlier, Cluster(tmp_path) as today:
        agent = earlier.agent("old")
        with (
            kvmesh.connect(agent.socket) as a,
            kvmesh.connect(today.agent("new", join=[agent.gossip_address]).socket) as b,
        ):
            theirs = put(a, chain(1), label="x")
            a.report_request(SPACE, [theirs], prompt_tokens=17, label="x")
            assert sum("upgrade the agent" in message for message in caplog.messages) == 1
            fetch(b, theirs)
            fetch(a, ours := put(b, chain(2), label="y"))
            b.delete(ours)
            done = [b.purge(label=label) for label in "yx"]
            assert [(result["chunks"], result["complete"]) for result in done] == [(4, False), (8, False)]
            assert "too old to know the labels" in done[1]["nodes"][-1]["problem"]
            put(b, chain(3), label="z")
            assert b.drain()["nodes"][0]["chunks"] == a.purge(label="z")["nodes"][-1]["chunks"] == 4


@pytest.mark.parametrize("commit", old.PROTOCOLS)
@pytest.mark.parametrize("writer", [0, 1], ids=["old writes", "new writes"])
def test_salted_kv_cache_is_shared_with_old_release_agent_across_tp_sizes(tmp_path, commit, writer):
    with Cluster(tmp_path, old.environment(tmp_path / "released", commit)) as earlier, Cluster(tmp_path) as today:
        nodes = [agent := earlier.agent("old"), today.agent("new", join=[agent.gossip_address])]
        with (
            closing(SimulatedVllm(kvmesh.connect(nodes[writer].socket), tp=4)) as first,
            closing(SimulatedVllm(reader := kvmesh.connect(nodes[1 - writer].socket), tp=2, deadline_s=10.0)) as second,
        ):
            assert loaded(first, "user") == 0
            wait_until(
                lambda: sum(row["chunks"] for row in reader.map()["namespaces"] if row["model"]) == 40, 20, "known"
            )
            assert loaded(second, "user") == 80


def test_disk_cache_survives_rollback_and_old_release_reports_purge_incomplete(tmp_path, released):
    flags = ["--disk", f"{tmp_path}:1MiB", "--disk-write", "all"]

    def run(environment, work):
        with Cluster(tmp_path, environment) as cluster:
            agent = cluster.agent("a", flags=flags)
            with kvmesh.connect(agent.socket) as mesh:
                wait_until(
                    lambda: "is open" in agent.log and mesh.purge(all=True, dry_run=True)["complete"], 20, "open"
                )
                result = work(mesh)
            agent.stop()
        return result

    run({}, lambda mesh: put(mesh, chain(1), label="x"))
    assert not run(released, lambda mesh: put(mesh, chain(2), label="y") and mesh.purge(label="x")["complete"])
    got, done = run({}, lambda mesh: (content.get(mesh, SPACE, chain(1), 10)[0], mesh.purge(label="y")))
    assert (got, done["chunks"], done["nodes"][0]["unattributed"]) == (4, 4, 4)


def test_old_release_agent_marks_former_name_of_renamed_peer_as_gone(tmp_path):
    released = old.environment(tmp_path / "released", "6e52cd7")
    with Cluster(tmp_path, released) as earlier, Cluster(tmp_path) as today:
        peer = earlier.agent("peer")
        settings = {"join": [peer.gossip_address], "flags": ["--disk", f"{tmp_path}:1MiB"]}
        with kvmesh.connect(peer.socket) as mesh:

            def is_gone(name):
                return {entry["name"]: entry["is_gone"] for entry in mesh._ask(RosterQuery("peer"))["agents"]}.get(name)

            former = today.agent("former", **settings)
            wait_until(lambda: is_gone("former") is False and mesh.purge(all=True)["complete"], 20, "its disk is open")
            former.stop()
            renamed = today.agent("renamed", **settings)
            wait_until(lambda: is_gone("former"), 20, "the former name is announced")
            renamed.stop()
            wait_until(
                lambda: all(member["state"] == "left" for member in mesh.nodes()["nodes"][1:]), 20, "both have left"
            )
            assert [member["name"] for member in mesh.purge(all=True)["nodes"] if member["problem"]] == ["renamed"]
            assert mesh.purge(all=True, gone=["renamed"])["complete"]


ENGINE = """
import http.server, json, sys, threading, time, kvmesh
from tests.support import content
space, mesh = content.space_of(8192), kvmesh.connect(sys.argv[1])

class Handler(http.server.BaseHTTPRequestHandler):
    def reply(self, document, status=200):
        self.send_response(status)
        self.end_headers()
        self.wfile.write(json.dumps(document).encode())

    def do_GET(self):
        self.reply({"data": [{"id": "m"}]}, 200 if self.path == "/v1/models" else 404)

    def do_POST(self):
        keys = space.chain(json.loads(self.rfile.read(int(self.headers["Content-Length"])))["prompt"])
        try:
            cached = content.get(mesh, space, keys, 5)[0]
            content.put(mesh, space, keys)
        except kvmesh.KVMeshError:
            cached = 0
        self.reply({"cached": cached})

    log_message = lambda *_: None

server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
threading.Thread(target=server.serve_forever, daemon=True).start()
print(url := f"http://127.0.0.1:{server.server_port}", flush=True)
while True:
    try:
        mesh.tell_load(0, serves={"m": space}, url=url)
    except kvmesh.KVMeshError:
        pass
    time.sleep(0.2)
"""


@pytest.mark.parametrize("commit", old.PROTOCOLS)
def test_upgrading_all_agents_under_load_needs_no_engine_restart(tmp_path, commit):
    released = old.environment(tmp_path / "released", commit)
    numbers, failures, is_over = itertools.count(), [], threading.Event()

    def complete(url, number):
        body = json.dumps({"model": "m", "prompt": [number] * 16}).encode()
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(
            f"{url}/v1/completions", body, 30
        ) as got:
            return json.load(got)["cached"]

    def load():
        while not is_over.wait(0.02):
            try:
                complete(proxy, next(numbers))
            except (OSError, ValueError) as error:
                failures.append(error)

    def shares(first, second):
        complete(first, number := next(numbers))
        time.sleep(0.2)
        return complete(second, number) == 4

    with Cluster(tmp_path, released) as earlier, Cluster(tmp_path) as today, ExitStack() as stack:
        router = today.router("r", flags=["--port", "0"])
        proxy, join = f"http://{router.ready['proxy_address']}", [router.gossip_address]
        agents, urls = [earlier.agent(name, join=join) for name in "ab"], []
        for agent in agents:
            command = [sys.executable, "-c", ENGINE, agent.socket]
            engine = subprocess.Popen(
                command, env=os.environ | released, cwd=old.ROOT, stdout=subprocess.PIPE, text=True
            )
            stack.callback(stack.enter_context(engine).kill)
            urls.append(engine.stdout.readline().strip())
        with open_cluster_client(None, router.address, None) as client:
            wait_until(lambda: len(client.stats()["router"]["engines"]) == 2, 30, "the router knows both engines")
        (thread := threading.Thread(target=load)).start()
        stack.callback(thread.join)
        stack.callback(is_over.set)
        for agent in agents:
            agent.stop()
            today.agent(agent.name, join=join, flags=["--socket", str(agent.socket)])
            for pair in (urls, urls[::-1]):
                wait_until(lambda pair=pair: shares(*pair), 30, "the engines share again")
    assert (failures, next(numbers) > 20) == ([], True)


@pytest.mark.parametrize("commit", old.PROTOCOLS)
def test_engine_on_old_release_agent_keeps_session_affinity_with_or_without_request_tags(tmp_path, commit):
    async def run(router, meshes):
        async with (
            CachingEngine("a", meshes[0]) as a,
            CachingEngine("b", meshes[1]) as b,
            aiohttp.ClientSession(f"http://{router.ready['proxy_address']}") as session,
        ):

            async def send(body):
                for engine in (a, b):
                    engine.tell_load()
                async with session.post(CHAT, json=body) as response:
                    await response.read()
                    return response.headers.get("x-kvmesh-node")

            async def knows_both():
                await send({"model": "m", "messages": []})
                return bool(a.served and b.served)

            await wait_until_async(knows_both, 30, "the router knows both engines")
            homes = [{await send(body) for body in sessions.chat(seed)} for seed in range(6)]
            return homes, [served.is_tagged for served in a.served + b.served]

    with Cluster(tmp_path, old.environment(tmp_path / "released", commit)) as earlier, Cluster(tmp_path) as today:
        router = today.router("r", flags=["--port", "0"])
        agents = [earlier.agent(name, join=[router.gossip_address]) for name in "ab"]
        with kvmesh.connect(agents[0].socket) as a, kvmesh.connect(agents[1].socket) as b:
            homes, tagged = asyncio.run(run(router, (a, b)))
    assert ([len(nodes) for nodes in homes], any(tagged)) == ([1] * 6, old.PROTOCOLS[commit] >= PROMPTS_VERSION)


@pytest.mark.parametrize("commit", old.PROTOCOLS)
def test_streamed_load_works_with_old_release_agent_and_honours_stall_timeout(tmp_path, commit):
    released, prompt = old.environment(tmp_path / "released", commit), long_engine.text(40_000)
    with Cluster(tmp_path, released) as cluster:
        agent = cluster.agent("a")
        with closing(long_engine.LongEngine(agent.socket, len(prompt), pace=long_engine.Pace(1.0))) as engine:
            assert [engine.answer(prompt).hit > 0.99 for _ in range(2)] == [False, True]

        with kvmesh.connect(agent.socket) as mesh, mesh.get(SPACE, chain(1), deadline_s=600, stall_s=7) as hit:
            assert (hit.count, hit._wait_s) == (0, 7 + CLIENT_REPLY_GRACE_S)
            long_prompts.report(mesh, long_prompts.chains(1_000_000, ranks=40))
