"""Scale to zero: when the last engine host and its disks go away, a cache node with a disk preserves the cache."""

import threading

import pytest

from tests.mesh.agent.tiers.drains import wait_for_indexes
from tests.mesh.agent.tiers.support import SPACE, Node, chain, held_up
from tests.mesh.cli.fakes import Cli

PROMPTS = [chain(seed) for seed in range(12)]


def cluster(agents, *, cache_memory=16, cache_disk=256, host_disks=(), host_memory=128, prompts=PROMPTS, **settings):
    cache = Node(agents, "cache", (cache_disk,), memory=cache_memory, is_cache_node=True)
    host = Node(agents, "host", host_disks, memory=host_memory, join=("cache",), **settings)
    host.agent.spiller._willing = dict  # only the drain moves chunks
    agents.wait_alive(host.agent, "cache")

    for keys in prompts:
        host.put(keys)
    return cache, host


def terminate(node):
    node.agents.run(node.agent.leave())
    node.stop()


@pytest.mark.long
@pytest.mark.parametrize(
    "how",
    [
        {"cache_memory": 128},
        {"cache_memory": 1},
        {},
        {"prompts": [chain(0, 48)]},
        {"host_disks": (256,), "has_ephemeral_disks": True},
        {"host_disks": (256,), "has_ephemeral_disks": True, "host_memory": 8},
    ],
    ids=["room in memory", "one chunk of memory", "room on disk", "a long prompt", "host with disk", "from its disk"],
)
def test_cache_node_persists_all_drained_chunks(agents, how):
    cache, host = cluster(agents, **how)
    agents.run(host.agent.leave())
    cache.settle()  # what free memory has taken is written after the response
    crashed = cache.snapshot()
    host.stop()

    cache.settings["memory"] = 64
    cache.resume(crashed)
    assert sum(map(cache.get, how.get("prompts", PROMPTS))) == 48


def test_cache_node_with_full_memory_acknowledges_drained_chunks_only_after_writing_them(agents):
    cache, host = cluster(agents, prompts=PROMPTS[:1])
    cache.turn_over(16)
    draining = threading.Thread(target=host.mesh.drain)

    with held_up("write") as began:
        draining.start()
        assert began.wait(10)
        draining.join(0.2)
        assert draining.is_alive()
    draining.join(10)


def test_cache_node_that_stops_right_after_a_drain_writes_what_it_has_taken(agents):
    cache, host = cluster(agents, cache_memory=64)
    with held_up("write"):
        terminate(host)
    terminate(cache)

    cache.start()
    assert sum(map(cache.get, PROMPTS)) == 48


@pytest.mark.parametrize("second_disks", [(), (256,)], ids=["without a disk", "with an ephemeral disk"])
def test_volume_gets_everything_when_hosts_stop_one_after_another(agents, second_disks):
    cache, host = cluster(agents, cache_memory=8)
    second = Node(agents, "second", second_disks, memory=128, join=("cache", "host"), has_ephemeral_disks=True)
    wait_for_indexes([cache, host, second])

    terminate(host)
    assert sum(map(second.count, PROMPTS)) >= 40
    terminate(second)
    cache.settle()

    assert all(cache.agent.disk.get(key) for keys in PROMPTS for key in keys)


def test_drain_to_a_small_disk_keeps_the_most_valuable_chunks_and_logs_the_loss(agents, caplog):
    ephemeral = {"host_disks": (256,), "has_ephemeral_disks": True, "host_memory": 16}
    cache, host = cluster(agents, cache_memory=64, cache_disk=16, **ephemeral)
    host.mesh.keep(PROMPTS[0], 1000)
    terminate(host)

    assert [cache.count(keys) for keys in PROMPTS] == [4] + [0] * 8 + [4] * 3
    assert "16 chunks are on 1 peers; lost: 32 chunks" in caplog.text


@pytest.mark.virtual_time
def test_cache_node_disk_evicts_the_coldest_drained_chunks_first(agents):
    cache, host = cluster(agents, cache_memory=64, cache_disk=48, prompts=PROMPTS[:1])
    agents.advance(10)  # a chunk's age arrives only as exactly as its offer is fast
    for keys in PROMPTS[1:]:
        host.put(keys)

    terminate(host)
    cache.settle()

    cache.put(chain(100))
    assert [agents.do(lambda keys=keys: cache.agent.disk.prefix_length(keys, 0)) for keys in PROMPTS] == [0] + [4] * 11


def test_host_with_a_persistent_disk_does_not_drain_to_the_cache_node_on_shutdown(agents):
    cache, host = cluster(agents, host_disks=(256,))
    terminate(host)

    assert sum(map(cache.count, PROMPTS)) == 0


def test_shutdown_without_peers_warns_and_saves_to_the_ephemeral_disk_for_a_restart(agents, caplog):
    host = Node(agents, "host", has_ephemeral_disks=True, disk_write="asked")
    host.put(PROMPTS[0])
    terminate(host)
    assert "no peer took the cache: its 4 chunks are lost if this host goes away" in caplog.text

    host.start()
    assert host.get(PROMPTS[0]) == 4


def test_drain_dry_run_counts_free_disk_space_on_cache_nodes(agents, capsys, monkeypatch):
    _, host = cluster(agents)
    ran = Cli(capsys, monkeypatch)("drain", "--dry-run", "--agent", host.mesh.socket)

    assert f"free disk space on 1 peer: {256 * SPACE.chunk_bytes >> 20}.0 MiB" in ran.out
    assert "beyond that" not in ran.out
