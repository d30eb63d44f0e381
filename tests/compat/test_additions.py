"""A later release may append a field to any message between nodes, without a new protocol number."""

import msgspec
import pytest

from kvmesh.base.errors import ProtocolError
from kvmesh.discovery.messages import EntriesRequest, Identity, MeshPing, decode_request
from kvmesh.protocol.queries.views import ModelSpacesQuery
from kvmesh.transport import codec, frames
from kvmesh.transport.limits import MESH_PROTOCOL_VERSION
from kvmesh.transport.nixl.offer import OFFER_VERSION, NixlOffer, _metadata_prefix, parse_offer
from tests.support.queries import decode_any


def with_addition(message):
    return msgspec.msgpack.encode([*msgspec.msgpack.decode(msgspec.msgpack.encode(message)), {"a": ["later", 1]}])


def decode_discovery(body):
    return decode_request(codec.with_version(b"?" + body))


@pytest.mark.parametrize(
    ("message", "decode"),
    [
        (ModelSpacesQuery("m", "r"), decode_any),
        (frames.Call(MESH_PROTOCOL_VERSION, 1), lambda header: frames.decode_at_holder([header, b""])[0]),
        (MeshPing(Identity("a", "agent", 1, "a:1"), b""), decode_discovery),
        (EntriesRequest("a", 1, 0, 8), decode_discovery),
        (NixlOffer(OFFER_VERSION, "1.6.0", "ab", _metadata_prefix("ab"), 0, 4096), parse_offer),
    ],
    ids=["query", "frame", "ping", "journal", "NIXL"],
)
def test_receiver_skips_a_last_field_that_it_does_not_know(message, decode):
    assert decode(with_addition(message)) == message


def test_unknown_field_that_is_nested_too_deeply_is_malformed():
    offer = NixlOffer(OFFER_VERSION, "1.6.0", "ab", _metadata_prefix("ab"), 0, 4096)
    nested = with_addition(offer).partition(b"\x81")[0] + b"\x91" * 60_000

    with pytest.raises(ProtocolError, match="malformed"):
        parse_offer(nested)
