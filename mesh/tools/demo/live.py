"""``kvmesh demo --stay``: keeps the demo's cluster running under traffic, for the user to explore."""

from __future__ import annotations

import json
import shlex
import shutil
import sys
import time
from pathlib import Path
from typing import Final, NoReturn, TypedDict

from kvmesh.tools.demo import document as texts
from kvmesh.tools.demo.account import Narrator
from kvmesh.tools.demo.cluster import Cluster
from kvmesh.tools.demo.traffic import CLIENTS, Traffic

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
