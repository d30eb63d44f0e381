"""With room and time a drain loses nothing, on any node. Without room it loses the coldest chunks."""

import asyncio
import itertools
import time
from dataclasses import replace
from random import Random

import pytest

from kvmesh.agent.migration.receiver import adoption
from kvmesh.agent.migration.receiver.write_through import WriteThrough
from kvmesh.agent.migration.sender import drain
from kvmesh.agent.store.spill import Spill
from kvmesh.base.errors import CallerError
from kvmesh.discovery.journal.index import ChunkIndex
from tests.mesh.agent.tiers.drains import drain_together, fail_offers, fill, keys_on, start, wait_for_indexes
from tests.mesh.agent.tiers.support import SPACE, Node, chain, held_up
from tests.mesh.cli.fakes import Cli
from tests.support.content import KIB, put, space_of
from tests.support.proxied_agents import beside

__all__ = ["start"]

SEEDS = itertools.count(1000)


@pytest.mark.long
@pytest.mark.parametrize("disks", [(128,), (16, 112)], ids=["one disk", "two disks"])
def test_engine_host_takes_a_drain_to_its_disk_and_keeps_its_own_chunks(start, disks):
    peer = start("peer", disks, disk_write="asked")
    host = start("host", (96,))
    fill(host, 96, SEEDS)
    own = fill(peer, 16, SEEDS)

    assert not drain_together([host], [peer]).lost
    assert not peer.mesh.stats()["store"]["leases"]
    assert len(own & keys_on([peer])) == 16


@pytest.mark.long
def test_drain_through_to_disk_leaves_most_of_the_peers_memory_alone(start):
    peer = start("peer", (512,), memory=128, disk_write="asked")
    host = start("host", memory=256)
    own = fill(peer, 128, SEEDS)
    fill(host, 256, SEEDS)

    assert not drain_together([host], [peer]).lost
    assert sum(map(peer.agent.held.is_in_memory, own)) >= 128 - 16


def test_drain_evicts_nothing_at_a_peer_beside_an_empty_volume(start):
    cache = start("cache", (256,), is_cache_node=True)
    peer, host = start("peer", memory=64), start("host", memory=64)
    for node in (cache, peer, host):
        fill(node, 64, SEEDS)

    assert not drain_together([host], [cache, peer]).lost
    assert not peer.mesh.stats()["store"]["evicted"]


@pytest.mark.parametrize("batches_at_once", [1, drain.BATCHES_AT_ONCE])
def test_drain_into_free_memory_reaches_the_disks_and_the_hottest_part_the_volume(start, monkeypatch, batches_at_once):
    monkeypatch.setattr(drain, "BATCHES_AT_ONCE", batches_at_once)
    volume = start("volume", (24,), disk_write="asked")
    drive = start("drive", (256,), disk_write="asked", has_ephemeral_disks=True)
    host = start("host", memory=32)
    older = fill(host, 16, SEEDS, age_s=100)
    hottest = fill(host, 16, SEEDS)

    assert not drain_together([host], [volume, drive]).lost
    volume.settle()
    drive.settle()
    assert all(map(volume.agent.disk.get, hottest))
    assert all(volume.agent.disk.get(key) or drive.agent.disk.get(key) for key in older)


@pytest.mark.parametrize("batches_at_once", [1, drain.BATCHES_AT_ONCE])
def test_persistent_volume_comes_before_a_larger_ephemeral_disk(start, monkeypatch, batches_at_once):
    monkeypatch.setattr(drain, "BATCHES_AT_ONCE", batches_at_once)
    volume, drive = start("volume", (16 + 24,)), start("drive", (256,), has_ephemeral_disks=True)
    host = start("host", memory=32)
    own = fill(volume, 16, SEEDS) | fill(drive, 16, SEEDS)  # free memory would come first
    cold = fill(host, 8, SEEDS, age_s=100)
    fill(host, 24, SEEDS)

    assert not drain_together([host], [volume, drive]).lost
    persistent = set(filter(volume.agent.disk.get, keys_on([volume]) - own))
    assert (len(persistent), len(keys_on([volume, drive]) - own - persistent)) == (24, len(cold))
    if batches_at_once == 1:
        assert keys_on([drive]) - own == cold


