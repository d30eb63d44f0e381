"""The web page in a real browser: content, keyboard use, mobile layout, the access token, and an unresponsive node."""

from __future__ import annotations

import asyncio
import json
import re
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from kvmesh.discovery.gossip.wire.keyring import generate_key
from kvmesh.keys.descriptions import namespace_to_json
from kvmesh.node.web import port, server
from kvmesh.node.web.api import Api
from kvmesh.node.web.guard import Guard, token
from kvmesh.prompts.body import CHAT
from kvmesh.protocol.engine_report import EngineReport
from tests.mesh.router.site import Site
from tests.support import sessions
from tests.support.agents import MIB, LocalAgents
from tests.support.browser import CHROMIUM, Page, browser
from tests.support.chunks import SPACE, chain_of, put, range_of
from tests.support.many_tokens import CHUNK, LONG_SPACE
from tests.support.stub_agents import SPACES, StubAgents, controller_of
from tests.support.waiting import wait_until

MARKUP = "<img src=x onerror=alert(1)>"
KEY = generate_key()


@pytest.mark.long  # starts a browser, and waits for two requests
@pytest.mark.skipif(CHROMIUM is None, reason="chromium is not installed")
def test_page_shows_cluster_and_connection_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvmesh.node.web.overview.FRESH_S", 0.0)
    crowd = StubAgents(["n1", "n2", "n3"], 500)
    space = SPACES[0]
    tokens = list(range(8 * space.chunk_tokens))
    crowd.hold(space, space.chain(tokens), {"n1": 8, "n2": 3})
    named = replace(space, model=MARKUP)
    crowd.hold(named, named.chain(tokens), {"n3": 8})

    async def scene() -> None:
        listening = port.listen("127.0.0.1", 0)
        assert listening is not None
        async with controller_of(crowd) as node, browser(tmp_path) as page, AsyncExitStack() as stack:
            nodes, top = node.views.nodes, node.views.top.document

            async def renamed_top() -> Any:
                return renamed(await top())

            monkeypatch.setattr(node.views, "nodes", lambda: renamed(nodes()))
            monkeypatch.setattr(node.views.top, "document", renamed_top)
            routes = Api(node.queries, node.views, node.health, node.stats, node.discovery).routes()
            close = await server.serve(listening, Guard(lambda: [KEY], on_loopback=False), routes)
            stack.push_async_callback(close)
            await page.open(f"http://127.0.0.1:{listening.getsockname()[1]}/", width=380)
            await enter(page, "wrong", "This node requires a token.")
            for mistyped in (f"“{token(KEY)}”", f"\u200b{token(KEY)}", "0" * 100_000):
                await enter(page, mistyped, "Wrong token for this cluster.")
            await enter(page, token(KEY), "Wrong token for this cluster.")
            await page.until("document.querySelectorAll('td.c').length > 0")
            page.complaints.clear()  # the browser has logged the 401 responses
            await looks(page)
            await find(page, tokens, space.model)
            crowd.move(3, 1 << 30)
            await page.until("document.querySelectorAll('#arcs path').length > 0")
            assert page.complaints == []
            crowd.nodes["n2"].is_broken = True
            await page.until("state.className === 'dot wrong' && warnings.textContent.startsWith('warning: n2: alive')")
            assert await page.run("members.tBodies[0].rows[0].cells[0].textContent") == "n2"
            crowd.nodes["n2"].is_broken = False
            await page.go_offline()
            await page.until("state.textContent.startsWith('This browser is offline. Showing data from ')")
            await page.go_offline(is_offline=False)
            await page.until("state.textContent === 'No problems, as seen by node controller'")
            await close()
            await page.until("state.textContent.startsWith('controller is not responding: it may be down. Showing ')")

    asyncio.run(scene())


