"""Faults of RDMA: what is reported, ports that come up late, and stalled reads. tests/vm has them on real verbs."""

from __future__ import annotations

import asyncio
import contextlib
import os
import resource
import signal
import subprocess
from types import SimpleNamespace

import pytest

from kvmesh.base import syscalls
from kvmesh.base.errors import UnreachableError
from kvmesh.base.units import MIB
from kvmesh.config.settings import transports_default
from kvmesh.transport import numa, route_table
from kvmesh.transport.interface import Outcome, Region, Want
from kvmesh.transport.nixl import nixl_backend, process_supervisor, settings
from kvmesh.transport.nixl.nixl_backend import NixlBackend, NixlRemoteArena
from kvmesh.transport.nixl.process_supervisor import (
    ChildFailed,
    ChildReady,
    PeerProgressed,
    ProcessSupervisor,
    TransferEnded,
    environment,
    frame,
)
from kvmesh.transport.nixl.settings import NIXL_DEFAULTS, NixlSettings, active_ports, opened_cards, rdma_cards
from kvmesh.transport.nixl.status import status_without_nixl
from tests.support.numa import FakeNumaHost, Node
from tests.support.virtual_time import run_in_virtual_time
from tests.support.waiting import wait_until_async
from tests.transport.arenas import MappedChunks
from tests.transport.ends import Chunks, collect, key, outcomes, wants
from tests.transport.fake_onesided import ReaderAndHolder
from tests.transport.mesh_transports import nodes
from tests.transport.nixl_peers import ADDRESS, GOOD, LONG_S, OTHER_HOST, freeze, reads, side, slow

READY = ChildReady("a", b"", 0, "1.5.1", ("mlx5_0",))
WITHOUT_NIC = ChildReady("a", b"", 0, "1.5.1")
FAILED = ChildFailed("NIXL_ERR_BACKEND")
BROADCOM = "0x14e4"
NVIDIA = "0x15b3"


class FakeHost:
    """A host with one NIC. Its NIXL processes open no port: they send `greeting` and sleep, or exit if it is None."""

    def __init__(self, folder):
        self.folder = folder
        self.greeting = READY
        self.starts = 0

    def write(self, name, text):
        path = self.folder / "infiniband/mlx5_0" / name
        path.parent.mkdir(exist_ok=True)
        path.with_suffix(".new").write_text(text)
        path.with_suffix(".new").replace(path)

    def spawn(self, theirs):
        self.starts += 1
        if self.greeting is None:
            return subprocess.Popen(["true"])

        theirs.sendall(frame(self.greeting))
        return subprocess.Popen(["sleep", "1000"], pass_fds=[theirs.fileno()])


@pytest.fixture
def fake(host, monkeypatch):
    fake = FakeHost(host)
    monkeypatch.setattr(ProcessSupervisor, "_spawn", fake.spawn)
    monkeypatch.setattr(process_supervisor, "NIXL_PORT_POLL_S", 0.01)
    monkeypatch.setattr(nixl_backend, "installed", lambda: ("nixl_cu12", "1.5.1"))
    monkeypatch.setattr(numa, "NODES", host / "no-numa")
    monkeypatch.delenv("LD_PRELOAD", raising=False)
    return fake


@contextlib.asynccontextmanager
async def opened(arena=-1):
    backend = await nixl_backend.open_nixl(Region(arena, 0, 64 * MIB), OTHER_HOST)
    try:
        yield backend
    finally:
        await backend.close()


async def wait_for_state(backend, state):
    processes = (backend.serving, backend.reading)
    await wait_until_async(
        lambda: all(process.status.state == state for process in processes), LONG_S, f"RDMA is {state}"
    )
    assert backend.status().state == state


@pytest.mark.parametrize(
    ("greeting", "vendor", "memlock_bytes", "state", "says"),
    [
        (FAILED, NVIDIA, 8 * MIB, "memlock", "may lock 8 MiB of memory, and needs about 129 MiB"),
        (FAILED, BROADCOM, resource.RLIM_INFINITY, "no_driver", "no driver for mlx5_0"),
        (WITHOUT_NIC, BROADCOM, resource.RLIM_INFINITY, "no_driver", "opened no RDMA NIC"),
        (FAILED, NVIDIA, resource.RLIM_INFINITY, "failed", "NIXL_ERR_BACKEND"),
        (None, NVIDIA, resource.RLIM_INFINITY, "failed", "OOM-killed"),
    ],
)
def test_failure_is_reported_until_nixl_works(fake, monkeypatch, caplog, greeting, vendor, memlock_bytes, state, says):
    async def main():
        async with opened() as backend:
            await wait_for_state(backend, state)
            assert says in backend.status().reason

            fake.greeting = READY
            backend.serving.kill()
            backend.reading.kill()
            await wait_for_state(backend, "ready")
            assert backend.status().nics == ["mlx5_0"]

    fake.greeting = greeting
    fake.write("device/vendor", vendor)
    monkeypatch.setattr(resource, "getrlimit", lambda _: (memlock_bytes, memlock_bytes))
    asyncio.run(main())
    assert caplog.text.count(says) == 2, "once for each process"


