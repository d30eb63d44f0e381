"""A query gets a new field without a new message."""

from typing import ClassVar, get_args

import msgspec
import pytest

from kvmesh.protocol import queries
from kvmesh.protocol.queries.base import AddedField
from kvmesh.transport.errors import CallerError

OFFER = queries.BoundedAdoptQuery("a", [], evicts_idle_s=5.0, is_memory_only=True)


class NarrowPurge(queries.base.Query, frozen=True, tag="narrow_purge"):
    model: str
    older_than_s: float = 0.0

    added_fields: ClassVar = {"older_than_s": AddedField(level=2, is_binding=True)}


def test_unknown_trailing_fields_are_ignored():
    fields = msgspec.msgpack.decode(queries.encode(OFFER, queries.PROTOCOL_LEVEL))

    assert queries.decode(msgspec.msgpack.encode([*fields, "later", {"still": "later"}])) == OFFER


def test_peer_of_a_lower_level_does_not_get_an_added_field():
    old, new = (msgspec.msgpack.decode(queries.encode(OFFER, level)) for level in (0, 1))

    assert new == [*old, True]
    assert old[-1] == OFFER.evicts_idle_s


def test_binding_field_goes_only_to_peers_of_its_level():
    assert msgspec.msgpack.decode(queries.encode(NarrowPurge("m", 60.0), 2)) == ["narrow_purge", "m", 60.0]
    assert msgspec.msgpack.decode(queries.encode(NarrowPurge("m"), 1)) == ["narrow_purge", "m"]
    with pytest.raises(CallerError, match="too old for older_than_s"):
        queries.encode(NarrowPurge("m", 60.0), 1)


def test_added_fields_are_the_last_ones_and_in_the_order_of_their_levels():
    for kind in filter(lambda kind: kind.added_fields, get_args(queries.ClusterQuery)):
        levels = [added.level for added in kind.added_fields.values()]

        assert tuple(kind.added_fields) == kind.__struct_fields__[-len(levels) :]
        assert levels == sorted(levels)
        assert levels[-1] <= queries.PROTOCOL_LEVEL


@pytest.mark.parametrize(("meta", "level"), [({}, 0), ({"level": "7"}, 7), ({"level": "-1"}, 0), ({"level": "x"}, 0)])
def test_level_is_read_from_metadata(meta, level):
    assert queries.level_of(meta) == level


def test_agent_advertises_its_level(agents):
    agents.start("a")

    assert queries.level_of(agents.mesh("a").nodes()["nodes"][0]["meta"]) == queries.PROTOCOL_LEVEL
