"""Starts kvmesh agents on the simulated hosts inside the virtual machine, and provides a client that needs no torch."""

import contextlib
import functools
import json
from types import SimpleNamespace

import kvmesh
from kvmesh.transport.checksum import checksum

from .hosts import LOGS, create_hosts, nic_bytes, start_kvmesh, wait_until

SYSTEM_VERBS = {"LD_PRELOAD": "libibverbs.so.1"}
"""Preloads the system's libibverbs. Without it, NIXL's wheel finds only NVIDIA's NICs."""


def namespace(tenant):
    """A `Namespace` (a model's KV cache layout) for `tenant`, with 256 KiB chunks."""
    return kvmesh.Namespace("m", "r", "float32", 64, kv_heads=2, head_dim=16, chunk_tokens=16, tenant=tenant)


SPACE = namespace("t")


def chain(seed, count, space=SPACE):
    return space.chain([seed] * space.chunk_tokens * count)


def content(key):
    return bytes(key) * (SPACE.chunk_bytes // len(key))


class Client:
    """An agent's client that stores and fetches test chunks. Each chunk's content is its key, repeated."""

    def __init__(self, socket, *, waits=True):
        self._socket = socket
        if waits:
            self.connect()

    def connect(self):
        wait_until(lambda: self._connect(self._socket), "the agent listens")

    def _connect(self, socket):
        with contextlib.suppress(kvmesh.AgentUnavailableError):
            self.mesh = kvmesh.connect(socket, timeout_s=20)
            return True
        return False

    def put(self, keys, space=SPACE):
        with self.mesh._pool.borrow(space) as connection:
            offsets = self.mesh._reserve(connection, space, keys, pin=False, ttl_s=None, label="", beside=())
            for key, offset in zip(keys, offsets, strict=True):
                assert offset >= 0, "the agent refuses a chunk"
                connection.arenas[0].view(offset, space.chunk_bytes)[:] = content(key)

            checksums = [functools.partial(checksum, content(key)) for key in keys]
            reservation = SimpleNamespace(written_keys=lambda: keys, unwritten_keys=list, checksums=checksums)
            self.mesh._commit(connection, reservation)
        return keys

    def get(self, keys, space=SPACE, deadline_s=10, meanwhile=lambda: None):
        """Get chunks and verify their content. Return the number that arrived."""
        with self.mesh.get(space, keys, deadline_s=deadline_s) as hit:
            meanwhile()
            for key, offset in zip(keys[: hit.count], hit._offsets, strict=False):
                assert bytes(hit._stored(offset)) == content(key), "wrong bytes"
            return hit.count

    def counter(self, name):
        return self.mesh.stats()["transport"][name]

    def wait_for_state(self, state):
        wait_until(lambda: self.mesh.stats()["rdma"]["state"] == state, f"RDMA is {state}", interval_s=1)


class Agent(Client):
    def __init__(self, host, flags="--join 10.0.0.2:7951", variables=SYSTEM_VERBS, socket="sock", waits=True, **limits):
        create_hosts()
        self.host = host
        words = f"""agent --name h{host} --bind 10.0.0.{host} --key-file /home/h{host}/key --bulk clear
            --memory 64MiB --socket-group root {flags}"""
        self._process = start_kvmesh(host, words, LOGS / f"h{host}.log", variables, **limits)
        super().__init__(f"/home/h{host}/run/{socket}", waits=waits)

    def fetch(self, keys, **terms):
        """Fetch chunks from a peer, then delete the local copies so that the next fetch is remote too. Return the
        number of chunks fetched, and whether all came by RDMA."""
        nic_before = nic_bytes(self.host)
        nixl_before = self.counter("bytes_read_nixl")
        count = self.get(keys, **terms)
        moved_bytes = min(nic_bytes(self.host) - nic_before, self.counter("bytes_read_nixl") - nixl_before)

        self.mesh.delete(keys)
        return count, moved_bytes >= count * SPACE.chunk_bytes > 0

    def wait_for_index(self, keys):
        def is_known():
            return any(holder["run_chunks"] == len(keys) for holder in self.mesh.locate(keys)["holders"])

        wait_until(is_known, "the cluster index has the chunks")

    def wait_for_rdma(self, keys):
        self.wait_for_state("ready")
        self.wait_for_index(keys)
        wait_until(lambda: self.fetch(keys[:1]) == (1, True), "a read uses RDMA", interval_s=2)

    def command(self, words):
        """Run ``kvmesh WORDS`` on this agent's host, and return its exit code and output. As in an operator's shell,
        the agent's memlock limit and extra environment variables do not apply."""
        output = LOGS / "command.log"
        code = start_kvmesh(self.host, words, output, {}).wait()
        return code, output.read_text()

    def doctor(self):
        """Run ``kvmesh doctor``, and return its NIXL (RDMA) finding for this agent, ignoring those for other nodes."""
        _, text = self.command("doctor --json")
        document = json.loads(text[text.index("{") : text.rindex("}") + 1])
        findings = [finding for finding in document["findings"] if finding["name"] == "nixl"]
        [finding] = [finding for finding in findings if not finding["nodes"] or f"h{self.host}" in finding["nodes"]]
        print("doctor:", finding)
        return finding

    def reading_process(self):
        [process] = [child for child in self._process.children(recursive=True) if "read" in child.cmdline()]
        return process

    @contextlib.contextmanager
    def frozen(self):
        """Meanwhile the agent responds to no peer."""
        processes = self._process.children(recursive=True)
        for process in processes:
            process.suspend()
        try:
            yield
        finally:
            for process in processes:
                process.resume()

    def kill(self):
        for first in self._process.children():
            first.kill()  # killing PID 1 ends the whole PID namespace
        self._process.wait(20)
        self.mesh.close()


@functools.cache
def shared_agent(host):
    """The RDMA-ready agent on `host`, started once and shared between tests. By convention, host 1 serves chunks, host
    2 fetches them, and host 3 is left for agents that a test starts itself."""
    agent = Agent(host)
    agent.wait_for_state("ready")
    return agent
