"""The client of any node, over its mesh port.

A node answers there with the same documents as on an agent's socket (`kvmesh.protocol.queries.table`). Synchronous, one
query at a time.
"""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any, Final

import msgspec

from kvmesh.base.errors import AgentUnavailableError, ProtocolError, UnreachableError
from kvmesh.client.cluster import ClusterClient
from kvmesh.config.user_key import user_key_for
from kvmesh.discovery.gossip.keys import ROUNDS_MAX
from kvmesh.discovery.gossip.wire.keyring import Keyring, read_private
from kvmesh.discovery.limits import KEYS_ROUND_S
from kvmesh.protocol.queries import calls
from kvmesh.protocol.queries.base import Query
from kvmesh.protocol.queries.migration import DrainNodeQuery
from kvmesh.protocol.queries.purges import PURGE_STEP_S, PurgeQuery
from kvmesh.protocol.queries.views import KeysQuery
from kvmesh.transport.access import READER_PREFIX, Access, ClusterKeys, ReadOnlyKey
from kvmesh.transport.interface import Transport
from kvmesh.transport.limits import CALL_TIMEOUT_S
from kvmesh.transport.zmq.transport import open_zmq

PEER_HAS_NO_KEY: Final = "the peer has none"
"""In the transport's error."""


class WrongKeyError(AgentUnavailableError):
    """The process responds, but its cluster key differs from the client's, or only one of them has a key."""


class ControllerClient(ClusterClient):
    """A client of any process of the mesh, by its mesh address."""

    def __init__(self, address: str, key_file: Path | None = None) -> None:
        self._address = address
        self._key_file = key_file
        self._access = _default_access(address) if key_file is None else access_of(key_file)
        self._runner = asyncio.Runner()
        self._transport = self._open()

    def _open(self) -> Transport:
        return self._runner.run(open_zmq("127.0.0.1", 0, None, _refuse, access=self._access))

    def close(self) -> None:
        """Disconnect."""
        self._runner.run(self._transport.close())
        self._runner.close()

    def _ask(self, query: Query) -> dict[str, Any]:
        timeout_s = CALL_TIMEOUT_S
        if isinstance(query, PurgeQuery):
            timeout_s += PURGE_STEP_S
        if isinstance(query, DrainNodeQuery):  # the node may forward it
            timeout_s += CALL_TIMEOUT_S
        if isinstance(query, KeysQuery):
            timeout_s += ROUNDS_MAX * KEYS_ROUND_S

        request = calls.CALL_PREFIX + calls.encode_checked(query)
        try:
            response = self._runner.run(self._transport.call(self._address, request, timeout_s=timeout_s))
        except UnreachableError as error:
            why = str(error).partition(f"{self._address}: ")[2]
            if PEER_HAS_NO_KEY in why and self._key_file is None and self._access is not None:
                return self._ask_without_key(query)
            if "key" in why:
                raise WrongKeyError(f"{self._address} {self._wrong_key(why)}") from None
            detail = f" ({why})" if why else ""
            raise AgentUnavailableError(
                f"no response from {self._address}{detail}: name a node that runs, with its mesh port"
            ) from None

        document: dict[str, Any] = msgspec.json.decode(response)
        return document

    def _ask_without_key(self, query: Query) -> dict[str, Any]:
        """Drop the user's own key, for a node with ``--insecure``."""
        self._runner.run(self._transport.close())
        self._access = None
        self._transport = self._open()
        return self._ask(query)

    def _wrong_key(self, why: str) -> str:
        """The user-facing message for a cluster key mismatch, with its fix. `why` is the transport's error text."""
        if self._key_file is None:
            return "requires the cluster key: pass --key-file, or run this as the user who started it"
        if PEER_HAS_NO_KEY in why:
            return "has no cluster key: omit --key-file, or start all of its nodes with it"
        advice = "copy its key file, or create a new read-only key there. If it has no --key-file, give none"
        return f"rejects the cluster key in {self._key_file}: {advice}"


def _default_access(address: str) -> Access | None:
    keyring = user_key_for(address.rpartition(":")[0].strip("[]"))
    return None if keyring is None else ClusterKeys(lambda: keyring.keys)


def access_of(key_file: Path) -> Access:
    """The access that a key file gives: full with cluster keys, or read-only. Raises `SettingsError`."""
    text = read_private(key_file)
    if text.lstrip().startswith(READER_PREFIX):
        return ReadOnlyKey.from_text(text)
    keyring = Keyring.load(key_file)
    return ClusterKeys(lambda: keyring.keys)


async def _refuse(_request: bytes) -> bytes:
    raise ProtocolError("this process is a client and serves no requests")
