"""A peer process for the shared-memory transport's tests: ``python -m tests.transport.shm_peer ROLE [ADDRESS]``.

``holder``: serves 256 chunks of 256 KiB, prints its address, and stops itself (SIGSTOP) when chunk 200 is requested.
``reader``: leases the chunks 0 to 7 of the holder at ADDRESS, copies none, prints a line, and waits.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys

from kvmesh.base.units import KIB, MIB
from kvmesh.transport.backends import open_transport
from kvmesh.transport.limits import LEASE_S_MAX
from kvmesh.transport.onesided.messages import LeaseReply, decode_answer, encode_request, lease_request
from tests.transport.arenas import MappedChunks
from tests.transport.ends import LONG_S, Chunks, echo, key, wants


class Stopping(MappedChunks):
    """A chunk source that sends its own process SIGSTOP when chunk 200 is requested."""

    def lend(self, key_: bytes) -> object:
        if key_ == key(200):
            os.kill(os.getpid(), signal.SIGSTOP)
        return super().lend(key_)


async def holder() -> None:
    """Print this process's address, and serve 256 test chunks until killed. A request for chunk 200 freezes it."""
    source = Chunks.filled(256, 256 * KIB)
    transport = await open_transport("127.0.0.1", 0, Stopping(source), echo, transports=("shm", "zmq"))
    print(transport.address, flush=True)
    await asyncio.Event().wait()


async def reader(address: str) -> None:
    """Take read leases on eight chunks of the peer at `address`, and wait until killed without releasing them."""
    transport = await open_transport("127.0.0.1", 0, None, echo, transports=("shm",))
    link = await transport.routes.wait_for_link(address, LONG_S)
    assert link is not None
    request = lease_request(link.instance, link.reader, 1, LEASE_S_MAX, wants(range(8), MIB))
    decode_answer(LeaseReply, await link.call(encode_request(request), LONG_S))
    print("leased", flush=True)
    await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(holder() if sys.argv[1] == "holder" else reader(sys.argv[2]))