@pytest.mark.long
@pytest.mark.parametrize("latest_kib", [4, 8, 16])
def test_reads_from_disk_do_not_evict_chunks_that_have_yet_to_move(start, latest_kib):
    cache = start("cache", (512,), is_cache_node=True)
    host = start("host", (128,), memory=32, disk_write="asked")
    for seed in range(16):
        host.put(chain(seed))
        host.mesh.keep(chain(seed), 3600)
    fill(host, 64, SEEDS, space_of(latest_kib * KIB))

    assert not drain_together([host], [cache]).lost


@pytest.mark.parametrize("restarts", [False, True], ids=["running", "restarted"])
@pytest.mark.parametrize("how", ["drain", "spill", "shutdown"])
@pytest.mark.usefixtures("without_free_space")
def test_stale_chunks_keep_their_age_on_disk_and_give_way_to_recent_ones(start, agents, how, restarts):
    cache = start("cache", (32,), memory=32, is_cache_node=how != "shutdown", disk_write="asked")
    first = start("first", memory=32)
    stale = fill(cache if how == "shutdown" else first, 32, SEEDS, age_s=1000)
    if how == "drain":
        drain_together([first], [cache])
    for chunk in agents.do(first.agent.store.hottest) if how == "spill" else ():
        agents.run(first.agent.spiller._spill(Spill("cache", [chunk])))
    cache.settle()
    first.stop()
    if restarts or how == "shutdown":
        cache.restart()

    second = Node(agents, "second", (), join=("cache",), memory=32)
    recent = fill(second, 16, SEEDS, age_s=100)
    assert drain_together([second], [cache]).lost <= stale
    cache.settle()
    assert all(map(cache.agent.disk.get, recent))


@pytest.mark.parametrize("disks", [(32,), (16, 16)], ids=["one disk", "two disks"])
@pytest.mark.parametrize("disk_write", ["asked", "all"])
@pytest.mark.parametrize("age_s", [10, 1000], ids=["recent", "stale"])
def test_drain_into_free_memory_takes_the_place_of_colder_chunks_on_a_full_disk(start, disks, disk_write, age_s):
    peer = start("peer", disks, memory=32, disk_write=disk_write)
    own = fill(peer, 32, SEEDS)
    peer.restart()
    fill(peer, 0, SEEDS, age_s=100)

    host = Node(peer.agents, "host", (), join=("peer",))
    drained = fill(host, 16, SEEDS, age_s=age_s)
    lost = drain_together([host], [peer]).lost
    peer.settle()

    on_disk = set(filter(peer.agent.disk.get, own | drained))
    assert (len(lost), on_disk) == ((16, (own - lost) | drained) if age_s < 100 else (0, own))


