"""The conversations of ``kvmesh demo --stay``. Each client is a thread that chats through the router.

The clients discuss the same text at the same time, as a team does, so the router has to choose between a queue at the
engine that has the prefix and a fetch by the other. Each text is an excerpt under a new title, which no cache has yet.
"""

from __future__ import annotations

import http.client
import json
import threading
import time
from contextlib import closing
from functools import partial
from random import Random
from types import TracebackType
from typing import Final, Self

from kvmesh.base.supervisor import supervised_thread
from kvmesh.tools.demo import document as texts

CLIENTS: Final = 3
TURNS: Final = 3
NEW_TOKENS: Final = 16
PAUSE_S: Final = (1.0, 6.0)
TEXT_S: Final = 45.0
"""How long new conversations are about the same text."""
EXCERPT_PARAGRAPHS: Final = 3
TIMEOUT_S: Final = 300.0
QUESTIONS: Final = (
    texts.QUESTION_FIRST, texts.QUESTION_OTHER_NODE, texts.QUESTION_AGAIN, texts.QUESTION_AFTER,
    "Who is named in the text?", "Which numbers does the text give?", "Say that more briefly.",
)  # fmt: skip

type Message = dict[str, str]


class Traffic:
    """The clients run during the ``with`` block. `router`: its ``HOST:PORT``."""

    def __init__(self, router: str, model: str) -> None:
        self.failures = 0
        """The requests that have failed since the last one that succeeded."""
        self.last_error = ""
        self._router = router
        self._model = model
        self._began_at = time.monotonic()
        self._is_over = threading.Event()

    def __enter__(self) -> Self:
        for number in range(CLIENTS):
            random = Random(number)  # noqa: S311 - it draws questions and pauses
            supervised_thread(f"demo-client-{number}", partial(self._run, random)).start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """A client in a request ends when the router does."""
        self._is_over.set()

    def _run(self, random: Random) -> None:
        while not self._is_over.is_set():
            try:
                self._converse(random)
            except (OSError, http.client.HTTPException, ValueError, LookupError) as error:
                self.last_error = str(error)
                self.failures += 1
                self._is_over.wait(max(PAUSE_S))

    def _converse(self, random: Random) -> None:
        first, *later = random.sample(QUESTIONS, TURNS)
        text = text_of(int((time.monotonic() - self._began_at) / TEXT_S))

        messages: list[Message] = []
        for question in (f"{text}\n{first}", *later):
            messages.append({"role": "user", "content": question})
            messages.append({"role": "assistant", "content": self._chat(messages)})
            self.failures = 0
            if self._is_over.wait(random.uniform(*PAUSE_S)):
                return

    def _chat(self, messages: list[Message]) -> str:
        body = {"model": self._model, "messages": messages, "max_tokens": NEW_TOKENS, "stream": True}
        with closing(http.client.HTTPConnection(self._router, timeout=TIMEOUT_S)) as connection:
            connection.request("POST", "/v1/chat/completions", json.dumps(body), {"Content-Type": "application/json"})
            response = connection.getresponse()
            data = response.read().decode()

        if response.status != 200:
            raise ValueError(f"status {response.status}: {data[:200]}")
        events = (json.loads(line.removeprefix("data: ")) for line in data.splitlines() if line.startswith("data: {"))
        return "".join(event["choices"][0]["delta"].get("content", "") for event in events)


def text_of(number: int) -> str:
    """The text of the `number`-th period. The first is the story's document, which node B has."""
    if not number:
        return texts.DOCUMENT

    _, *paragraphs = texts.DOCUMENT.split("\n\n")
    start = number % (len(paragraphs) - EXCERPT_PARAGRAPHS + 1)
    return "\n\n".join([f"Reading number {number}", *paragraphs[start : start + EXCERPT_PARAGRAPHS]])
