"""Fair queuing of the flows (message streams) on one connection: FIFO within a flow, and no flow starves."""

from __future__ import annotations

import asyncio
from collections import deque

import pytest

from kvmesh.transport.zmq import sender as zmq_sending
from kvmesh.transport.zmq.sender import CATCH_UP_BYTES, OLDEST_FLOW_EVERY, FairQueue, Outbox
from kvmesh.transport.zmq.zmtp import Buffer
from tests.transport.outboxes import LARGE, Gate, SenderWithOutboxes, in_thread, really_send, receive


def test_flows_on_one_connection_are_interleaved_and_each_stays_in_order(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        with Gate() as gate:

            def send(outbox: Outbox, *_: int) -> None:
                if in_thread():
                    gate.hold()
                really_send(outbox)

            monkeypatch.setattr(zmq_sending, "_send", send)
            async with SenderWithOutboxes() as made:
                outbox, reading = made.connect()
                made.sender.send(outbox, [bytes(LARGE)], flow=1)
                await gate.is_reached()  # the thread is blocked, so further messages queue up
                for flow, names in ((1, "abcd"), (2, "vw"), (3, "x")):
                    for name in names:
                        made.sender.send(outbox, [name.encode(), b"(", b")"], flow=flow)
                made.sender.send(outbox, [b"!"])
                gate.open()
                said = b"!a()v()x()b()w()c()d()"
                assert (await receive(reading, LARGE + len(said)))[LARGE:] == said

    asyncio.run(main())


def test_new_flow_gets_priority_for_one_window_without_starving_older_flows() -> None:
    flows, sending = FairQueue(), deque[Buffer]()
    window = OLDEST_FLOW_EVERY + 10  # in messages
    for place in range(40):
        flows.put([b"old"], 1, CATCH_UP_BYTES * 9 + place)
        flows.put([b"also old"], 2, CATCH_UP_BYTES + 40 - place)
    for place in range(window + 10):
        flows.put([b"new"], 3, place * CATCH_UP_BYTES // window)
    while flows.waiting:
        flows.move(sending)
    first = list(sending)[: window + 1]
    assert first.count(b"new") == window, "it goes before the others until it has had a window"
    assert first.index(b"old") == OLDEST_FLOW_EVERY - 1, "and the one that waits longest gets a turn all the same"
    after = list(sending)[len(first) :][:27]
    assert {said: after.count(said) for said in after} == {b"old": 9, b"also old": 9, b"new": 9}
