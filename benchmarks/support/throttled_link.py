"""A TCP proxy with limited bandwidth: ``python -m benchmarks.support.throttled_link PORT BYTES_PER_S``.

It simulates a slow network link in front of an agent's peer-to-peer port at 127.0.0.1:PORT. The agent's outgoing bytes
share one token bucket across all connections; incoming bytes (requests and flow-control credits) are not throttled. The
proxy forwards on one thread, prints its own port as one JSON line, and runs until its stdin is closed.
"""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress

PIECE_BYTES = 64 << 10
BURST_S = 0.01
"""The token bucket's burst size, in seconds at full bandwidth. With no burst, the 1 ms timer resolution would keep the
throughput below the configured rate."""


@contextmanager
def throttled(port: int, bytes_per_s: float) -> Iterator[int]:
    """Run a proxy for `port` that is limited to `bytes_per_s`. Yields the proxy's port."""
    command = [sys.executable, "-m", "benchmarks.support.throttled_link", str(port), str(bytes_per_s)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            yield json.loads(process.stdout.readline())["port"]
        finally:
            process.terminate()


class Link:
    """A token bucket that serves senders in the order of their arrival."""

    def __init__(self, bytes_per_s: float) -> None:
        self._bytes_per_s = bytes_per_s
        self._free_at = 0.0

    def delay_s(self, size: int, now: float) -> float:
        """Reserve bandwidth for `size` bytes that arrive at `now`. Returns the seconds to wait before sending them."""
        self._free_at = max(self._free_at, now - BURST_S) + size / self._bytes_per_s
        return max(0.0, self._free_at - now)


async def _serve(port: int, bytes_per_s: float) -> None:
    link = Link(bytes_per_s)
    running: set[asyncio.Task[None]] = set()

    async def connected(near: asyncio.StreamReader, near_out: asyncio.StreamWriter) -> None:
        try:
            far, far_out = await asyncio.open_connection("127.0.0.1", port, limit=PIECE_BYTES)
        except OSError:  # the agent behind the proxy has not started yet, or has exited
            near_out.close()
            return
        for out in (near_out, far_out):
            out.transport.set_write_buffer_limits(high=PIECE_BYTES)  # small buffers pass backpressure on to the sender
        await asyncio.gather(_pass_on(near, far_out, None), _pass_on(far, near_out, link))

    def accept(near: asyncio.StreamReader, near_out: asyncio.StreamWriter) -> None:
        task = asyncio.ensure_future(connected(near, near_out))
        running.add(task)
        task.add_done_callback(running.discard)

    server = await asyncio.start_server(accept, "127.0.0.1", 0, limit=PIECE_BYTES)
    print(json.dumps({"port": server.sockets[0].getsockname()[1]}), flush=True)
    await asyncio.get_running_loop().run_in_executor(None, sys.stdin.read)
    server.close()
    for task in running:
        task.cancel()


async def _pass_on(source: asyncio.StreamReader, target: asyncio.StreamWriter, link: Link | None) -> None:
    """Forward `source` to `target`, at the rate of `link` if there is one, and close `target` at the end."""
    loop = asyncio.get_running_loop()
    with suppress(ConnectionError):
        while piece := await source.read(PIECE_BYTES):
            if link is not None and (delay_s := link.delay_s(len(piece), loop.time())) > 0:
                await asyncio.sleep(delay_s)
            target.write(piece)
            await target.drain()
    target.close()


if __name__ == "__main__":
    asyncio.run(_serve(int(sys.argv[1]), float(sys.argv[2])))
