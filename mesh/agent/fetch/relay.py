"""Relays: a hot prefix spreads from reader to reader, so that its holder's link carries it about once.

    holder ── first reader ── second reader ── …        each sends a chunk on once it is verified and committed

A reader of a large chain with few holders asks one of them for a relay, in parallel with its first read, and throttles
its reads until the response arrives. So an uncontended get pays no extra round trip. If the holder is busy, it
redirects the reader (a *referral*) to the last node that began to read the same chunks, unless that would create a
cycle. A relay that fails or is late costs only time: the plan falls back to the holders. Runs on the agent's event
loop.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Sequence
from itertools import takewhile
from typing import Final, NamedTuple

from kvmesh.agent.fetch.events import Holder
from kvmesh.base.units import MIB
from kvmesh.cost.estimates import FetchRequest
from kvmesh.discovery.driver import Discovery
from kvmesh.node.zones import Zones
from kvmesh.protocol.blobs import pack_keys
from kvmesh.protocol.queries.calls import Call, ask_peer
from kvmesh.protocol.queries.fetches import Referral, RelayQuery

RELAY_BYTES_MIN: Final = 8 * MIB
"""A smaller fetch would finish before a redirect to a relay could help."""
RELAY_HOLDERS_MAX: Final = 3
"""With more holders, the readers spread over them, and need no relay."""
RELAY_CHUNKS_MAX: Final = 4096
ASK_TIMEOUT_S: Final = 1.0
READER_FRESH_S: Final = 1.0
"""How long a new reader counts as active, and so as a possible relay. Extended while the holder is still sending."""
READER_KEPT_S: Final = 30.0
READ_KEYS_MAX: Final = 65_536


class _Reader(NamedTuple):
    line: tuple[str, ...]
    """The chain of relays that its chunks pass through, ending with this reader."""
    keys: frozenset[bytes]
    began_s: float


class RelayTable:
    """The holder's side: the last reader of each chunk."""

    def __init__(self, holds: Callable[[bytes], object], is_sending: Callable[[], bool]) -> None:
        self._holds = holds
        self._is_sending = is_sending
        self._readers: OrderedDict[bytes, _Reader] = OrderedDict()

    def refer(self, node: str, keys: Sequence[bytes], now: float) -> Referral:
        """Record that `node` begins to read `keys`, and refer it to the previous reader if that helps."""
        held = list(takewhile(self._holds, keys[:RELAY_CHUNKS_MAX]))
        last = self._readers.get(held[0]) if held else None
        active_s = READER_KEPT_S if self._is_sending() else READER_FRESH_S

        line: tuple[str, ...] = ()
        referral = Referral(len(held))
        if last is not None and now - last.began_s < active_s:
            chunks = sum(1 for _ in takewhile(last.keys.__contains__, held))
            # Each relay hop adds one chunk's transfer time. With more hops than chunks, a direct read is faster.
            if node not in last.line and len(last.line) <= chunks:
                line = last.line
                referral = Referral(len(held), line[-1], chunks, len(line))

        reader = _Reader((*line, node), frozenset(held), now)
        for key in held:
            self._readers[key] = reader
            self._readers.move_to_end(key)

        while self._readers and (
            len(self._readers) > READ_KEYS_MAX or now - next(iter(self._readers.values())).began_s > READER_KEPT_S
        ):
            self._readers.popitem(last=False)
        return referral


class Referrals:
    """The reader's side: queries a holder for a relay."""

    def __init__(self, discovery: Discovery, call: Call, backend_of: Callable[[str], str]) -> None:
        self._discovery = discovery
        self._call = call
        self._backend_of = backend_of
        self._zones = Zones(discovery)

    def whom_to_ask(self, holders: Sequence[Holder], chunks: int, request: FetchRequest) -> Holder | None:
        """The holder to query for a relay; None if relays cannot help. All readers of a chain choose the same one.

        Relays do not help with slices, since their readers have no whole chunks to forward. Nor do they help over
        shared memory, where the reader does the copying and the holder is not a bottleneck.
        """
        runs = {holder: min(holder.spans[0].stop, chunks) for holder in holders if holder.has(0)}
        longest = max(runs.values(), default=0)
        best = [holder for holder, run in runs.items() if run == longest]
        if (
            request.part
            or longest < 2
            or longest * request.size_bytes < RELAY_BYTES_MIN
            or len(best) > RELAY_HOLDERS_MAX
        ):
            return None

        for holder in best:
            member = self._discovery.member(holder.name)
            if member is None or self._backend_of(holder.address) == "shm":
                return None
        return min(best, key=lambda holder: holder.name)

    async def ask(self, holder: Holder, keys: Sequence[bytes]) -> tuple[Referral, Holder | None]:
        """The holder's answer, and the relay if it can be reached without leaving this zone."""
        query = RelayQuery(self._discovery.identity.name, pack_keys(keys[:RELAY_CHUNKS_MAX]))
        referral = await ask_peer(self._call, holder.address, query, Referral, ASK_TIMEOUT_S) or Referral()
        if referral.chunks <= 0:
            return referral, None

        reached = self._discovery.reach(referral.node)
        if reached is None or self._zones.is_abroad(referral.node):
            return referral, None
        return referral, Holder([range(min(referral.chunks, len(keys)))], name=referral.node, address=reached[0])
