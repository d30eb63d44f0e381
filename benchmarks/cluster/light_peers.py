"""Simulates hundreds of lightweight peers in one process, to measure one real agent in a large cluster.

Each peer has kvmesh's real transport, gossip port and journal (its log of cached and evicted chunks), but stores no KV
data. The peers ignore each other, so only the agent's work grows with the cluster size. They gossip their journal
digests to the agent at the rate of a busy cluster.
"""

# ruff: noqa: SLF001 - the simulated peers patch private parts of kvmesh.discovery to save CPU and memory
from __future__ import annotations

import asyncio
import gc
import logging
import random
import resource
import subprocess
import sys
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import numpy as np
import xxhash

from kvmesh.discovery import Discovery, Gossip, Identity, Journal
from kvmesh.discovery.gossip.membership import HEAD_INTERVAL_S, head_interval_s
from kvmesh.discovery.gossip.network import open_network
from kvmesh.discovery.gossip.swim.events import SendPacket
from kvmesh.discovery.gossip.swim.profile import KVMESH_LAN
from kvmesh.discovery.gossip.wire.messages import UserMessage
from kvmesh.discovery.limits import FEATURES, SLOW_POLL_FEATURE
from kvmesh.discovery.messages import SnapshotPage, SnapshotRequest
from kvmesh.discovery.packing import HELD, TIER_BITS, EntryHeader, PackedEntries, pack
from kvmesh.keys.namespace import Namespace
from kvmesh.node.process import epoch_now
from kvmesh.transport import open_zmq

SPACE = Namespace("benchmark", "1", "float32", layers=1, kv_heads=2, head_dim=16, chunk_tokens=16)
PUTS_PER_S = 40
"""Cache writes per second of each simulated peer under load. A write evicts as many chunks as it adds."""
PUT_CHUNKS = 2
PAGE_CHUNKS = 16_384
# The gossip traffic that one node receives in a mesh of a few hundred nodes.
HEAD_COPIES = 18
HEADS_PER_PACKET = 25
PACKETS_PER_S = 30

PROBING_PEERS = 2
QUIET = replace(
    KVMESH_LAN, probe_interval_s=1e6, gossip_interval_s=1e6, push_pull_interval_s=1e6, reconnect_interval_s=1e6
)
TIERS = (TIER_BITS["ram"], TIER_BITS["disk"])


def prompt_of(peer: int) -> list[bytes]:
    """The chunk keys of a prompt that only this peer holds."""
    return SPACE.chain([peer] * (32 * SPACE.chunk_tokens))


@contextmanager
def running(peers: int, chunk_count: int, *, is_old: bool) -> Iterator[Callable[[str], None]]:
    """Start one process that simulates `peers` peers, each advertising `chunk_count` cached chunks.

    Yields a function that sends the process a command: first a gossip address to join, then "busy" to start simulated
    cache writes. With `is_old`, the peers imitate an older release: they advertise no support for slow polling, and do
    not gossip less often in a larger cluster.
    """
    command = [sys.executable, "-m", __name__, str(peers), str(chunk_count), str(int(is_old))]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:

        def send_command(line: str) -> None:
            assert process.stdout is not None
            print(line, file=process.stdin, flush=True)
            if not process.stdout.readline():
                raise RuntimeError("the peers have ended")

        try:
            yield send_command
        finally:
            process.kill()


class PreloadedChunks:
    """The chunk keys that a simulated peer advertises from the start: 20 % as cached in RAM, 80 % as on disk.

    The keys are kept in a NumPy array, so that 25 million fit into 1 GiB.
    """

    def __init__(self, journal: Journal, count: int, prompt: list[bytes]) -> None:
        self._journal = journal
        raw = b"".join(prompt) + random.randbytes(32 * (count - len(prompt)))
        self._keys = np.sort(np.frombuffer(raw, "S32"))
        self._tiers = (np.random.default_rng().random(count) < 0.8).astype("<u2")
        self._headers = pack([(EntryHeader(HELD, tier, SPACE.id_bytes, 4096), bytes(32)) for tier in TIERS]).headers
        self._buckets = self._keys.view(np.uint8)[::32]

        seeds = np.array(TIERS)[self._tiers].tolist()
        hashes = np.fromiter(map(xxhash.xxh3_64_intdigest, self._keys.view("V32").tolist(), seeds), np.uint64, count)
        holdings: Any = journal.holdings
        for number, part in enumerate(np.split(hashes, self._buckets.searchsorted(np.arange(1, 256)))):
            holdings._fingerprints[number] = int(np.bitwise_xor.reduce(part))
            holdings.fingerprint ^= holdings._fingerprints[number]
        holdings.count = journal.seq = count

    def page(self, request: SnapshotRequest, _now: float) -> SnapshotPage:
        """Replaces `Publisher._page`: the next page of this peer's chunk list, for an agent's initial full sync."""
        first = int(self._keys.searchsorted(np.array(request.after, "S32"), "right")) if request.after else 0
        indices = slice(first, first + PAGE_CHUNKS)
        keys = self._keys[indices].tobytes()
        entries = PackedEntries(self._headers, self._tiers[indices].tobytes(), keys)
        return SnapshotPage(
            self._journal.head.to_bytes(), keys[-32:] if indices.stop < len(self._keys) else b"", entries
        )


