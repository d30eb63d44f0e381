"""On vLLM's real scheduler, a hit in memory waits for no other conversation's fetch or disk read."""

import contextlib
import random
import threading
from types import SimpleNamespace

import pytest

from kvmesh.engines.vllm.messages import LoadSource
from kvmesh.engines.vllm.worker.load_stream import LoadStream
from tests.mesh.conftest import agents
from tests.support.waiting import wait_until

pytest.importorskip("vllm", reason="vLLM is not installed here: make test-vllm")

if True:  # these imports need vLLM, so they follow the skip
    from tests.mesh.engines.vllm.random_cache import BLOCK, RandomCacheVllm
    from tests.mesh.engines.vllm.real_scheduler import mesh_connector

__all__ = ["agents"]

CHUNK = 32
CHUNK_BYTES = 8192
"""Tails are smaller."""
CHUNKS = 14
PROMPT_BLOCKS = CHUNKS * CHUNK // BLOCK + 1


class Hosts:
    """The engine under test runs on the agent "b", which has a disk. Only loads from memory advance by themselves."""

    def __init__(self, agents, folder, stack, monkeypatch):
        self.agents = agents
        self.folder = folder
        self.stack = stack
        self.started = []
        self._prefixes = set()
        self.may_continue = threading.Event()

        agents.start("a")
        self.b = agents.start("b", join=("a",), disks=(f"{folder}:16MiB",), disk_write="all")
        agents.wait_alive(self.b, "a")
        agents.wait_for(lambda: self.b.disk.usable and not self.b.held.provenance.opening)
        begin = LoadStream.__init__

        def held_up(stream, load, link, caches, rank, wait_for_model):
            self.started.append(load)
            is_slow = load.source > LoadSource.MEMORY
            begin(stream, load, link, caches, rank, self.may_continue.wait if is_slow else wait_for_model)

        monkeypatch.setattr(LoadStream, "__init__", held_up)

    def engine(self, node, blocks):
        socket = str(self.agents.directory / f"{node}.sock")
        transfer = mesh_connector(socket=socket, revision="r", chunk_tokens=CHUNK, deadline_s=60)
        engine = RandomCacheVllm(self.folder, transfer, blocks=blocks)
        self.stack.callback(engine.close)
        self.stack.callback(self.may_continue.set)
        return engine

    def store(self, source, prompts):
        """Put the prompts' chunks where the engine under test finds them in `source`, unless it has them already."""
        node = "a" if source == LoadSource.PEER else "b"
        before = set(self.b.store.order.chunks)
        self.may_continue.set()
        writer = self.engine(node, 10 * PROMPT_BLOCKS)
        for number, prompt in enumerate(prompts):
            writer.ask(str(number), prompt)
            writer.run()

        self._prefixes |= {tuple(prompt[:end]) for prompt in prompts for end in range(CHUNK, len(prompt), CHUNK)}
        store = self.agents.entered[node].store
        index = self.b.node.discovery.map

        def is_saved():
            keys = before | {key for key, chunk in store.order.chunks.items() if chunk.size_bytes == CHUNK_BYTES}
            is_complete = len(keys) == len(self._prefixes) and all(map(index.holders, keys))
            return is_complete and not self.b.disk.offloader.unwritten

        self.agents.wait_for(is_saved)
        if source == LoadSource.DISK:
            self.agents.wait_for(lambda: not store.stats().leases)
            self.agents.do(lambda: store.delete(store.order.chunks.keys() - before))

        self.may_continue.clear()
        self.started.clear()


@pytest.fixture
def hosts(agents, tmp_path, monkeypatch):
    with contextlib.ExitStack() as stack:
        yield Hosts(agents, tmp_path, stack, monkeypatch)


def prompts(count, common_chunks):
    words = random.Random(0)
    common = words.choices(range(1000), k=common_chunks * CHUNK)
    return [common + words.choices(range(1000), k=(CHUNKS - common_chunks) * CHUNK + 1) for _ in range(count)]


def step_until(engine, condition, what):
    wait_until(lambda: engine.step() or condition(), 20, what)


@pytest.mark.parametrize("source", [LoadSource.PEER, LoadSource.DISK], ids=["fetch", "disk read"])
@pytest.mark.parametrize(
    "case",
    [
        SimpleNamespace(name="a common system prompt", common_chunks=1, blocks=10 * PROMPT_BLOCKS),
        SimpleNamespace(name="a common document", common_chunks=10, blocks=10 * PROMPT_BLOCKS),
        SimpleNamespace(name="scarce blocks", common_chunks=0, blocks=2 * PROMPT_BLOCKS + 3),
    ],
    ids=lambda case: case.name,
)
def test_hit_in_memory_is_answered_while_slower_loads_are_held_up(hosts, source, case):
    here, *others = prompts(4, case.common_chunks)
    hosts.store(LoadSource.MEMORY, [here])
    hosts.store(source, others)
    engine = hosts.engine("b", case.blocks)

    slow = [engine.ask(f"slow {number}", prompt) for number, prompt in enumerate(others)]
    step_until(engine, lambda: hosts.started, "a slow load has begun")
    assert hosts.started[0].source == source

    local = engine.ask("local", here)
    step_until(engine, local.is_finished, "the hit in memory is answered")
    assert "local" in {load.request_id for load in hosts.started}

    # A request that waits for blocks is prefetched meanwhile, and may then be a hit in memory itself.
    held_up = {load.request_id for load in hosts.started if load.source == source}
    assert not held_up & {request.request_id for request in slow if request.is_finished()}
    assert held_up

    hosts.may_continue.set()
    engine.run()
    assert {load.request_id for load in hosts.started} == engine.requests.keys()
    assert not engine.short_loads


@pytest.mark.parametrize("source", LoadSource, ids=lambda source: source.name)
@pytest.mark.parametrize("blocks", [10 * PROMPT_BLOCKS, PROMPT_BLOCKS + 10], ids=["ample", "scarce"])
def test_burst_with_one_prefix_loads_it_once(hosts, source, blocks):
    (prefix,) = prompts(1, 0)
    hosts.store(source, [prefix])
    engine = hosts.engine("b", blocks)

    for number in range(6):
        engine.ask(str(number), [*prefix, number])
        if number == 2:  # the others come when the chunks may be in memory already
            step_until(engine, lambda: hosts.started, "the load has begun")
    for _ in range(50):
        engine.step()

    hosts.may_continue.set()
    engine.run()
    assert len(hosts.started) == 1
