"""With ``--ephemeral-disks``, a host without an engine copies its cache to the cache nodes, and stays in service."""

import asyncio
import itertools
import time
from unittest import mock

import pytest

import kvmesh
from kvmesh.agent.migration.receiver import adoption
from kvmesh.agent.migration.sender import drain
from kvmesh.agent.migration.sender.idle_copy import RESTART_S, WITHOUT_ENGINE_S
from tests.mesh.agent.tiers.drains import fill, keys_on, wait_for_indexes
from tests.mesh.agent.tiers.support import SPACE, Node, chain

pytestmark = pytest.mark.virtual_time

SEEDS = itertools.count(1000)


def cluster(agents, *, volume=256, has_ephemeral_disks=True, **settings):
    cache = Node(agents, "cache", (volume,), is_cache_node=True)
    host = Node(agents, "host", (64,), join=("cache",), has_ephemeral_disks=has_ephemeral_disks, **settings)
    host.agent.spiller._willing = dict
    wait_for_indexes([cache, host])
    return cache, host


def start_engine(host, model="m"):
    host.mesh.tell_load(0, 8000, serves={model: SPACE})
    host.mesh.stats()


def stop_engine(host):
    host.mesh.close()
    host.agents.wait_for(lambda: host.agent.engines.have_all_ended)
    host.mesh = kvmesh.connect(host.agent.settings.socket)


@pytest.fixture
def idle(agents):
    """A function that gives a host an engine, and then leaves the host without it for `seconds`."""
    hosts = []

    def idle(host, seconds=WITHOUT_ENGINE_S + 3):
        hosts.append(host)
        start_engine(host)
        stop_engine(host)
        agents.advance(seconds)

    yield idle
    for host in hosts:
        host.mesh.close()


def wait_for_copies(agents, caplog, count=1):
    agents.wait_for(lambda: caplog.text.count("copied: ") >= count)


@pytest.fixture(autouse=True)
def logs(caplog):
    caplog.set_level("INFO", "kvmesh.agent.migration.sender.idle_copy")


@pytest.mark.long
def test_memory_and_disk_are_copied_and_the_host_keeps_its_chunks_with_their_ages(agents, idle, caplog):
    cache, host = cluster(agents)
    peer = Node(agents, "peer", (256,), join=("cache", "host"))
    keys = fill(host, 48, SEEDS)
    stored_s = time.monotonic()

    idle(host)
    wait_for_copies(agents, caplog)

    assert (keys_on([cache]), keys_on([host]), keys_on([peer])) == (keys, keys, set())
    assert max(node.agent.held.last_use(key) for node in (cache, host) for key in keys) < stored_s + 30
    assert not host.put(chain(0)).refused


@pytest.mark.usefixtures("without_free_space")
def test_copied_chunks_are_no_duplicates_cause_no_writes_and_keep_their_pins_at_home(agents, idle, caplog):
    cache, host = cluster(agents, disk_write="asked")
    host.put(chain(0), pin=True)
    fill(host, 8, SEEDS)

    idle(host)
    wait_for_copies(agents, caplog)
    wait_for_indexes([cache, host])

    assert not agents.do(lambda: list(host.agent.store.order.duplicates.victims()))
    assert (len(keys_on([cache])), cache.agent.store.retention.pinned, host.disk()["written"]) == (12, set(), 4)


def test_copy_evicts_nothing_warmer(agents, idle, caplog):
    cache, host = cluster(agents, volume=32)
    fill(cache, 8, SEEDS, age_s=400)
    warm = fill(cache, 24, SEEDS, age_s=100)
    fill(host, 16, SEEDS, age_s=300)
    hot = fill(host, 8, SEEDS)

    idle(host)
    wait_for_copies(agents, caplog)

    assert keys_on([cache]) == warm | hot


