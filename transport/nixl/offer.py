"""The NIXL offer: the connection details that peers need to read this node's arena, and their validation. No I/O.

The metadata is NIXL's own binary format. Only the name of its agent can be checked here, so it is given to the reading
process alone.
"""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

from kvmesh.base.errors import ProtocolError
from kvmesh.base.units import KIB

NIXL_OFFER_BYTES_MAX: Final = 64 * KIB
NIXL_METADATA_BYTES_MAX: Final = 32 * KIB
"""The metadata of an agent, in NIXL's own encoding: 300 bytes over TCP, a few KiB with many network cards."""
NIXL_NAME_CHARS_MAX: Final = 64


OFFER_VERSION: Final = 1


class NixlOffer(msgspec.Struct, frozen=True, array_like=True):
    """The data that a peer needs to read this node's arena."""

    version: int
    package: Annotated[str, msgspec.Meta(max_length=NIXL_NAME_CHARS_MAX)]
    """The version of NIXL. Two versions may not be compatible."""
    agent: Annotated[str, msgspec.Meta(min_length=1, max_length=NIXL_NAME_CHARS_MAX, pattern="^[0-9a-f]+$")]
    """The NIXL agent's name, which changes with each start of the serving process."""
    metadata: Annotated[bytes, msgspec.Meta(min_length=1, max_length=NIXL_METADATA_BYTES_MAX)]
    base: Annotated[int, msgspec.Meta(ge=0)]
    size_bytes: Annotated[int, msgspec.Meta(ge=1)]


_offers = msgspec.msgpack.Decoder(NixlOffer)


def parse_offer(data: bytes) -> NixlOffer:
    """Decode a peer's offer. Raises `ProtocolError` if it is invalid."""
    if len(data) > NIXL_OFFER_BYTES_MAX:
        raise ProtocolError(f"a NIXL offer of {len(data)} bytes; the limit is {NIXL_OFFER_BYTES_MAX}")
    try:
        offer = _offers.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise ProtocolError(f"malformed NIXL offer: {error}") from None

    if not offer.metadata.startswith(_metadata_prefix(offer.agent)):
        raise ProtocolError("a NIXL offer with another NIXL agent's metadata")  # could break reads from that agent
    if offer.base + offer.size_bytes > 1 << 64:
        raise ProtocolError("a NIXL offer with an invalid address range")
    return offer


def _metadata_prefix(agent: str) -> bytes:
    """The first bytes of this agent's metadata (NIXL 1.5, src/utils/serdes)."""
    return b"nixlSerDes|Agent" + len(agent).to_bytes(8, "little") + agent.encode() + b"|Conns"
