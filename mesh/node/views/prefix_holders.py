"""Which nodes hold how much of the prefixes that save most, for ``kvmesh map`` and the web UI.

The counts are those of ``kvmesh locate``. They need all keys of a prefix, which *top* leaves out for their size. So
they are fetched once from an agent that has reported the prefix, and kept while it is listed. Runs on the event loop,
and yields often.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final, cast

from kvmesh.base.turns import in_turns
from kvmesh.discovery.driver import Discovery
from kvmesh.node.views.local_agent import LocalAgent
from kvmesh.protocol.blobs import unpack_keys
from kvmesh.protocol.queries.calls import Call, ask_peer
from kvmesh.protocol.queries.views import INSPECTED_MAX, InspectQuery, LocateQuery, PrefixKeysQuery
from kvmesh.protocol.responses.cache_map import MappedPrefix
from kvmesh.protocol.responses.explain import InspectResponse
from kvmesh.protocol.responses.locate import LocateResponse
from kvmesh.protocol.responses.top import PrefixRow
from kvmesh.protocol.responses.usage import PrefixKeys
from kvmesh.transport.limits import CHAIN_CHUNKS_MAX, KEY_BYTES

KEYS_TIMEOUT_S: Final = 0.5
INSPECT_TIMEOUT_S: Final = 3.0
LOCATED_AT_ONCE: Final = 10

type Locate = Callable[[LocateQuery], Awaitable[Mapping[str, object]]]


class PrefixHolders:
    """Looks up prefixes in the cluster. `agent` is None unless this process is one."""

    def __init__(self, discovery: Discovery, agent: LocalAgent | None, call: Call, locate: Locate) -> None:
        self._discovery = discovery
        self._agent = agent
        self._call = call
        self._locate = locate
        self._keys: dict[str, bytes] = {}
        """The concatenated keys of the prefixes that were last looked up, by `PrefixRow.key`."""

    async def of(self, prefixes: Sequence[PrefixRow]) -> list[MappedPrefix]:
        """The prefixes with their holders. Those that no node has any more are left out."""
        all_keys = await asyncio.gather(*map(self._keys_of, prefixes))
        known = [(prefix, keys) for prefix, keys in zip(prefixes, all_keys, strict=True) if keys]
        self._keys = {prefix["key"]: keys for prefix, keys in known}

        mapped: list[MappedPrefix] = []
        async for some in in_turns(known, LOCATED_AT_ONCE):
            mapped += await asyncio.gather(*(self._mapped(prefix, keys) for prefix, keys in some))
        return [prefix for prefix in mapped if prefix["holders"]]

    def known_keys(self, key: str) -> bytes:
        """The concatenated keys of a prefix that `of` has just returned; otherwise empty."""
        return self._keys.get(key, b"")

    async def inspect(self, node: str, keys: bytes) -> InspectResponse | None:
        """What the agent `node` knows of the first `INSPECTED_MAX` of these chunks; None if it does not respond."""
        keys = keys[: INSPECTED_MAX * KEY_BYTES]
        if self._agent is not None and node == self._discovery.identity.name:
            return self._agent.inspect(unpack_keys(keys))

        reached = self._discovery.reach(node)
        if reached is None:
            return None
        return await ask_peer(self._call, reached[0], InspectQuery(keys), InspectResponse, INSPECT_TIMEOUT_S)

    async def _keys_of(self, prefix: PrefixRow) -> bytes:
        """Empty if the agent that has reported the prefix gives no valid keys."""
        if keys := self.known_keys(prefix["key"]):
            return keys

        key = bytes.fromhex(prefix["key"])
        answer = None
        if self._agent is not None and prefix["node"] == self._discovery.identity.name:
            answer = self._agent.prefix_keys(key)
        elif reached := self._discovery.reach(prefix["node"]):
            answer = await ask_peer(self._call, reached[0], PrefixKeysQuery(key), PrefixKeys, KEYS_TIMEOUT_S)

        if answer is None or len(answer.keys) != prefix["chunks"] * KEY_BYTES or prefix["chunks"] > CHAIN_CHUNKS_MAX:
            return b""
        return answer.keys

    async def _mapped(self, prefix: PrefixRow, keys: bytes) -> MappedPrefix:
        located = cast("LocateResponse", await self._locate(LocateQuery(keys)))
        holders = sorted(located["holders"], key=lambda holder: (-holder["run_chunks"], holder["node"]))
        return {**prefix, "holders": holders}
