"""Network and OS faults during a fetch: bit flips, truncated frames, dead connections, file descriptor exhaustion."""

from __future__ import annotations

import contextlib
import itertools
import resource
import socket
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

import kvmesh
from kvmesh.transport.limits import QUIET_HEARTBEAT_TIMEOUT_S
from tests.support.content import KIB, MIB, chain_of, space_of
from tests.support.proxied_agents import Node, ProxiedAgents
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]  # real processes

D = 4.0


@pytest.fixture
def proxied(tmp_path: Path) -> Iterator[ProxiedAgents]:
    with ProxiedAgents(tmp_path) as running:
        yield running


# --- bit flips -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("chunk_bytes", "count", "flip_every_bytes"),
    [
        # Tiny: a tenth of the bytes are headers. Small: chunks share a message. Large: a chunk spans several messages.
        (256, 512, 10_000),
        (16 * KIB, 64, 300_000),
        (3 * MIB, 6, 8_000_000),
    ],
    ids=["tiny", "small", "large"],
)
@pytest.mark.parametrize("is_encrypted", [False, True], ids=["clear", "encrypted"])
def test_data_corrupted_on_the_wire_never_reaches_a_client(
    proxied: ProxiedAgents, chunk_bytes: int, count: int, flip_every_bytes: float, is_encrypted: bool
) -> None:
    if not is_encrypted:
        proxied.flags = {name: ["--insecure"] for name in "ac"}
    a, c = proxied.agents("ac", memory="128MiB")
    space = space_of(chunk_bytes)
    chain = a.put(space, chain_of(space, 1, count))
    proxied.wait_known(chain, {"a": count})
    a.proxy.down.flip_every_bytes = flip_every_bytes
    a.proxy.up.flip_every_bytes = 10 * flip_every_bytes
    delivered = 0
    for _ in range(25):
        delivered += flipped_get(c, space, chain)
    flips = a.proxy.down.flips + a.proxy.up.flips
    a.proxy.down.flip_every_bytes = a.proxy.up.flip_every_bytes = None
    transport = c.stats("transport")
    assert flips >= 25, flips
    assert delivered, "nothing came at all: the flips prove nothing"
    assert is_encrypted or transport["corrupt"] > 0, transport  # a record that fails to decrypt closes its connection
    # The holder's copies are intact, so it keeps them despite the reader's corruption reports.
    a.proxy.cut()
    wait_until(lambda: c.holders(chain) == {"a": count}, 30, "c knows again what a holds")
    wait_until(lambda: c.get(space, chain, D).count == count, 30, "all comes right")
    store = a.stats("store")
    assert (store["chunks"], store["corrupt"], store["quarantined_bytes"]) == (count, 0, 0)
    for node in (a, c):
        node.wait_quiet(2 * D)


def flipped_get(node: Node, space: kvmesh.Namespace, chain: list[bytes]) -> int:
    """Get and verify a chain while bits flip, then delete the local copy. Return the number of chunks received."""
    count = node.get(space, chain, 0.5).count
    node.mesh.delete(chain)
    return count


# --- frames truncated in transit --------------------------------------------------------------------------------------


@pytest.mark.parametrize("direction", ["down", "up"])
def test_connection_cut_at_any_byte_only_causes_a_miss(proxied: ProxiedAgents, direction: str) -> None:
    """Cuts fall in the greeting, the handshake, a header, a body, and between frames."""
    a, c = proxied.agents("ac")
    space, count = space_of(256 * KIB), 8
    chain = a.put(space, chain_of(space, 1, count))
    proxied.wait_known(chain, {"a": count})
    faults = a.proxy.down if direction == "down" else a.proxy.up
    at_bytes = [0, 1, 9, 10, 11, 63, 64, 65, 66, 80, 100, 130, 150, 151, 160, 180, 200, 300]
    if direction == "down":
        at_bytes += [1000, 256 * KIB, 256 * KIB + 250, 1 * MIB, 2 * MIB]
    found = Counter[int]()
    for turn, cut_at in enumerate(at_bytes):
        faults.cut_after_bytes, faults.cut_resets = cut_at, turn % 2 == 0
        a.proxy.cut()
        got = c.get(space, chain, 1.0)
        assert whole(c, space, chain) == got.count
        found[got.count] += 1
        c.wait_quiet(2 * D)
        faults.cut_after_bytes = None
        c.mesh.delete(chain)
    assert found[0], f"no cut was seen: {found}"
    wait_until(lambda: c.holders(chain) == {"a": count}, 20, "c follows a again")
    wait_until(lambda: c.get(space, chain, D).count == count, 20, "all comes")
    a.wait_quiet(2 * D)


