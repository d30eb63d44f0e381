"""A full cluster index (map) includes or omits each node entirely, and adds omitted nodes once it has capacity."""

from __future__ import annotations

from dataclasses import replace
from random import Random
from typing import Any

from kvmesh.discovery.core import Core
from kvmesh.discovery.events import CallAnswered, Notify, SendCall
from kvmesh.discovery.journal.journal import Journal
from kvmesh.discovery.journal.map import ClusterMap
from kvmesh.discovery.journal.publisher import Publisher
from kvmesh.discovery.membership import HeadReceived, Member, MemberFailed, MemberState
from kvmesh.transport.limits import MESH_PROTOCOL_VERSION
from tests.discovery.support import SIZE, SPACE, key


class Nodes:
    """A `Core` with a fake membership, whose followed nodes respond at once."""

    def __init__(self, entries_max: int) -> None:
        self.known: dict[str, Member] = {}
        self.publishers: dict[str, Publisher] = {}
        self.map = ClusterMap(random=Random(1), entries_max=entries_max)
        self.core = Core("me", self, self.map, None, Random(1))  # type: ignore[arg-type]
        self.now = 1.0
        self.held_questions: list[SendCall] = []

    def member(self, name: str) -> Member | None:
        return self.known.get(name)

    def handle(self, event: Any, _now: float) -> list[Notify]:
        return [Notify(event)] if isinstance(event, HeadReceived | MemberFailed) else []

    def tell(self, name: str, chunks: int, rtt_s: float | None = None) -> None:
        """Announce the journal head of node `name`. A new node starts with `chunks` chunks."""
        if name not in self.publishers:
            journal = Journal(name, 1)
            for number in range(chunks):
                journal.admit(key(number, first=ord(name)), SPACE, SIZE, "ram")
            self.publishers[name] = Publisher(journal)
            self.known[name] = Member(
                name, "agent", MemberState.ALIVE, f"{name}:1", 1, MESH_PROTOCOL_VERSION, 0.0, rtt_s, journal.head, {}
            )
        head = self.known[name].head
        assert head is not None
        self.feed(HeadReceived(name, head))

    def fail(self, name: str) -> None:
        self.known[name] = replace(self.known[name], state=MemberState.FAILED)
        self.feed(MemberFailed(self.known[name]))

    def feed(self, event: Any) -> None:
        waiting = self.core.handle(event, self.now)
        while waiting:
            action = waiting.pop(0)
            if isinstance(action, SendCall):
                asked = action.message
                answer = self.publishers[action.tag.owner].answer(asked, self.now)
                if answer is None:
                    self.held_questions.append(action)
                else:
                    waiting += self.core.handle(CallAnswered(action.tag, answer), self.now)

    def pass_time(self) -> None:
        """Complete every held long poll with an empty response."""
        held, self.held_questions = self.held_questions, []
        for action in held:
            self.feed(CallAnswered(action.tag, self.publishers[action.tag.owner].nothing_new()))

    def held(self) -> dict[str, int]:
        return {node.name: node.totals.chunks for node in self.map.summary().nodes if node.totals.chunks}


def test_node_whose_chunks_do_not_fit_in_the_index_is_omitted_entirely() -> None:
    nodes = Nodes(entries_max=10)
    nodes.tell("f", 8, rtt_s=0.05)
    nodes.tell("n", 8, rtt_s=0.001)
    nodes.tell("s", 2)
    nodes.pass_time()
    assert nodes.held() == {"f": 8, "s": 2}
    assert (nodes.map.omitted, nodes.core.missing_for_room(), nodes.map.complete) == ({"n"}, 8, False)


def test_indexed_node_is_not_displaced_by_a_node_with_similar_rtt() -> None:
    nodes = Nodes(entries_max=10)
    nodes.tell("a", 10, rtt_s=0.0015)
    nodes.tell("b", 5, rtt_s=0.001)
    nodes.tell("c", 5)
    assert nodes.held() == {"a": 10}
    assert (nodes.map.omitted, nodes.core.missing_for_room()) == ({"b", "c"}, 10)


def test_omitted_node_is_indexed_once_the_index_has_capacity() -> None:
    nodes = Nodes(entries_max=10)
    nodes.tell("a", 10, rtt_s=0.001)
    nodes.tell("b", 5, rtt_s=0.001)
    nodes.fail("a")
    assert nodes.held() == {"b": 5}
    assert nodes.map.complete