def test_rdma_is_not_ready_while_only_the_serving_process_is(fake):
    async def main():
        async with opened() as backend:
            await wait_for_state(backend, "ready")
            fake.greeting = None
            backend.reading.kill()
            await wait_until_async(lambda: backend.status().state == "failed", LONG_S, "the failure is reported")

            with pytest.raises(UnreachableError, match="OOM-killed"):  # at once, so that no read waits
                await backend._wait_for_reading_process(known=False)

    asyncio.run(main())


def test_nixl_starts_when_the_first_port_comes_up_and_again_for_another(fake):
    async def main():
        async with opened() as backend:
            await wait_for_state(backend, "port_down")
            assert fake.starts == 0

            for text, state in (("4: ACTIVE", "ready"), ("1: DOWN", "port_down"), ("4: ACTIVE", "ready")):
                fake.write("ports/1/state", text)
                await wait_for_state(backend, state)
            assert backend.offer()
            assert fake.starts == 2, "a port that flaps needs no restart"

            fake.write("ports/2/state", "4: ACTIVE")
            await wait_until_async(lambda: fake.starts == 4, LONG_S, "both processes restart")

    fake.write("ports/1/state", "1: DOWN")
    assert rdma_cards() == {"mlx5_0": "no port is active"}
    assert transports_default("0.0.0.0") == ("shm", "nixl", "zmq")
    assert environment(OTHER_HOST)["UCX_TLS"] == "^tcp"
    asyncio.run(main())


@pytest.mark.parametrize("stalls", [False, True], ids=["the preallocation ends", "it stalls"])
def test_nixl_leaves_the_spreading_of_the_arena_to_the_preallocation(fake, tmp_path, monkeypatch, stalls):
    async def main():
        async with opened(arena) as backend:
            assert fake.starts == 0
            assert backend.status().state == "starting"

            if stalls:
                monkeypatch.setattr(process_supervisor, "NIXL_ALLOCATION_STALL_S", 0)
            allocate(arena, 0, MIB if stalls else 64 * MIB)
            await wait_for_state(backend, "ready")

    allocate = os.posix_fallocate
    FakeNumaHost(tmp_path, monkeypatch, [Node(range(2), 256), Node(range(2, 4), 256)], in_container=True)
    monkeypatch.setattr(process_supervisor, "NIXL_ALLOCATION_POLL_S", 0.01)
    arena = syscalls.memfd_create("arena")
    try:
        asyncio.run(main())
    finally:
        os.close(arena)


def test_nixl_over_tcp_needs_no_port_and_is_not_reported_as_rdma(fake, monkeypatch):
    async def main():
        async with opened() as backend:
            await wait_for_state(backend, "tcp")

    fake.greeting = WITHOUT_NIC
    fake.write("ports/1/state", "1: DOWN")
    monkeypatch.setenv("UCX_TLS", "tcp")
    asyncio.run(main())


def test_only_the_listed_ports_count(fake):
    fake.write("ports/2/state", "1: DOWN")
    assert active_ports(NixlSettings(devices="mlx5_0:2")) == set()
    assert active_ports(NixlSettings(devices="^mlx5_0:2")) == active_ports(NIXL_DEFAULTS) == {"mlx5_0:1"}


def test_a_nic_counts_as_used_only_while_its_device_is_open(fake):
    device = fake.folder / "uverbs3"
    device.unlink()
    with device.open("w"):
        assert opened_cards() == ["mlx5_0"]
    assert opened_cards() == []


