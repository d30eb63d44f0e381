"""Peers without the cluster's key, at somebody's mesh port: ``python -m benchmarks.transfer.unauthenticated_peers HOST:PORT``.

Raw sockets, none of our client's code. A hundred times a second one connects: it says nothing, half a handshake, a
whole one with a wrong key, that it wants no key, or bytes at random. `SILENT` connections stay open, as long as the
node lets them. Prints a line when all of them were there, and goes on until it is ended.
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
def strangers(address: str) -> Iterator[None]:
    """Have them there within the block."""
    command = [sys.executable, "-m", "benchmarks.transfer.unauthenticated_peers", address]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline(), "the unauthenticated clients did not connect"
            yield
        finally:
            process.terminate()


def main() -> None:
    """Be all of them."""
    host, _, port = sys.argv[1].rpartition(":")
    silent = deque(socket.create_connection((host, int(port))) for _ in range(SILENT))
    print("all are there", flush=True)
    for words in itertools.cycle((b"", _greeting(b"CURVE")[:30], _wrong_key(), _greeting(b"NULL"), os.urandom(3000))):
        with contextlib.suppress(OSError):
            silent.append(socket.create_connection((host, int(port))))
            silent[-1].sendall(words)
        silent.popleft().close()
        time.sleep(PAUSE_S)


def _greeting(mechanism: bytes) -> bytes:
    """Of ZMTP 3.1."""
    return b"\xff" + bytes(8) + b"\x7f\x03\x01" + mechanism.ljust(20, b"\0") + bytes(32)


def _wrong_key() -> bytes:
    """A CURVE HELLO that no key opens."""
    hello = b"\x05HELLO\1\0" + bytes(72) + os.urandom(32) + (1).to_bytes(8, "big") + os.urandom(80)
    return _greeting(b"CURVE") + b"\x04" + bytes((len(hello),)) + hello


if __name__ == "__main__":
    main()
