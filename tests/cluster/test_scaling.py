"""Scaling with real agents: replica-aware eviction, relaying of hot prefixes, draining, and rejoining after restart."""

import json
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support import content
from tests.support.content import KIB, chain_of, space_of
from tests.support.proxied_agents import ProxiedAgents
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]  # real processes

SPACE = space_of(256 * KIB)


def test_holder_evicts_replicated_chunks_before_last_copies(tmp_path):
    with ProxiedAgents(tmp_path) as proxied:
        a, b = proxied.agents("ab", memory="4MiB")
        old, moved = (a.put(SPACE, chain_of(SPACE, seed, 8)) for seed in (1, 2))
        proxied.wait_known(moved, {"a": 8})
        assert b.get(SPACE, moved, 10).count == 8
        proxied.wait_known(moved, {"a": 8, "b": 8})
        a.wait_quiet(10)
        a.put(SPACE, chain_of(SPACE, 3, 8))
        proxied.wait_known(moved, {"b": 8})
        assert (a.holders(old), a.stats("store", "duplicates_evicted")) == ({"a": 8}, 8)


@pytest.mark.parametrize("fault", [None, "kill", "pause"])
def test_readers_relay_a_hot_prefix_to_each_other_to_offload_the_holder(tmp_path, fault):
    with ProxiedAgents(tmp_path) as proxied, ThreadPoolExecutor(4) as pool:
        holder, *readers = proxied.agents("abcde")
        keys = holder.put(SPACE, chain_of(SPACE, 1, 40))
        proxied.wait_known(keys, {"a": 40})
        proxied.proxies["a"].down.bytes_per_s = 8_000_000
        gets = {node.name: pool.submit(node.get, SPACE, keys, 60) for node in readers}
        if fault:
            [relay, *_] = wait_until(
                lambda: [node for node in readers if node.proxy.down.bytes > 8 * SPACE.chunk_bytes], 30, "one relays"
            )
            getattr(relay.process, fault)()
            del gets[relay.name]
        assert {future.result().count for future in gets.values()} == {40}
        if fault:
            relay.process.kill()
        else:
            assert holder.stats("transport", "bytes_served") <= 2 * 40 * SPACE.chunk_bytes
            for node in proxied.nodes.values():
                node.wait_quiet(10)


def test_drain_command_hands_over_chunks_and_stops_the_agent(tmp_path):
    with ProxiedAgents(tmp_path) as proxied:
        a, b, c = proxied.agents("abc", memory="4MiB")
        a.mesh.pin(keys := a.put(SPACE, chain_of(SPACE, 1, 8)))
        done = proxied.cluster.command("drain", "--agent", str(a.process.socket))
        assert (done.returncode, a.process.wait_ended()) == (0, 0)
        assert done.stdout.splitlines()[-1] == "a is drained and leaves; lost: nothing"
        home, other = (b, c) if done.stdout.splitlines()[1].startswith("b") else (c, b)
        assert home.get(SPACE, keys, 5).count == 8
        other.mesh.pin(other.put(SPACE, chain_of(SPACE, 2, 12)))
        done = proxied.cluster.command("drain", "--json", "--agent", str(home.process.socket))
        assert (done.returncode, json.loads(done.stdout)["lost"]["pinned"]) == (1, 8)  # pins get half the memory
        home.process.wait_ended()
        done = proxied.cluster.command("drain", "--agent", str(other.process.socket))
        assert (done.returncode, other.process.alive) == (2, True)
        assert "no other agent" in done.stderr


def test_a_rolling_restart_keeps_chunks_and_pins(tmp_path):
    with ProxiedAgents(tmp_path) as proxied:
        chains = [
            node.put(SPACE, chain_of(SPACE, seed, 8)) for seed, node in enumerate(proxied.agents("abc", memory="4MiB"))
        ]
        proxied.nodes["a"].mesh.pin(chains[0])
        for name in "abc":
            proxied.nodes[name].process.stop()
            proxied.start(name, memory="4MiB")
            proxied.wait_alive()
        assert sum(node.stats("store", "pinned_chunks") for node in proxied.nodes.values()) == 8
        rows = [row for node in proxied.nodes.values() for keys in chains for row in node.mesh.inspect(keys)["chunks"]]
        assert {row["key"] for row in rows if row["tier"]} == {key.hex() for keys in chains for key in keys}
        wait_until(lambda: content.get(proxied.nodes["c"].mesh, SPACE, chains[0], 5)[0] == 8, 15, "c gets it")


def test_second_termination_signal_aborts_the_drain(tmp_path):
    with ProxiedAgents(tmp_path) as proxied:
        proxied.flags["a"] = ["--shutdown-s", "600"]
        a, b = proxied.agents("ab")
        a.put(SPACE, chain_of(SPACE, 1, 64))
        a.proxy.down.bytes_per_s = 100_000
        a.process._process.send_signal(signal.SIGTERM)
        wait_until(lambda: b.stats("store", "reserved_chunks"), 10, "b adopts")
        a.process.stop()


def test_restarted_node_rejoins_although_its_seed_is_down(tmp_path):
    with ProxiedAgents(tmp_path) as proxied:
        a, _ = proxied.agents("ab")
        c = proxied.cluster.agent("c", join=[a.process.gossip_address])
        members = tmp_path / "c.state"
        wait_until(
            lambda: any(len(file.read_text().splitlines()) > 2 for file in members.glob("*.members")), 20, "saved"
        )
        a.process.stop()
        c.stop()
        proxied.cluster.agent("c", join=[a.process.gossip_address])
        nodes = proxied.nodes["b"].mesh.nodes
        wait_until(
            lambda: ("c", "alive") in {(member["name"], member["state"]) for member in nodes()["nodes"]},
            20,
            "c is back",
        )
