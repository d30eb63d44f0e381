"""Starts ``kvmesh agent`` processes for benchmarks, and generates random KV cache chunks to store in them."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import torch

import kvmesh
from benchmarks.support.cores import ALL, on
from kvmesh.discovery.gossip.wire.keyring import Keyring, generate_key

JOIN_TIMEOUT_S = 60.0
"""The timeout for all agents to discover each other by gossip: enough for thirty agents on two cores."""
KNOWN_TIMEOUT_S = 30.0
ZMQ_ONLY = "zmq"
"""The value of ``--transports`` that forces TCP, even between two agents of one host."""


@dataclass(frozen=True, slots=True)
class Agent:
    """A running kvmesh agent process. `mesh` is a client connected to it."""

    name: str
    mesh: kvmesh.Mesh
    pid: int


def space(chunk_bytes: int) -> kvmesh.Namespace:
    """A namespace (model identity and KV layout) whose chunks have `chunk_bytes` bytes, a multiple of 4 KiB."""
    return kvmesh.Namespace(
        model="benchmark", revision="1", dtype="float32", layers=chunk_bytes // 4096, kv_heads=2, head_dim=16,
        chunk_tokens=16,
    )  # fmt: skip


def chunks(namespace: kvmesh.Namespace, count: int, first: int = 0) -> dict[bytes, torch.Tensor]:
    """`count` random KV tensors by chunk key, for a prompt of consecutive token ids starting at `first`."""
    chain = namespace.chain(range_of(first, count * namespace.chunk_tokens))
    shape = next(iter(namespace.tensors.values())).shape
    return {key: torch.rand(shape) for key in chain}


def range_of(first: int, count: int) -> list[int]:
    """`count` consecutive token ids, starting at `first`."""
    return list(range(first, first + count))


def node_flags(name: str, state_dir: Path | str, *, mesh_port: int = 0) -> list[str]:
    """The flags that the benchmarks' agents and routers share. Port 0 selects a free port.

    Unless a benchmark adds a key file, the nodes have no key, so that it can measure what encryption costs.
    """
    ports = ["--mesh-port", str(mesh_port), "--gossip-port", "0"]
    return ["--name", name, "--state-dir", str(state_dir), "--log-level", "error", "--insecure", *ports]


@contextmanager
def agents(
    names: Sequence[str],
    *,
    memory: str,
    transports: str | None = None,
    mesh_ports: Mapping[str, tuple[int, int]] = {},
    cores: Mapping[str, Collection[int]] = {},
    bulk: str | None = None,
    module: str = "kvmesh.cli",
    environment: Mapping[str, str] = {},
    flags: Sequence[str] = (),
    own_flags: Mapping[str, Sequence[str]] = {},
) -> Iterator[list[Agent]]:
    """Run one local agent process per name within the block. Yields the agents once all have discovered each other.

    - `memory`, `transports`, `bulk`: the values of ``--memory``, ``--transports`` and ``--bulk``. With `bulk`, which
      selects an encrypted or unencrypted data plane, the agents also get a shared secret (cluster key).
    - `mesh_ports`: by agent name, the listening port and the advertised port of an agent behind a proxy.
    - `cores`: by agent name, the CPU cores to which an agent is pinned.
    - `module`: the module that runs the ``kvmesh`` command. `environment`: extra environment variables for it.
    - `flags`: more flags for every agent. `own_flags`: more flags for single agents, by name.
    """
    folder = Path(tempfile.mkdtemp(prefix="kvmesh-bench-"))
    processes: list[subprocess.Popen[str]] = []
    started: list[Agent] = []
    try:
        joins: list[str] = []
        key_flags: list[str] = []
        if bulk is not None:
            key_file = folder / "cluster.key"
            Keyring([generate_key()]).save(key_file)
            key_flags = ["--key-file", str(key_file), "--bulk", bulk]

        for name in names:
            socket = folder / f"{name}.sock"
            listen_port, advertised_port = mesh_ports.get(name, (0, 0))
            command = [sys.executable, "-m", module, "agent", "--json"]
            command += node_flags(name, folder, mesh_port=listen_port)
            command += ["--http-port", "off", "--socket", str(socket), "--memory", memory, "--shutdown-s", "0"]
            command += [*joins, *key_flags, *flags]
            command += own_flags.get(name, ())
            command += ["--transports", transports] if transports else []
            command += ["--advertise-mesh-port", str(advertised_port)] if advertised_port else []

            with on(cores.get(name, ALL)):
                process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=os.environ | environment)
            processes.append(process)

            assert process.stdout is not None
            line = process.stdout.readline()
            if not line:
                raise RuntimeError(f"agent {name} did not start: {' '.join(command)}")
            ready = json.loads(line)
            joins = joins or ["--join", ready["gossip_address"]]
            started.append(Agent(name, kvmesh.connect(socket), process.pid))

        _wait_for_each_other(started, set(names))
        yield started
    finally:
        for agent in started:
            agent.mesh.close()
        for process in processes:
            process.terminate()
        for process in processes:
            process.wait()
            if process.stdout is not None:
                process.stdout.close()
        shutil.rmtree(folder)


def wait_until_known(mesh: kvmesh.Mesh, chain: Sequence[bytes], *, holders: int = 1) -> None:
    """Wait until the agent of the client `mesh` knows at least `holders` nodes that cache all chunk keys in `chain`."""
    deadline = time.monotonic() + KNOWN_TIMEOUT_S
    while sum(holder["run_chunks"] >= len(chain) for holder in mesh.locate(chain)["holders"]) < holders:
        if time.monotonic() > deadline:
            raise TimeoutError(f"agent {mesh.node} did not learn that its peers hold {len(chain)} chunks")
        time.sleep(0.02)


def _wait_for_each_other(started: Sequence[Agent], names: set[str]) -> None:
    deadline = time.monotonic() + JOIN_TIMEOUT_S
    for agent in started:
        while not names <= {node["name"] for node in agent.mesh.nodes()["nodes"]}:
            if time.monotonic() > deadline:
                raise TimeoutError("the agents did not find each other")
            time.sleep(0.05)
