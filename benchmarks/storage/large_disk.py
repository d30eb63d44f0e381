"""Event loop stalls, heap size, and purge and write times of an agent with a million chunks in its disk tier.

python -m benchmarks.storage.large_disk

Each chunk is 4 KiB, and the disk's index records are generated without an agent. All times are CPU time; a stall is the
duration of one iteration of the agent's event loop.
"""

from __future__ import annotations

import os
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from benchmarks.support import stall_probe
from benchmarks.support.agents import ZMQ_ONLY, Agent, agents, range_of, space
from benchmarks.support.figures import Figure, main
from kvmesh.agent.disk.record import Record, pack
from kvmesh.agent.disk.volume import Volume
from kvmesh.keys.label_sets import label_set, pack_labels
from kvmesh.transport.checksum import checksum

PAGE: Final = 4096
SPACE: Final = space(PAGE)
CHUNKS: Final = 1_000_000
SESSION_CHUNKS: Final = 400
"""The number of chunks per conversation: about 100,000 tokens at the usual 256 tokens a chunk."""
LABEL: Final = "customer"
STALL_GOAL_S: Final = 0.25
WAIT_S: Final = 600.0


def write_disk(folder: Path, chunks: int, *, has_terms: bool = False) -> str:
    """Create a disk cache of `chunks` chunks in `folder`. Returns the ``--disk`` value with which an agent opens it.

    With `has_terms`, every chunk has a label to purge by, the least recently used half has a retention hint, and a
    tenth is pinned.
    """
    volume = Volume(folder, chunks * PAGE)
    volume.load()
    now = time.time()
    labels = pack_labels(label_set(LABEL) if has_terms else 0)
    empty = Record(b"", bytes(32), SPACE.id_bytes, 0, PAGE, checksum(bytes(PAGE)), 0.0, 0.0, 0, labels=labels)

    for first in range(0, chunks, SESSION_CHUNKS):
        record = empty._replace(
            key=bytes(32),
            used_s=now - 1000 * (1 - first / chunks),
            made_s=now - 1000,
            kept_until_s=now + 3600 if has_terms and first < chunks / 2 else 0.0,
            is_pinned=int(has_terms and first < chunks / 10),
        )
        packed = []
        for number in range(first, min(first + SESSION_CHUNKS, chunks)):
            record = record._replace(key=os.urandom(32), parent=record.key, offset=number * PAGE)
            packed.append(pack(record))
        volume.write_record(first, b"".join(packed))

    volume.close()
    return f"{folder}:{chunks * PAGE}"


class _Probed:
    """Reads the event loop stalls, CPU time and heap size of an agent that was started through `stall_probe`."""

    def __init__(self, agent: Agent, stalls: Path) -> None:
        self.mesh = agent.mesh
        self._proc = Path(f"/proc/{agent.pid}")
        self._stalls = stalls

    def longest_stall_s(self) -> float:
        """The longest stall of the agent's event loop since the last call."""
        longest_s = max(map(float, self._stalls.read_text().split()), default=0.0)
        self._stalls.write_text("")
        return longest_s

    def cpu_s(self) -> float:
        user_ticks, system_ticks = (self._proc / "stat").read_text().rpartition(")")[2].split()[11:13]
        return (int(user_ticks) + int(system_ticks)) / os.sysconf("SC_CLK_TCK")

    def heap_bytes(self) -> int:
        _, resident_pages, shared_pages, *_ = map(int, (self._proc / "statm").read_text().split())
        return (resident_pages - shared_pages) * os.sysconf("SC_PAGE_SIZE")


@contextmanager
def _agent(name: str, *flags: str, memory: str = "32MiB") -> Iterator[_Probed]:
    with tempfile.NamedTemporaryFile() as stalls:
        environment = {stall_probe.VARIABLE: stalls.name}
        with agents(
            [name],
            memory=memory,
            transports=ZMQ_ONLY,
            module=stall_probe.__name__,
            environment=environment,
            flags=flags,
        ) as (agent,):
            yield _Probed(agent, Path(stalls.name))


@contextmanager
def _loaded(chunks: int, *, has_terms: bool = False) -> Iterator[_Probed]:
    with tempfile.TemporaryDirectory() as folder:
        disk = write_disk(Path(folder), chunks, has_terms=has_terms)
        with _agent("a", "--disk", disk, "--disk-write=all") as agent:
            _wait(lambda: agent.mesh.nodes()["nodes"][0]["chunks"] == chunks)
            yield agent


