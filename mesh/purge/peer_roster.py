"""Reads another node's roster, with the best query that its release supports. Runs on the event loop."""

from __future__ import annotations

import msgspec

from kvmesh.discovery import Member
from kvmesh.discovery.view import NOT_JOINED, ViewGap
from kvmesh.protocol.queries import (
    LABELS_FEATURE,
    ROSTER_FEATURE,
    Call,
    FullRosterAnswer,
    FullRosterQuery,
    KnownAgent,
    NodesQuery,
    RosterQuery,
    ask_peer,
)
from kvmesh.protocol.queries.features import RENAMES_LEVEL, level_of


class _MemberRow(msgspec.Struct):
    name: str
    role: str
    state: str
    epoch: int
    meta: dict[str, str]


class _MemberList(msgspec.Struct):
    """The response to a `NodesQuery`. The responding node comes first."""

    nodes: list[_MemberRow]
    joining: bool = False
    view_gap: str = ""


async def ask_roster(call: Call, member: Member, gone: list[KnownAgent], timeout_s: float) -> FullRosterAnswer | None:
    """Tell `member` which agents are `gone`, and return its roster. None if it does not respond."""
    if level_of(member.meta) < RENAMES_LEVEL:
        gone = [agent.as_released() for agent in gone]

    query: RosterQuery
    if member.has_feature(ROSTER_FEATURE):
        query = FullRosterQuery(member.name, gone)
    elif member.role == "agent" and member.has_feature(LABELS_FEATURE):
        query = RosterQuery(member.name, gone)
    else:
        return await _ask_members(call, member, timeout_s)

    answer = await ask_peer(call, member.address, query, FullRosterAnswer, timeout_s)
    # A node lists at least itself. An empty answer is from another node that has taken over the address.
    return None if answer == FullRosterAnswer() else answer


async def _ask_members(call: Call, member: Member, timeout_s: float) -> FullRosterAnswer | None:
    """A node of a release without a roster still remembers the agents in its member list."""
    listed = await ask_peer(call, member.address, NodesQuery(), _MemberList, timeout_s)
    if listed is None or not listed.nodes or listed.nodes[0].name != member.name:
        return None

    agents = [row for row in listed.nodes if row.role == "agent"]
    routers = [row for row in listed.nodes if row.role in ("router", "controller")]
    reason = listed.view_gap or (NOT_JOINED if listed.joining else "")
    return FullRosterAnswer(
        members=[KnownAgent.of_member(row.name, row.epoch, row.state, row.meta) for row in agents],
        view_gap=ViewGap(reason) if reason else None,
        routers={row.name: row.epoch for row in routers if row.state == "alive"},
    )
