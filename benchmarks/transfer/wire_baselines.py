"""The baselines for transfers between agents: other ways to get the same bytes from another process on this host.

Each baseline is a context manager that yields a function, which transfers all bytes once. The servers are separate
processes (`baseline_servers`). Receive buffers are prefaulted, like an agent's RAM cache, so that their page faults are
not timed. A baseline that is not installed raises `Skip`; ``make bench`` installs the baselines where possible.
"""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path
from typing import IO, Any

import numpy as np

from benchmarks.support.cores import READING, SERVING, on
from benchmarks.support.figures import Call, Skip
from benchmarks.transfer.baseline_servers import pattern

FOLDER = Path(__file__).parents[2] / ".venv" / "bench"
"""The directory where ``make bench`` installs baselines such as Mooncake, separate from kvmesh's dependencies."""


@contextmanager
def raw_tcp(chunk_bytes: int, count: int) -> Iterator[Call]:
    """Baseline: receive the chunks sequentially with ``recv_into`` on one TCP connection, without checksums."""
    with _baseline_process("raw", chunk_bytes, count) as (_, ready):
        into = np.ones(chunk_bytes * count, np.uint8).data
        with socket.create_connection(("127.0.0.1", ready["port"])) as connection:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

            def receive() -> None:
                connection.sendall(b"x")
                offset = 0
                while offset < len(into):
                    chunk_end = offset - offset % chunk_bytes + chunk_bytes
                    offset += connection.recv_into(into[offset:chunk_end])

            yield receive
        _check(np.frombuffer(into, np.uint8))


@contextmanager
def mooncake(chunk_bytes: int, count: int) -> Iterator[Call]:
    """Baseline: Mooncake's transfer engine reads from another process over TCP, in one batch with a read per chunk."""
    need_package("mooncake")
    with _one_sided("mooncake", chunk_bytes, count) as read:
        yield read


@contextmanager
def nixl(chunk_bytes: int, count: int) -> Iterator[Call]:
    """Baseline: NIXL reads from another process over TCP (UCX), in one transfer with a descriptor per chunk."""
    need_package("nixl_cu12")
    with _one_sided("nixl", chunk_bytes, count) as read:
        yield read


@contextmanager
def _one_sided(kind: str, chunk_bytes: int, count: int) -> Iterator[Call]:
    """Start the server and reader processes for `kind` ("mooncake" or "nixl").

    Yields a function that makes the reader fetch the server's whole registered buffer.
    """
    with (
        _baseline_process(f"{kind}-serve", chunk_bytes, count) as (_, ready),
        _baseline_process(f"{kind}-read", chunk_bytes, count, READING) as (reader, _),
    ):
        stdin, stdout = _pipes(reader)
        stdin.write(json.dumps(ready) + "\n")
        stdin.flush()

        def read() -> dict[str, Any]:
            stdin.write("read\n")
            stdin.flush()
            answer = _line(stdout, f"{kind}-read")
            assert not answer["failed"], f"{kind}'s read failed with {answer['failed']}"
            return answer

        size = chunk_bytes * count
        assert read()["sample"] == pattern(size)[:: max(1, size // 64)].tolist(), f"{kind} delivered wrong bytes"
        yield read


@contextmanager
def memcpy(chunk_bytes: int, count: int) -> Iterator[Call]:
    """Baseline: copy the chunks one by one between two prefaulted buffers in this process."""
    source = pattern(chunk_bytes * count)
    target = np.ones(chunk_bytes * count, np.uint8)

    def copy() -> None:
        for offset in range(0, chunk_bytes * count, chunk_bytes):
            np.copyto(target[offset : offset + chunk_bytes], source[offset : offset + chunk_bytes])

    yield copy


@contextmanager
def _baseline_process(
    kind: str, chunk_bytes: int, count: int, cores: Collection[int] = SERVING
) -> Iterator[tuple[subprocess.Popen[str], dict[str, Any]]]:
    """Start the server or reader `kind` of `baseline_servers`, with its stderr discarded.

    Yields the process and the JSON that it prints when it is ready.
    """
    command = [sys.executable, "-m", "benchmarks.transfer.baseline_servers"]
    command += [kind, str(chunk_bytes), str(count), str(FOLDER)]
    with _process(command, cores, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        yield process, _line(_pipes(process)[1], kind)


@contextmanager
def _process(command: Sequence[str], cores: Collection[int], **pipes: Any) -> Iterator[subprocess.Popen[str]]:
    """Run `command` pinned to `cores`, and terminate the process when the ``with`` block exits."""
    libraries = [os.environ.get("LD_LIBRARY_PATH", ""), *map(str, (FOLDER / "debian").glob("**/*-linux-gnu"))]
    environment = os.environ | {"LD_LIBRARY_PATH": ":".join(filter(None, libraries))}
    with on(cores):
        started = subprocess.Popen(command, text=True, stderr=subprocess.DEVNULL, env=environment, **pipes)
    with started as process:
        try:
            yield process
        finally:
            process.terminate()


def _pipes(process: subprocess.Popen[str]) -> tuple[IO[str], IO[str]]:
    assert process.stdin is not None
    assert process.stdout is not None
    return process.stdin, process.stdout


def _line(stdout: IO[str], kind: str) -> dict[str, Any]:
    """Parse the next JSON line of a subprocess's stdout, skipping other output such as library logs."""
    for line in stdout:
        if line.startswith("{"):
            document: dict[str, Any] = json.loads(line)
            return document
    raise Skip(f"{kind} exited: python -m benchmarks.transfer.baseline_servers {kind} 65536 4 {FOLDER} says why")


def need_package(name: str) -> None:
    """Make a baseline's package importable, or raise `Skip`.

    The baselines' install directory goes last on `sys.path`, so that it shadows none of the project's packages. The
    package is not imported here, since importing Mooncake starts threads.
    """
    if str(FOLDER) not in sys.path:
        sys.path.append(str(FOLDER))
    if find_spec(name) is None:
        raise Skip(f"the package {name} is not installed, nor in {FOLDER}: make bench installs it where possible")


def _check(received: np.ndarray[Any, Any]) -> None:
    assert np.array_equal(received, pattern(received.nbytes)), "the received bytes differ from those sent"