@pytest.mark.long
def test_copy_is_paced_begins_with_the_hottest_and_stops_when_an_engine_returns(agents, idle, monkeypatch, caplog):
    monkeypatch.setattr(drain, "COPY_BYTES_PER_S", 4 * SPACE.chunk_bytes / 100)
    cache, host = cluster(agents)
    fill(host, 32, SEEDS, age_s=100)
    hottest = fill(host, 4, SEEDS)

    idle(host)
    agents.wait_for(lambda: all(map(cache.agent.disk.get, hottest)))
    agents.advance(30)
    start_engine(host)
    agents.advance(200)

    assert keys_on([cache]) == hottest
    assert "has stopped" in caplog.text
    assert not host.mesh.stats()["store"]["leases"]


@pytest.mark.long
@pytest.mark.parametrize("other_model", ["m", "another"])
def test_copy_takes_only_free_room_while_the_engine_may_be_restarting(agents, idle, caplog, other_model):
    cache, host = cluster(agents, volume=32)
    other = Node(agents, "other", (), join=("cache", "host"))
    start_engine(other, other_model)
    last_copies = fill(cache, 24, SEEDS, age_s=400)
    warm = fill(host, 8, SEEDS, age_s=100)
    hot = fill(host, 8, SEEDS)

    idle(host)
    wait_for_copies(agents, caplog)
    if other_model == "m":
        agents.advance(RESTART_S - 2 * WITHOUT_ENGINE_S)
        assert keys_on([cache]) == last_copies | hot

        agents.advance(2 * WITHOUT_ENGINE_S)
        wait_for_copies(agents, caplog, 2)

    assert warm | hot <= keys_on([cache])


@pytest.mark.long
def test_copy_gives_up_on_a_cache_node_whose_fetches_keep_failing(agents, idle, caplog, monkeypatch):
    monkeypatch.setattr(adoption, "pull", mock.AsyncMock())
    _, host = cluster(agents)
    fill(host, 8, SEEDS)

    idle(host, WITHOUT_ENGINE_S + drain.COPY_STALL_S + 10)
    wait_for_copies(agents, caplog)
    tries = adoption.pull.call_count
    agents.advance(3 * WITHOUT_ENGINE_S)

    assert adoption.pull.call_count == tries > 0
    assert "the copy has given up" in caplog.text


@pytest.mark.long
def test_copy_does_not_give_up_while_a_cache_node_confirms_what_it_has(agents, idle, caplog, monkeypatch):
    cache, host = cluster(agents, memory=64)
    missing = fill(host, 4, SEEDS, age_s=100)
    for node in (cache, host):
        fill(node, 40, itertools.count())
    wait_for_indexes([cache, host])

    async def take_slowly(*arguments, real=adoption.Adopter._take):
        await asyncio.sleep(drain.COPY_STALL_S / 6)  # stands for the many batches of a large cache
        return await real(*arguments)

    monkeypatch.setattr(adoption.Adopter, "_take", take_slowly)
    idle(host, WITHOUT_ENGINE_S + 2 * drain.COPY_STALL_S)
    wait_for_copies(agents, caplog)

    assert "given up" not in caplog.text
    assert missing <= keys_on([cache])


def test_chunks_that_arrive_later_are_copied_too(agents, idle, caplog):
    cache, host = cluster(agents)
    idle(host)
    wait_for_copies(agents, caplog)

    later = fill(host, 4, SEEDS)
    agents.advance(WITHOUT_ENGINE_S + 5)
    wait_for_copies(agents, caplog, 2)

    assert keys_on([cache]) == later


@pytest.mark.long
@pytest.mark.parametrize("case", ["never had an engine", "has one", "it restarts", "persistent disks"])
def test_other_hosts_copy_nothing(agents, idle, caplog, case):
    cache, host = cluster(agents, has_ephemeral_disks=case != "persistent disks")
    fill(host, 8, SEEDS)

    if case in ("it restarts", "persistent disks"):
        idle(host, WITHOUT_ENGINE_S / 2)
    if case in ("it restarts", "has one"):
        start_engine(host)
    agents.advance(2 * WITHOUT_ENGINE_S)

    assert "copying" not in caplog.text
    assert not keys_on([cache])
