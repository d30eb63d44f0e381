"""The server and reader processes of the transfer baselines: raw TCP, Mooncake and NIXL, without kvmesh.

    python -m benchmarks.transfer.baseline_servers KIND CHUNK_BYTES COUNT [BENCH_FOLDER]

`wire_baselines` starts them. Each process prints one JSON line when it is ready; a server's line has its address.
Payloads are filled with `pattern`, so that a reader can check the bytes that it has received.
"""

from __future__ import annotations

import json
import os
import socket
import sys
import time
from importlib import import_module
from typing import Any

import numpy as np

PATTERN_STEP = 1 << 16
TRANSFER_TIMEOUT_S = 30.0
"""Bounds the busy wait for a NIXL transfer, which would never end if the peer was killed."""


def pattern(size: int) -> np.ndarray[Any, Any]:
    """A deterministic payload of `size` nonzero bytes, already paged in. The byte value changes every 64 KiB."""
    steps = np.arange(-(-size // PATTERN_STEP)) % 251 + 1
    return np.repeat(steps.astype(np.uint8), PATTERN_STEP)[:size]


def raw(chunk_bytes: int, count: int, _: str) -> None:
    """Serve one TCP connection: for each byte received, send all chunks, with one sendall per chunk."""
    payload = pattern(chunk_bytes * count).data
    with socket.create_server(("127.0.0.1", 0)) as server:
        _print_json({"port": server.getsockname()[1]})
        connection, _peer = server.accept()
        with connection:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while connection.recv(1):
                for offset in range(0, chunk_bytes * count, chunk_bytes):
                    connection.sendall(payload[offset : offset + chunk_bytes])


def mooncake_serve(chunk_bytes: int, count: int, folder: str) -> None:
    """Run a Mooncake transfer engine that exposes one registered buffer for remote reads, until stdin is closed."""
    engine = _mooncake(folder)
    payload = pattern(chunk_bytes * count)
    if engine.register_memory(payload.ctypes.data, payload.nbytes):
        raise SystemExit("mooncake did not register the memory")
    _print_json({"target": f"127.0.0.1:{engine.get_rpc_port()}", "address": payload.ctypes.data})
    sys.stdin.read()


def mooncake_read(chunk_bytes: int, count: int, folder: str) -> None:
    """Run a Mooncake transfer engine that reads the buffer of a `mooncake_serve` process.

    The first line on stdin is the server's address as JSON. Each further line triggers one read of all chunks.
    """
    engine = _mooncake(folder)
    into = np.ones(chunk_bytes * count, np.uint8)
    if engine.register_memory(into.ctypes.data, into.nbytes):
        raise SystemExit("mooncake did not register the memory")
    _print_json({})

    peer = json.loads(sys.stdin.readline())
    offsets = range(0, chunk_bytes * count, chunk_bytes)
    local = [into.ctypes.data + start for start in offsets]
    remote = [peer["address"] + start for start in offsets]

    for _ in sys.stdin:
        failed = engine.batch_transfer_sync_read(peer["target"], local, remote, [chunk_bytes] * count)
        _print_json({"failed": failed, "sample": into[:: max(1, into.nbytes // 64)].tolist()})


def nixl_serve(chunk_bytes: int, count: int, _: str) -> None:
    """Run a NIXL agent that exposes one registered buffer for remote reads, until stdin is closed."""
    agent = _nixl("serve", own_thread=True)
    payload = pattern(chunk_bytes * count)
    agent.register_memory([(payload.ctypes.data, payload.nbytes, 0, "")], "DRAM")
    _print_json({"metadata": agent.get_agent_metadata().hex(), "address": payload.ctypes.data})
    sys.stdin.read()
    os._exit(0)  # skip UCX's destructors, which wait for a peer that may have exited


def nixl_read(chunk_bytes: int, count: int, _: str) -> None:
    """Run a NIXL agent that reads the buffer of a `nixl_serve` process.

    The first line on stdin is the server's metadata as JSON. Each further line triggers one transfer of all chunks.
    """
    # Polling `check_xfer_state` advances the transfer, so NIXL's progress thread would only waste a core.
    agent = _nixl("read", own_thread=False)
    into = np.ones(chunk_bytes * count, np.uint8)
    agent.register_memory([(into.ctypes.data, into.nbytes, 0, "")], "DRAM")
    _print_json({})

    peer = json.loads(sys.stdin.readline())
    name = agent.add_remote_agent(bytes.fromhex(peer["metadata"])).decode()
    offsets = range(0, chunk_bytes * count, chunk_bytes)
    local, remote = (
        agent.get_xfer_descs([(base + start, chunk_bytes, 0) for start in offsets], "DRAM")
        for base in (into.ctypes.data, peer["address"])
    )

    for _line in sys.stdin:
        transfer = agent.initialize_xfer("READ", local, remote, name)
        state = agent.transfer(transfer)
        deadline = time.monotonic() + TRANSFER_TIMEOUT_S
        while state == "PROC" and time.monotonic() < deadline:
            state = agent.check_xfer_state(transfer)
        agent.release_xfer_handle(transfer)
        _print_json({"failed": state != "DONE", "sample": into[:: max(1, into.nbytes // 64)].tolist()})
    os._exit(0)


def _nixl(name: str, *, own_thread: bool) -> Any:
    """Create a NIXL agent whose UCX backend is restricted to TCP. `own_thread` enables NIXL's progress thread."""
    os.environ["UCX_TLS"] = "tcp"
    api = import_module("nixl_cu12._api")
    return api.nixl_agent(name, api.nixl_agent_config(enable_prog_thread=own_thread, backends=["UCX"]))


def _mooncake(folder: str) -> Any:
    """Create a Mooncake transfer engine over TCP, with peer-to-peer handshakes instead of a metadata server."""
    sys.path.append(folder)
    engine = import_module("mooncake.engine").TransferEngine()
    if engine.initialize("127.0.0.1", "P2PHANDSHAKE", "tcp", ""):
        raise SystemExit("mooncake did not initialise")
    return engine


def _print_json(document: dict[str, Any]) -> None:
    print(json.dumps(document), flush=True)


KINDS = {
    "raw": raw,
    "mooncake-serve": mooncake_serve,
    "mooncake-read": mooncake_read,
    "nixl-serve": nixl_serve,
    "nixl-read": nixl_read,
}


def main() -> None:
    """Run the baseline server or reader that the first command-line argument selects from `KINDS`."""
    kind, chunk_bytes, count, *folder = sys.argv[1:]
    KINDS[kind](int(chunk_bytes), int(count), folder[0] if folder else "")


if __name__ == "__main__":
    main()
