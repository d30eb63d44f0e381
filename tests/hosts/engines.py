"""Real engines on hosts, and requests that never stop."""

from __future__ import annotations

import contextlib
import itertools
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Any

from kvmesh.demo.children import Children
from kvmesh.demo.document import DOCUMENT
from tests.support.waiting import wait_until

TEXTS = DOCUMENT.split("\n\n")[2:6]
"""Paragraphs of 200 to 300 tokens."""
QUESTION = "What is told here?"
CHUNK_TOKENS = 64
NEW_TOKENS = 6
LOAD_TIMEOUT_S = 120.0
ANSWER_TIMEOUT_S = 60.0
_ENTER = "import os, sys; os.execvp(sys.argv[1], sys.argv[1:])"


class EngineProcess:
    """The demo's engine, as a process of its own. One thread at a time may ask it."""

    def __init__(self, children: Children, prefix: Sequence[str], name: str, model: Path, socket: Path) -> None:
        self.name = name
        python = (sys.executable, "-m", "kvmesh.demo.engine", str(model), "SmolLM2", str(socket), str(CHUNK_TOKENS))
        self._process = children.start(f"engine {name}", "-c", _ENTER, *prefix, *python)

    def wait_ready(self) -> None:
        """Wait until the model is loaded."""
        while self._process.expect(LOAD_TIMEOUT_S)["event"] != "ready":
            pass

    def ask(self, text: str, *, mesh: bool = True) -> dict[str, Any]:
        """The answer about a text, computed greedily, and what the mesh did for it."""
        request = {"do": "ask", "document": text, "question": QUESTION, "mesh": mesh, "new_tokens": NEW_TOKENS}
        self._process.send(request)
        while (event := self._process.expect(ANSWER_TIMEOUT_S))["event"] != "answer":
            pass
        return event


@dataclass(frozen=True, slots=True)
class Answer:
    """What an engine answered to a request that lasted from `begun` to `ended` (monotonic)."""

    engine: str
    text: str
    begun: float
    ended: float
    said: Mapping[str, Any]


class Requests:
    """Two engines that are asked about `TEXTS` until the block is left, each by a thread.

    In step, but one is two texts ahead. With agents that have room for three of the four texts, each needs what it has
    no more, and the other one still has.
    """

    def __init__(self, engines: Sequence[EngineProcess]) -> None:
        self.answers: list[Answer] = []
        self._engines = engines
        self._step = threading.Barrier(len(engines))
        self._threads = ThreadPoolExecutor(len(engines), "requests")
        self._asking: list[Future[None]] = []

    def __enter__(self) -> Requests:
        self._asking = [self._threads.submit(self._ask, *numbered) for numbered in enumerate(self._engines)]
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._step.abort()
        self._threads.shutdown()
        if error is None:
            self.check()

    def check(self) -> None:
        """Raises what made a request fail."""
        for asking in self._asking:
            if asking.done():
                asking.result()

    def wait_shared(self, since: float, timeout_s: float = 60.0) -> float:
        """Wait until each engine has used what came from the other host, in a request that began after `since`. Returns
        how long after `since` the last one was answered."""

        def shared() -> bool:
            self.check()
            fetched = {one.engine for one in self.answers if one.begun >= since and one.said["tokens_fetched"]}
            return len(fetched) == len(self._engines)

        wait_until(shared, timeout_s, "each engine has fetched from the other host")
        return time.monotonic() - since

    def _ask(self, number: int, engine: EngineProcess) -> None:
        ahead = number * len(TEXTS) // 2
        with contextlib.suppress(threading.BrokenBarrierError):  # the block was left, or the other one failed
            for text in itertools.cycle(TEXTS[ahead:] + TEXTS[:ahead]):
                begun = time.monotonic()
                said = engine.ask(text)
                self.answers.append(Answer(engine.name, text, begun, time.monotonic(), said))
                self._step.wait(ANSWER_TIMEOUT_S)