def whole(node: Node, space: kvmesh.Namespace, chain: list[bytes]) -> int:
    """The length of the chain's prefix on `node`, whose content is verified."""
    run = node.holders(chain).get(node.name, 0)
    assert node.get(space, chain[:run], D).count == run
    return run


# --- out of descriptors -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", ["a", "c"])
def test_agent_survives_file_descriptor_exhaustion(proxied: ProxiedAgents, name: str) -> None:
    """Either the holder `a` or the reader `c` temporarily has no descriptor for a new connection."""
    a, c = proxied.agents("ac")
    space, count = space_of(64 * KIB), 4
    chains = [a.put(space, chain_of(space, seed, count)) for seed in range(1, 4)]
    for chain in chains:
        proxied.wait_known(chain, {"a": count})
    starved = proxied.nodes[name]
    limits = resource.prlimit(starved.process.pid, resource.RLIMIT_NOFILE)
    a.proxy.cut()  # so that new connections are needed
    resource.prlimit(starved.process.pid, resource.RLIMIT_NOFILE, (starved.descriptors(), limits[1]))
    try:
        with contextlib.ExitStack() as stack:
            for _ in range(40):  # use up any descriptors that become free
                stack.enter_context(socket.create_connection(("127.0.0.1", a.port)))
            for chain in chains[:2]:
                assert c.get(space, chain, 1.0).count <= count
            assert a.process.alive
            assert c.process.alive
    finally:
        resource.prlimit(starved.process.pid, resource.RLIMIT_NOFILE, limits)
    for node in (a, c):
        assert node.stats("node") == node.name
        node.wait_quiet(2 * D)
    wait_until(lambda: c.get(space, chains[2], D).count == count, 30, "c reads from a again")


# --- connection liveness and reuse ------------------------------------------------------------------------------------


def test_dead_idle_connection_is_detected_and_replaced(proxied: ProxiedAgents) -> None:
    """Packets are dropped silently, as by a firewall."""
    a, c = proxied.agents("ac")
    space, count = space_of(64 * KIB), 4
    chains = [a.put(space, chain_of(space, seed, count)) for seed in range(1, 40)]
    proxied.wait_known(chains[-1], {"a": count})
    assert c.get(space, chains[0], D).count == count
    a.proxy.swallow()
    rest = itertools.cycle(chains[1:])  # unreadable until the connection is replaced
    assert c.get(space, next(rest), 1.0).count <= count  # also asserts that the deadline is met
    wait_until(lambda: c.get(space, next(rest), 1.0).count == count, 20, "c reads from a over a new connection")
    for node in (a, c):
        node.wait_quiet(2 * D)
    chain = a.put(space, chain_of(space, 99, count))
    wait_until(lambda: c.holders(chain) == {"a": count}, QUIET_HEARTBEAT_TIMEOUT_S + 15, "c follows the journal")


def test_many_reads_from_several_peers_use_few_connections(proxied: ProxiedAgents) -> None:
    *holders, c = proxied.agents("abdefc", memory="32MiB")
    space = space_of(4 * KIB)
    chains = [holders[turn % 5].put(space, chain_of(space, turn, 2)) for turn in range(200)]
    proxied.wait_known(chains[-1], {holders[199 % 5].name: 2}, to="c")
    before = sockets(c)
    accepted = sum(holder.proxy.accepted for holder in holders)
    for chain in chains:
        wait_until(lambda chain=chain: c.get(space, chain, D).count == 2, 10, "c has read the chain")
    after = sockets(c)
    # Up to two data connections per peer, in addition to those that follow journals.
    assert after["open"] - before["open"] <= 2 * len(holders) + 2, (before, after)
    assert after["ending"] - before["ending"] <= 5, (before, after)
    assert sum(holder.proxy.accepted for holder in holders) - accepted <= 2 * len(holders) + 2


def sockets(node: Node) -> Counter[str]:
    """Count an agent's established TCP connections ("open"), and closed ones that linger on its ports ("ending")."""
    ports = {peer.laddr.port for peer in psutil.Process(node.process.pid).net_connections("tcp")}
    found = Counter[str]()
    for connection in psutil.net_connections("tcp"):
        if connection.pid == node.process.pid:
            found["open"] += connection.status == psutil.CONN_ESTABLISHED
        elif connection.pid is None and connection.laddr.port in ports:
            found["ending"] += 1
    return found
