"""RDMA NIC detection, and the configuration and startup of the NIXL child processes. Needs no RDMA hardware."""

from __future__ import annotations

import asyncio
import socket
import subprocess
import tomllib
from contextlib import closing
from pathlib import Path
from typing import Any

import psutil
import pytest
from packaging.requirements import Requirement

from kvmesh.base.errors import SettingsError
from kvmesh.base.units import GIB, MIB
from kvmesh.config.settings import transports_default
from kvmesh.protocol.arena import Arena
from kvmesh.transport.interface import Region
from kvmesh.transport.nixl import process_supervisor, settings
from kvmesh.transport.nixl.nixl_backend import NixlBackend, open_nixl
from kvmesh.transport.nixl.process_supervisor import ChildReady, ProcessSupervisor, environment, frame
from kvmesh.transport.nixl.settings import NixlSettings, rdma_cards
from tests.support.cluster import Cluster
from tests.support.waiting import wait_until, wait_until_async
from tests.transport.nixl_peers import LONG_S, OTHER_HOST, slow


@pytest.mark.usefixtures("host")
def test_usable_rdma_nic_enables_nixl_by_default_without_tcp() -> None:
    assert rdma_cards() == {"mlx5_0": ""}
    assert transports_default("0.0.0.0") == ("shm", "nixl", "zmq")
    assert environment(OTHER_HOST)["UCX_TLS"] == "^tcp"
    assert environment("127.0.0.1")["UCX_TLS"] == "tcp"


@pytest.mark.parametrize(
    ("name", "text", "fault"),
    [
        ("uverbs3", None, "uverbs3 is missing"),
        ("uverbs3", "no device", "uverbs3 is missing"),
        ("infiniband_verbs/uverbs3/ibdev", None, "ib_uverbs"),
    ],
)
def test_unusable_rdma_nic_is_ignored(host: Path, name: str, text: str | None, fault: str) -> None:
    (host / name).unlink()
    if text is not None:
        (host / name).write_text(text)
    assert fault in rdma_cards()["mlx5_0"]
    assert transports_default("0.0.0.0") == ("shm", "zmq")
    assert "UCX_TLS" not in environment(OTHER_HOST)


def test_host_without_rdma_nics_defaults_to_shm_and_zmq(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(settings, "SYS_CLASS", tmp_path / "none")
    assert rdma_cards() == {}
    assert transports_default("0.0.0.0") == ("shm", "zmq")


@pytest.mark.parametrize(
    ("given", "flag"),
    [({"plugin": "gds"}, "plugin"), ({"devices": "a, b"}, "devices"), ({"rails": -1}, "rails"),
     ({"plugin": "libfabric", "rails": 4}, "rails")],
)  # fmt: skip
def test_invalid_nixl_setting_names_its_flag(given: dict[str, Any], flag: str) -> None:
    with pytest.raises(SettingsError, match=f"--nixl-{flag}"):
        NixlSettings(**given)


@pytest.mark.usefixtures("host")
def test_device_and_plugin_settings_are_ignored_on_loopback(monkeypatch: pytest.MonkeyPatch) -> None:
    def told(address: str, chosen: NixlSettings) -> tuple[str, str | None]:
        backend = NixlBackend(Region(-1, 0, 1), address, chosen)
        with socket.socket(socket.AF_UNIX) as theirs:
            [both] = {supervisor._spawn(theirs) for supervisor in (backend.serving, backend.reading)}
        return both

    monkeypatch.setattr(subprocess, "Popen", lambda command, env, **_: (command[-1], env.get("UCX_NET_DEVICES")))
    assert told(OTHER_HOST, NixlSettings("libfabric")) == ("libfabric", None)
    assert told("127.0.0.1", NixlSettings("libfabric")) == told("::1", NixlSettings(devices="eth0")) == ("ucx", "lo")
    monkeypatch.setenv("UCX_NET_DEVICES", "mlx5_9:1")
    assert told(OTHER_HOST, NixlSettings()) == ("ucx", "mlx5_9:1")
    assert told(OTHER_HOST, NixlSettings(devices="mlx5_0:1,mlx5_1:1")) == ("ucx", "mlx5_0:1,mlx5_1:1")


@pytest.mark.parametrize(("size_bytes", "is_in_time"), [(1, False), (512 * GIB, True)])
def test_nixl_startup_timeout_allows_extra_time_to_register_a_large_arena(
    size_bytes: int, is_in_time: bool, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def spawn(self: ProcessSupervisor, theirs: socket.socket) -> subprocess.Popen[bytes]:
        if is_in_time:
            theirs.sendall(frame(ChildReady("a", b"", 0, "1.5.1")))
        return subprocess.Popen(["sleep", "1000"], pass_fds=[theirs.fileno()])

    async def main() -> None:
        backend = NixlBackend(Region(-1, 0, size_bytes), "127.0.0.1")
        assert await backend.open() == is_in_time
        await backend.close()

    monkeypatch.setattr(process_supervisor, "NIXL_START_S", 0)
    monkeypatch.setattr(ProcessSupervisor, "_spawn", spawn)
    asyncio.run(main())
    assert ("did not register the cache memory" not in caplog.text) == is_in_time


@slow
def test_nixl_reader_process_starts_eagerly_before_any_read() -> None:
    async def main() -> None:
        with closing(Arena.create(MIB)) as arena:
            backend = await open_nixl(Region(arena.fileno(), arena.address, MIB), "127.0.0.1")
            try:
                await wait_until_async(backend._up.is_set, LONG_S, "the reader has registered the arena")
            finally:
                await backend.close()

    asyncio.run(main())


@slow
def test_nixl_settings_are_passed_to_ucx_and_ucx_warnings_are_logged(tmp_path: Path) -> None:
    (tmp_path / "kvmesh.toml").write_text('transports = "nixl"\nnixl-rails = 4\nnixl-plugin = "ucx"')
    with Cluster(tmp_path, {"UCX_NET_DEVICES": "lo,mlx5_99:1"}) as cluster:
        agent = cluster.agent("a", flags=("--config", str(tmp_path / "kvmesh.toml")))
        wait_until(lambda: "'mlx5_99:1' is not available" in agent.log, LONG_S, "UCX's warning is in the log")
        children = psutil.Process(agent.pid).children()
        serving = min(children, key=psutil.Process.create_time)
        assert serving.environ()["UCX_MAX_RMA_RAILS"] == "4"
        agent.stop()


def test_nixl_extra_allows_the_version_that_an_engine_pins() -> None:
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]
    [extra] = project["optional-dependencies"]["nixl"]
    allowed = Requirement(extra).specifier.filter(["1.5.0", "1.5.1", "1.5.2", "1.6.0", "1.7.0"])
    assert list(allowed) == ["1.5.1", "1.5.2", "1.6.0"]
    assert extra in settings.NIXL_INSTALL
