"""What the web page says is true, on a phone and on a laptop: names, counts, charts, and the row of a found prompt."""

from __future__ import annotations

import asyncio
import json
import math
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from kvmesh.node.web import port, server
from kvmesh.node.web.api import Api
from kvmesh.node.web.guard import Guard
from tests.support.browser import CHROMIUM, Page, browser
from tests.support.responses import member_row
from tests.support.stub_agents import SPACES, StubAgents, controller_of

pytestmark = [pytest.mark.long, pytest.mark.skipif(CHROMIUM is None, reason="chromium is not installed")]

SPACE = SPACES[0]
TOKENS = list(range(100 * SPACE.chunk_tokens))
WORKERS = [f"gpu-worker-0{number}" for number in range(1, 5)]
TWINS = [f"{'x' * 31}{middle}{'y' * 31}" for middle in ("01", "02")]
NODES = WORKERS + TWINS
NARROW = {"width": 520, "height": 800, "deviceScaleFactor": 1, "mobile": False}
OFTEN = "const later = setTimeout; setTimeout = (work) => later(work, 50)"
"""Makes the page refresh every 50 ms."""


class Scene(NamedTuple):
    page: Page
    crowd: StubAgents
    api: Api
    more_members: list[Any]
    close: Callable[[], Awaitable[None]]


@pytest.fixture(autouse=True)
def _fresh_documents(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvmesh.node.web.overview.FRESH_S", 0.0)
    monkeypatch.setattr("kvmesh.node.views.top.TOP_FRESH_S", 0.0)


@asynccontextmanager
async def scene_of(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, width: int) -> AsyncIterator[Scene]:
    """The page of a controller. Three nodes have all, 5 and 99 chunks of a prefix of 100."""
    crowd = StubAgents(NODES)
    crowd.hold(SPACE, SPACE.chain(TOKENS), dict(zip(WORKERS, (100, 5, 99), strict=False)))
    listening = port.listen("127.0.0.1", 0)
    assert listening is not None

    async with controller_of(crowd) as node, browser(tmp_path) as page:
        more_members: list[Any] = []
        nodes = node.views.nodes
        monkeypatch.setattr(node.views, "nodes", lambda: nodes() | {"nodes": nodes()["nodes"] + more_members})
        api = Api(node.queries, node.views, node.health, node.stats, node.discovery)
        close = await server.serve(listening, Guard(None, on_loopback=True), api.routes())
        try:
            await page.call("Page.enable")
            await page.call("Page.addScriptToEvaluateOnNewDocument", source=f"{{{OFTEN}}}")
            await page.open(f"http://127.0.0.1:{listening.getsockname()[1]}/", width=width)
            await page.until("document.querySelector('tr.prefix') !== null")
            yield Scene(page, crowd, api, more_members, close)
        finally:
            await close()


def texts(selector: str) -> str:
    """An expression for the texts of the elements that match."""
    return f"[...document.querySelectorAll({selector!r})].map((one) => one.textContent)"


async def check_columns(page: Page) -> None:
    """The map's labels differ, and each is drawn whole."""
    labels = await page.run(texts("#nodes .node"))
    assert labels[:4] == WORKERS
    assert ("x01y" in labels[4], "x02y" in labels[5]) == (True, True)

    is_whole = "(one) => one.scrollWidth <= one.clientWidth + 1 && one.scrollHeight <= one.clientHeight + 1"
    assert await page.run(f"[...document.querySelectorAll('#nodes span, #map tbody th')].every({is_whole})")


def test_phone_tells_nodes_apart_and_keeps_what_is_wrong_in_view(tmp_path, monkeypatch):
    async def run():
        async with scene_of(tmp_path, monkeypatch, 390) as (page, crowd, _, more_members, close):
            await check_columns(page)
            assert await page.run("document.documentElement.scrollWidth") <= 390

            more_members.append(member_row("z-controller", role="controller", state="failed"))
            await page.until("figures.textContent.startsWith('Nodes81 not responding')")

            crowd.nodes[WORKERS[1]].is_broken = True
            await page.until("warnings.textContent.includes('gpu-worker-02')")
            assert (await page.run(texts("#members td:first-child")))[:2] == ["z-controller", WORKERS[1]]
            assert await page.run("members.offsetHeight <= members.parentElement.offsetHeight"), "all rows fit"
            rate = "[...members.rows[0].cells].find((cell) => cell.textContent === 'Hit rate')"
            assert await page.run(f"{rate}.getBoundingClientRect().right") <= 390

            await page.run("scrollTo(0, document.body.scrollHeight)")
            await close()
            await page.until("state.textContent.includes('Showing data from')")
            assert await page.run("scrollY > 0 && state.getBoundingClientRect().top >= 0")

    asyncio.run(run())


def test_laptop_shows_exact_counts_and_the_charts_whole_period(tmp_path, monkeypatch):
    async def run():
        async with scene_of(tmp_path, monkeypatch, 1280) as scene:
            await check_columns(scene.page)
            rows = "[...document.querySelectorAll('tr.prefix')].map((row) => [...row.cells].map((c) => c.textContent))"
            held = {cells[1]: cells[4:7] for cells in await scene.page.run(rows)}
            assert held["100"] == ["100", "5", "99"]

            await check_found_prompt(scene)
            await check_charts(scene)

            # The columns now have room for numbers, but not for level names.
            await scene.page.call("Emulation.setDeviceMetricsOverride", **NARROW)
            await scene.page.until("document.querySelector('tr.space th').textContent.includes('…')")
            assert await scene.page.run("map.classList.contains('few')")
            await check_columns(scene.page)

    asyncio.run(run())


async def check_found_prompt(scene: Scene) -> None:
    """Its row follows the holders, and goes with the next search."""
    page = scene.page
    await page.run(f"tokens.value = '{json.dumps(TOKENS)}'; model.value = '{SPACE.model}'; tokens.form.requestSubmit()")
    await page.until("found.textContent.includes('could fetch 100 of 100')")
    assert (await page.run(texts("tr.asked td.c")))[:3] == ["100", "5", "99"]

    for key in SPACE.chain(TOKENS):
        scene.crowd.nodes[WORKERS[0]].journal.evict(key, "ram")
    await page.until("found.textContent.includes('could fetch 99 of 100')")
    assert (await page.run(texts("tr.asked td.c")))[:3] == ["", "5", "99"]

    await page.run("tokens.value = '7'; tokens.form.requestSubmit()")
    await page.until("found.textContent.startsWith('the prompt has 1 token,')")
    assert await page.run(texts("tr.asked")) == []


async def check_charts(scene: Scene) -> None:
    """All requests miss. A hundred have a TTFT of up to 0.1 s, and then a last one has 10 s."""
    page = scene.page
    history = scene.api.overview._history
    now = time.monotonic()
    for age_s, fast, slow in ((20, 0, 0), (15, 100, 0), (10, 100, 1)):
        ttfts = {0.1: fast, 10.0: slow, math.inf: 0}
        history.add(now - age_s, {"a": {"computed": fast + slow, "bytes": 1000 * fast + slow}, "r": ttfts})

    await page.until("document.querySelector('#ttft path.line') !== null")
    assert (await page.run(texts("#ttft .legend span")))[:2] == ["p50 ≈ 51 ms", "p90 ≈ 91 ms"]
    line = await page.run("document.querySelector('#cached path.line')?.getAttribute('d')")
    assert {point.partition(",")[2] for point in line.split("L")} == {"100.00"}, "a line at the bottom"

    assert await page.run("moved.textContent") == "No transfers right now."
    assert "Transfer rate0 B/s" in await page.run("figures.textContent")
