"""Node metadata round-trips in Serf's tag format. Any other input decodes as `Foreign` or raises `ProtocolError`."""

from __future__ import annotations

from typing import Any

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvmesh.base.errors import ProtocolError
from kvmesh.discovery.gossip.meta import ROLES, Foreign, NodeMeta, decode_meta, public_key_text
from kvmesh.discovery.limits import NODE_META_BYTES_MAX

KEY = bytes(range(32))
FACTS = {"host": "n1", "gpus": "8xH100", "cpus": "96", "memory_bytes": "2199023255552", "boot": "b" * 36}
META = NodeMeta("agent", 7950, 1_700_000_000_000, 3, KEY, FACTS)
OURS = {"role": "agent", "kvmesh": "1-1", "mesh_port": "7950", "epoch": "5"}

texts = st.text(max_size=40)
metas = st.builds(
    NodeMeta,
    role=st.sampled_from(ROLES),
    mesh_port=st.integers(1, 65535),
    epoch=st.integers(0, 2**64 - 1),
    protocol_version=st.integers(1, 255),
    public_key=st.just(b"") | st.binary(min_size=32, max_size=32),
    moves=st.integers(0, 2**64 - 1),
    facts=st.dictionaries(texts, texts, max_size=40),
)


def tagged(tags: Any) -> bytes:
    return b"\xff" + msgpack.packb(tags, use_bin_type=False)


def test_meta_is_encoded_as_serf_tags():
    data = META.encode()
    assert data[0] == 255
    assert msgpack.unpackb(data[1:]) == {
        "role": "agent", "kvmesh": "3-3", "mesh_port": "7950", "epoch": "1700000000000",
        "key": "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8", **FACTS,
    }  # fmt: skip
    assert decode_meta(data) == META


def test_meta_uses_old_msgpack_spec_without_str8():
    # The newer msgpack spec differs for strings of 32 to 255 bytes.
    data = NodeMeta("agent", 1, 1, facts={"host": "h" * 100}).encode()
    assert b"\xda\x00\x64" + b"h" * 100 in data
    assert b"\xd9\x64" not in data


@given(metas)
def test_meta_round_trips(meta: NodeMeta):
    data = meta.encode()
    assert len(data) <= NODE_META_BYTES_MAX
    found = decode_meta(data)
    assert isinstance(found, NodeMeta)
    core = (meta.role, meta.mesh_port, meta.epoch, meta.protocol_version, meta.public_key, meta.moves)
    assert (found.role, found.mesh_port, found.epoch, found.protocol_version, found.public_key, found.moves) == core
    assert found.facts.items() <= meta.facts.items()
    assert found.encode() == data


def test_oversized_meta_drops_lowest_priority_host_facts_first():
    wide = {**FACTS, "rack": "z" * 300, "boot": "b" * 300, "gpus": "g" * 100}
    found = decode_meta(NodeMeta("agent", 1, 1, 1, KEY, wide).encode())
    assert isinstance(found, NodeMeta)
    assert dict(found.facts) == {name: wide[name] for name in ("host", "gpus", "cpus", "memory_bytes")}


def test_zone_fits_beside_the_longest_host_facts():
    facts = {name: name[0] * 100 for name in ("host", "version", "gpus", "boot")}
    facts |= {"zone": "z" * 63, "cross_zones": "1"}

    found = decode_meta(NodeMeta("agent", 1, 1, 1, KEY, facts).encode())

    assert {"zone", "cross_zones"} < found.facts.keys() < facts.keys()


def test_host_fact_cannot_override_reserved_tag():
    found = decode_meta(NodeMeta("agent", 1, 1, facts={"role": "router", "key": "x", "host": "h"}).encode())
    assert isinstance(found, NodeMeta)
    assert (found.role, found.public_key, found.facts) == ("agent", b"", {"host": "h"})


