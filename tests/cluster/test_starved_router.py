"""A router that is short of CPU is slow, but fails no request and blames no engine."""

import asyncio
import contextlib
import os
import random
import signal
import string
import threading
import time
from collections import Counter

import aiohttp
import psutil
import pytest

import kvmesh
from kvmesh.client.controller_client import ControllerClient
from tests.support.agents import LocalAgents
from tests.support.chunks import SPACE
from tests.support.cluster import Cluster
from tests.support.engine import StubEngine
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.cluster, pytest.mark.timeout(600)]

CORES = 0.05
OPEN_REQUESTS = 256


@contextlib.contextmanager
def throttled(pid):
    """Stop a process whenever it has used more than `CORES`, as a CPU limit does."""
    process = psutil.Process(pid)
    has_ended = threading.Event()

    def throttle():
        while not has_ended.is_set():
            before_s = sum(process.cpu_times()[:2])
            time.sleep(0.005)
            used_s = sum(process.cpu_times()[:2]) - before_s
            if used_s:
                os.kill(pid, signal.SIGSTOP)
                time.sleep(used_s * (1 / CORES - 1))
                os.kill(pid, signal.SIGCONT)

    thread = threading.Thread(target=throttle)
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join()


async def send_requests(url):
    statuses = Counter()

    async def client(session):
        for _ in range(2):
            text = "".join(random.choices(string.ascii_letters, k=2000))
            body = {"model": "m", "messages": [{"role": "user", "content": text}], "stream": True}
            async with session.post(f"{url}/v1/chat/completions", json=body) as response:
                await response.read()
                statuses[response.status] += 1

    timeout = aiohttp.ClientTimeout(total=None)
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0), timeout=timeout) as session:
        await asyncio.gather(*(client(session) for _ in range(OPEN_REQUESTS)))
    return statuses


def test_router_with_a_twentieth_of_a_core_serves_all_requests(tmp_path):
    with Cluster(tmp_path) as cluster, LocalAgents(tmp_path) as loop, contextlib.ExitStack() as stack:
        router = cluster.router("r", flags=["--port", "0"])
        client = stack.enter_context(ControllerClient(router.address))
        for name in "ab":
            engine = loop.run(StubEngine(name).__aenter__())
            stack.callback(lambda engine=engine: loop.run(engine.stop()))
            agent = cluster.agent(name, join=[router.gossip_address], flags=["--engine", engine.url])
            stack.enter_context(kvmesh.connect(agent.socket)).tell_load(0, 8000, serves={"m": SPACE})

        def stats():
            return client.stats()["router"]

        wait_until(lambda: sum(bool(row["base_models"]) for row in stats()["engines"]) == 2, 30, "it has both engines")
        with throttled(router.pid):
            statuses = asyncio.run(send_requests(f"http://{router.ready['proxy_address']}"))

        assert statuses == {200: 2 * OPEN_REQUESTS}
        assert not any(stats()["state_changes"].values())
        assert stats()["fallbacks"]["tokenizer_timeout"] == 0
