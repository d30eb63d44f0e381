"""A cluster of the last release is upgraded under load, as Helm does it: the router at once, the agents one at a time.

Its engines keep running. The new router gets the requests as soon as it is ready.
"""

import json
import os
import subprocess
import sys
import threading
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.compat import old
from tests.support.cluster import Cluster
from tests.support.next_protocol import kvmesh_with_next
from tests.support.probes import engines_up, fetch, get_json, is_ready
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

HOSTS = "abc"
CHUNKS = 4
ROUTER = ["--port", "0", "--http-port", "0"]


def complete(url, number):
    """The status, and the number of cached chunks."""
    body = json.dumps({"model": "m", "prompt": [number] * 16 * CHUNKS}).encode()
    status, text = fetch(f"{url}/v1/completions", body)
    return status, json.loads(text).get("cached")


def start_engine(stack, agent, environment):
    command = [sys.executable, "-P", Path(__file__).with_name("engine.py"), agent.socket]
    engine = subprocess.Popen(command, env=os.environ | environment, stdout=subprocess.PIPE, text=True)
    stack.callback(stack.enter_context(engine).kill)
    return engine.stdout.readline().strip()


class Service(threading.Thread):
    """Sends requests to a router, and to its successor once that is ready."""

    def __init__(self, router, successor):
        super().__init__()
        self.router = router
        self.successor = successor
        self.statuses = Counter()
        self.fewest_engines = len(HOSTS)
        self.is_over = threading.Event()

    def run(self):
        while not self.is_over.wait(0.1):
            if self.router is not self.successor and is_ready(self.successor):
                self.router = self.successor

            status, _ = complete(f"http://{self.router.ready['proxy_address']}", self.statuses.total() % 8)
            self.statuses[status] += 1
            self.fewest_engines = min(self.fewest_engines, engines_up(self.router))


@pytest.mark.parametrize("program", [(), kvmesh_with_next("mesh")], ids=["this tree", "the next mesh protocol"])
def test_upgrade_loses_no_request_and_nothing_on_a_disk(tmp_path, program):
    def start_agent(cluster, name, *more):
        (tmp_path / name).mkdir(exist_ok=True)
        flags = ["--disk", f"{tmp_path / name}:1MiB", "--disk-write", "all", "--http-port", "0", *more]
        agent = cluster.agent(name, join=[router.gossip_address], flags=flags)
        wait_until(lambda: "is open" in agent.log and is_ready(agent), 60, "the agent is ready")
        return agent

    released = old.environment(tmp_path / "released")
    with Cluster(tmp_path, released) as earlier, Cluster(tmp_path, program=program) as later, ExitStack() as stack:
        router = earlier.router("old-router", flags=ROUTER)
        agents = [start_agent(earlier, name) for name in HOSTS]
        urls = [start_engine(stack, agent, released) for agent in agents]
        wait_until(lambda: engines_up(router) == len(HOSTS), 30, "the router has all engines")

        idle_prompts = dict(enumerate(urls, start=100))
        for number, url in idle_prompts.items():
            complete(url, number)

        service = Service(router, later.router("new-router", join=[router.gossip_address], flags=ROUTER))
        service.start()
        stack.callback(service.join)
        stack.callback(service.is_over.set)

        for agent, url in zip(agents, urls, strict=True):
            agent.stop(60)
            upgraded = start_agent(later, agent.name, "--socket", str(agent.socket))
            wait_until(lambda agent=upgraded: get_json(agent, "/api/v1/nodes")["nodes"][0]["engines"], 30, url)
        wait_until(lambda: service.router is service.successor, 60, "the new router is in service")
        wait_until(lambda: engines_up(service.router) == len(HOSTS), 30, "it has all engines")

        assert service.is_alive()
        assert (service.statuses.keys(), service.fewest_engines >= len(HOSTS) - 1) == ({200}, True)
        assert [complete(urls[-1], number) for number in idle_prompts] == [(200, CHUNKS)] * len(HOSTS)
