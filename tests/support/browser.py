"""Headless Chromium, driven by its DevTools protocol."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import re
import shutil
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp

from tests.support.waiting import wait_until_async

CHROMIUM = shutil.which("chromium")
FLAGS = (
    "--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking",
    "--disable-component-update", "--disable-sync", "--disable-dev-shm-usage", "--remote-debugging-port=0",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",  # block every host but loopback
)  # fmt: skip


NAVIGATED = ("Inspected target navigated", "Execution context was destroyed", "Cannot find default execution context")
"""Chromium's error messages for a call that a navigation interrupts."""


class NavigatedError(Exception):
    """A navigation or reload of the page interrupted a DevTools call."""


class Page:
    """A browser tab."""

    def __init__(self, socket: aiohttp.ClientWebSocketResponse) -> None:
        self._socket = socket
        self._numbers = itertools.count(1)
        self.complaints: list[str] = []
        """Console errors: script exceptions and Content Security Policy violations."""

    async def call(self, method: str, **parameters: Any) -> Any:
        """Call a DevTools method and return its result."""
        number = next(self._numbers)
        await self._socket.send_json({"id": number, "method": method, "params": parameters})
        while True:
            message = await self._socket.receive_json(timeout=20)
            if message.get("id") == number:
                if message.get("error", {}).get("message", "").startswith(NAVIGATED):
                    raise NavigatedError(message["error"]["message"])
                assert "error" not in message, message["error"]
                return message["result"]
            entry = message["params"].get("entry", {"level": ""})
            if message["method"] == "Runtime.exceptionThrown" or entry["level"] == "error":
                self.complaints.append(str(message["params"]))

    async def open(self, url: str, width: int = 1280, height: int = 800, scheme: str = "light") -> None:
        """Load `url` in a viewport of `width` by `height` pixels, with the light or dark color `scheme`."""
        for domain in ("Page", "Runtime", "Log"):
            await self.call(f"{domain}.enable")
        screen = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 600}
        await self.call("Emulation.setDeviceMetricsOverride", **screen)
        await self.call("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": scheme}])
        await self.call("Emulation.setFocusEmulationEnabled", enabled=True)
        await self.call("Page.navigate", url=url)

    async def run(self, script: str) -> Any:
        """Evaluate a JavaScript expression in the page."""
        found = await self.call("Runtime.evaluate", expression=script, returnByValue=True, awaitPromise=True)
        assert "exceptionDetails" not in found, found["exceptionDetails"]
        return found["result"].get("value")

    async def until(self, expression: str) -> Any:
        """Wait until a JavaScript expression is truthy, and return its value. The page may reload meanwhile."""

        async def value() -> Any:
            with contextlib.suppress(NavigatedError):
                return await self.run(expression)

        return await wait_until_async(value, 20, expression)

    async def go_offline(self, *, is_offline: bool = True) -> None:
        """Take the tab offline with Chromium's network emulation, or back online if `is_offline` is false."""
        await self.call("Network.enable")
        speeds = {"latency": 0, "downloadThroughput": -1, "uploadThroughput": -1}
        await self.call("Network.emulateNetworkConditions", offline=is_offline, **speeds)

    async def press(self, key: str) -> None:
        """Press and release a key."""
        for kind in ("keyDown", "keyUp"):
            await self.call("Input.dispatchKeyEvent", type=kind, key=key, code=key)


@contextlib.asynccontextmanager
async def browser(profile: Path) -> AsyncIterator[Page]:
    """A tab of a new Chromium, whose files are in the empty folder `profile`."""
    assert CHROMIUM is not None
    root = ["--no-sandbox"] if os.geteuid() == 0 else []  # Chromium's sandbox does not run as root
    process = await asyncio.create_subprocess_exec(
        CHROMIUM, *FLAGS, *root, f"--user-data-dir={profile}", "about:blank",
        stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, start_new_session=True,
    )  # fmt: skip
    assert process.stderr is not None

    try:
        async with asyncio.timeout(60), aiohttp.ClientSession() as session:
            while not (found := re.search(rb"ws://([\w.:]+)/", await process.stderr.readline())):
                assert process.returncode is None, "Chromium has ended"
            reading = asyncio.create_task(process.stderr.read())
            async with session.get(f"http://{found[1].decode()}/json/list") as response:
                tab = next(target for target in await response.json() if target["type"] == "page")
            async with session.ws_connect(tab["webSocketDebuggerUrl"], max_msg_size=0) as socket:
                yield Page(socket)
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, 15)
        await process.wait()
        await reading