@pytest.mark.long  # starts a browser
@pytest.mark.skipif(CHROMIUM is None, reason="chromium is not installed")
def test_page_shows_the_chunks_of_a_prompt_and_of_the_chosen_cell(tmp_path: Path, agents: LocalAgents) -> None:
    agent, mesh = agents.start("a", http_port=0), agents.mesh("a")
    agents.start("b", join=("a",))
    chain = chain_of(SPACE, 5)
    put(mesh, SPACE, chain[:3])
    with mesh.get(SPACE, chain[:3], deadline_s=1.0) as hit:
        assert hit.count == 3
    mesh.pin(chain[:1], label=MARKUP)
    put(agents.mesh("b"), SPACE, chain[:2])
    agents.wait(agent, lambda: agent.node.discovery.map.entries == 2)
    url = f"http://{agents.do(agent.facts)['http_address'].replace('a:', '127.0.0.1:')}/"
    asked = {"space": json.loads(namespace_to_json(SPACE)), "token_ids": range_of(0, 5 * SPACE.chunk_tokens)}

    async def scene() -> None:
        async with browser(tmp_path) as page:
            await page.open(url)
            await page.until("document.querySelector('tr.prefix') !== null")
            await page.run("tokens.value = 'some text'; tokens.form.requestSubmit()")
            await page.until("found.textContent.startsWith('No engine has reported its model. Start vLLM')")

            await page.run(f"tokens.value = {json.dumps(json.dumps(asked))}; tokens.form.requestSubmit()")
            rows = "[...inspected.querySelectorAll('tbody tr')].map((row) => row.lastChild.textContent)"
            await page.until("!inspected.hidden")
            assert await page.run(rows) == ["ram, pinned", "ram", "ram", "not here", "not here"]
            await page.run("document.querySelector('tr.prefix td.c + td.c').focus()")
            await page.press("Enter")
            await page.until(f"inspected.textContent.includes('{MARKUP} at b: it has 2 of 3 chunks')")
            assert page.complaints == []

    asyncio.run(scene())


@pytest.mark.long  # starts a browser
@pytest.mark.skipif(CHROMIUM is None, reason="chromium is not installed")
def test_page_warns_until_the_node_has_joined(tmp_path: Path, agents: LocalAgents) -> None:
    agent = agents.start("a", join=("b",), http_port=0)
    url = f"http://{agents.do(agent.facts)['http_address'].replace('a:', '127.0.0.1:')}/"

    async def scene() -> None:
        async with browser(tmp_path) as page:
            await page.open(url)
            await page.until("document.querySelector('#state.wrong') && warnings.textContent.includes('--join')")
            agents.start("b", join=("a",))
            await page.until("state.className === 'dot' && warnings.hidden")

    asyncio.run(scene())


@pytest.mark.long  # starts a browser
@pytest.mark.skipif(CHROMIUM is None, reason="chromium is not installed")
def test_page_shows_disk_and_memory_usage_separately(tmp_path: Path, agents: LocalAgents) -> None:
    disk = f"{tmp_path}:{4 * MIB}"
    agent, mesh = agents.start("a", http_port=0, memory=MIB, disks=(disk,), disk_write="all"), agents.mesh("a")
    chunks = MIB * 3 // 4 // SPACE.chunk_bytes
    for first in (0, 1_000_000):
        put(mesh, SPACE, chain_of(SPACE, chunks, first))
        wait_until(lambda: not mesh.stats()["disk"]["unwritten_chunks"], 10, "all is on the disk")

    async def scene() -> None:
        async with browser(tmp_path / "browser") as page:
            await page.open(f"http://127.0.0.1:{agents.do(agent.facts)['http_address'].rpartition(':')[2]}/")
            await page.until("document.querySelector('td.used') !== null")
            assert f"Chunks cached{2 * chunks}1.5 MiB" in await page.run("figures.textContent")
            parts = await page.run("[...document.querySelectorAll('td.used')].map((cell) => cell.textContent)")
            assert [int(part.split()[0]) <= 100 for part in parts] == [True] * 2, "memory and disk"

    asyncio.run(scene())


@pytest.mark.long  # starts a browser
@pytest.mark.skipif(CHROMIUM is None, reason="chromium is not installed")
def test_page_shows_routing_accuracy(tmp_path, agents, monkeypatch):
    async def scene(url):
        async with browser(tmp_path / "browser") as page:
            await page.open(url)
            await page.until("document.querySelector('#warnings')?.textContent.includes('routed by load only')")
            assert "Routed blind100 %0 % mispredicted" in await page.run("figures.textContent")
            await page.until("breaks.textContent.includes('system_changedcodex_cli')")

    with Site(agents, monkeypatch, "a") as site:
        viewer = agents.start("viewer", join=("a",), http_port=0)
        site.nodes.append("viewer")
        router = site.router()
        site.engines["a"].refuses_to_tokenize = True
        for turn, body in enumerate(sessions.chat(turns=12)):
            body["messages"][0] = {"role": "system", "content": f"It is 9:{turn:02}."}
            router.send(CHAT, body, **{"User-Agent": "codex_cli/1"})
        asyncio.run(scene(f"http://127.0.0.1:{agents.do(viewer.facts)['http_address'].rpartition(':')[2]}/"))


