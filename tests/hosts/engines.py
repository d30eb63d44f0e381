"""Runs the demo's inference engine on virtual hosts (network namespaces), and sends the engines continuous requests."""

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

from kvmesh.tools.demo.children import Children
from kvmesh.tools.demo.document import DOCUMENT
from tests.support.waiting import wait_until

TEXTS = DOCUMENT.split("\n\n")[2:6]
"""The documents for the test prompts: four paragraphs of 200 to 300 tokens each."""
QUESTION = "What is told here?"
CHUNK_TOKENS = 64
NEW_TOKENS = 6
LOAD_TIMEOUT_S = 120.0
ANSWER_TIMEOUT_S = 60.0
_ENTER = "import os, sys; os.execvp(sys.argv[1], sys.argv[1:])"


class EngineProcess:
    """The inference engine of ``kvmesh demo``, running SmolLM2 in a child process. Not thread-safe."""

    def __init__(self, children: Children, prefix: Sequence[str], name: str, model: Path, socket: Path) -> None:
        self.name = name
        python = (
            sys.executable,
            "-m",
            "kvmesh.tools.demo.engine",
            str(model),
            "SmolLM2",
            str(socket),
            str(CHUNK_TOKENS),
        )
        self._process = children.start(f"engine {name}", "-c", _ENTER, *prefix, *python)

    def wait_ready(self) -> None:
        """Wait until the model is loaded."""
        while self._process.expect(LOAD_TIMEOUT_S)["event"] != "ready":
            pass

    def ask(self, text: str, *, mesh: bool = True) -> dict[str, Any]:
        """Ask `QUESTION` about `text` with greedy decoding. Return the output tokens and cache statistics."""
        request = {"do": "ask", "document": text, "question": QUESTION, "mesh": mesh, "new_tokens": NEW_TOKENS}
        self._process.send(request)
        while (event := self._process.expect(ANSWER_TIMEOUT_S))["event"] != "answer":
            pass
        return event


@dataclass(frozen=True, slots=True)
class Answer:
    """An engine's response, with the monotonic times at which the request began and ended."""

    engine: str
    text: str
    begun: float
    ended: float
    response: Mapping[str, Any]


class Requests:
    """A load generator: one thread for each of two engines cycles through `TEXTS` until the ``with`` block ends.

    The engines run in lockstep, two texts apart. If each agent has capacity for three of the four texts, an engine
    always needs the text that its own agent has evicted and the other still holds.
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
        """Re-raise the exception of any failed request thread."""
        for asking in self._asking:
            if asking.done():
                asking.result()

    def wait_shared(self, since: float, timeout_s: float = 60.0) -> float:
        """Wait until each engine has had a remote cache hit in a request that began after `since`. Return the seconds
        elapsed since then."""

        def shared() -> bool:
            self.check()
            fetched = {
                answer.engine for answer in self.answers if answer.begun >= since and answer.response["tokens_fetched"]
            }
            return len(fetched) == len(self._engines)

        wait_until(shared, timeout_s, "each engine has fetched from the other host")
        return time.monotonic() - since

    def _ask(self, number: int, engine: EngineProcess) -> None:
        ahead = number * len(TEXTS) // 2
        # Stop when the barrier breaks: `__exit__` aborted it, or waiting for the other engine's thread timed out.
        with contextlib.suppress(threading.BrokenBarrierError):
            for text in itertools.cycle(TEXTS[ahead:] + TEXTS[:ahead]):
                begun = time.monotonic()
                response = engine.ask(text)
                self.answers.append(Answer(engine.name, text, begun, time.monotonic(), response))
                self._step.wait(ANSWER_TIMEOUT_S)
