"""``kvmesh demo --stay``: keeps the demo's cluster running under traffic, for the user to explore."""

from __future__ import annotations

import http.client
import json
import shlex
import shutil
import sys
import threading
import time
from contextlib import closing
from functools import partial
from pathlib import Path
from random import Random
from types import TracebackType
from typing import Final, NoReturn, Self, TypedDict

from kvmesh.base.supervisor import supervised_thread
from kvmesh.tools.demo import document as texts
from kvmesh.tools.demo.account import Narrator
from kvmesh.tools.demo.cluster import Cluster

CLIENTS: Final = 3
WATCH_S: Final = 0.5
RETURN_S: Final = 15.0
"""How long an agent stays away after it has stopped, so that the user can see the cluster without it."""
FAILURES_MAX: Final = 3 * CLIENTS
"""After so many failed requests in a row, the demo says why they fail."""
PURPOSES: Final = {
    "map": "which node holds which prefix",
    "top": "hit rates and savings, live; Ctrl-C ends it",
    "explain": "where a prompt is cached, and what node B would load",
    "chat": "a chat through the router; its headers say where it went, and why",
    "drain": "move node A's cache to its peers, and stop its agent",
}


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
    """The conversations of ``kvmesh demo --stay``. Each client is a thread that chats through the router.

    The clients discuss the same text at the same time, as a team does, so the router has to choose between a queue at
    the engine that has the prefix and a fetch by the other. Each text is an excerpt under a new title, which no cache
    has yet.

    The clients run during the ``with`` block. `router`: its ``HOST:PORT``.
    """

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


class Invitation(TypedDict):
    """Where the live cluster is, and shell commands for it, by their names in `PURPOSES`."""

    web_ui: str
    router: str
    commands: dict[str, str]


def open_cluster(cluster: Cluster, account: Narrator, folder: Path) -> Invitation:
    """Bring node A back, put a router in front of both engines, and print how to explore them."""
    account.chapter("Node A returns with an empty cache, and a router starts")
    with account.under_way("starting the processes") as under_way:
        cluster.serve(under_way)

    request = folder / "chat.json"
    message = {"role": "user", "content": f"{texts.DOCUMENT}\n{texts.QUESTION_AGAIN}"}
    request.write_text(json.dumps({"model": cluster.model_name, "messages": [message], "max_tokens": 24}))

    invitation: Invitation = {
        "web_ui": f"http://{cluster.http_address}/",
        "router": f"http://{cluster.router_address}/v1",
        "commands": _commands(cluster, request),
    }
    account.note(f"{CLIENTS} conversations run through the router, until you press Ctrl-C here.")
    account.chapter(f"The web UI is at {invitation['web_ui']}")
    account.chapter("Paste these into another terminal")
    for name, command in invitation["commands"].items():
        account.command(PURPOSES[name], command)
    return invitation


def keep_running(cluster: Cluster, account: Narrator) -> NoReturn:
    """Send traffic, and restart agents that stop. Raises `DemoError` if another process exits."""
    stopped_at: dict[str, float] = {}
    is_failing = False

    with Traffic(cluster.router_address, cluster.model_name) as traffic:
        while True:
            time.sleep(WATCH_S)
            for node in cluster.stopped_agents():
                if node not in stopped_at:
                    stopped_at[node] = time.monotonic()
                    account.sentence(f"node {node}'s agent has stopped; it returns in {RETURN_S:g} s")
                elif time.monotonic() - stopped_at[node] >= RETURN_S:
                    del stopped_at[node]
                    cluster.replace_agent(node)
                    account.sentence(f"node {node}'s agent is back")

            was_failing = is_failing
            is_failing = traffic.failures >= FAILURES_MAX
            if is_failing and not was_failing:
                account.sentence(f"the conversations fail: {traffic.last_error}", "yellow")


def _commands(cluster: Cluster, request: Path) -> dict[str, str]:
    kvmesh = _program()
    at_b = shlex.join(["--agent", str(cluster.socket("B"))])
    at_a = shlex.join(["--agent", str(cluster.socket("A"))])
    file = shlex.quote(str(request))
    url = f"http://{cluster.router_address}/v1/chat/completions"

    return {
        "map": f"{kvmesh} map {at_b}",
        "top": f"{kvmesh} top {at_b}",
        "explain": f"{kvmesh} explain {at_b} \\\n  --request {file}",
        "chat": f"curl -si {url} -w '\\n' \\\n  -H 'Content-Type: application/json' -d @{file}",
        "drain": f"{kvmesh} drain {at_a}",
    }


def _program() -> str:
    """How to run this kvmesh from another terminal, in which its environment may not be active."""
    script = Path(sys.executable).with_name("kvmesh")
    if script.is_file():
        return shlex.quote(str(script))
    return "kvmesh" if shutil.which("kvmesh") else f"{shlex.quote(sys.executable)} -m kvmesh.cli"
