"""A driver that runs one `StaticMembership` in virtual time, with simulated peers."""

from __future__ import annotations

from random import Random

from kvmesh.discovery.events import (
    Action,
    CallAnswered,
    CallFailed,
    Notify,
    Reply,
    RequestReceived,
    SendCall,
    SetTimer,
    Started,
    TimerFired,
)
from kvmesh.discovery.head import Head, node_id
from kvmesh.discovery.limits import PING_TIMEOUT_S
from kvmesh.discovery.membership import HeadReceived, MemberState
from kvmesh.discovery.messages import Identity, MeshPing, MeshPong
from kvmesh.discovery.static.membership import StaticMembership

ME = Identity("me", "agent", 50, "me:1")


def peer(name: str = "a", epoch: int = 10, address: str | None = None, role: str = "agent") -> Identity:
    return Identity(name, role, epoch, address or f"{name}:1")  # type: ignore[arg-type]


def head(identity: Identity, seq: int = 0) -> bytes:
    return Head(node_id(identity.name), identity.epoch, seq, 0, 0).to_bytes()


class StaticDriver:
    """Runs one `StaticMembership` (all-to-all pings instead of gossip) in virtual time.

    Only the simulated peers that the test adds to `answering`, keyed by address, respond to pings.
    """

    def __init__(self, *seeds: str) -> None:
        self.membership = StaticMembership(ME, seeds, head=lambda: None, random=Random(3))
        self.answering: dict[str, Identity] = {}
        self.known: list[str] = []
        """The member addresses that the simulated peers list in their ping responses."""
        self.now = 100.0
        self.calls: list[SendCall] = []
        """The outgoing RPCs that have neither received a response nor timed out."""
        self.sent_at: dict[object, float] = {}
        self.events: list[object] = []
        self.replies: list[object] = []
        self.pinged: list[str] = []
        self.wake_at = self.now
        self.feed(Started())

    def feed(self, event: object) -> None:
        for action in self.membership.handle(event, self.now):  # type: ignore[arg-type]
            self._perform(action)

    def _perform(self, action: Action) -> None:
        match action:
            case SendCall():
                self.calls.append(action)
                self.sent_at[action.tag] = self.now
                self.pinged.append(action.address)
            case Notify(event):
                self.events.append(event)
            case Reply(_, message):
                self.replies.append(message)
            case SetTimer(at):
                self.wake_at = at

    def answer(self, call: SendCall, identity: Identity) -> None:
        self.calls.remove(call)
        self.feed(CallAnswered(call.tag, MeshPong(identity, head(identity), self.known)))

    def run(self, seconds: float, *, step_s: float = 0.05) -> None:
        """Advance time. Peers in `answering` respond within one step; pings to other addresses time out."""
        end = self.now + seconds
        while self.now < end:
            self.now += step_s
            for call in list(self.calls):
                if call.address in self.answering:
                    self.answer(call, self.answering[call.address])
                elif self.now - self.sent_at[call.tag] >= PING_TIMEOUT_S:
                    self.calls.remove(call)
                    self.feed(CallFailed(call.tag))
            if self.now >= self.wake_at:
                self.feed(TimerFired())

    def run_while(self, state: MemberState) -> None:
        """Advance virtual time until the peer named "a" leaves `state`."""
        for _ in range(400):
            if self.state() is not state:
                return
            self.run(0.05)
        raise AssertionError(f"still {state}")

    def hear_ping(self, identity: Identity) -> None:
        self.feed(RequestReceived(1, MeshPing(identity, head(identity))))

    def state(self, name: str = "a") -> MemberState | None:
        member = self.membership.member(name)
        return member.state if member else None

    def kinds(self) -> list[str]:
        """Clear the recorded membership events and return their class names, omitting `HeadReceived` events."""
        kinds = [type(event).__name__ for event in self.events if not isinstance(event, HeadReceived)]
        self.events.clear()
        return kinds
