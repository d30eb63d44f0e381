"""An agent's side of handovers: waiting for chunks and for signals."""

import asyncio

from kvmesh.protocol.handover import SIGNALS_MAX
from kvmesh.tiers import handovers
from kvmesh.tiers.handovers import Handovers


async def begun(work):
    task = asyncio.ensure_future(work)
    await asyncio.sleep(0)
    assert not task.done()
    return asyncio.wait_for(task, 10)


def test_a_new_chunk_ends_a_wait_also_if_another_was_evicted():
    async def scene():
        held = {b"a"}
        table = Handovers(held.__contains__)
        waiting = await begun(table.wait_for([b"a", b"b"], 1, 60))
        held.symmetric_difference_update({b"a", b"b"})
        table.admitted(b"b")
        assert await waiting == [1]

    asyncio.run(scene())


def test_a_drain_ends_waits_in_a_way_that_older_engines_understand():
    async def scene():
        table = Handovers({b"a"}.__contains__)
        cursor = (await table.signals(0, 60)).cursor
        waiting, listening = await begun(table.wait_for([b"b"], 0, 60)), await begun(table.signals(cursor, 60))
        table.drain()
        assert (await waiting, (await listening).state) == (None, "draining")
        assert (await table.wait_for([b"b"], 0, 60), await table.wait_for([b"a"], 0, 60)) == (None, [0])

    asyncio.run(scene())


def test_a_query_beyond_the_limit_of_watchers_is_not_answered_at_once(monkeypatch):
    monkeypatch.setattr(handovers, "WATCHERS_MAX", 0)

    async def scene():
        assert await (await begun(Handovers(lambda _: False).wait_for([b"a"], 0, 0.01))) == []

    asyncio.run(scene())


def test_a_listener_gets_each_signal_once_also_after_the_agents_restart():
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
