"""`BulkThread`, which receives chunk data: which thread runs its commands, in what order, and how it shuts down."""

from __future__ import annotations

import asyncio
import threading

from kvmesh.transport.counters import Counters
from kvmesh.transport.zmq.bulk_thread import BulkThread
from kvmesh.transport.zmq.handshake import Null
from kvmesh.transport.zmq.zmtp import ZmtpConnection
from tests.support.waiting import wait_until_async
from tests.transport.ends import LONG_S


def test_bulk_thread_can_be_stopped_after_the_event_loop_is_closed() -> None:
    async def main() -> BulkThread:
        return BulkThread(Counters(), lambda: ZmtpConnection(Null()))

    thread = asyncio.run(main())
    thread._run_command(thread._stop)
    thread._thread.join(LONG_S)
    assert not thread._thread.is_alive()


def test_command_runs_inline_unless_the_bulk_thread_is_busy() -> None:
    async def main() -> None:
        bulk = BulkThread(Counters(), lambda: ZmtpConnection(Null()))
        ran_by: list[threading.Thread] = []

        def command() -> None:
            ran_by.append(threading.current_thread())

        await wait_until_async(lambda: not bulk._at_work.locked(), LONG_S, "the thread rests")
        assert bulk._run_command(command)
        assert ran_by == [threading.current_thread()]
        with bulk._at_work:
            assert bulk._run_command(command)
            assert len(ran_by) == 1
        await wait_until_async(lambda: len(ran_by) == 2, LONG_S, "the thread has done it")
        assert ran_by[1] is bulk._thread
        await bulk.stop()
        assert not bulk._run_command(command)
        assert len(ran_by) == 2

    asyncio.run(main())


def test_bulk_thread_commands_run_in_submission_order() -> None:
    """Otherwise a cancel could overtake the start of its read, which would then go on until its lease ends."""

    async def main() -> None:
        bulk = BulkThread(Counters(), lambda: ZmtpConnection(Null()))
        ran: list[str] = []
        await wait_until_async(lambda: not bulk._at_work.locked(), LONG_S, "the thread rests")
        bulk._commands.append(lambda: ran.append("start"))  # as if queued while the thread was busy
        assert bulk._run_command(lambda: ran.append("cancel"))
        assert ran == ["start", "cancel"]
        await bulk.stop()

    asyncio.run(main())
