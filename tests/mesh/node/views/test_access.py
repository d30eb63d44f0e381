"""Who may send which query. A new query fails this test until its level is listed here."""

import msgspec
import pytest

from kvmesh.base.errors import CallerError, ProtocolError
from kvmesh.protocol.queries import calls
from kvmesh.protocol.queries.table import Access, QueryTable
from kvmesh.protocol.queries.views import TopQuery
from tests.support.queries import ALL_QUERIES

READER, MEMBER, LOCAL = Access
ON_EVERY_NODE = {
    (READER,): "NodesQuery MapQuery ModelsQuery LocateQuery ExplainQuery ExplainLoadQuery LoadQuery TopQuery "
    "StatsQuery ProblemsQuery",
    (READER, MEMBER): "RouteQuery RequestsQuery",
    (MEMBER,): "OrderQuery PeersRateQuery ModelSpacesQuery KeysQuery DrainNodeQuery PurgeQuery CensusQuery "
    "PurgeStepQuery PurgeLogQuery TombstonesQuery",
}
ON_AGENTS = {
    (READER, MEMBER): "LastGetsQuery",
    (MEMBER,): "InspectQuery UsageQuery PrefixKeysQuery ChangesQuery EngineQuery PromptListQuery PromptKeysQuery "
    "PromptBreakQuery PrefetchSetQuery ProbeQuery LabelsQuery LabelCopiesQuery RelayQuery RereadQuery AdoptQuery "
    "SpillQuery",
    (MEMBER, LOCAL): "AwaitQuery SignalsQuery EndHandoverQuery",
    (LOCAL,): "DrainQuery",
}


def by_name(listed):
    return {name: list(levels) for levels, names in listed.items() for name in names.split()}


def levels_of(node):
    return {kind.__name__: levels for kind, levels in node.queries.levels().items()}


def test_each_query_has_its_level(agents):
    assert levels_of(agents.start_controller("c", join=())) == by_name(ON_EVERY_NODE)

    on_agent = levels_of(agents.start("a").node)
    assert on_agent == by_name(ON_EVERY_NODE) | by_name(ON_AGENTS)
    assert on_agent.keys() == {kind.__name__ for kind in ALL_QUERIES.values()}


def test_caller_gets_the_highest_handler_that_it_is_allowed_and_none_below():
    table = QueryTable("agent")
    table.add(TopQuery, MEMBER, lambda _: "member")
    table.add(TopQuery, LOCAL, lambda _: "local")
    top = calls.encode(TopQuery())

    assert [table.answer(top, access) for access in (MEMBER, LOCAL)] == [b'"member"', b'"local"']
    with pytest.raises(ProtocolError, match="needs the cluster key"):
        table.answer(top, READER)


@pytest.mark.parametrize("role", ["agent", "router"])
@pytest.mark.parametrize("access", Access)
@pytest.mark.parametrize("query", [["later"], ["nodes"], [], [1], "nodes"])
def test_unknown_query_is_refused(role, access, query):
    with pytest.raises((ProtocolError, CallerError)):
        QueryTable(role).answer(msgspec.msgpack.encode(query), access)
