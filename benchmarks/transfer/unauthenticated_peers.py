"""Loads a benchmark agent's peer-to-peer port with connections that lack the cluster's shared secret.

    python -m benchmarks.transfer.unauthenticated_peers HOST:PORT

Uses raw sockets, not kvmesh's client. Opens `SILENT` idle connections and prints a line. Then, until it is terminated,
it replaces the oldest connection a hundred times a second. A new connection sends nothing, half a handshake, a
handshake with a wrong key, a greeting without encryption, or random bytes.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import socket
import subprocess
import sys
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

SILENT: Final = 2000
PAUSE_S: Final = 0.01


@contextmanager
def unauthenticated_connections(address: str) -> Iterator[None]:
    """Keep unauthenticated connections open to `address` within the block."""
    command = [sys.executable, "-m", "benchmarks.transfer.unauthenticated_peers", address]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline(), "the unauthenticated clients did not connect"
            yield
        finally:
            process.terminate()


def main() -> None:
    """Open `SILENT` idle connections to HOST:PORT, then keep replacing the oldest with a new unauthenticated one."""
    host, _, port = sys.argv[1].rpartition(":")
    silent = deque(socket.create_connection((host, int(port))) for _ in range(SILENT))
    print("connected", flush=True)
    for payload in itertools.cycle((b"", _greeting(b"CURVE")[:30], _wrong_key(), _greeting(b"NULL"), os.urandom(3000))):
        with contextlib.suppress(OSError):
            silent.append(socket.create_connection((host, int(port))))
            silent[-1].sendall(payload)
        silent.popleft().close()
        time.sleep(PAUSE_S)


def _greeting(mechanism: bytes) -> bytes:
    """A ZMTP 3.1 greeting that offers this security mechanism."""
    return b"\xff" + bytes(8) + b"\x7f\x03\x01" + mechanism.ljust(20, b"\0") + bytes(32)


def _wrong_key() -> bytes:
    """A ZMTP greeting and a CURVE HELLO command with random ciphertext, as if from a client with the wrong key."""
    hello = b"\x05HELLO\1\0" + bytes(72) + os.urandom(32) + (1).to_bytes(8, "big") + os.urandom(80)
    return _greeting(b"CURVE") + b"\x04" + bytes((len(hello),)) + hello


if __name__ == "__main__":
    main()