@pytest.mark.parametrize("disks", [(), (256,)], ids=["memory", "empty disk"])
def test_holes_that_are_too_small_for_a_chunk_are_no_room(start, disks):
    """The holes add up to four chunks. The peer's chunks are hotter than the drained ones, so none of them may go."""
    peer = start("peer", disks, memory=16, disk_write="asked")
    small = space_of(SPACE.chunk_bytes // 2)
    own = set()
    holes = set()
    for _ in range(8):
        holes |= fill(peer, 1, SEEDS, small, length=1)
        own |= fill(peer, 1, SEEDS, length=1) | fill(peer, 1, SEEDS, small, length=1)
    peer.mesh.delete(list(holes))

    host = start("host")
    drained = fill(host, 16, SEEDS, age_s=100)
    assert drain_together([host], [peer]).lost == (set() if disks else drained)
    assert own <= keys_on([peer])


def test_stale_chunks_evict_no_recent_ones_from_a_full_volume(start):
    cache, host = start("cache", (32,), is_cache_node=True), start("host")
    fill(cache, 32, SEEDS, age_s=100)
    stale = fill(host, 16, SEEDS, age_s=1000)

    assert drain_together([host], [cache]).lost == stale


@pytest.mark.long
@pytest.mark.parametrize("seed", range(8))
def test_hosts_that_stop_together_lose_only_the_coldest_chunks(start, seed):
    rng = Random(seed)
    cache = start("cache", (160,), memory=rng.choice([8, 32]), is_cache_node=True)
    peer = start("peer", rng.choice([(), (32,)]), memory=32, has_ephemeral_disks=True)
    hosts = [start(name, rng.choice([(), (48,)]), memory=24, has_ephemeral_disks=True) for name in "abc"]

    stale = fill(cache, 160 * (seed % 2), SEEDS, age_s=1000)
    fill(peer, 32, SEEDS, age_s=100)
    for host in hosts:
        fill(host, 48, SEEDS, age_s=rng.choice([0, 10, 200]), length=rng.choice([4, 12]))

    assert drain_together(hosts, [cache, peer]).lost <= stale


def test_drained_tails_stay_off_the_disk(start):
    cache, host = start("cache", (64,), is_cache_node=True), start("host")
    fill(host, 4, SEEDS, replace(SPACE, layout="tail of torch"))

    assert not drain_together([host], [cache]).lost
    assert not cache.disk()["written"]


@pytest.mark.parametrize("has_peer", [False, True], ids=["alone", "beside a full peer"])
@pytest.mark.parametrize("what", ["probe", "offer", "fetch"])
def test_live_peer_is_tried_again(start, monkeypatch, what, has_peer):
    cache, host = start("cache", (64,), is_cache_node=True), start("host")
    peers = [start("peer")] if has_peer else []
    for node in (*peers, host):
        fill(node, 16, SEEDS)
    colder = keys_on(peers) if has_peer else set()
    host.mesh.pin(list(keys_on([host]))[:1])
    failures = itertools.count()
    real = adoption.pull

    async def pull(*arguments, **named):
        if what != "fetch" or next(failures) >= 4:
            await real(*arguments, **named)

    monkeypatch.setattr(adoption, "pull", pull)
    fail_offers(cache, lambda query: what == ("offer" if query.chunks else "probe") and next(failures) < 2)

    drained = drain_together([host], [cache, *peers])
    assert drained.lost <= colder  # no time is spent on waiting while a peer takes chunks
    assert not drained.reports[0]["lost"]["pinned"]


def test_drain_waits_for_a_volume_that_is_still_opening(start, agents):
    cache, host = start("cache", (64,), memory=8, is_cache_node=True), start("host", memory=32)
    keys = fill(host, 32, SEEDS)
    cache.stop()
    cache.settings["join"] = ("host",)

    opening = held_up("load")
    opening.__enter__()
    cache.start(waits_for_disks=False)
    wait_for_indexes([cache, host])
    with beside(host.mesh.drain):
        agents.wait_for(lambda: len(cache.agent.store.order.chunks) == 8)
        opening.__exit__(None, None, None)

    assert keys_on([cache]) == keys


def test_peer_evicts_nothing_for_a_drain_while_its_disk_opens(start, agents, caplog):
    cache, host = start("cache", (64,), memory=8, is_cache_node=True), start("host", memory=32)
    keys = fill(host, 32, SEEDS)
    cache.stop()
    cache.settings["join"] = ("host",)

    opening = held_up("load")
    opening.__enter__()
    cache.start(waits_for_disks=False)
    own = chain(next(SEEDS), 8, SPACE)
    put(cache.mesh, SPACE, own)
    fill(cache, 0, SEEDS, age_s=100)
    wait_for_indexes([cache, host])
    with beside(host.mesh.drain):
        agents.wait_for(lambda: "cannot fetch or store chunks" in caplog.text)
        opening.__exit__(None, None, None)

    assert keys_on([cache]) == keys | set(own)


def test_peer_that_never_responds_does_not_hold_up_evictions_on_others(start, caplog):
    silent, peer, host = start("silent"), start("peer"), start("host")
    fill(peer, 16, SEEDS, age_s=100)
    fill(host, 16, SEEDS)
    fail_offers(silent, lambda _: True)

    report = host.mesh.drain(timeout_s=4)

    assert (report["lost"]["chunks"], report["displaced"]["chunks"], report["timed_out"]) == (0, 16, False)
    assert caplog.text.count("the peer silent does not respond") == 1


def test_agent_stays_if_its_only_peer_never_responds(start):
    silent, host = start("silent"), start("host")
    fail_offers(silent, lambda _: True)

    with pytest.raises(CallerError, match="no other agent"):
        host.mesh.drain(timeout_s=1)
    assert not host.put(chain(0)).refused


@pytest.mark.virtual_time
def test_shutdown_ends_at_once_if_all_peers_are_stopping(start, agents):
    peer, host = start("peer"), start("host", shutdown_s=600.0)
    host.put(chain(0))
    agents.do(peer.agent.leaving.decline_offers)

    began_s = time.monotonic()
    agents.run(host.agent.leave())
    assert time.monotonic() - began_s < 60


def test_command_names_what_peers_have_evicted(start, capsys, monkeypatch):
    peer, host = start("peer"), start("host")
    fill(peer, 16, SEEDS, age_s=100)
    fill(host, 8, SEEDS)

    ran = Cli(capsys, monkeypatch)("drain", "--agent", host.mesh.socket)
    assert "peers had no free space, and evicted 8 colder chunks (64" in ran.err


def test_overlapping_offers_report_a_chunk_that_was_in_memory_and_on_disk_once_per_drain(start, agents, monkeypatch):
    finish = WriteThrough.finish

    async def finish_late(*arguments):
        await finish(*arguments)
        await asyncio.sleep(0.1)  # the other offers evict their victims before this one reports its own

    monkeypatch.setattr(WriteThrough, "finish", finish_late)
    cache = start("cache", (32,), memory=32, is_cache_node=True)

    def reorder_memory():
        """Memory evicts the disk's second victim prompt first, so different offers evict its two copies."""
        store = cache.agent.store
        store.order.evict_first(map(store.get, chain(1, 4)))

    for name in ("first", "second"):  # both drains displace the same keys
        cache.mesh.delete(list(keys_on([cache])))
        fill(cache, 32, itertools.count(), age_s=1000)
        cache.settle()
        agents.do(reorder_memory)

        leaving = Node(agents, name, (), join=("cache",), memory=32)
        fill(leaving, 16, SEEDS)
        assert drain_together([leaving], [cache]).lost
        leaving.stop()


@pytest.mark.long
@pytest.mark.parametrize("seed", range(4))
def test_chunks_that_quotas_evict_in_place_of_the_expected_victims_are_reported(start, seed):
    rng = Random(seed)
    spaces = [replace(SPACE, tenant=f"tenant {number}") for number in range(4)]
    peer = start("peer", (24,), memory=12, quotas=("0%",))
    for _ in range(16):
        fill(peer, 2, SEEDS, rng.choice(spaces), length=2, age_s=100)

    leaving = start("leaving", memory=12)
    for _ in range(6):
        fill(leaving, 2, SEEDS, rng.choice(spaces), length=2)

    assert drain_together([leaving], [peer]).lost  # `drain_together` compares the report with the true loss


@pytest.mark.parametrize("free_chunks", [1, 2, 3])
def test_saving_a_peers_memory_does_not_overflow_its_disk_while_another_has_colder_chunks(
    start, monkeypatch, free_chunks
):
    peer = start("peer", (8 + free_chunks,), memory=12, disk_write="asked")
    on_disk = fill(peer, 8, SEEDS, age_s=100)
    peer.agents.do(lambda: peer.agent.disk.want(list(on_disk)))
    peer.settle()
    fill(peer, 12, SEEDS)

    stale = fill(other := start("other", memory=8), 8, SEEDS, age_s=1000)
    fill(leaving := start("leaving"), 8, SEEDS)
    disk = peer.agent.disk.disks[0]

    async def write_slowly(*arguments, real=disk.write):
        await asyncio.sleep(0.03)
        return await real(*arguments)

    monkeypatch.setattr(disk, "write", write_slowly)
    assert drain_together([leaving], [peer, other]).lost <= stale
    peer.settle()
    assert peer.count(on_disk) == 8


def test_evictions_for_writes_that_outlast_the_drain_are_reported(start, monkeypatch):
    peer = start("peer", (16,), memory=16)
    own = fill(peer, 16, SEEDS, age_s=1000)
    peer.settle()
    host = start("host")
    fill(host, 4, SEEDS)

    may_write = asyncio.Event()
    disk = peer.agent.disk.disks[0]

    async def write_late(*arguments, real=disk.write):
        await may_write.wait()
        return await real(*arguments)

    monkeypatch.setattr(disk, "write", write_late)
    report = host.mesh.drain(timeout_s=1)
    peer.agents.do(may_write.set)
    peer.settle()

    assert report["displaced"]["chunks"] == len(own - keys_on([peer])) == 4


def test_chunk_that_two_peers_evict_is_reported_once_although_the_index_lags(start, monkeypatch):
    peers = [start(name, memory=4) for name in ("first", "second")]
    for peer in peers:
        shared = fill(peer, 4, itertools.count(), age_s=1000)
    leaving = start("leaving")
    fill(leaving, 8, SEEDS)

    real = ChunkIndex.holders
    monkeypatch.setattr(
        ChunkIndex, "holders", lambda index, key: ["first", "second"] if key in shared else real(index, key)
    )
    assert drain_together([leaving], peers).lost == shared


def test_drained_chunk_that_its_new_holder_evicts_is_not_both_lost_and_displaced(start, monkeypatch):
    peer = start("peer", memory=4)
    leaving = start("leaving", memory=8)
    cold = fill(leaving, 4, itertools.count(), age_s=1000)
    fill(leaving, 4, SEEDS)
    real = drain.Drain._hand_over_all

    async def round_after_a_disk_read(self):
        """Hand over the cold prompt and evict it, as a read from the leaving node's disk does."""
        store = leaving.agent.store
        await self._hand_over_early([store.get(key) for key in reversed(chain(0))])
        store.add_owner("disk")
        store.reserve_copy("disk", b"read", b"", 4 * SPACE.chunk_bytes)
        store.drop_owner("disk")

        await asyncio.to_thread(wait_for_indexes, [leaving, peer])
        await real(self)

    monkeypatch.setattr(drain.Drain, "_hand_over_all", round_after_a_disk_read)
    assert drain_together([leaving], [peer]).lost == cold


def test_chunk_that_one_holder_drops_during_a_drain_is_found_on_another(start, monkeypatch):
    nodes = {name: start(name) for name in ("first", "second", "leaving")}
    keys = chain(next(SEEDS))
    for node in nodes.values():
        node.put(keys)
    real = drain.DrainVerifier.run

    async def verify(self):
        nodes[self._ledger.placed[keys[0]]].agent.store.delete(keys)
        return await real(self)

    monkeypatch.setattr(drain.DrainVerifier, "run", verify)
    assert not drain_together([nodes["leaving"]], [nodes["first"], nodes["second"]]).lost


def test_chunks_that_an_engine_evicts_during_a_drain_are_not_reported(start, monkeypatch):
    peer = start("peer", memory=16)
    cold = fill(peer, 16, SEEDS, age_s=1000)
    leaving = start("leaving", memory=16)
    fill(leaving, 4, SEEDS)
    real = adoption.pull

    async def pull(*arguments, **named):
        await real(*arguments, **named)
        await asyncio.to_thread(put, peer.mesh, SPACE, chain(next(SEEDS), 8))

    monkeypatch.setattr(adoption, "pull", pull)

    assert leaving.mesh.drain(timeout_s=30)["displaced"]["chunks"] == 4
    assert len(cold - keys_on([peer])) == 12


@pytest.mark.virtual_time
@pytest.mark.parametrize("how", ["drain", "spill"])
def test_last_copy_that_came_by_an_offer_is_no_short_branch(start, agents, how):
    holder = start("holder", memory=100, is_cache_node=how == "spill")
    fill(holder, 100, SEEDS, age_s=100)
    first = start("first", memory=100)
    reader = start("reader", memory=100)
    agents.do(reader.agent.leaving.decline_offers)

    tokens = SPACE.chunk_tokens
    moving, staying = (SPACE.chain([1] * 32 * tokens + [end] * 7 * tokens) for end in (2, 3))
    for keys in (moving, staying):
        first.put(keys)
        if how == "spill":
            agents.run(first.agent.spiller._spill(Spill("holder", list(map(first.agent.store.get, keys)))))
    if how == "drain":
        first.mesh.drain()
    first.stop()

    wait_for_indexes([holder, reader])
    assert reader.get(moving) == 39
    agents.advance(3)
    fill(holder, 20, SEEDS)

    assert holder.count(staying) == 39
