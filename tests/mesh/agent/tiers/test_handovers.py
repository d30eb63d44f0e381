"""The agent's side of prefill-to-decode handovers: long polls for chunks and for end-of-prefill signals."""

import asyncio

from kvmesh.agent.tiers import handovers
from kvmesh.agent.tiers.handovers import Handovers
from kvmesh.protocol.handover import SIGNALS_MAX


async def begun(work):
    task = asyncio.ensure_future(work)
    await asyncio.sleep(0)
    assert not task.done()
    return asyncio.wait_for(task, 10)


def test_long_poll_returns_on_a_new_chunk_even_if_another_was_evicted():
    async def scene():
        held = {b"a"}
        table = Handovers(held.__contains__)
        waiting = await begun(table.wait_for([b"a", b"b"], 1, 60))
        held.symmetric_difference_update({b"a", b"b"})
        table.admitted(b"b")
        assert await waiting == [1]

    asyncio.run(scene())


def test_drain_ends_long_polls_with_a_backward_compatible_response():
    async def scene():
        table = Handovers({b"a"}.__contains__)
        cursor = (await table.signals(0, 60)).cursor
        waiting, listening = await begun(table.wait_for([b"b"], 0, 60)), await begun(table.signals(cursor, 60))
        table.drain()
        assert (await waiting, (await listening).state) == (None, "draining")
        assert (await table.wait_for([b"b"], 0, 60), await table.wait_for([b"a"], 0, 60)) == (None, [0])

    asyncio.run(scene())


def test_long_poll_beyond_the_watcher_limit_still_waits_before_returning(monkeypatch):
    monkeypatch.setattr(handovers, "WATCHERS_MAX", 0)

    async def scene():
        assert await (await begun(Handovers(lambda _: False).wait_for([b"a"], 0, 0.01))) == []

    asyncio.run(scene())


def test_handover_signals_are_delivered_once_even_across_an_agent_restart():
    async def scene():
        table = Handovers(bool)
        listening = await begun(table.signals((await table.signals(0, 60)).cursor, 60))
        table.end("x", "saved")
        first = await listening
        table.end("y", "failed")
        assert (first.ended, (await table.signals(first.cursor, 60)).ended) == ({"x": "saved"}, {"y": "failed"})
        restarted = Handovers(bool)
        for number in range(SIGNALS_MAX + 1):
            restarted.end(str(number), "saved")
        for cursor in (first.cursor, 1 << 61):
            assert len((await restarted.signals(cursor, 60)).ended) == SIGNALS_MAX

    asyncio.run(scene())