@pytest.mark.long  # starts a browser
@pytest.mark.skipif(CHROMIUM is None, reason="chromium is not installed")
def test_page_shows_savings_and_problems_within_1280_pixels(tmp_path, agents):
    name = "gpu-node-01.eu-west.example.com"
    agent = agents.start(name, http_port=0, disks=(f"{tmp_path}:{4 * MIB}",))
    mesh = agents.mesh(name)
    serves = {"meta-llama/Llama-3.3-70B-Instruct": SPACE}
    mesh.tell_load(1_000_000, serves=serves, url=MARKUP, report=EngineReport(since_step_s=100.0))
    mesh.report_request(SPACE, [chain_of(SPACE, 100)], prompt_tokens=1600, engine_tokens=1296, loaded_tokens=80)

    async def scene():
        async with browser(tmp_path / "browser") as page:
            await page.open(f"http://127.0.0.1:{agent.node.http_address.rpartition(':')[2]}/", width=1280)
            await page.until("document.querySelector('td.used') !== null")
            assert await page.run("savings.textContent") == mesh.top()["savings"]["summary"]
            assert await page.run("forecast.hidden")
            assert "86 %5 % from kvmesh" in await page.run("figures.textContent")
            assert "engine 81 %memory 5 %" in await page.run("cached.textContent")
            assert f"engine {MARKUP} makes no progress" in await page.run("warnings.textContent")
            assert await page.run("members.offsetWidth <= members.parentElement.clientWidth")

    asyncio.run(scene())


@pytest.mark.long  # starts a browser
@pytest.mark.skipif(CHROMIUM is None, reason="chromium is not installed")
def test_page_says_what_more_cache_would_give(tmp_path, agents):
    agent = agents.start("a", http_port=0, memory=8 * MIB)
    mesh = agents.mesh("a")
    chains = [LONG_SPACE.chain([number] * (200 * 256)) for number in range(12)]
    for chain in chains * 2:
        with mesh.get(LONG_SPACE, chain, is_reported=True) as hit:
            found = hit.count
        mesh.report_request(LONG_SPACE, [chain], prompt_tokens=200 * 256 + 1, loaded_tokens=found * 256)
        mesh.put(LONG_SPACE, dict.fromkeys(chain, CHUNK))

    async def scene():
        async with browser(tmp_path / "browser") as page:
            await page.open(f"http://127.0.0.1:{agent.node.http_address.rpartition(':')[2]}/", width=1280)
            await page.until("document.querySelector('#forecast')?.offsetHeight > 0")
            assert await page.run("forecast.textContent") == mesh.top()["savings"]["forecast"]["summary"]
            assert "add memory" not in await page.run("misses.textContent"), "only the forecast knows whether it helps"

    asyncio.run(scene())


def renamed(document: Any) -> Any:
    """The document with markup as the name of node n3."""
    return json.loads(json.dumps(document).replace('"n3"', f'"{MARKUP}"'))


async def enter(page: Page, secret: str, said: str) -> None:
    """Enter the token for which the page asks."""
    await page.until("document.querySelector('#token')?.hidden === false")
    await page.until(f"state.textContent === '{said}'")
    await page.run(f"secret.value = '{secret}'; secret.form.requestSubmit(); secret.form.hidden = true")


async def looks(page: Page) -> None:
    """Check that names are escaped, nothing is wider than the screen, and the arrow keys move through the map."""
    names = await page.run("[...document.querySelectorAll('#nodes th.node')].map((cell) => cell.textContent)")
    assert names == ["<img sr…rt(1)>", "n1", "n2"]
    titles = await page.run("[...document.querySelectorAll('tr.space th')].map((cell) => cell.title)")
    assert any(title.startswith(MARKUP) for title in titles)
    assert await page.run("document.images.length") == 0
    assert await page.run("document.documentElement.scrollWidth") <= 380
    await page.run("document.querySelector('td.c[tabindex=\"0\"]').focus()")
    before = await page.run("cell.textContent")
    await page.press("ArrowDown")
    await page.press("ArrowRight")
    said = await page.run("cell.textContent")
    assert re.fullmatch(r"n1 has [\d,]+ of [\d,]+ chunks? of .*\.", said)
    assert said != before


async def find(page: Page, tokens: list[int], model: str) -> None:
    """Paste a prompt, and check that the page shows a row for it."""
    await page.run(f"tokens.value = '{json.dumps(tokens)}'; model.value = '{model}'; tokens.focus()")
    await page.press("Enter")
    await page.until("!found.hidden")
    assert await page.run("found.textContent") == "A node with an empty cache could fetch 8 of 8 chunks."
    shades = await page.run("[...document.querySelectorAll('tr.asked td.c')].map((cell) => cell.className)")
    assert shades == ["c l0", "c l4", "c l2"]