@pytest.mark.parametrize(
    ("data", "tags", "role"),
    [
        (b"", {}, "serf"),
        (b"web", {"role": "web"}, "web"),
        (b"\xfeweb", {"role": "\N{REPLACEMENT CHARACTER}web"}, "\N{REPLACEMENT CHARACTER}web"),
        (tagged({"dc": "x"}), {"dc": "x"}, "serf"),
        (tagged({"role": "lb", "dc": "x"}), {"role": "lb", "dc": "x"}, "lb"),
        (tagged({"role": "agent"}), {"role": "agent"}, "serf"),
        (tagged([1, 2]), {}, "serf"),
        (tagged({"role": 7}), {}, "serf"),
        (tagged([["kvmesh", "1-1"]]), {}, "serf"),
        (b"\xff", {}, "serf"),
        (b"\xff\xc1", {}, "serf"),
        (b"\xff\xdf\xff\xff\xff\xff", {}, "serf"),
        (b"\xff" + b"\x91" * 511, {}, "serf"),
        (tagged({"role": b"\xff"}), {}, "serf"),
        (b"\xff\x81\x01\xa1x", {}, "serf"),
        (b"\xff\xd6\xff\0\0\0\0", {}, "serf"),
    ],
)
def test_meta_of_non_kvmesh_member_decodes_to_tags_and_role(data: bytes, tags: dict[str, str], role: str):
    found = decode_meta(data)
    assert isinstance(found, Foreign)
    assert (found.tags, found.role) == (tags, role)


@pytest.mark.parametrize(
    ("changed", "sentence"),
    [
        ({"role": "king"}, "role 'king' is not one of agent, controller, router"),
        ({"role": None}, "role '' is not one of"),
        ({"kvmesh": "1"}, "kvmesh '' is not a number"),
        ({"kvmesh": "0-0"}, "kvmesh '0' is not a number from 1 to 255"),
        ({"kvmesh": "1-256"}, "kvmesh '256'"),
        ({"kvmesh": "1-2-3"}, "kvmesh '2-3'"),
        ({"mesh_port": "0"}, "mesh_port '0' is not a number from 1 to 65535"),
        ({"mesh_port": "65536"}, "mesh_port '65536'"),
        ({"mesh_port": "07950"}, "mesh_port '07950'"),
        ({"mesh_port": "\N{ARABIC-INDIC DIGIT FIVE}"}, "mesh_port"),
        ({"mesh_port": None}, "mesh_port ''"),
        ({"epoch": "-1"}, "epoch '-1'"),
        ({"epoch": str(2**64)}, "epoch"),
        ({"epoch": "9" * 300}, "epoch"),
        ({"epoch": None}, "epoch ''"),
        ({"key": ""}, "its public key is not 32 bytes"),
        ({"key": "AAEC"}, "its public key is not 32 bytes"),
        ({"key": "A" * 42 + "B"}, "its public key is not 32 bytes"),
        ({"key": public_key_text(KEY) + "="}, "its public key is not 32 bytes"),
        ({"key": "+" * 43}, "its public key is not 32 bytes"),
        ({"key": "\N{LATIN SMALL LETTER E WITH ACUTE}" * 43}, "its public key is not 32 bytes"),
        ({str(number): "" for number in range(40)}, "tags: the limit is 32"),
    ],
)
def test_invalid_kvmesh_tags_are_rejected(changed: dict[str, str | None], sentence: str):
    tags = {name: value for name, value in {**OURS, **changed}.items() if value is not None}
    with pytest.raises(ProtocolError, match=sentence):
        decode_meta(tagged(tags))


def test_duplicate_tag_or_oversized_meta_is_rejected():
    with pytest.raises(ProtocolError, match="twice"):
        decode_meta(b"\xff\x85" + tagged(OURS)[2:] + msgpack.packb("role") + msgpack.packb("router"))
    with pytest.raises(ProtocolError, match="the limit is 512"):
        decode_meta(bytes(513))


def test_encoding_invalid_meta_raises():
    with pytest.raises(ProtocolError):
        NodeMeta("agent", 0, 1).encode()
    with pytest.raises(ProtocolError):
        NodeMeta("agent", 1, 1, public_key=b"short").encode()


@given(st.binary(max_size=520) | st.binary(max_size=80).map(lambda data: b"\xff" + data))
def test_arbitrary_meta_decodes_or_raises_protocol_error(data: bytes):
    try:
        found = decode_meta(data)
    except ProtocolError:
        return
    assert isinstance(found, (NodeMeta, Foreign))


@given(st.data())
def test_corrupted_meta_decodes_or_raises_protocol_error(data: st.DataObject):
    changed = bytearray(META.encode())
    for _ in range(data.draw(st.integers(1, 4))):
        changed[data.draw(st.integers(1, len(changed) - 1))] = data.draw(st.integers(0, 255))
    try:
        found = decode_meta(bytes(changed))
    except ProtocolError:
        return
    if isinstance(found, NodeMeta):
        assert decode_meta(found.encode()) == found
