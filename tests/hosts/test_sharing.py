"""Two hosts with real engines keep sharing their KV cache through a link failure, an address change and a rotation of
the cluster key. A third host has no key."""

from __future__ import annotations

import json
import shutil
import subprocess
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import kvmesh
from kvmesh.tools.demo.children import Children
from tests.cluster.views import nodes, states, wait_alive
from tests.hosts.cables import Cables
from tests.hosts.engines import TEXTS, EngineProcess, Requests
from tests.support.cluster import Process
from tests.support.cluster import kvmesh as command_line
from tests.support.hosts import MESH_PORT, HostCluster
from tests.support.model import real_model
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.model, pytest.mark.slow, pytest.mark.timeout(400)]  # two engines, and faults that take time

MEMORY = "31MiB"
"""An agent's cache size: enough for three of the four texts."""
A, B, C = 2, 3, 4
"""The hosts of the agents a, b and c."""


class ThreeAgents:
    """The agents a and b, which have the key, and c, which has none."""

    def __init__(self, folder: Path, cables: Cables, cluster: HostCluster[Cables]) -> None:
        self.cables, self.cluster = cables, cluster
        self.first_key = folder / "first.key"
        self.run("keygen", str(self.first_key))
        for name in "ab":  # each host has its own key file
            shutil.copy(self.first_key, folder / f"{name}.key")
        self.a = self._start("a", A)
        self.b = self._start("b", B)
        self.c = cluster.start("c", C, join=[cluster.seed(A)], flags=("--bind", "0.0.0.0", "--insecure"))

    def run(self, *arguments: str) -> str:
        """Run a ``kvmesh`` command, assert that it succeeds, and return its output."""
        done = self.cluster.command(*arguments)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def ask_from_c(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run a command on host c against agent a's mesh port."""
        asked = ("--controller", f"{self.cables.address(A)}:{MESH_PORT}", "--json")
        command = [*self.cables.prefix(C), *command_line(*arguments, *asked)]
        return subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)

    def _start(self, name: str, host: int) -> Process:
        key = str(self.cluster.folder / f"{name}.key")
        flags = ("--bind", "0.0.0.0", "--key-file", key, "--memory", MEMORY)
        return self.cluster.start(name, host, join=[self.cluster.seed(A)] if host != A else [], flags=flags)


def test_engines_keep_sharing_kv_cache_through_network_faults(tmp_path: Path) -> None:
    model = real_model()
    began = time.monotonic()
    with Children() as children, Cables([A, B, C]) as cables, HostCluster(tmp_path, cables) as cluster:
        places = (("a", A), ("b", B))
        engines = [
            EngineProcess(children, cables.prefix(host), name, model, cluster.socket(name)) for name, host in places
        ]
        mesh = ThreeAgents(tmp_path, cables, cluster)
        wait_alive([mesh.a, mesh.b])
        right = answers_without_the_mesh(engines)
        report(f"two engines and three agents on three hosts are ready after {time.monotonic() - began:.0f} s")
        with Requests(engines) as requests:
            report(
                f"both engines use what the other host computed, after {requests.wait_shared(time.monotonic()):.1f} s"
            )
            a_host_without_the_key_sees_nothing(mesh)
            a_cable_is_cut_and_mended(mesh, requests)
            a_host_gets_another_address(mesh, requests)
            the_key_is_changed(mesh, requests)
            a_host_without_the_key_sees_nothing(mesh)
    wrong = [answer for answer in requests.answers if answer.response["tokens"] != right[answer.text]]
    errors = [answer for answer in requests.answers if answer.response["mesh_error"]]
    reused = sum(answer.response["tokens_reused"] > 0 for answer in requests.answers)
    slowest = max(answer.response["total_s"] for answer in requests.answers)
    report(
        f"{len(requests.answers)} requests meanwhile, {reused} of them with the mesh's help: none failed, {len(wrong)} "
        f"answers differ from those without the mesh; the slowest took {slowest:.1f} s"
    )
    assert not wrong
    assert not errors


def answers_without_the_mesh(engines: Sequence[EngineProcess]) -> dict[str, list[int]]:
    """The reference output tokens for each text. Each engine computes half of the texts."""

    def ask(engine: EngineProcess, texts: Sequence[str]) -> dict[str, list[int]]:
        engine.wait_ready()
        return {text: engine.ask(text, mesh=False)["tokens"] for text in texts}

    with ThreadPoolExecutor(len(engines)) as threads:
        parts = threads.map(ask, engines, [TEXTS[number :: len(engines)] for number in range(len(engines))])
        return {text: tokens for part in parts for text, tokens in part.items()}


def a_host_without_the_key_sees_nothing(mesh: ThreeAgents) -> None:
    for question in ("nodes", "map"):
        asked = mesh.ask_from_c(question)
        assert asked.returncode == 2, asked
        assert json.loads(asked.stdout).keys() == {"error"}
    with kvmesh.connect(mesh.c.socket) as view:
        assert [node["name"] for node in view.nodes()["nodes"]] == ["c"]
        assert [(node["name"], node["chunks"]) for node in view.map()["nodes"]] == [("c", 0)]
    assert set(states(mesh.a)) == set(states(mesh.b)) == {"a", "b"}
    report("host c has no key: it sees no node and no count, and nobody sees it")


def a_cable_is_cut_and_mended(mesh: ThreeAgents, requests: Requests) -> None:
    cut = time.monotonic()
    mesh.cables.cut(B)
    wait_until(lambda: states(mesh.a)["b"] == states(mesh.b)["a"] == "failed", 30, "a and b miss each other")
    missed_s = time.monotonic() - cut
    mended = time.monotonic()
    mesh.cables.mend(B)
    shared_s = requests.wait_shared(mended)
    report(f"b's cable is cut: missed after {missed_s:.1f} s; mended: they share again after {shared_s:.1f} s")


def a_host_gets_another_address(mesh: ThreeAgents, requests: Requests) -> None:
    moved = time.monotonic()
    mesh.cables.move(B, 30)
    address = f"{mesh.cables.address(B)}:{MESH_PORT}"
    wait_until(lambda: is_alive_at(mesh.a, "b", address), 20, f"a sees b at {address}")
    found_s = time.monotonic() - moved
    shared_s = requests.wait_shared(moved)
    report(f"b's host gets another address: a sees {address} after {found_s:.1f} s, they share after {shared_s:.1f} s")


def the_key_is_changed(mesh: ThreeAgents, requests: Requests) -> None:
    look = ("nodes", "--key-file", str(mesh.first_key))
    assert mesh.ask_from_c(*look).returncode == 0, "host c with a copy of the key may look"
    began = time.monotonic()
    mesh.run("keys", "rotate", "--agent", str(mesh.a.socket))
    changed = time.monotonic()
    shared_s = requests.wait_shared(changed)
    assert mesh.ask_from_c(*look).returncode == 2, "the old key still opens"
    report(
        f"the key is changed in {changed - began:.1f} s, they share after {shared_s:.1f} s; the old key opens nothing"
    )


def is_alive_at(viewer: Process, name: str, address: str) -> bool:
    node = nodes(viewer)[name]
    return (node["state"], node["address"]) == ("alive", address)


def report(text: str) -> None:
    """Print a progress line for `make hosts`."""
    print(f"  {text}", flush=True)
