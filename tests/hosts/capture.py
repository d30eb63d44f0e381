"""Capture a host's traffic with tcpdump, and search it for plaintext."""

from __future__ import annotations

import json
import secrets
import signal
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import numpy as np

from tests.hosts.cables import Cables
from tests.support.namespaces import run_tool
from tests.support.waiting import wait_until

RUN_BYTES = 16
WORD_BYTES = 8
"""The word size for searching captured traffic for a secret. Any 16 consecutive bytes of the secret contain one of its
aligned 8-byte words."""
LOW_BITS = (1 << 24) - 1


@contextmanager
def captured(cables: Cables, host: int, other: int, file: Path) -> Iterator[None]:
    """Capture all packets of `host` in `file` during the block.

    On exit, `host` sends `other` a plaintext marker. The capture is complete once the marker is in the file.
    """
    log_file = file.with_suffix(".log")
    marker = secrets.token_hex(16)
    command = ["tcpdump", "-i", cables.port(host), "-s", "0", "-B", "65536", "-U", "-w", "-"]
    with file.open("wb") as out, log_file.open("wb") as log:
        process = subprocess.Popen([*cables.prefix(0), *command], stdin=subprocess.DEVNULL, stdout=out, stderr=log)

    try:
        wait_until(lambda: "listening on" in log_file.read_text(), 10.0, "tcpdump listens")
        yield
        run_tool(*cables.prefix(host), "bash", "-c", f"echo {marker} >/dev/udp/{cables.address(other)}/9")
        wait_until(lambda: marker.encode() in file.read_bytes(), 20.0, "tcpdump has written all")
    finally:
        process.send_signal(signal.SIGINT)
        process.wait(10.0)
    assert "\n0 packets dropped by kernel" in log_file.read_text(), log_file.read_text()


def run_in(traffic: bytes, secret: bytes) -> bytes:
    """Find leaked plaintext: 16 consecutive bytes of `secret` that occur in `traffic`. Empty if there are none."""
    words = np.sort(np.frombuffer(secret, "<u8", len(secret) // WORD_BYTES))
    # Prefilter the traffic's words by their low 24 bits, which is much faster than a binary search for each word.
    may_be = np.zeros(LOW_BITS + 1, np.bool_)
    may_be[words & LOW_BITS] = True

    for shift in range(WORD_BYTES):
        seen = np.frombuffer(traffic, "<u8", (len(traffic) - shift) // WORD_BYTES, shift)
        candidates = np.flatnonzero(may_be[seen & LOW_BITS])
        places = np.searchsorted(words, seen[candidates]).clip(max=len(words) - 1)
        for index in candidates[words[places] == seen[candidates]]:
            word = shift + int(index) * WORD_BYTES
            for start in range(max(0, word - WORD_BYTES), word + 1):
                run = traffic[start : start + RUN_BYTES]
                if len(run) == RUN_BYTES and run in secret:
                    return run
    return b""


def forms_of(tokens: Sequence[int]) -> list[bytes]:
    """Plausible serializations of a token list: integer arrays, msgpack and JSON."""
    binary = [np.array(tokens, dtype).tobytes() for dtype in ("<u2", ">u2", "<i4", ">i4", "<i8", ">i8")]
    msgpack = b"".join(b"\xcd" + token.to_bytes(2, "big") for token in tokens)
    return [*binary, msgpack, json.dumps(tokens).encode(), json.dumps(tokens, separators=(",", ":")).encode()]
