"""Ports that are free for both UDP and TCP, for programs that cannot take any free one themselves."""

from __future__ import annotations

import os
import random
import socket

FIRST, LAST = 20_000, 32_000
"""Below Linux's ephemeral port range, so that the kernel does not assign a chosen port before it is bound."""
_WORKER = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0")[2:])
_WORKERS = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
"""Each xdist worker draws from its own ports, since a port that is chosen but not yet bound looks free to the
others."""
_chosen: set[int] = set()


def free_port(host: str = "127.0.0.1") -> int:
    """An unused port that this process has not returned before."""
    source = random.SystemRandom()  # unseeded, so that concurrent runs try different ports
    for _ in range(1000):
        port = source.randrange(FIRST + _WORKER, LAST, _WORKERS)
        if port in _chosen:
            continue
        try:
            with (
                socket.socket(socket.AF_INET, socket.SOCK_STREAM) as tcp,
                socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp,
            ):
                tcp.bind((host, port))
                udp.bind((host, port))
        except OSError:
            continue
        _chosen.add(port)
        return port
    raise AssertionError(f"no port from {FIRST} to {LAST} is free")