class Peer:
    """A simulated peer: a gossip member that advertises cached chunks, but stores no KV data."""

    def __init__(self, number: int, chunk_count: int) -> None:
        self.number = number
        self.journal = Journal(f"p{number:04}", epoch_now())
        self.core: Any = None
        self._preloaded = PreloadedChunks(self.journal, chunk_count, prompt_of(number)) if chunk_count else None
        self._recent: deque[list[bytes]] = deque()

    async def join(self, address: str, meta: dict[str, str]) -> None:
        """Open this peer's transport and gossip ports, and join the cluster through the real agent at `address`."""
        name = f"p{self.number:04}"
        transport = await open_zmq("127.0.0.1", 0, None, lambda call: discovery.handle(call[1:]))
        self.network = await open_network(
            "127.0.0.1", 0, name=name, advertise=None, keyring=None, label="", members_file=None
        )

        gossip = Gossip(self.network, KVMESH_LAN if self.number < PROBING_PEERS else QUIET)
        identity = Identity(name, "agent", self.journal.epoch, transport.address, meta=meta)
        discovery: Discovery = Discovery(identity, transport.call, self.journal, [address], gossip=gossip)
        self.core = discovery._core

        swim = self.core.membership.swim
        on_alive = swim._merger.on_alive
        swim._merger.on_alive = lambda alive, *a, **k: None if alive.node[0] == "p" else on_alive(alive, *a, **k)
        # Disable SWIM's recovery from process pauses, which occur here only because all peers share one process.
        swim._resume = lambda *_: None
        if self._preloaded is not None:
            self.core.publisher._page = self._preloaded.page

        await discovery.start()

    def put(self) -> None:
        """Simulate a write to a full cache: advertise new random chunk keys, and the eviction of the oldest keys."""
        for key in self._recent.popleft() if len(self._recent) >= 8 else ():
            self.journal.evict(key, "ram")
        self._recent.append([random.randbytes(32) for _ in range(PUT_CHUNKS)])
        self.journal.admit_all(self._recent[-1], SPACE.id_bytes, 4096, "ram")


async def _put_and_gossip(peers: list[Peer], head_s: float) -> None:
    loop = asyncio.get_running_loop()
    began = loop.time()
    puts = 0
    gossiped_at = 0.0
    heads: list[UserMessage] = []
    while True:
        await asyncio.sleep(1 / PACKETS_PER_S)
        now = loop.time()
        while puts < (now - began) * PUTS_PER_S * len(peers):
            peers[puts % len(peers)].put()
            puts += 1

        if now - gossiped_at >= head_s:
            gossiped_at = now
            heads = [UserMessage(b"KH" + peer.journal.head.to_bytes()) for peer in peers] * HEAD_COPIES
            random.shuffle(heads)

        packet, heads = heads[:HEADS_PER_PACKET], heads[HEADS_PER_PACKET:]
        for node in peers[0].core.membership.swim.table if packet else ():
            if node.name[0] != "p":
                peers[0].network.perform(SendPacket(node.endpoint, tuple(packet)))


async def _serve(count: int, chunk_count: int, is_old: int) -> None:
    peers = [Peer(number, chunk_count) for number in range(count)]
    address = (await asyncio.to_thread(sys.stdin.readline)).strip()
    for peer in peers:
        await peer.join(address, {} if is_old else {FEATURES: SLOW_POLL_FEATURE})
        await asyncio.sleep(0.01)
    gc.freeze()
    print(flush=True)

    if await asyncio.to_thread(sys.stdin.readline):
        print(flush=True)
        busy = asyncio.create_task(_put_and_gossip(peers, HEAD_INTERVAL_S if is_old else head_interval_s(count)))
        await asyncio.to_thread(sys.stdin.read)
        busy.cancel()


if __name__ == "__main__":
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    logging.disable(logging.WARNING)  # silence the failure detector's warnings when the measured agent stalls
    gc.set_threshold(50_000, 20, 20)
    asyncio.run(_serve(*map(int, sys.argv[1:])))
