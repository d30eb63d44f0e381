"""The commands of docs/will-it-help.md lead from traffic to a conclusion, without an agent or a connector."""

import asyncio
import json
import re
import shlex
import sys
from pathlib import Path

import aiohttp
import pytest

from tests.mesh.router.standalone import CHAT
from tests.support.engine import StubEngine

PAGE = Path(__file__).parents[4] / "docs/will-it-help.md"
CHATS = 4
TURNS = 5


def commands(page):
    """The arguments of each command on the page."""
    return [shlex.split(line) for line in re.findall(r"^kvmesh (.*)", page.replace("\\\n", ""), re.MULTILINE)]


async def chat(url):
    async with aiohttp.ClientSession() as session:
        for turn in range(1, TURNS + 1):
            for number in range(CHATS):
                messages = [{"role": "user", "content": f"chat {number}, part {part} " * 500} for part in range(turn)]
                async with session.post(url + CHAT, json={"model": "m", "messages": messages}) as response:
                    assert response.status == 200
                    await response.read()


async def record(command):
    """Run the router on loopback and on free ports, before a stub of the load balancer."""
    async with StubEngine(routes=()) as balancer:
        command = [
            word.replace("http://balancer:8000", balancer.url).replace("0.0.0.0", "127.0.0.1") for word in command
        ]
        ports = ["--port=0", "--mesh-port=0", "--gossip-port=0", "--http-port=off", "--state-dir=state", "--json"]
        router = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "kvmesh.cli", *command, *ports, stdout=asyncio.subprocess.PIPE
        )
        try:
            ready = json.loads(await router.stdout.readline())
            await chat(f"http://{ready['proxy_address']}")
        finally:
            router.terminate()
            await router.wait()


@pytest.mark.slow  # starts a router's process
def test_router_without_agents_records_a_trace_that_replay_judges(cli, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    keygen, router, replay = commands(PAGE.read_text())

    cli(*keygen)
    asyncio.run(record(router))
    document = json.loads(cli(*replay, "--json").out)

    assert document["requests"] == CHATS * TURNS
    assert document["unbounded_hit_rate"] == pytest.approx((TURNS - 1) / (TURNS + 1), abs=0.07)
    assert document["comparison"]["conclusion"].startswith("kvmesh gains nothing")