def test_an_agent_without_nixl_says_why(fake, monkeypatch):
    async def main():
        async with nodes() as transports:
            transport = await transports.open(Chunks.filled(), ("nixl", "zmq"))
            assert transport.rdma_status().state == "not_installed"
            await transport.open_nixl(OTHER_HOST, NIXL_DEFAULTS, must_encrypt=True)
            assert transport.rdma_status().state == "encrypted"

    monkeypatch.setattr(nixl_backend, "installed", lambda: None)
    asyncio.run(main())

    assert status_without_nixl().state == "disabled"
    (fake.folder / "uverbs3").unlink()
    assert status_without_nixl().state == "no_device"
    monkeypatch.setattr(settings, "SYS_CLASS", fake.folder / "none")
    assert status_without_nixl().state == "no_nic"


@pytest.mark.parametrize(("fault", "says"), [("unreachable", "reaches nobody"), ("fails", "the fake transfer fails")])
def test_a_peer_that_nixl_cannot_read_is_reported_until_it_can(fault, says, caplog):
    async def main():
        async with ReaderAndHolder(Chunks.filled(), "nixl") as stage:
            setattr(stage.fake, fault, True)
            await collect(stage.read(wants([0], [100]), 1))
            assert says in stage.routes.nixl_faults()[ADDRESS]

            await asyncio.sleep(route_table.NIXL_FAULT_KEPT_S + 1)
            assert stage.routes.nixl_faults() == {}, "the peer may have left"

            setattr(stage.fake, fault, False)
            assert await collect(stage.read(wants([0], [100]), 1))
            assert stage.routes.nixl_faults() == {}

    run_in_virtual_time(main())
    assert caplog.text.count("falling back to TCP") == 1


def begin_transfer():
    """A backend whose reading process does nothing by itself, and a transfer."""
    backend = NixlBackend(Region(-1, 0, MIB), "127.0.0.1")
    backend.reading = SimpleNamespace(pid=1, killed=0, send=lambda _: None)
    backend.reading.kill = lambda: setattr(backend.reading, "killed", 1)
    backend._reading_starts(READY)
    return backend, backend.begin(NixlRemoteArena(backend, backend._peer(GOOD), ADDRESS), [(0, 0, MIB)])


def test_a_stalled_transfer_fails_within_two_seconds_and_ends_only_with_its_process():
    async def main():
        backend, transfer = begin_transfer()
        with pytest.raises(UnreachableError, match="stalled"):
            await asyncio.wait_for(transfer.wait(), 1.9)
        assert backend.reading.killed

        stopping = asyncio.create_task(transfer.stop())
        await asyncio.sleep(60)
        assert not stopping.done(), "the NIC may still write"
        backend._reading_died()
        await stopping

    run_in_virtual_time(main())


def test_neither_a_slow_transfer_nor_an_idle_link_is_given_up():
    async def main():
        backend, transfer = begin_transfer()
        for _ in range(30):
            await asyncio.sleep(1)
            backend._handle(PeerProgressed(transfer.arena.peer.number))
        backend._handle(TransferEnded(transfer.number, True))
        await transfer.wait()

        await asyncio.sleep(60)
        assert not backend.reading.killed

    run_in_virtual_time(main())


@slow
def test_a_read_from_a_silent_holder_continues_over_tcp():
    async def main(source, destination):
        async with nodes() as transports:
            holder = await transports.open(source, ("nixl", "zmq"))
            reader = await transports.open(destination, ("nixl", "zmq"))
            for transport in (holder, reader):
                await wait_for_state(transport._nixl, "tcp")
            assert await reader.routes.wait_for_link(holder.address, LONG_S)

            freeze(holder._nixl.serving.pid)
            with destination.arena.view(0, 100) as into:
                into[:] = bytes(100)
                landings = await collect(reader.read(holder.address, [Want(key(0), into)], deadline_s=LONG_S))
                assert outcomes(landings) == {0: Outcome.LANDED}
                assert into == source.held[key(0)]

            assert (reader.stats().fallbacks, reader.stats().bytes_read_nixl) == (1, 0)
            assert "stalled" in reader.rdma_status().tcp_peers[holder.address]

    with contextlib.closing(MappedChunks(Chunks.filled())) as destination:
        asyncio.run(main(Chunks.filled(), destination))


@slow
def test_nixl_outlives_the_sigterm_that_systemd_sends_before_a_drain():
    async def main():
        async with side(pattern=1, served=True) as there, side() as here:
            arena = await here.end.open_arena(there.end.offer(), ADDRESS, b"r")
            for process in (there.end.serving, here.end.reading):
                os.kill(process.pid, signal.SIGTERM)

            await reads(arena, here.pieces((0, 0, MIB)))
            assert here.bytes[:MIB] == there.bytes[:MIB]

    asyncio.run(main())