def _wait(is_done: Callable[[], bool], pause_s: float = 0.5) -> None:
    deadline = time.monotonic() + WAIT_S
    while not is_done():
        if time.monotonic() > deadline:
            raise TimeoutError(f"not done within {WAIT_S:g} s")
        time.sleep(pause_s)


def _purge_cpu_s(agent: _Probed, chunks: int, *, by_label: bool) -> float:
    before_s = agent.cpu_s()
    done = agent.mesh.purge(label=LABEL) if by_label else agent.mesh.purge(all=True)
    if not done["complete"] or done["chunks"] < chunks:
        raise RuntimeError(f"the purge has failed: {done}")
    return agent.cpu_s() - before_s


def _write_sessions(agent: _Probed, sessions: int, *, keeps: bool = False, chunks: int = SESSION_CHUNKS) -> int:
    """Store `sessions` new prompts of `chunks` chunks each, and wait until they are on disk.

    Returns the total number of chunks. With `keeps`, each prompt gets a retention hint of one hour.
    """
    for _ in range(sessions):
        chain = SPACE.chain(range_of(int.from_bytes(os.urandom(3)), chunks * SPACE.chunk_tokens))
        agent.mesh.put(SPACE, dict.fromkeys(chain, lambda _view: None))
        if keeps:
            agent.mesh.keep(chain, 3600)

    _wait(lambda: not agent.mesh.stats()["disk"]["unwritten_chunks"], 0.2)
    return sessions * chunks


def _million(*, has_terms: bool) -> list[Figure]:
    with _loaded(CHUNKS // 10, has_terms=has_terms) as agent:
        small_heap_bytes = agent.heap_bytes()
        small_purge_s = _purge_cpu_s(agent, CHUNKS // 10, by_label=has_terms)

    with _loaded(CHUNKS, has_terms=has_terms) as agent:
        stalls = {"start": agent.longest_stall_s()}
        chunk_bytes = (agent.heap_bytes() - small_heap_bytes) / (CHUNKS - CHUNKS // 10)

        for query in (agent.mesh.stats, agent.mesh.top, agent.mesh.map):
            query()
        stalls["stats, top and map"] = agent.longest_stall_s()

        with _agent("b", "--join", str(agent.mesh.nodes()["nodes"][0]["gossip_address"])) as joiner:
            _wait(lambda: joiner.mesh.stats()["discovery"]["map_entries"] == CHUNKS)
            stalls["a peer's join"] = max(agent.longest_stall_s(), joiner.longest_stall_s())

        evicted = _write_sessions(agent, 5)
        stalls["writes and evictions"] = agent.longest_stall_s()

        purge_s = _purge_cpu_s(agent, CHUNKS - evicted, by_label=has_terms)
        stalls["purge"] = agent.longest_stall_s()

    kind = "labelled, half retained" if has_terms else "plain"
    return [
        *(Figure(f"{kind}: longest stall in {step}", s, "s", goal=STALL_GOAL_S) for step, s in stalls.items()),
        Figure(f"{kind}: heap for a chunk on disk", chunk_bytes, "bytes", goal=None if has_terms else 800),
        Figure(f"{kind}: purge of 1M chunks", purge_s, "s", "of 100,000", small_purge_s, goal_ratio=1 / 12),
    ]


def _write_ms(retained_sessions: int) -> float:
    """The agent's CPU milliseconds to store one chunk and write it to disk, while retention hints protect the
    `retained_sessions` least recently used prompts in RAM from eviction."""
    with (
        tempfile.TemporaryDirectory() as folder,
        _agent("a", "--disk", f"{folder}:256MiB", "--disk-write=all", memory="256MiB") as agent,
    ):
        _write_sessions(agent, retained_sessions, keeps=True, chunks=250)

        before_s = agent.cpu_s()
        written = sum(_write_sessions(agent, 4, chunks=250) for _ in range(10))
        return 1e3 * (agent.cpu_s() - before_s) / written


def _retained(_rounds: int) -> list[Figure]:
    name = "a disk write beside 16,000 retained chunks"
    return [Figure(name, _write_ms(64), "ms", "beside 500", _write_ms(2), goal_ratio=1 / 1.5)]


if __name__ == "__main__":
    sections = {
        "plain": lambda _rounds: _million(has_terms=False),
        "terms": lambda _rounds: _million(has_terms=True),
        "retained": _retained,
    }
    main(sections, "a million chunks on disk")
