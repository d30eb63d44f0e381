"""The cluster client, through which commands such as `nodes` and `map` query an agent or a controller."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

import kvmesh
from kvmesh.base.errors import AgentUnavailableError
from kvmesh.config.settings import ControllerSettings
from kvmesh.discovery.gossip.wire.keyring import Keyring, generate_key
from kvmesh.node.controller import open_controller
from tests.support.agents import LocalAgents
from tests.support.ports import free_port


@contextmanager
def controller(
    state: Path, key_file: Path | None = None, mesh_port: int = 0, *, insecure: bool = False
) -> Iterator[str]:
    """Run a controller over ZeroMQ on a thread of its own, and yield its address."""
    loop, address, stop = asyncio.new_event_loop(), list[str](), asyncio.Event()
    ready = threading.Event()

    async def run() -> None:
        settings = ControllerSettings(
            name="c",
            mesh_port=mesh_port,
            gossip_port=0,
            http_port="off",
            state_dir=state,
            key_file=key_file,
            insecure=insecure,
        )
        async with open_controller(settings) as node:
            address.append(node.transport.address)
            ready.set()
            await stop.wait()

    thread = threading.Thread(target=loop.run_until_complete, args=(run(),))
    thread.start()
    assert ready.wait(20)
    try:
        yield address[0]
    finally:
        loop.call_soon_threadsafe(stop.set)
        thread.join()
        loop.close()


def test_controller_answers_all_cluster_queries(tmp_path: Path) -> None:
    with controller(tmp_path) as address, kvmesh.connect_cluster(address) as seen:
        assert [(node["name"], node["role"]) for node in seen.nodes()["nodes"]] == [("c", "controller")]
        nothing: dict[str, list[object]] = {"labels": [], "namespaces": [], "nodes": []}
        assert seen.map() == {
            "complete": True,
            "view_gap": "",
            "entries": 0,
            "models": [],
            "models_total": 0,
            "sampled": False,
            "missing": 0,
            "unlisted": {"namespaces": 0, "chunks": 0, "bytes": 0},
            **nothing,
        }
        assert seen.locate([b"k" * 32]) == {"chunks": 1, "holders": []}
        assert seen.stats()["node"] == "c"


def test_query_is_retried_after_controller_restart(tmp_path: Path) -> None:
    """The client's event loop only runs during a query, so it detects the lost connection on the next query."""
    with ExitStack() as stack:
        with controller(tmp_path, mesh_port=free_port()) as address:
            seen = stack.enter_context(kvmesh.connect_cluster(address))
            assert seen.stats()["node"] == "c"
        with controller(tmp_path, mesh_port=int(address.rpartition(":")[2])):
            assert seen.stats()["node"] == "c"


def test_cluster_client_tries_default_agent_then_default_controller(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("KVMESH_SOCKET", raising=False)
    monkeypatch.setattr("kvmesh.client.mesh.socket_default", lambda: tmp_path / "a.sock")
    with LocalAgents(tmp_path) as agents:
        agents.start("a")
        with kvmesh.connect_cluster() as seen:
            assert seen.stats()["node"] == "a"
    with controller(tmp_path) as address:
        monkeypatch.setenv("KVMESH_MESH_PORT", address.rpartition(":")[2])
        with kvmesh.connect_cluster() as seen:
            assert seen.stats()["node"] == "c"
    with pytest.raises(AgentUnavailableError, match=r"--agent SOCKET or --controller HOST:PORT"):
        kvmesh.connect_cluster()


def test_controller_client_explains_missing_or_wrong_key(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("KVMESH_SOCKET", raising=False)
    monkeypatch.setattr("kvmesh.client.mesh.socket_default", lambda: tmp_path / "nobody.sock")
    key, other = tmp_path / "cluster.key", tmp_path / "other.key"
    for path in (key, other):
        Keyring([generate_key()]).save(path)
    with controller(tmp_path, key) as address:
        monkeypatch.setenv("KVMESH_MESH_PORT", address.rpartition(":")[2])
        for named in (None, address):
            with kvmesh.connect_cluster(named, key_file=key) as seen:
                assert seen.stats()["node"] == "c"
            for given, says in (
                (None, "requires the cluster key: pass --key-file"),
                (other, f"rejects the cluster key in {other}"),
            ):
                with (
                    pytest.raises(AgentUnavailableError, match=f"^{address} {says}"),
                    kvmesh.connect_cluster(named, key_file=given) as seen,
                ):
                    seen.nodes()


def test_key_file_for_keyless_controller_gives_an_error_advising_to_omit_it(tmp_path: Path) -> None:
    key = tmp_path / "cluster.key"
    Keyring([generate_key()]).save(key)
    with (
        controller(tmp_path, insecure=True) as address,
        pytest.raises(AgentUnavailableError, match=f"^{address} has no cluster key: omit --key-file"),
    ):
        kvmesh.connect_cluster(address, key_file=key)


def test_socket_environment_variable_disables_controller_fallback(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KVMESH_SOCKET", str(tmp_path / "nobody.sock"))
    with controller(tmp_path) as address:
        monkeypatch.setenv("KVMESH_MESH_PORT", address.rpartition(":")[2])
        with pytest.raises(AgentUnavailableError, match=r"no agent socket at .*nobody\.sock"):
            kvmesh.connect_cluster()
